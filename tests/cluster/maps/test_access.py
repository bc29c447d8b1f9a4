"""Users and rights merge to one map on all nodes, and what was withdrawn does not come back."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.cluster.maps import access
from dynamo_py.cluster.maps.access import NOBODY, PASSWORD, TOKEN, USER, AccessMap, first_admin
from dynamo_py.errors import DynamoError, InvalidRequest, WrongState
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN, EVERYTHING, READ, ROLE, WRITE, Rights

CARTS, ALICES = b"carts\0", b"carts\0alice/"
NAMES = ("ann", "bob")

own = st.tuples(st.sampled_from(NAMES), st.just(0), st.just(USER), st.just(b""), st.integers(1, 4))
parts = st.tuples(
    st.sampled_from(NAMES),
    st.integers(1, 4),
    st.sampled_from([READ, ADMIN, PASSWORD, TOKEN]),
    st.sampled_from([b"", CARTS]),
    st.integers(1, 3),
    st.sampled_from(["", "x"]),
)
entries = st.lists((own | parts).map(lambda fields: AccessEntry(*fields)), max_size=8)


def with_user(name: str, *things: tuple[str, bytes], known: AccessMap = NOBODY) -> AccessMap:
    """``known`` with a further user, who is given these."""
    known = known.merged([known.added(name)])
    for kind, scope in things:
        known = known.merged([known.given_to(name, kind, scope)])
    return known


# --- merging -----------------------------------------------------------------------------------


@pytest.mark.slow
@given(entries, entries, entries)
def test_merging_is_commutative_associative_and_idempotent(a, b, c):
    one = NOBODY.merged(a).merged(b).merged(c)
    other = NOBODY.merged(c).merged(NOBODY.merged(b).merged(a).entries).merged(a)
    assert one.entries == other.entries
    assert one.digest == other.digest
    assert one.merged(a) is one
    one._check()


@pytest.mark.slow
@given(entries)
def test_given_rights_are_those_of_a_model_that_keeps_all_entries(found):
    """The model keeps every entry that it has ever seen, and looks through all of them."""
    newest = {}
    for entry in found:
        newest[entry[:4]] = max(newest.get(entry[:4], 0), entry.version)
    known = NOBODY.merged(found)
    for name in NAMES:
        version = newest.get((name, 0, USER, b""), 0)
        assert known.is_user(name) == (version % 2 == 1)
        for kind in (READ, ADMIN, TOKEN):
            scopes = [
                scope
                for (user, of_version, its_kind, scope), count in newest.items()
                if (user, of_version, its_kind) == (name, version, kind) and count % 2
            ]
            expected = sorted(scopes) if version % 2 else []
            assert [entry.scope for entry in known.given(name, kind)] == expected


CHANGES = ("add", "remove", "give", "withdraw", "merge")


def changed(known: AccessMap, change: str) -> AccessEntry:
    match change:
        case "add":
            return known.added("ann")
        case "remove":
            return known.removed("ann")
        case "give":
            return known.given_to("ann", READ, CARTS)
        case _:
            return known.withdrawn("ann", READ, CARTS)


@given(
    st.lists(st.tuples(st.integers(0, 2), st.sampled_from(CHANGES), st.integers(0, 2)), max_size=30)
)
def test_a_withdrawn_right_comes_back_only_if_it_is_given_again(steps):
    """Three admins change one user's right at three nodes, which merge now and then."""
    start = with_user("ann", (READ, CARTS))
    nodes = [start] * 3
    has_lost = has_regained = False
    for at, change, other in steps:
        known = nodes[at]
        before = bool(known.rights("ann").read)
        if change == "merge":
            nodes[at] = known.merged(nodes[other].entries)
            continue
        try:
            entry = changed(known, change)
        except DynamoError:
            continue
        nodes[at] = known.merged([entry])
        after = bool(nodes[at].rights("ann").read)
        has_lost |= before and not after
        has_regained |= after and not before
    merged = nodes[0].merged(nodes[1].entries).merged(nodes[2].entries)
    if has_lost and not has_regained:
        assert merged.rights("ann") == Rights()
    elif not has_lost:
        assert merged.rights("ann").read == (CARTS,)


def test_a_user_who_is_added_again_begins_without_rights():
    known = with_user("ann", (WRITE, CARTS), (TOKEN, b"t"))
    elsewhere = known.merged([known.given_to("ann", ADMIN, EVERYTHING)])
    known = known.merged([known.removed("ann")])
    assert not known.is_user("ann")
    assert known.token(b"t") is None
    known = known.merged([known.added("ann")]).merged(elsewhere.entries)
    assert known.is_user("ann")
    assert known.rights("ann") == Rights()
    assert known.token(b"t") is None
    assert len(known.entries) == 1, "what cannot hold again is not kept"


def test_every_node_begins_with_the_same_first_admin():
    one, other = AccessMap(first_admin("root")), AccessMap(first_admin("root"))
    assert one.digest == other.digest
    assert one.merged(other.entries) is one
    assert one.has_admin


# --- rights ------------------------------------------------------------------------------------


def test_a_right_includes_the_lesser_ones_and_is_for_keys_that_begin_so():
    rights = with_user("ann", (READ, b"carts2\0"), (WRITE, ALICES)).rights("ann")
    assert rights.read == (ALICES, b"carts2\0")
    assert rights.write == (ALICES,)
    assert rights.admin == ()
    assert b"carts\0alice/1".startswith(rights.write)
    assert not b"carts\0bob/1".startswith(rights.read)
    assert not b"carts\0".startswith(rights.read), "nobody lists what he may not read"


def test_a_user_has_the_rights_of_his_roles_but_not_of_their_roles():
    known = with_user("all", (ADMIN, EVERYTHING))
    known = with_user("editors", (WRITE, CARTS), (ROLE, b"all"), known=known)
    known = with_user("ann", (ROLE, b"editors"), known=known)
    assert known.rights("ann") == known.rights("ann")._replace(write=(CARTS,), admin=())
    known = known.merged([known.removed("editors")])
    assert known.rights("ann") == Rights()


def test_a_new_password_replaces_the_former_one():
    known = with_user("ann")
    assert known.password("ann") is None
    known = known.merged([known.with_password("ann", "first")])
    first = known.password("ann")
    known = known.merged([known.with_password("ann", "second")])
    assert first is not None
    assert not known.holds(first)
    assert known.merged([first]) is known
    assert (found := known.password("ann")) is not None
    assert found.secret == "second"
    assert "second" not in repr(found)


# --- changes that are refused --------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", ["", " ann", "a:b", "token", "cert", "admin.token", "a\n", "x" * 65]
)
def test_a_name_that_a_credential_could_not_carry_is_refused(name):
    with pytest.raises(InvalidRequest, match="cannot be a user's name"):
        NOBODY.added(name)


def test_changes_of_unknown_users_and_rights_are_refused():
    known = with_user("ann")
    with pytest.raises(WrongState, match="a user ann already"):
        known.added("ann")
    for change in (
        lambda: known.removed("bob"),
        lambda: known.with_password("bob", "x"),
        lambda: known.given_to("bob", READ, b""),
        lambda: known.given_to("ann", ROLE, b"bob"),
    ):
        with pytest.raises(WrongState, match="no user 'bob'"):
            change()
    with pytest.raises(WrongState, match="was not given that"):
        known.withdrawn("ann", READ, b"")


def test_the_number_of_entries_is_bounded(monkeypatch):
    monkeypatch.setattr(access, "ENTRIES_MAX", 2)
    known = with_user("ann", (READ, CARTS))
    with pytest.raises(WrongState, match="which is the limit"):
        known.added("bob")
    assert known.removed("ann").version % 2 == 0


def test_admins_of_buckets_leave_room_for_others_and_what_is_withdrawn_does_not_count(monkeypatch):
    monkeypatch.setattr(access, "ENTRIES_MAX", 100)
    known = with_user("ann")

    def give_all(bucket: bytes) -> int:
        """Give rights as an admin of the bucket until that is refused; returns how many."""
        nonlocal known
        count = 0
        with suppress(WrongState):
            while True:
                right = known.given_to("ann", READ, bucket + b"%d" % count, within=(bucket,))
                known = known.merged([right])
                count += 1
        return count

    assert [give_all(bucket) for bucket in (b"a\0", b"b\0", b"c\0")] == [50, 29, 0]
    known = known.merged([known.withdrawn("ann", READ, b"a\0" + b"7")])
    known = known.merged([known.given_to("ann", READ, b"c\0", within=(b"c\0",))])
    for number in range(20):
        known = known.merged([known.added(f"bob {number}")])
    with pytest.raises(WrongState, match="which is the limit"):
        known.added("one more")


def test_a_right_has_a_scope_that_all_nodes_can_send_at_once():
    with pytest.raises(InvalidRequest, match="at most"):
        with_user("ann").given_to("ann", READ, CARTS + b"x" * access.SCOPE_BYTES_MAX)


def test_rights_are_kept_for_users_alone():
    known = with_user("ann", (READ, CARTS))
    assert known.rights("ann").read == (CARTS,)
    for number in range(3):
        assert known.rights(f"unknown {number}") == Rights()
    assert list(known._rights) == ["ann"]

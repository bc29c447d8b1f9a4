"""A restore adds the users of a backup, and never anything that the cluster has withdrawn."""

from __future__ import annotations

from random import Random

import pytest

from dynamo_py.cluster.maps import versioned_map
from dynamo_py.cluster.maps.access import (
    ENTRIES_MAX,
    PASSWORD,
    TOKEN,
    USER,
    AccessMap,
    first_admin,
)
from dynamo_py.server.admin.restored_users import RestoredUsers, Source
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ROLE, WRITE

NEW = AccessMap(first_admin("root"))
OTHER = Source("0a", 1000, 1100)
CARTS = b"carts\0"


def hashed(number: int) -> str:
    return f"1:1:1:{number:08}:AAAA"


def with_user(known: AccessMap, name: str) -> AccessMap:
    if not known.is_user(name):
        known = known.merged([known.added(name)])
    known = known.merged([known.with_password(name, hashed(1))])
    known = known.merged([known.given_to(name, TOKEN, name.encode().ljust(32))])
    return known.merged([known.given_to(name, WRITE, CARTS)])


def backup_of(known: AccessMap) -> list[AccessEntry]:
    return [entry for entry in known.entries if known.holds(entry)]


def access_in(known: AccessMap) -> set[tuple[str, str, bytes, str]]:
    return {
        (each.user, each.kind, each.scope, each.secret if each.kind == PASSWORD else "")
        for each in backup_of(known)
    }


def restore(known: AccessMap, saved: AccessMap, source: Source = OTHER) -> AccessMap:
    return known.merged(RestoredUsers(known, backup_of(saved), source).entries)


@pytest.mark.parametrize("source", [OTHER, Source()])
def test_a_new_cluster_gets_everything_and_a_second_restore_changes_nothing(source):
    old = with_user(with_user(with_user(NEW, "root"), "ann"), "staff")
    old = old.merged([old.given_to("ann", ROLE, b"staff")])
    new = restore(NEW, old, source)
    assert access_in(new) == access_in(old)
    again = RestoredUsers(new, backup_of(old), source)
    assert (again.entries, again.outcomes) == ([], [])


def test_a_newer_backup_adds_to_an_older_one_but_an_older_one_adds_nothing():
    monday = with_user(with_user(NEW, "ann"), "mallory")
    tuesday = monday.merged([monday.removed("mallory"), monday.given_to("ann", WRITE, b"b\0")])
    later = Source("0a", 2000, 2100)
    assert b"b\0" in restore(restore(NEW, monday), tuesday, later).rights("ann").write
    for first, second in [(later, OTHER), (OTHER, OTHER), (later, Source()), (Source(), OTHER)]:
        assert not restore(restore(NEW, tuesday, first), monday, second).is_user("mallory")


def test_a_restore_by_an_older_client_counts_even_if_it_adds_nothing():
    new = restore(NEW, NEW, Source())
    assert not restore(new, with_user(NEW, "mallory")).is_user("mallory")


def test_a_backup_that_overlaps_a_restored_one_or_is_of_another_cluster_adds_nothing():
    """The restored backup may have been resumed, or be of a cluster that was itself restored."""
    with_mallory = with_user(with_user(NEW, "ann"), "mallory")
    with_mallory = with_mallory.merged([with_mallory.given_to("ann", TOKEN, bytes(32))])
    new = restore(NEW, with_user(NEW, "ann"), Source("0a", 1000, 5000))
    for source in (Source("0a", 2000, 3000), Source("0a", 2000, 6000), Source("0b", 7000, 8000)):
        assert access_in(restore(new, with_mallory, source)) == access_in(new)


def test_a_role_of_this_cluster_is_not_given_to_a_restored_user():
    old = with_user(with_user(NEW, "ann"), "staff")
    old = old.merged([old.given_to("ann", ROLE, b"staff")])
    new = restore(NEW.merged([NEW.added("staff")]), old)
    assert new.is_user("ann")
    assert not new.given("ann", ROLE)
    assert not new.given("staff", PASSWORD, TOKEN, WRITE)


def test_invalid_entries_are_named_and_stop_no_others():
    good = backup_of(with_user(NEW, "ann"))
    version = next(each.version for each in good if each[:3] == ("ann", 0, USER))
    bad = [
        AccessEntry("a:b", 0, USER, b"", 1),
        AccessEntry("nobody", 1, WRITE, b"", 1),
        AccessEntry("root", 1, PASSWORD, b"", 1, "plain text"),
        AccessEntry("ann", version, TOKEN, b"short", 1),
        AccessEntry("ann", version, "watch", b"", 1),
        AccessEntry("ann", version, WRITE, bytes(3000), 1),
    ]
    withdrawn = AccessEntry("bob", 0, USER, b"", 2)
    restored = RestoredUsers(NEW, [*bad, withdrawn, *good], OTHER)
    assert access_in(NEW.merged(restored.entries)) == access_in(AccessMap(good))
    assert sum(each.is_failure for each in restored.outcomes) == len(bad)


def test_a_restore_keeps_to_the_limit_of_entries():
    saved = [AccessEntry(f"u{number}", 0, USER, b"", 1) for number in range(ENTRIES_MAX)]
    restored = RestoredUsers(NEW, saved, OTHER)
    assert len(backup_of(NEW.merged(restored.entries))) == ENTRIES_MAX
    assert sum(each.is_failure for each in restored.outcomes) == len(NEW.entries)


def changed(known: AccessMap, random: Random) -> AccessMap:
    """Return the map after one random change by an admin, or after a purge."""
    name = random.choice(["ann", "bob", "staff"])
    if random.random() < 0.04:
        return known.with_floor(is_raised=random.random() < 0.7)
    if not known.is_user(name):
        return known.merged([known.added(name)])
    scopes = {TOKEN: name.encode().ljust(32), WRITE: CARTS, ROLE: b"root"}
    kind = random.choice([USER, PASSWORD, *scopes])
    scope = scopes.get(kind, b"")
    if kind == USER:
        return known.merged([known.removed(name)])
    if kind == PASSWORD:
        return known.merged([known.with_password(name, hashed(random.randrange(10**8)))])
    change = known.withdrawn if known.given(name, kind) else known.given_to
    return known.merged([change(name, kind, scope)])


@pytest.mark.slow
def test_no_history_lets_a_restore_bring_back_what_was_withdrawn(monkeypatch):
    """The model remembers every withdrawal, while the cluster purges them."""
    monkeypatch.setattr(versioned_map, "DELETED_MAX", 0)
    added = 0
    for seed in range(150):
        random = Random(seed)
        clusters = {"0a": NEW, "0b": NEW}
        withdrawn = {name: set() for name in clusters}
        backups = [(NEW, "0a", 0)]
        for now_ms in range(60):
            here = random.choice(["0a", "0a", "0b"])
            before = clusters[here]
            if random.random() < 0.7:
                clusters[here] = changed(before, random)
                withdrawn[here] |= access_in(before) - access_in(clusters[here])
                backups.append((clusters[here], here, now_ms))
                continue
            saved, origin, taken_ms = random.choice(backups)
            source = random.choice([Source(origin, taken_ms, taken_ms, origin == here), Source()])
            clusters[here] = restore(before, saved, source)
            new = access_in(clusters[here]) - access_in(before)
            assert access_in(before) <= access_in(clusters[here]), seed
            assert not new & withdrawn[here], seed
            added += len(new)
    assert added > 100

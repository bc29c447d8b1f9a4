"""Member maps merge to the same map in any order, and a removal is final."""

from __future__ import annotations

from itertools import product

import mmh3
import msgspec
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.wire.peer.membership import MemberEntry

A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))

STATES = [JOINING, MEMBER, LEAVING, REMOVED]

# All that there can be, since one draw for an entry is faster than one for each of its fields.
entries = st.sampled_from(
    [
        MemberEntry(node, version, state, name, weight, "", taken_back=taken_back, machine=machine)
        for node, version, state, name, weight, taken_back, machine in product(
            (A, B, C), (1, 2, 3), STATES, ("n1", "n2"), (0, 1), (0, 1, 2), ("", "n1")
        )
    ]
)
entries |= entries.map(lambda entry: entry._replace(joined_with_roster=True))
maps = st.lists(entries, max_size=6).map(MemberMap().merged)


@given(maps, maps)
def test_merging_is_commutative(one, other):
    assert one.merged(other.entries).entries == other.merged(one.entries).entries


@given(maps, maps, maps)
def test_merging_is_associative(one, two, three):
    left = one.merged(two.entries).merged(three.entries)
    assert left.entries == one.merged(two.merged(three.entries).entries).entries


@given(maps)
def test_merging_known_entries_returns_the_same_map(members):
    assert members.merged(members.entries) is members


@given(maps, maps)
def test_equal_maps_have_equal_digests_and_others_have_others(one, other):
    is_equal = (one.entries, one.has_neighbourhoods) == (other.entries, other.has_neighbourhoods)
    assert is_equal == (one.digest == other.digest)


@given(maps, st.lists(entries))
def test_the_state_further_along_wins_and_then_the_higher_version(members, news):
    """If both entries count as many returns from leaving; and a removal always wins."""

    def place(entry: MemberEntry) -> tuple[bool, int, int, int]:
        is_final = entry.state == REMOVED
        return is_final, entry.taken_back, STATES.index(entry.state), entry.version

    merged = members.merged(news)
    for entry in (*members.entries, *news):
        held = merged.get(entry.node)
        assert held is not None
        assert place(held) >= place(entry)


def test_a_removed_member_keeps_its_entry_but_is_not_present():
    members = MemberMap([MemberEntry(A, 2, REMOVED, "n1", 1, "")])
    assert members.present == []
    assert members.named("n1") is None
    assert members.get(A) is not None
    assert members.merged([MemberEntry(A, 1, MEMBER, "n1", 1, "")]) is members


def test_a_member_is_found_by_its_name():
    entry = MemberEntry(A, 1, MEMBER, "n1", 1, "")
    assert MemberMap([entry]).named("n1") == entry
    assert MemberMap([entry]).named("n2") is None


def test_a_node_that_names_no_machine_shares_its_own_with_those_that_name_it():
    alone = [MemberEntry(node, 1, MEMBER, name, 1, "") for node, name in ((A, "n1"), (B, "n2"))]
    assert MemberMap(alone).machines == {}
    members = MemberMap([*alone, MemberEntry(C, 1, MEMBER, "n1-2", 1, "", machine="n1")])
    placed = members.ring((A, C, B, C), replicas=2)
    assert placed.machine_of(A) == placed.machine_of(C) != placed.machine_of(B)


def test_a_node_that_has_joined_both_with_and_without_the_flag_is_an_old_member():
    old = MemberEntry(A, 1, MEMBER, "n1", 1, "")
    members = MemberMap().merged([old._replace(version=2, joined_with_roster=True)])
    assert (members.has_neighbourhoods, members.old_members) == (True, [])
    assert members.merged([old]).entries == [old._replace(version=2)]


def test_members_of_a_region_have_the_digest_of_release_0_4():
    entry = MemberEntry(A, 1, MEMBER, "n1", 1, "", region="r")
    encoded = msgspec.msgpack.encode([[*entry][:11]])
    assert MemberMap([entry]).digest == mmh3.hash64(encoded, signed=False)[0]


def test_members_without_machines_have_the_digest_of_release_0_1():
    entry = MemberEntry(A, 1, MEMBER, "n1", 1, "")
    encoded = msgspec.msgpack.encode([[*entry][:9]])
    assert MemberMap([entry]).digest == mmh3.hash64(encoded, signed=False)[0]

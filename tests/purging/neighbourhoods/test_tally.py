"""The answers that a node needs to enter a partition, or to rule out a rollback."""

from __future__ import annotations

import pytest

from dynamo_py.purging.neighbourhoods.tally import SponsorTally
from dynamo_py.replica.roster.masks import encode_mask
from dynamo_py.replica.roster.roster import Roster
from dynamo_py.wire.peer.roster import RosterListing, RosterShared


# One letter per member: Admitted, Starting, only Listed, listed and Down, or a silent Outsider.
@pytest.mark.parametrize(
    ("members", "may_enter", "may_start", "may_start_after_rollback"),
    [
        ("AAADDDDDDDDO", True, True, True),
        ("AALLDDDDDDDO", False, False, False),
        ("ALLLLLLDDDDO", True, True, True),
        ("SLLLLLLDDDDO", False, False, False),
        ("ALOOOOOOOOOO", True, True, True),
        ("SSSSDDDDDDDO", False, False, False),
        ("SSSSSDDDDDDO", False, True, False),
        ("LLLLLLLLLLLO", False, True, True),
        ("LLLLLLLLLLLL", True, True, True),
        ("AD", True, True, True),
    ],
)
def test_the_answers_that_are_enough(members, may_enter, may_start, may_start_after_rollback):
    tally, others = canvassed(members)
    zones = dict.fromkeys(others, "")
    assert tally.sponsored(set(others)) == may_enter
    assert tally.informed(zones, trusts_starting=True) == may_start
    assert tally.informed(zones, trusts_starting=False) == may_start_after_rollback


@pytest.mark.parametrize(
    ("members", "zones", "keepers", "may_start"),
    [
        ("SDDDDDDDOOOO", "aaaaaaaaaaaa", [8, 9, 10, 11], True),
        ("SDDDDDDDOOOO", "aaaaaaaaaaaa", [0, 9, 10, 11], False),
        ("LDDDDDDOOOOO", "aaaaaaaaaaaa", [7, 8, 9, 10, 11], False),
        ("SDDDDDDDDDDO", "abbbbbbbbbbc", [], True),
        ("SDDDDDDDDDDO", "abbbbbbbbbcc", [], False),
        ("SDDDDDDDDDDO", "abbbbbbbbbba", [], False),
        ("LDDDDDDDDDDO", "abbbbbbbbbbc", [], False),
    ],
)
def test_one_sponsor_is_enough_with_keepers_or_all_zones_but_one(
    members, zones, keepers, may_start
):
    tally, others = canvassed(members)
    asked = dict(zip(others, zones, strict=True)), [others[at] for at in keepers]
    assert tally.informed(*asked, trusts_starting=True) == may_start
    assert not tally.informed(*asked, trusts_starting=False)


def test_an_empty_node_needs_a_sponsor_that_another_region_has_cleared():
    assert canvassed("AACDDDDDDDDO")[0].cleared
    assert not canvassed("AAADDDDDDDDO")[0].cleared
    assert not canvassed("CSSDDDDDDDDO")[0].cleared


def canvassed(members):
    kinds, roster = {bytes([at]) * 16: kind for at, kind in enumerate(members)}, Roster(1)
    roster.apply(RosterListing(n, 1, encode_mask(int(kinds[n] != "O")), 0) for n in kinds)
    tally, others = SponsorTally(roster, 1, len(members) + 1), list(kinds)
    while chosen := tally.choose(node for node in kinds if kinds[node] != "D"):
        tally.asked.update(chosen)
        for node in chosen:
            admitted, is_starting = encode_mask(int(kinds[node] != "L")), kinds[node] == "S"
            tally.replies[node] = RosterShared(
                True, roster.delta([]), admitted, is_starting, [], 0, 0, kinds[node] == "C"
            )
    return tally, others

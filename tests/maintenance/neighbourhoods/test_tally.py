"""The answers that a node needs to enter a partition, or to rule out a rollback."""

from __future__ import annotations

import pytest

from dynamo_py.maintenance.neighbourhoods.tally import SponsorTally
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
    kinds, roster = {bytes([at]) * 16: kind for at, kind in enumerate(members)}, Roster(1)
    roster.apply(RosterListing(n, 1, encode_mask(int(kinds[n] != "O")), 0) for n in kinds)
    tally, others = SponsorTally(roster, 1, len(members) + 1), set(kinds)
    while chosen := tally.choose(node for node in kinds if kinds[node] != "D"):
        tally.asked.update(chosen)
        for node in chosen:
            admitted, is_starting = encode_mask(int(kinds[node] != "L")), kinds[node] == "S"
            tally.replies[node] = RosterShared(
                True, roster.delta([]), admitted, is_starting, [], 0, 0
            )
    assert tally.sponsored(others) == may_enter
    assert tally.informed(others, trusts_starting=True) == may_start
    assert tally.informed(others, trusts_starting=False) == may_start_after_rollback

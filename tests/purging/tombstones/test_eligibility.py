"""The reports of the participants that allow a purge or a trim."""

from __future__ import annotations

import pytest

from dynamo_py.background.purging.tombstones import eligibility
from dynamo_py.causality import Dot, Record, Sibling, VersionVector
from dynamo_py.storage.replica.tombstones.collection_candidates import UNNEEDED_MAX
from dynamo_py.wire.peer.tombstones import KeyState

STATES = {
    "T": KeyState(1, True, ""),  # The record that is old enough, and is gone.
    "V": KeyState(1, False, ""),  # The same record, which still has a value by this node's clock.
    "t": KeyState(2, True, ""),  # A younger record.
    "v": KeyState(2, False, ""),
    "-": KeyState(0, True, ""),
    "H": KeyState(0, False, "has a hint"),
}


# The nodes are a, b, c and d, of which the first three are the primaries. "_" is no participant.
@pytest.mark.parametrize(
    ("reports", "unneeded_entries", "expected"),
    [
        ("TTT-", 0, "purge"),
        ("TTTT", 0, "purge"),
        ("T-T-", 0, "purge"),
        ("TT_-", 0, "purge"),
        ("ttt-", 1, "wait"),
        ("ttt-", UNNEEDED_MAX + 1, "trim"),
        ("TTV-", 0, "wait"),
        ("VVV-", 0, "wait"),
        ("VVV-", 1, "trim"),
        ("vvv-", 1, "wait"),
        ("vvv-", UNNEEDED_MAX + 1, "trim"),
        ("TTTH", 0, "d, which has a hint"),
        ("TTt-", 0, "a and c, whose copies differ"),
        ("TTTv", 0, "a and d, whose copies differ"),
        ("VV-V", 1, "c, which has no copy of them yet"),
        ("VV_V", 1, "c, which has no copy of them yet"),
    ],
)
def test_the_reports_lead_to_this_decision(reports, unneeded_entries, expected):
    states = {n: STATES[each] for n, each in zip("abcd", reports, strict=True) if each != "_"}
    dots = tuple(Dot(boot, 1, 1) for boot in range(1, 2 + unneeded_entries))
    record = Record(VersionVector(dots), (Sibling(dots[0], b"v", 1, bytes(16), False, 0),))
    state = eligibility.common_state(states)
    if obstacle := eligibility.obstacle(states, "abc", str):
        decision = obstacle
    elif eligibility.may_purge(state, 1):
        decision = "purge"
    else:
        decision = "trim" if eligibility.may_trim(state, 1, record) else "wait"
    assert decision == expected

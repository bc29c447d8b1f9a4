"""The study of transfers notices each way in which a transfer can go wrong."""

from __future__ import annotations

import msgspec
import pytest

from dynamo_py.testing.history import Outcome
from studies.transfers.journal import JournalEntry, reconcile, transfers_in

MOVED = {"a": -5, "b": 5}


@pytest.mark.parametrize(
    ("outcome", "receipt", "balances", "missed"),
    [
        (Outcome.ACKNOWLEDGED, 1, MOVED, []),
        (Outcome.UNKNOWN, 1, MOVED, []),
        (Outcome.UNKNOWN, 0, {}, []),
        (Outcome.NOT_APPLIED, 0, {}, []),
        (Outcome.ACKNOWLEDGED, 0, {}, ["lost transfers"]),
        (Outcome.ACKNOWLEDGED, 2, {"a": -10, "b": 10}, ["doubled transfers"]),
        (Outcome.NOT_APPLIED, 1, MOVED, ["transfers applied despite not_applied"]),
        (Outcome.UNKNOWN, 1, {"a": -5}, ["wrong final balances"]),
        (Outcome.UNKNOWN, 0, MOVED, ["wrong final balances"]),
    ],
)
def test_a_transfer_must_match_its_receipt_and_the_balances(outcome, receipt, balances, missed):
    objectives = reconcile([JournalEntry("t", MOVED, outcome)], {"t": receipt}, balances)
    assert [each.name for each in objectives if not each.is_met] == missed


def test_the_last_complete_line_of_a_transfer_counts():
    outcomes = Outcome.UNKNOWN, Outcome.ACKNOWLEDGED
    entries = [JournalEntry(name, MOVED, outcome) for name in "tu" for outcome in outcomes]
    assert transfers_in(msgspec.json.Encoder().encode_lines(entries)[:-5]) == entries[1:3]

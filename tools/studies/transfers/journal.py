"""Compares the transfers that clients have recorded with the stored accounts. Does no I/O.

Each transfer also adds 1 to a receipt, which is a key of its own. The receipts show which transfers
have committed, even if their clients were killed, and so they determine every balance exactly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

from dynamo_py.testing.history import Outcome
from studies.objectives import Objective


class JournalEntry(msgspec.Struct, frozen=True):
    """A transfer. Its client records it before the first attempt, and again with its outcome."""

    receipt: str
    changes: dict[str, int]
    """The amount to add to each account. Accounts start at zero, and may be overdrawn."""
    outcome: Outcome = Outcome.UNKNOWN


def transfers_in(journal: bytes) -> list[JournalEntry]:
    """Return the last entry of each transfer. A kill may have left an incomplete last line."""
    entries = (msgspec.json.decode(line, type=JournalEntry) for line in journal.split(b"\n")[:-1])
    return list({each.receipt: each for each in entries}.values())


def reconcile(
    transfers: Iterable[JournalEntry], receipts: Mapping[str, int], balances: Mapping[str, int]
) -> list[Objective]:
    """Count the transfers and balances that contradict the receipts. A missing key counts as 0."""
    # Subtracting every committed transfer from the stored balances must leave 0 in each account.
    unexplained = Counter(balances)
    lost = doubled = rejected = 0
    for transfer in transfers:
        times = receipts.get(transfer.receipt, 0)
        if times == 0 and transfer.outcome is Outcome.ACKNOWLEDGED:
            lost += 1
        if times > 0 and transfer.outcome is Outcome.NOT_APPLIED:
            rejected += 1
        if times > 1:
            doubled += 1
        unexplained.subtract({key: times * amount for key, amount in transfer.changes.items()})
    wrong_accounts = [key for key, amount in unexplained.items() if amount != 0]
    return [
        Objective("lost transfers", lost, 0),
        Objective("doubled transfers", doubled, 0),
        Objective("transfers applied despite not_applied", rejected, 0),
        Objective("wrong final balances", len(wrong_accounts), 0),
    ]

"""A workload of transfers between accounts, whose balances must always add up to zero.

An account may be overdrawn, and an empty account is deleted. Keys therefore keep disappearing and
returning, which the lists of `list_append` never do. Read-only transactions, snapshots, the cuts
of backups and the final gets check the total.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import trio

from dynamo_py.backup.cuts import held_cut
from dynamo_py.causality import decode_record
from dynamo_py.client.scans.arcs import Advance, advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk, WalkedRange
from dynamo_py.client.scans.whole_buckets import RecordPages
from dynamo_py.client.transactions import Transaction
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.feeds import values_at
from dynamo_py.testing.workloads.keys import numbered
from dynamo_py.testing.workloads.list_append import CALL_S, CALLS_MAX
from dynamo_py.testing.workloads.snapshot_reads import SnapshotReads
from dynamo_py.testing.workloads.workload import Client, FinalReader, Workload
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import SEPARATOR

ACCOUNTS = numbered("account", 4)
EMPTIED_SHARE = 0.3
"""The share of transfers that move an account's whole balance."""


class BankTransfers(Workload):
    """Moves money between a few accounts, and audits them."""

    def __init__(self, name: str = f"{STRONG}bank") -> None:
        super().__init__(name)
        self._wrong_reads: list[str] = []

    async def step(self, client: Client) -> None:
        """Make a few overlapping calls."""
        await in_parallel(partial(self._call, client), client.random.randint(1, CALLS_MAX))

    async def _call(self, client: Client) -> None:
        """Make one random call after a short delay, and count its outcome."""
        weights = {self._transfer: 12, self._audit: 4, self._rewrite: 2, self._audit_cut: 1}
        weights[self._audit_snapshot] = 5
        (action,) = client.random.choices(list(weights), list(weights.values()))
        await trio.sleep(client.random.uniform(0, CALL_S))
        is_snapshot = action == self._audit_snapshot
        await self.settle(action(client), self.statistics.count_snapshot if is_snapshot else ignore)

    async def _transfer(self, client: Client) -> None:
        """Move money between two accounts in a transaction. An empty account is deleted."""
        bucket = client.store.bucket(self.name, codec="json")
        source, target = client.random.sample(ACCOUNTS, 2)
        empties_source = client.random.random() < EMPTIED_SHARE
        random_amount = client.random.randint(1, 99)

        async def transfer(transaction: Transaction) -> None:
            balances = await transaction.read_many(bucket, (source, target), default=0)
            amount = balances[source] if empties_source else random_amount
            for key, change in ((source, -amount), (target, amount)):
                if balance := balances[key] + change:
                    transaction.write(bucket, key, balance)
                else:
                    transaction.delete(bucket, key)

        await client.store.transaction(transfer, timeout=client.timeout_s)

    async def _rewrite(self, client: Client) -> None:
        """Write an unchanged balance with a plain put, which must not undo half of a transfer."""
        bucket, key = client.store.bucket(self.name, codec="json"), client.random.choice(ACCOUNTS)
        found = await bucket.get(key, timeout=client.timeout_s)
        # A missing account has the balance 0.
        await bucket.put(key, found.one(0), context=found, timeout=client.timeout_s)

    async def _audit(self, client: Client) -> None:
        bucket = client.store.bucket(self.name, codec="json")

        async def audit(transaction: Transaction) -> list[int]:
            return [await transaction.read(bucket, key, default=0) for key in ACCOUNTS]

        balances = await client.store.transaction(audit, timeout=client.timeout_s)
        self._check_total(f"a transaction of {client.name} at {client.now():.3f} s", balances)

    async def _audit_snapshot(self, client: Client) -> None:
        bucket = client.store.bucket(self.name, codec="json")
        async with client.store.snapshot(bucket, timeout=client.timeout_s) as snapshot:
            reader = f"a snapshot of {client.name} at {client.now():.3f} s"
            reads = SnapshotReads[int](client, snapshot.bucket(bucket), ACCOUNTS)
            try:
                await reads.read(ACCOUNTS)
            finally:
                self._wrong_reads += [
                    f"{self.name}: {line}, in {reader}" for line in reads.contradictions()
                ]
                if reads.seen.keys() >= set(ACCOUNTS):
                    self._check_total(reader, [each or 0 for each in reads.seen.values()])

    async def _audit_cut(self, client: Client) -> None:
        """Read all accounts from a consistent cut, as a backup does, and check their total.

        A *cut* is a snapshot that includes each transaction completely or not at all. If the nodes
        lose it during the read, ``pages.is_cut`` becomes false, and the total is not checked.
        """
        requests = client.store.low_level.requests
        prefixes = [self.name.encode() + SEPARATOR]
        balances: list[int] = []
        # ``wait_s=0`` means that temporary failures are not retried.
        async with held_cut(requests, prefixes, wait_s=0) as cut:
            if cut.is_outside_home:  # Other regions receive the keys of a transaction separately.
                return
            reader = f"a cut of {client.name} at {client.now():.3f} s"
            pages = RecordPages(requests, wait_s=0, is_background=False, cut=cut.id)

            async def read(part: WalkedRange, start: bytes) -> Advance | None:
                if not pages.is_cut:
                    return None  # Skip the rest of this range.
                page = await pages.read(part.partition, part.prefix, start, part.further)
                for record in page.records:
                    # At the time 0, no value has expired. A deleted account has no value.
                    balances.extend(map(int, values_at(decode_record(record), now_ms=0)))
                return advance_of(page)

            with trio.move_on_after(client.timeout_s):
                await PartitionWalk(requests, prefixes).run(read)
                if pages.is_cut:
                    self._check_total(reader, balances)

    def _check_total(self, reader: str, balances: list[int]) -> None:
        if total := sum(balances):
            self._wrong_reads.append(f"{self.name}: total {total}, not 0, in {reader}: {balances}")

    async def read_final(self, read: FinalReader) -> None:
        """Read all balances."""
        balances = [int((await read(self.name, key)).one(0)) for key in ACCOUNTS]
        self._check_total("the final gets", balances)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return the first wrong read, because a half-applied transfer spoils all later ones."""
        return self._wrong_reads[:1] if is_lossless else []

"""Tellers: client processes that make one transfer at a time, and record each in a journal."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from pathlib import Path
from uuid import uuid4

import msgspec
import trio
from msgspec.structs import replace

from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.client.transactions import Transaction
from dynamo_py.errors import DynamoError
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.workload import outcome_of
from studies.transfers.journal import JournalEntry

ACCOUNTS, RECEIPTS = "strong/accounts", "strong/receipts"
"""The buckets. Accounts sort first, so a transfer's anchor is its smallest account."""
START_S, POLL_S = 60.0, 0.05


class TellerPlan(msgspec.Struct, frozen=True):
    """The work of one teller."""

    addresses: tuple[str, ...]
    accounts: tuple[str, ...]
    accounts_per_transfer: int
    interval_s: float
    """Mean time from the start of one transfer to the start of the next."""


@asynccontextmanager
async def running_teller(plan: TellerPlan, journals: Path) -> AsyncIterator[trio.Process]:
    """Start a teller, wait until it begins a transfer, and kill it at the end of the block.

    Raises `Failed` if the teller does not start, or exits with an error.
    """
    journal = trio.Path(journals / uuid4().hex)
    command = [sys.executable, "-m", __name__, journal.name, msgspec.json.encode(plan).decode()]
    async with await journal.open("wb") as file:
        process = await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL, stdout=file)
    try:
        end_s = trio.current_time() + START_S
        while not (await journal.stat()).st_size:
            if process.poll() is not None or trio.current_time() > end_s:
                raise Failed("a client has not started")
            await trio.sleep(POLL_S)
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            # The kill above gives a negative status. A positive status is the teller's own error.
            if await process.wait() > 0:
                raise Failed("a client has exited with an error")


async def _transfer(store: Store, entry: JournalEntry, transaction: Transaction) -> None:
    """Add 1 to the transfer's receipt, and apply its changes to the accounts."""
    for name, changes in ((RECEIPTS, {entry.receipt: 1}), (ACCOUNTS, entry.changes)):
        bucket = store.bucket(name, codec="json")
        numbers = await transaction.read_many(bucket, changes, default=0)
        for key, amount in changes.items():
            transaction.write(bucket, key, numbers[key] + amount)


def _record(entry: JournalEntry) -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(entry) + b"\n")


async def _work(name: str, plan: TellerPlan) -> None:
    """Make transfers for as long as the study's process exists."""
    generator = random.Random(name)
    numbers = count()
    parent = os.getppid()
    async with connect(*plan.addresses) as store:
        while os.getppid() == parent:
            next_s = trio.current_time() + generator.uniform(0, 2 * plan.interval_s)
            source, *targets = generator.sample(plan.accounts, plan.accounts_per_transfer)
            changes = {key: generator.randint(1, 1000) for key in targets}
            changes[source] = -sum(changes.values())
            entry = JournalEntry(f"{name}-{next(numbers)}", changes)
            # Record the transfer before it starts, because this process may be killed during it.
            _record(entry)
            try:
                await store.transaction(partial(_transfer, store, entry))
            except DynamoError as error:
                _record(replace(entry, outcome=outcome_of(error)))
            else:
                _record(replace(entry, outcome=Outcome.ACKNOWLEDGED))
            await trio.sleep_until(next_s)


if __name__ == "__main__":
    trio.run(_work, sys.argv[1], msgspec.json.decode(sys.argv[2], type=TellerPlan))

"""`python -m bench.snapshots`: sums accounts in snapshots while transfers run among them.

success   the share of snapshots that succeed beside a fixed rate of transfers, in the simulator
sum       on real nodes: how many sums are right, and the rate of transfers beside a snapshot's
          scan relative to their rate beside a plain scan
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import click
import trio

from bench.clusters import ClusterSetup
from bench.options import cluster_options, part_option, records_option, seconds_option, turns_option
from bench.transactions import CONCURRENCY, WARM_UP_S, transfer
from bench.turns import median_and_range, order_of_turn
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py import Bucket, DynamoError, SnapshotBucket, Store, connect
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import run_alone
from dynamo_py.testing import Simulation

PARTS = ("success", "sum")
BALANCE = 100
SIMULATED_ACCOUNTS = 500
SIMULATED_TRANSFERS_PER_S = 500
SNAPSHOT_INTERVAL_S = 0.4
"""The time between two simulated snapshots, which keeps them within a user's quota."""


class Bank:
    """Accounts whose total never changes, and the outcomes of transfers and sums."""

    def __init__(self, store: Store, accounts_count: int) -> None:
        self._store = store
        self._accounts = store.bucket("strong/bank", codec="json")
        self._names = [f"account{number}" for number in range(max(2, accounts_count))]
        self._random = Random(1)
        self.transfers = self.failed_transfers = 0
        self.sums: Counter[str] = Counter()
        """The number of snapshots by outcome: right, wrong, or the name of an error."""

    async def open_accounts(self) -> None:
        """Give each account its first balance."""
        await self._accounts.overwrite_many(dict.fromkeys(self._names, BALANCE))

    async def transfer(self) -> None:
        """Transfer between two random accounts."""
        try:
            await transfer(self._store, self._accounts, self._random.sample(self._names, 2))
        except DynamoError:
            self.failed_transfers += 1
        else:
            self.transfers += 1

    async def keep_transferring(self) -> None:
        """Transfer until the task is cancelled."""
        while True:
            await self.transfer()

    async def sum_in_snapshot(self) -> None:
        """Sum all accounts in a snapshot, and count the outcome."""
        try:
            async with self._store.snapshot(self._accounts) as snap:
                total = await _total(snap.bucket(self._accounts))
        except DynamoError as error:
            self.sums[type(error).__name__] += 1
        else:
            self.sums["right" if total == BALANCE * len(self._names) else "wrong"] += 1

    async def sum_in_scan(self) -> None:
        """Sum all accounts with a plain scan, whose result may be wrong."""
        await _total(self._accounts)

    def outcomes(self) -> str:
        """Describe the sums and the failures so far."""
        others = [f", {count} {name}" for name, count in self.sums.items() if name != "right"]
        return (
            f"{self.sums['right']} of {self.sums.total()} sums of {len(self._names):,} accounts"
            f" right{''.join(others)}; {self.failed_transfers} transfers failed"
        )


async def _total(accounts: Bucket | SnapshotBucket) -> int:
    return sum([found.one() async for found in accounts.scan(values=True)])


async def _start_every(
    interval_s: float, call: Callable[[], Awaitable[None]], seconds: float
) -> None:
    """Start ``call`` at a fixed rate for ``seconds``, and wait for all calls to end."""
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in range(max(1, round(seconds / interval_s))):
            await trio.sleep_until(began_s + number * interval_s)
            nursery.start_soon(call)


async def measure_success(seconds: float, sim: Simulation) -> None:
    """Print the outcomes of snapshots during ``seconds`` of simulated time."""
    bank = Bank(sim.store, SIMULATED_ACCOUNTS)
    await bank.open_accounts()
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_start_every, SNAPSHOT_INTERVAL_S, bank.sum_in_snapshot, seconds)
        await _start_every(1 / SIMULATED_TRANSFERS_PER_S, bank.transfer, seconds)
        rate = bank.transfers / (trio.current_time() - began_s)
    click.echo(f"simulated, beside {rate:,.0f} transfers/s: {bank.outcomes()}")


async def measure_sum(
    setup: ClusterSetup, accounts_count: int, turns: int, *, compares: bool
) -> None:
    """Print the outcomes of ``turns`` snapshots on real nodes, and their cost to transfers."""
    async with setup.started() as cluster, connect(*cluster.addresses) as store:
        bank = Bank(store, accounts_count)
        await bank.open_accounts()
        reads = {"snapshot": bank.sum_in_snapshot}
        if compares:
            reads["plain scan"] = bank.sum_in_scan
        rates: dict[str, list[float]] = {name: [] for name in reads}
        took_s: dict[str, list[float]] = {name: [] for name in reads}
        async with background() as nursery:
            for _ in range(CONCURRENCY):
                nursery.start_soon(bank.keep_transferring)
            await trio.sleep(WARM_UP_S)
            for turn in range(1, turns + 1):
                for name in order_of_turn(turn, list(reads)):
                    began_s, before = trio.current_time(), bank.transfers
                    await reads[name]()
                    took_s[name].append(trio.current_time() - began_s)
                    rates[name].append((bank.transfers - before) / took_s[name][-1])
    click.echo(f"real nodes, beside {CONCURRENCY} loops of transfers: {bank.outcomes()}")
    for name in reads:
        rate = median_and_range(rates[name], 0)
        click.echo(f"{name}: seconds {median_and_range(took_s[name])}, transfers/s {rate}")
    if not compares:
        return
    # A scan of very few accounts can end before any transfer does.
    if ratios := [ours / plain for ours, plain in zip(*rates.values(), strict=True) if plain]:
        click.echo(f"transfers/s, snapshot ÷ plain scan: {median_and_range(ratios)}")


@click.command()
@part_option(PARTS)
@records_option(100_000)
@seconds_option(40.0)
@turns_option(20)
@click.option("--only-snapshots", is_flag=True, help="Skip the plain scans, which halves the time.")
@cluster_options
def main(
    *,
    setup: ClusterSetup,
    parts: tuple[str, ...],
    records: int,
    seconds: float,
    turns: int,
    only_snapshots: bool,
) -> None:
    """Measure snapshots beside transfers.

    --seconds is the simulated time of `success`. The other options apply to `sum`.
    """
    if "success" in parts:
        Simulation(nodes=3, is_formed=True).run(partial(measure_success, seconds))
    if "sum" in parts:
        try:
            run_alone(
                until_signal,
                partial(measure_sum, setup, records, turns, compares=not only_snapshots),
            )
        except Failed as error:
            raise click.ClickException(error.message) from error


if __name__ == "__main__":
    main()

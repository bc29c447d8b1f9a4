"""`python -m bench.read_only_transactions`: sums a few accounts beside transfers among them.

Each loop has its own client. The report shows how many sums finish within the default timeout, and
how much they slow the transfers down. A wrong sum fails the benchmark.
"""

from __future__ import annotations

from functools import partial
from random import sample
from statistics import median

import click
import trio

from bench.clusters import ClusterSetup
from bench.options import cluster_options, seconds_option, turns_option
from bench.strong import per_second
from bench.transactions import transfer
from bench.turns import order_of_turn
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py import DynamoError, connect
from dynamo_py.runtime.lifetimes import background, in_parallel
from dynamo_py.runtime.loop.event_loop import run_alone

ACCOUNTS = [f"account{number}" for number in range(12)]
BUCKET = "strong/summed"
TRANSFER_LOOPS = 4


class SummedAccounts:
    """The loops of transfers and of sums, and their results."""

    def __init__(self, addresses: list[str]) -> None:
        self._connect = partial(connect, *addresses, codec="json")
        self._transfers = 0
        self.took_s: list[float] = []
        self.errors: list[DynamoError] = []

    async def create(self) -> None:
        """Store the accounts, whose sum is always 0."""
        async with self._connect() as store:
            await store.bucket(BUCKET).overwrite_many(dict.fromkeys(ACCOUNTS, 0))

    async def keep_transferring(self) -> None:
        """Transfer between random accounts until the task is cancelled."""
        async with self._connect() as store:
            while True:
                try:
                    await transfer(store, store.bucket(BUCKET), sample(ACCOUNTS, 2))
                except DynamoError:
                    continue  # A failure shows as a lower rate.
                self._transfers += 1

    async def transfers_per_s(self, readers: int, seconds: float) -> float:
        """Return the rate of transfers while ``readers`` loops sum the accounts."""
        before, began_s = self._transfers, trio.current_time()
        if readers:
            await in_parallel(partial(self._keep_summing, seconds), readers)
        else:
            await trio.sleep(seconds)
        return (self._transfers - before) / (trio.current_time() - began_s)

    async def _keep_summing(self, seconds: float) -> None:
        async def add_up() -> None:
            began_s = trio.current_time()
            try:
                balances = await store.transaction(lambda tx: tx.read_many(bucket, ACCOUNTS))
            except DynamoError as error:
                self.errors.append(error)
                return
            self.took_s.append(trio.current_time() - began_s)
            if sum(balances.values()):
                raise Failed(f"a transaction has read balances whose sum is not 0: {balances}")

        async with self._connect() as store:
            bucket = store.bucket(BUCKET)
            await per_second(add_up, 1, seconds)


async def measure(setup: ClusterSetup, readers: int, turns: int, seconds: float) -> None:
    """Start a cluster, and run transfers with and without sums in turns."""
    ratios = []
    async with setup.started() as cluster, background() as nursery:
        accounts = SummedAccounts(list(cluster.addresses))
        await accounts.create()
        for _ in range(TRANSFER_LOOPS):
            nursery.start_soon(accounts.keep_transferring)
        for turn in range(1, turns + 1):
            rates = {
                count: await accounts.transfers_per_s(count, seconds)
                for count in order_of_turn(turn, [readers, 0])
            }
            if rates[0]:
                ratios.append(rates[readers] / rates[0])
    took_s, errors = accounts.took_s, accounts.errors
    click.echo(
        f"sums of {len(ACCOUNTS)} accounts beside {TRANSFER_LOOPS} loops of transfers:"
        f" {len(took_s)} of {len(took_s) + len(errors)} finished"
    )
    if took_s:
        click.echo(f"median {median(took_s) * 1000:.0f} ms, slowest {max(took_s):.2f} s")
    if errors:
        click.echo(f"first error: {errors[0]!r}")
    if ratios:
        click.echo(f"transfers beside sums ÷ alone: {median(ratios):.2f}")


@click.command()
@click.option("--readers", type=click.IntRange(1), default=1, help="Number of loops that sum.")
@seconds_option(10)
@turns_option(3)
@cluster_options
def main(*, setup: ClusterSetup, readers: int, seconds: float, turns: int) -> None:
    """Measure whether read-only transactions finish beside writers."""
    try:
        run_alone(until_signal, partial(measure, setup, readers, turns, seconds))
    except Failed as error:
        raise click.ClickException(error.message) from error


if __name__ == "__main__":
    main()

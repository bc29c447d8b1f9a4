"""`python -m bench.transactions`: measures transfers between two accounts, and shared reads.

cpu          the nodes' CPU time for a transfer, relative to a strong put
contention   32 clients that transfer between the same two accounts
shared       24 loops that read one setting and write their own keys, relative to a setting each
etcd         16 threads on 1,000 accounts, in turns with etcd; needs the packages that
             `make bench-peers` installs

With ``--than``, it only compares the peak rate of transfers with the nodes and client of a commit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from random import choice, sample
from statistics import median

import click
import trio

from bench.client_program import ACCOUNTS
from bench.clusters import ClusterSetup
from bench.commits import OUTPUT_DIR, checked_out, compile_tree
from bench.options import cluster_options, part_option, seconds_option, than_option, turns_option
from bench.peers import loadgen
from bench.peers.page import ROOT
from bench.peers.servers import System, etcd, version_of
from bench.programs import Program, running
from bench.strong import per_second
from bench.turns import order_of_turn
from dyn_cli.bench.servers import cpu_s, servers_of
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py import Bucket, DynamoError, Store, Transaction, connect
from dynamo_py.runtime.loop.event_loop import run_alone
from dynamo_py.strong.transactions.sweeper import SWEEP_S

PARTS = ("cpu", "contention", "shared", "etcd")
CONCURRENCY = 16
CONTENDERS = 32
READERS = 24
WARM_UP_S = 0.3


async def transfer(store: Store, accounts: Bucket, names: Sequence[str]) -> None:
    """Move one unit from the first of two accounts to the second."""

    async def move(tx: Transaction) -> None:
        balances = await tx.read_many(accounts, names, 0)  # A missing account has 0.
        payer, payee = names
        tx.write(accounts, payer, balances[payer] - 1)
        tx.write(accounts, payee, balances[payee] + 1)

    await store.transaction(move)


async def node_cpu_us(
    system: System, call: Callable[[], Awaitable[object]], tasks: int, seconds: float
) -> float:
    """Return the CPU time of all nodes per call, with ``tasks`` concurrent callers.

    This includes the background sweep that cleans up after committed transactions.
    """
    calls = 0
    before_s = sum(cpu_s(server.pid) for server in system.servers)

    async def counted() -> None:
        nonlocal calls
        await call()
        calls += 1

    await per_second(counted, tasks, seconds)
    await trio.sleep(2 * SWEEP_S)  # Wait for that sweep.
    return (sum(cpu_s(server.pid) for server in system.servers) - before_s) / calls * 1e6


async def compare_cpu(system: System, turns: int, seconds: float) -> None:
    """Print the nodes' CPU time for a transfer with its reads, and for a strong put."""
    async with connect(*system.targets, codec="json") as store:
        accounts, plain = store.bucket("strong/cpu"), store.bucket("strong/put")
        for bucket in (accounts, plain):
            await bucket.overwrite_many(dict.fromkeys(ACCOUNTS, 0), timeout=60)
        calls: list[Callable[[], Awaitable[object]]] = [
            lambda: transfer(store, accounts, sample(ACCOUNTS, 2)),
            lambda: plain.overwrite(choice(ACCOUNTS), 1),
        ]
        for tasks in (1, CONCURRENCY):
            # One pair per turn: the CPU time of a transfer, and that of a put.
            pairs = [
                [await node_cpu_us(system, call, tasks, seconds) for call in calls]
                for _ in range(turns)
            ]
            click.echo(
                f"node CPU, transfer ÷ strong put, {tasks} in flight: {_ratio(pairs, ' µs')}"
            )


async def measure_contention(system: System, seconds: float) -> None:
    """Let many clients transfer between two accounts. Print the rate, worst time and failures."""
    took_s: list[float] = []
    errors: list[DynamoError] = []
    async with AsyncExitStack() as stack:
        # Each contender has its own client. A call takes one from this list, and returns it.
        idle = [
            await stack.enter_async_context(connect(*system.targets, codec="json"))
            for _ in range(CONTENDERS)
        ]

        async def call() -> None:
            store = idle.pop()
            began_s = trio.current_time()
            try:
                await transfer(store, store.bucket("strong/two"), ("a", "b"))
            except DynamoError as error:
                errors.append(error)
            took_s.append(trio.current_time() - began_s)
            idle.append(store)

        attempts_per_s = await per_second(call, CONTENDERS, seconds)
    successful_share = 1 - len(errors) / len(took_s)
    first_error = f": {errors[0]!r}" if errors else ""
    click.echo(
        f"{CONTENDERS} clients on two accounts: {attempts_per_s * successful_share:,.0f}"
        f" transfers/s, slowest {max(took_s):.2f} s, {len(errors)} of {len(took_s)} failed"
        f"{first_error}"
    )


async def compare_shared_read(system: System, turns: int, seconds: float) -> None:
    """Print the rate of commits that all read one key, and of commits that read a key each."""
    async with connect(*system.targets, codec="json") as store:
        shop, idle = store.bucket("strong/shop"), list(range(READERS))
        await shop.overwrite_many({f"tax{number}": 19 for number in idle}, timeout=60)

        async def order(is_shared: bool) -> None:
            number = idle.pop()

            async def place(tx: Transaction) -> None:
                tax = await tx.read(shop, "tax0" if is_shared else f"tax{number}")
                tx.write(shop, f"order{number}", tax)

            await store.transaction(place)
            idle.append(number)

        calls, pairs = [partial(order, True), partial(order, False)], []
        await per_second(calls[0], READERS, min(seconds, WARM_UP_S))
        for turn in range(1, turns + 1):
            ordered = order_of_turn(turn, calls)
            rates = {call: await per_second(call, READERS, seconds) for call in ordered}
            pairs.append([rates[call] for call in calls])
    click.echo(f"{READERS} loops, one shared read ÷ separate reads: {_ratio(pairs, '/s')}")


async def compare_etcd(ours: System, turns: int, seconds: float, port: int | None) -> None:
    """Print the rate of transfers from the sync clients of the store and of etcd."""
    async with (
        etcd(loadgen.built(Path("build/bench-peers")), port) as theirs,
        running(ours.name, "threads", ours.targets) as our_program,
        running(theirs.name, "threads", theirs.targets) as their_program,
    ):
        pairs = await _transfer_rates([our_program, their_program], turns, seconds)
    click.echo(
        f"transfers among {len(ACCOUNTS):,} accounts from {CONCURRENCY} threads, dynamo-py ÷ etcd"
        f" {version_of('etcd')}: {_ratio(pairs, '/s')}"
    )


async def compare_commit(setup: ClusterSetup, commit: str, turns: int, seconds: float) -> None:
    """Print the rate of transfers with the working tree and with a commit."""
    async with AsyncExitStack() as stack:
        programs = []
        for source in (ROOT, checked_out(ROOT, commit, OUTPUT_DIR)):
            compile_tree(source)
            cluster = await stack.enter_async_context(setup.started(source=source))
            program = running("store", "threads", cluster.addresses, source)
            programs.append(await stack.enter_async_context(program))
        pairs = await _transfer_rates(programs, turns, seconds)
    click.echo(f"{CONCURRENCY} threads, working tree ÷ {commit}: {_ratio(pairs, ' transfers/s')}")


async def _transfer_rates(
    programs: Sequence[Program], turns: int, seconds: float
) -> list[list[float]]:
    """Return the programs' transfers per second in each turn."""
    pairs = []
    for program in programs:
        # A load of zero seconds runs its operation exactly once.
        _checked(await program.run("open_accounts", warm_up_s=0, seconds=0))
    for turn in range(1, turns + 1):
        rates = {}
        for program in order_of_turn(turn, programs):
            load = program.run("transfer", CONCURRENCY, warm_up_s=WARM_UP_S, seconds=seconds)
            rates[program] = _checked(await load).operations / seconds
            await trio.sleep(2 * SWEEP_S)  # The sweep must not slow the other side down.
        pairs.append([rates[program] for program in programs])
    return pairs


def _checked(result: loadgen.LoadResult) -> loadgen.LoadResult:
    if result.failed:
        raise Failed(f"{result.failed} operations have failed: {result.failure}")
    return result


def _ratio(pairs: Sequence[Sequence[float]], unit: str) -> str:
    """Format the median and the range of the turns' ratios, and the median of each side."""
    ratios = [first / second for first, second in pairs]
    sides = " and ".join(f"{median(side):,.0f}{unit}" for side in zip(*pairs, strict=True))
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}; {sides})"


async def measure(setup: ClusterSetup, parts: Sequence[str], turns: int, seconds: float) -> None:
    """Start a cluster, and measure ``parts``."""
    async with setup.started() as cluster:
        system = System("store", tuple(cluster.addresses), servers_of(cluster))
        if "cpu" in parts:
            await compare_cpu(system, turns, seconds)
        if "contention" in parts:
            # One long measurement, which takes as long as all turns of a comparison.
            await measure_contention(system, 2 * turns * seconds)
        if "shared" in parts:
            await compare_shared_read(system, turns, seconds)
        if "etcd" in parts:
            await compare_etcd(system, turns, seconds, setup.first_port)


@click.command()
@part_option(PARTS)
@than_option("none")
@seconds_option(1.5)
@turns_option(5)
@cluster_options
def main(
    *, setup: ClusterSetup, parts: tuple[str, ...], than: str | None, seconds: float, turns: int
) -> None:
    """Measure the cost of transactions, and compare them with etcd's."""
    work = partial(compare_commit, setup, than) if than else partial(measure, setup, parts)
    if not than and "etcd" in parts and not find_spec("pyetcd"):
        raise click.ClickException("etcd's client is missing: make bench-peers installs it")
    try:
        run_alone(until_signal, partial(work, turns, seconds))
    except Failed as error:
        raise click.ClickException(error.message) from error


if __name__ == "__main__":
    main()

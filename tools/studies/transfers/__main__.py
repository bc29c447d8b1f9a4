"""``python -m studies.transfers`` (run in ``tools``) moves money on five real nodes.

1. Client processes make transfers. One node at a time is killed or frozen, and so is each client,
   independently. Read-only transactions keep checking that the total has not changed.
2. `held_keys` measures how long a failed commit keeps its keys unreadable.
3. `journal` checks that no transfer of either part was lost, doubled or half applied.
"""

from __future__ import annotations

import random
import signal
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import trio

from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.client.routing.requests import TIMEOUT_S
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background, for_each
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.keys import numbered
from studies.checked_load import FINAL_IN_FLIGHT, FINAL_S
from studies.objectives import Objective, directory_option, print_progress, run_study
from studies.strong import FROZEN, KILLED, NodeFailure, fail_in_turn
from studies.transfers.held_keys import measure_holds
from studies.transfers.journal import JournalEntry, reconcile, transfers_in
from studies.transfers.tellers import ACCOUNTS, RECEIPTS, TellerPlan, running_teller

NODES, TELLERS = 5, 4
KEYS = numbered("account", 12)
WORKING_S = 5.0, 25.0
"""Minimum and maximum time between two failures of one client."""
FROZEN_S = 0.2, 8.0
"""Minimum and maximum duration of a client's freeze, which may outlast its timeout."""
AUDIT_PAUSE_S = 1.0


async def _fail_tellers(plan: TellerPlan, journals: Path, seed: int, counts: Counter[str]) -> None:
    """Start a teller, freeze it, resume it and kill it. Repeat until cancelled."""
    moments = random.Random(seed)
    while True:
        async with running_teller(plan, journals) as teller:
            await trio.sleep(moments.uniform(*WORKING_S))
            teller.send_signal(signal.SIGSTOP)
            counts[f"clients {FROZEN}"] += 1
            await trio.sleep(moments.uniform(*FROZEN_S))
            teller.send_signal(signal.SIGCONT)
            await trio.sleep(moments.uniform(*WORKING_S))
        counts[f"clients {KILLED}"] += 1


async def _audit(store: Store, totals: list[int]) -> None:
    """Keep reading all accounts in one transaction, and add each sum to ``totals``.

    Audits that fail, or that find only empty accounts, prove nothing and are not recorded.
    """
    bucket = store.bucket(ACCOUNTS, codec="json")
    while True:
        await trio.sleep(AUDIT_PAUSE_S)
        with suppress(DynamoError):
            balances = await store.transaction(lambda tx: tx.read_many(bucket, KEYS, default=0))
            if any(balances.values()):
                totals.append(sum(balances.values()))


async def _load(
    cluster: DevCluster, store: Store, journals: Path, minutes: float, rate_per_s: float
) -> Objective:
    """Run the tellers (client processes) under failures, and check that every audit sums to 0."""
    plan = TellerPlan(
        cluster.addresses, KEYS, accounts_per_transfer=2, interval_s=TELLERS / rate_per_s
    )
    totals: list[int] = []
    failures: list[NodeFailure] = []
    counts = Counter[str]()
    async with background() as nursery:
        nursery.start_soon(fail_in_turn, cluster, [each.number for each in cluster.nodes], failures)
        nursery.start_soon(_audit, store, totals)
        for seed in range(TELLERS):
            nursery.start_soon(_fail_tellers, plan, journals, seed, counts)
        await trio.sleep(minutes * 60)
    await cluster.up()
    counts.update(f"nodes {each.kind}" for each in failures)
    print_progress(_listed(counts + Counter(audits=len(totals))))
    if not totals:
        raise Failed("no audit has seen a transfer: lower --rate, or raise --minutes")
    # Accounts start at 0 and may be overdrawn, so their sum must always be 0.
    changed = [total for total in totals if total != 0]
    return Objective("audits with a changed total", len(changed), 0)


async def _read_numbers(store: Store, name: str, keys: Iterable[str]) -> dict[str, int]:
    bucket, numbers = store.bucket(name, codec="json"), {}

    async def read(key: str) -> None:
        numbers[key] = (await bucket.get(key, timeout=FINAL_S)).one(0)

    await for_each(sorted(keys), read, at_once=FINAL_IN_FLIGHT)
    return numbers


async def _check(store: Store, journals: Path) -> list[Objective]:
    """Compare the transfers in the tellers' journals with the stored receipts and balances."""
    transfers: list[JournalEntry] = []
    for journal in await trio.Path(journals).iterdir():
        transfers += transfers_in(await journal.read_bytes())
    print_progress(f"transfers: {_listed(Counter(each.outcome.value for each in transfers))}")
    if not any(each.outcome is Outcome.ACKNOWLEDGED for each in transfers):
        raise Failed("no transfer was acknowledged")
    await trio.sleep(TIMEOUT_S)  # The commit of a killed client may run until its deadline.
    # Each transfer also adds 1 to its own receipt key, which shows how often it was applied.
    receipts = await _read_numbers(store, RECEIPTS, (each.receipt for each in transfers))
    accounts = {key for each in transfers for key in each.changes}
    return reconcile(transfers, receipts, await _read_numbers(store, ACCOUNTS, accounts))


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{number:,} {name}" for name, number in sorted(counts.items()))


async def _study(minutes: float, rate: float, holds: int, parent: Path | None) -> list[Objective]:
    """Run the load and the measurement of held keys, unless disabled, and check all transfers."""
    with TemporaryDirectory(prefix="journals-", dir=parent) as folder:
        journals, objectives = Path(folder), []
        async with (
            temporary_cluster(nodes=NODES, parent=parent) as cluster,
            connect(*cluster.addresses) as store,
        ):
            if minutes:
                objectives.append(await _load(cluster, store, journals, minutes, rate))
            if holds:
                for kind in (KILLED, FROZEN):
                    objectives += await measure_holds(cluster, store, journals, kind, holds)
            return [*await _check(store, journals), *objectives]


@click.command(context_settings={"show_default": True})
@click.option(
    "--minutes",
    type=click.FloatRange(min=0),
    default=20.0,
    help="Duration of the load. 0 skips this part.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=0, min_open=True),
    default=30.0,
    help="Maximum mean number of transfers per second during the load, for all clients together.",
)
@click.option(
    "--holds",
    type=click.IntRange(min=0),
    default=5,
    help="Number of held keys to time after kills, and after freezes. 0 skips this part.",
)
@directory_option
def main(minutes: float, rate: float, holds: int, directory: Path | None) -> None:
    """Move money while nodes and clients fail, and check every transfer."""
    raise SystemExit(run_study(lambda: _study(minutes, rate, holds, directory)))


if __name__ == "__main__":
    main()

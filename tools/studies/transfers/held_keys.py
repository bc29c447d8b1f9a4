"""Measures how long a held key is unreadable after its client and its coordinator have failed.

A teller transfers between three accounts without a pause. At a random moment, the teller and the
anchor's coordinator are both killed or both frozen, and another client reads the other accounts:

    shared   has the same coordinator as the anchor, so it also needs a new coordinator.
    apart    has no replica on that node, so only an intent can delay its get.

The failure may come between two commits. Trials are repeated until enough have delayed ``apart``.

The *anchor* is the key of a transaction on which its outcome is decided. An *intent* holds each
other key until then, and a node's *sweeper* finishes a commit that has been abandoned.
"""

from __future__ import annotations

import math
import random
import signal
from contextlib import suppress
from itertools import count
from pathlib import Path

import trio

from dyn_cli.cluster.waiting import CONVERGED
from dyn_cli.dev.cluster import DevCluster
from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError
from dynamo_py.requests.strong.transactions.sweeper import PATIENCE_S
from dynamo_py.runtime.lifetimes import for_each
from studies.checked_load import FINAL_S
from studies.objectives import Objective, print_progress
from studies.strong import KILLED, MEMBERS_S, RECOVERY_S_MAX, STEADY_S
from studies.transfers.tellers import ACCOUNTS, POLL_S, TellerPlan, running_teller

HELD_S_MIN = PATIENCE_S / 2
"""Minimum duration of a get that has waited for a sweeper."""
TRIALS_PER_HOLD_MAX = 12
WARM_UP_S = 0.5, 1.0


async def measure_holds(
    cluster: DevCluster, store: Store, journals: Path, kind: str, holds: int
) -> list[Objective]:
    """Repeat a kind of failure until it has left a key held ``holds`` times, or trials run out.

    A key counts as held if the get of ``apart`` took at least `HELD_S_MIN`. Returns the longest
    wait and the number of missing holds as objectives.
    """
    longest_s, missing = 0.0, holds
    for trial in range(holds * TRIALS_PER_HOLD_MAX):
        shared_s, apart_s = await _trial(cluster, store, journals, kind, f"{kind}-{trial}")
        print_progress(
            f"{kind}: readable after {shared_s:.2f} s on that node's partition,"
            f" and after {apart_s:.2f} s elsewhere"
        )
        longest_s = max(longest_s, shared_s, apart_s)
        if apart_s >= HELD_S_MIN:
            missing -= 1
        if not missing:
            break
    failure = f"client and coordinator {kind}"
    return [
        Objective(f"longest wait for a key, {failure}", longest_s, RECOVERY_S_MAX[kind], "s"),
        Objective(f"missing trials with a held key, {failure}", missing, 0),
    ]


async def _trial(
    cluster: DevCluster, store: Store, journals: Path, kind: str, anchor: str
) -> tuple[float, float]:
    """Kill or freeze a teller and the coordinator of the key ``anchor``, according to ``kind``.

    Return the times from that failure until ``shared`` and ``apart`` could be read.
    """
    await cluster.wait_for(CONVERGED, within_s=MEMBERS_S)
    await trio.sleep(STEADY_S)
    coordinator, shared, apart = await _choose_keys(store, anchor)
    (number,) = (node.number for node in cluster.nodes if node.name == coordinator)
    # The time of each key's first successful get, which is infinite until then.
    read_s = dict.fromkeys((shared, apart), math.inf)

    async def read(key: str) -> None:
        while math.isinf(read_s[key]):
            with suppress(DynamoError):
                await store.bucket(ACCOUNTS).get(key)
                read_s[key] = trio.current_time()
            await trio.sleep(POLL_S)

    plan = TellerPlan(
        cluster.addresses, (anchor, shared, apart), accounts_per_transfer=3, interval_s=0.0
    )
    async with running_teller(plan, journals) as teller:
        await trio.sleep(random.Random(anchor).uniform(*WARM_UP_S))
        failed_s = trio.current_time()
        teller.send_signal(signal.SIGKILL if kind == KILLED else signal.SIGSTOP)
        await (cluster.kill(number) if kind == KILLED else cluster.pause(number))
        with trio.move_on_after(FINAL_S):
            await for_each((shared, apart), read, at_once=2)
        # Let a frozen teller continue its commit, which the nodes may have finished or aborted
        # meanwhile.
        teller.send_signal(signal.SIGCONT)
        await cluster.up()
    return read_s[shared] - failed_s, read_s[apart] - failed_s


async def _choose_keys(store: Store, anchor: str) -> tuple[str, str, str]:
    """Return the anchor's coordinator, and the accounts ``shared`` and ``apart``.

    Their names extend the anchor's name, so they sort after it. A transaction's first key in sort
    order is its anchor.
    """
    coordinator = (await store.admin.explain(ACCOUNTS, anchor)).coordinator
    shared, apart, numbers = "", "", count()
    while not (shared and apart):
        key = f"{anchor}-{next(numbers)}"
        placed = await store.admin.explain(ACCOUNTS, key)
        if placed.coordinator == coordinator:
            shared = key
        elif coordinator not in placed.primaries:
            apart = key
    return coordinator, shared, apart

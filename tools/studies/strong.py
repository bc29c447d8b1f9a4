"""Checks strong keys and a lock while nodes are killed or frozen and the membership changes.

``python -m studies.strong`` (run in ``tools``) starts three real nodes. Ten clients update four
keys and compete for one lock. One node at a time is killed or frozen, and returns after a while.
During the second half of the study, two nodes also join, and one of the original nodes leaves.

The clients' history must be linearizable, and the lock must never have two holders. Only one node
fails at a time, so a majority of each key's replicas is always available. No call may therefore
fail, except while one of the key's replicas is moving to another node.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import AsyncExitStack
from itertools import cycle, product
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, NamedTuple

import click
import msgspec
import trio

from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.client.results import Fetched
from dynamo_py.errors import ConditionFailed, DynamoError, QuorumNotMet, WriteExpired
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.observability.tracing import Recorder, set_recorder
from dynamo_py.testing.workloads.locks import Locks
from dynamo_py.testing.workloads.strong import StrongRegisters
from dynamo_py.testing.workloads.workload import Client, Workload
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.messages import Message
from studies.checked_load import FINAL_S, stepping
from studies.objectives import Objective, directory_option, print_progress, run_study

CLIENTS, KEYS = 10, 4
THINK_S = 0.02
"""A client's mean pause between two steps."""
STEADY_S = 5.0
DOWNTIME_S = 4.0, 10.0
"""Minimum and maximum duration of a node failure. Other nodes detect it after about 3 s."""
JOINING, LEAVING = 2, 1
"""The number of nodes that join, and the number that identifies the node that leaves."""
MEMBERS_S = 240.0
"""Maximum time for a membership change while nodes keep failing."""
SHOWN_MAX = 10

KILLED, FROZEN = "killed", "frozen"
RECOVERY_S_MAX = {KILLED: 1.5, FROZEN: 5.0}
"""Maximum time from a node failure until each key's next successful request, by kind of failure."""


class NodeFailure(NamedTuple):
    """A record of when a node was killed or frozen."""

    kind: str
    at_s: float


class Answers(Recorder):
    """Records the responses and errors that this process's clients receive for strong keys."""

    def __init__(self) -> None:
        self._answered: defaultdict[bytes, list[tuple[float, float]]] = defaultdict(list)
        """The send time and response time of each answered request, by key."""
        self.errors: Counter[str] = Counter()
        self.without_majority = 0

    def requests[T](self, requests: T) -> T:
        """Wrap ``requests.ask`` so that its results and errors are recorded."""
        observed: Any = requests
        ask = observed.ask

        async def recorded_ask(message: Message, *, timeout_s: float) -> Message:
            started_s = trio.current_time()
            try:
                answer: Message = await ask(message, timeout_s=timeout_s)
            # A failed condition is a regular answer of the cluster, and not an outage.
            except ConditionFailed:
                self._record(message, started_s)
                raise
            except DynamoError as error:
                self._record_error(message, error, timeout_s)
                raise
            self._record(message, started_s)
            return answer

        observed.ask = recorded_ask
        return requests

    def _record(self, message: Message, started_s: float) -> None:
        if isinstance(message, Get | Put):
            self._answered[message.key].append((started_s, trio.current_time()))

    def _record_error(self, message: Message, error: DynamoError, timeout_s: float) -> None:
        """Count the error of a get or put. Missing quorums are counted apart from other errors."""
        if not isinstance(message, Get | Put):
            return
        if isinstance(error, WriteExpired) and error.outcome == "not_applied":
            return  # The client retries with a new write ID, so the call has not failed.
        # A quorum may be missing while one of the key's replicas is moving. The study cannot tell
        # whether one was, so it reports these errors but does not fail on them.
        if isinstance(error, QuorumNotMet):
            self.without_majority += 1
        else:
            request = f"{type(message).__name__} with {timeout_s:.1f} s left"
            self.errors[f"{type(error).__name__}: {error.message} ({request})"] += 1

    def next_s(self, failure: NodeFailure) -> float:
        """Return the time from ``failure`` until every key had served a request sent after it.

        The result is infinite if some key never did.
        """
        waits_s = []
        for requests in self._answered.values():
            ends_s = [ended_s for started_s, ended_s in requests if started_s >= failure.at_s]
            waits_s.append(min(ends_s, default=math.inf) - failure.at_s)
        return max(waits_s)


async def fail_in_turn(
    cluster: DevCluster, numbers: Iterable[int], failures: list[NodeFailure]
) -> None:
    """Kill each node in turn, then freeze each node in turn, and repeat until cancelled."""
    moments = random.Random(1)
    for kind, number in cycle(product((KILLED, FROZEN), numbers)):
        await trio.sleep(STEADY_S)
        failures.append(NodeFailure(kind, trio.current_time()))
        await (cluster.kill(number) if kind == KILLED else cluster.pause(number))
        await trio.sleep(moments.uniform(*DOWNTIME_S))
        await (cluster.start(number) if kind == KILLED else cluster.resume(number))


async def _change_members(cluster: DevCluster, store: Store) -> None:
    """Add new nodes, and then make one of the original nodes leave."""
    for _ in range(JOINING):
        await cluster.add(is_staged=False)
    await cluster.wait_for(TRANSFERS, within_s=MEMBERS_S)
    print_progress(f"{len(cluster.nodes)} nodes")
    await store.admin.leave(cluster.node(LEAVING).name)
    await cluster.wait_for(CONVERGED, TRANSFERS, within_s=MEMBERS_S)
    print_progress("one has left")


async def _load(
    cluster: DevCluster, workloads: Iterable[Workload], seconds: float, failures: list[NodeFailure]
) -> None:
    """Run the clients for ``seconds`` with fixed members, and as long again while members change.

    Nodes fail in turn during both halves, and each failure is added to ``failures``.
    """
    async with AsyncExitStack() as stack:
        for workload in workloads:
            clients = [
                Client(
                    f"client-{number}",
                    await stack.enter_async_context(connect(*cluster.addresses)),
                    random.Random(number),
                    trio.current_time,
                )
                for number in range(CLIENTS)
            ]
            await stack.enter_async_context(stepping(clients, workload.step, think_s=THINK_S))
        numbers = [node.number for node in cluster.nodes]
        async with background() as nursery:
            nursery.start_soon(fail_in_turn, cluster, numbers, failures)
            await trio.sleep(seconds)
        await cluster.up()  # The last failure may have been cancelled before its node returned.
        numbers.remove(LEAVING)
        async with background() as nursery:
            nursery.start_soon(fail_in_turn, cluster, numbers, failures)
            started_s = trio.current_time()
            await _change_members(cluster, clients[0].store)
            await trio.sleep_until(started_s + seconds)
        await cluster.up()


async def _study(minutes: float, directory: Path | None) -> tuple[Objective, ...]:
    """Run the load under failures for ``minutes``, check the history, and return the objectives."""
    answers, failures = Answers(), list[NodeFailure]()
    # From now on, every client in this process reports its requests to ``answers``.
    set_recorder(answers)
    registers = StrongRegisters(keys_count=KEYS)
    workloads = (registers, Locks())
    async with temporary_cluster(parent=directory) as cluster:
        half_s = minutes * 30  # The load has two halves.
        await _load(cluster, workloads, half_s, failures)
        async with connect(*cluster.addresses) as store:

            async def read(bucket: str, key: str) -> Fetched:
                return await store.bucket(bucket).get(key, timeout=FINAL_S)

            for workload in workloads:
                await workload.read_final(read)
    # These workloads choose their own checkers, so the list of checkers is empty.
    wrong = [line for each in workloads for line in each.violations((), is_lossless=True)]
    for line in wrong[:SHOWN_MAX]:
        click.echo(line)
    if wrong:
        with NamedTemporaryFile(prefix="strong-", suffix=".json", delete=False) as file:
            file.write(msgspec.json.encode(registers.history))
        click.echo(f"what the clients did and saw is in {file.name}")
    for error, count in answers.errors.most_common(SHOWN_MAX):
        click.echo(f"{count} times {error}")
    for workload in workloads:
        click.echo(f"{workload.name}: {workload.statistics}")
    click.echo(f"{len(failures)} failures; {answers.without_majority} calls found no majority")
    return (
        # These are violations of linearizability, and locks with two holders.
        Objective("answers that fit no order, and second holders", len(wrong), 0),
        Objective("calls that failed though a majority was up", answers.errors.total(), 0),
        *(_recovery_objective(kind, answers, failures) for kind in RECOVERY_S_MAX),
    )


def _recovery_objective(kind: str, answers: Answers, failures: Iterable[NodeFailure]) -> Objective:
    longest_s = max(answers.next_s(each) for each in failures if each.kind == kind)
    name = f"longest wait for a key's next success, a node {kind}"
    return Objective(name, longest_s, RECOVERY_S_MAX[kind], "s")


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(min=2),
    default=20.0,
    show_default=True,
    help="Duration of the load.",
)
@directory_option
def main(minutes: float, directory: Path | None) -> None:
    """Use strong keys and a lock while nodes fail, join and leave, and then check the history."""
    raise SystemExit(run_study(lambda: _study(minutes, directory)))


if __name__ == "__main__":
    main()

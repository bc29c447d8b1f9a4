"""Strong keys and a lock, while nodes are killed and frozen in turn, and while the members change.

``python -m studies.strong`` (in ``tools``) runs three real nodes. Ten clients change four keys and
wait for one lock. One node at a time is killed, or frozen, and comes back after a while. In the
second half of the time two nodes join meanwhile, and one of the first leaves.

All that the clients saw must fit one order of the changes, and the lock has one holder at a time.
As one node alone is away, a majority of each key's replicas is there. So no call may fail, except
while a place moves to another node.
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
from typing import Any, NamedTuple, TypeVar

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
from dynamo_py.observability.tracing import Recorder, record_by
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.workloads.locks import Locks
from dynamo_py.testing.workloads.strong import StrongRegisters
from dynamo_py.testing.workloads.workload import Client, Workload
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.messages import Message
from studies.checked_load import FINAL_S, stepping
from studies.objectives import Objective, directory_option, print_progress, run_study

CLIENTS, KEYS = 10, 4
THINK_S = 0.02
"""The mean pause of a client between two steps."""
STEADY_S = 5.0
AWAY_S = 4.0, 10.0
"""For how long a node is away, at least and at most: others notice after some 3 s."""
JOINING, LEAVING = 2, 1
"""How many nodes join, and which one leaves."""
MEMBERS_S = 240.0
"""How long a change of the members may take beside the failures."""
SHOWN_MAX = 10

KILLED, FROZEN = "killed", "frozen"
NEXT_S_MAX = {KILLED: 1.5, FROZEN: 5.0}
"""Within which time after it each key has its next success."""

T = TypeVar("T")


class NodeFailure(NamedTuple):
    """A node was killed or frozen."""

    kind: str
    at_s: float


class Answers(Recorder):
    """What all clients of this process are told of strong keys."""

    def __init__(self) -> None:
        self._answered: defaultdict[bytes, list[tuple[float, float]]] = defaultdict(list)
        """When requests for a key were sent, and answered."""
        self.errors: Counter[str] = Counter()
        self.without_majority = 0

    def requests(self, requests: T) -> T:
        """Note what ``requests.ask`` returns and raises."""
        observed: Any = requests
        ask = observed.ask

        async def noted(message: Message, *, timeout_s: float) -> Message:
            began_s = trio.current_time()
            try:
                answer: Message = await ask(message, timeout_s=timeout_s)
            except ConditionFailed:
                self._note(message, began_s)
                raise
            except DynamoError as error:
                self._note_error(message, error, timeout_s)
                raise
            self._note(message, began_s)
            return answer

        observed.ask = noted
        return requests

    def _note(self, message: Message, began_s: float) -> None:
        if isinstance(message, Get | Put):
            self._answered[message.key].append((began_s, trio.current_time()))

    def _note_error(self, message: Message, error: DynamoError, timeout_s: float) -> None:
        if not isinstance(message, Get | Put):
            return
        if isinstance(error, WriteExpired) and error.outcome == "not_applied":
            return  # The client sends the write again under a new id, so the call has not failed.
        if isinstance(error, QuorumNotMet):
            self.without_majority += 1
        else:
            request = f"{type(message).__name__} with {timeout_s:.1f} s left"
            self.errors[f"{type(error).__name__}: {error.message} ({request})"] += 1

    def next_s(self, failure: NodeFailure) -> float:
        """After which time each key had a request answered that was sent after the failure.

        Infinite if one had none.
        """
        return max(
            min((ended for began, ended in each if began >= failure.at_s), default=math.inf)
            - failure.at_s
            for each in self._answered.values()
        )


async def _fail_in_turn(
    cluster: DevCluster, numbers: Iterable[int], failures: list[NodeFailure]
) -> None:
    """Kill one node after the other, then freeze them, and so on, until cancelled."""
    moments = random.Random(1)
    for kind, number in cycle(product((KILLED, FROZEN), numbers)):
        await trio.sleep(STEADY_S)
        failures.append(NodeFailure(kind, trio.current_time()))
        await (cluster.kill(number) if kind == KILLED else cluster.pause(number))
        await trio.sleep(moments.uniform(*AWAY_S))
        await (cluster.start(number) if kind == KILLED else cluster.resume(number))


async def _change_members(cluster: DevCluster, store: Store) -> None:
    """Have nodes join, and then one of the first leave."""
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
    """Run the clients for ``seconds`` on steady members, and as long while these change."""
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
            nursery.start_soon(_fail_in_turn, cluster, numbers, failures)
            await trio.sleep(seconds)
        await cluster.up()
        numbers.remove(LEAVING)
        async with background() as nursery:
            nursery.start_soon(_fail_in_turn, cluster, numbers, failures)
            began_s = trio.current_time()
            await _change_members(cluster, clients[0].store)
            await trio.sleep_until(began_s + seconds)
        await cluster.up()


async def _study(minutes: float, directory: Path | None) -> tuple[Objective, ...]:
    answers, failures = Answers(), list[NodeFailure]()
    record_by(answers)
    registers = StrongRegisters(keys_count=KEYS)
    workloads = (registers, Locks())
    async with temporary_cluster(parent=directory) as cluster:
        await _load(cluster, workloads, minutes * 30, failures)
        async with connect(*cluster.addresses) as store:

            async def read(bucket: str, key: str) -> Fetched:
                return await store.bucket(bucket).get(key, timeout=FINAL_S)

            for workload in workloads:
                await workload.read_final(read)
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
        Objective("answers that fit no order, and second holders", len(wrong), 0),
        Objective("calls that failed though a majority was up", answers.errors.total(), 0),
        *(
            Objective(
                f"longest wait for a key's next success, a node {kind}",
                max(answers.next_s(each) for each in failures if each.kind == kind),
                limit,
                "s",
            )
            for kind, limit in NEXT_S_MAX.items()
        ),
    )


@click.command()
@click.option(
    "--minutes", type=click.FloatRange(min=2), default=20.0, show_default=True, help="Of load."
)
@directory_option
def main(minutes: float, directory: Path | None) -> None:
    """Change strong keys and take a lock while nodes fail and members change; check the history."""
    raise SystemExit(run_study(lambda: _study(minutes, directory)))


if __name__ == "__main__":
    main()

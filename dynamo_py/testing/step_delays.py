"""Delays single steps of commits, and single messages that take a cut.

A commit is half applied for only about one round trip, and all nodes take their snapshots at almost
the same moment. A slow link does not widen these windows, because it also delays the reads that
could fall into them. Delaying one step, while all other requests run at full speed, does.

The production code has no hooks for this. `delayed_steps` wraps its methods instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import trio

from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.virtual_time import host_of
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.client.cuts import OpenSnapshot
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.snapshots import (
    ConfirmSnapshot,
    ProbeSnapshot,
    ReadUnsettled,
    SettleSnapshot,
    TakeSnapshot,
)
from dynamo_py.wire.peer.transactions import CommitStep

CUT_MESSAGES = (ProbeSnapshot, TakeSnapshot, ConfirmSnapshot, ReadUnsettled, SettleSnapshot)
SHARES = (0.05, 0.3, 0.6)
"""The possible shares of delayed steps. A seed chooses one for each kind of step or message."""
DECIDE_SHARE = 0.5
"""The share for decisions in every seed, because holds are tested only while a decision is late."""
DELAY_S_MAX = 0.12
LONG_SHARE = 0.03
LONG_DELAY_S_MAX = 1.0
"""Maximum of the rare long delays, which outlast a round of a cut and leave a node out of it."""
LOST_SHARES = {"decide": 0.01, "apply": 0.01, "drop": 0.04, "forget": 0.04}
"""The share of each kind of step that never arrives, which leaves its work to a retry or a sweeper.
A crash rarely falls between two steps."""
STRAY_SHARE = 0.3
"""The share of snapshots that a client opens at a random node, as if its ring were outdated."""


class StepDelays:
    """Chooses the delays of one run, and builds the wrappers that apply them."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._random = Streams(sim.seed).named("steps")
        self._shares = {"decide": DECIDE_SHARE}

    def _delay_s(self, kind: str) -> float:
        random = self._random
        if kind not in self._shares:
            self._shares[kind] = random.choice(SHARES)
        if random.random() >= self._shares[kind]:
            return 0.0
        return random.uniform(0, LONG_DELAY_S_MAX if random.random() < LONG_SHARE else DELAY_S_MAX)

    def delaying_steps(self, carry_out: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `Coordinator.carry_out`, which a step passes at its sender and its receiver."""

        async def delayed(coordinator: Coordinator, message: Message, **options: Any) -> Any:
            is_new = not options.get("is_forwarded")
            if isinstance(message, CommitStep) and is_new:
                await trio.sleep(self._delay_s(message.kind))
                if self._random.random() < LOST_SHARES.get(message.kind, 0.0):
                    raise NodeUnavailable("the step was lost", outcome="unknown")
            return await carry_out(coordinator, message, **options)

        return delayed

    def delaying_batches(self, run_batch: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `StepRunner.run_batch`, whose steps do not pass `Coordinator.carry_out`."""

        async def delayed(runner: StepRunner, steps: Sequence[CommitStep], deadline: float) -> None:
            await trio.sleep(self._delay_s("batch"))
            await run_batch(runner, steps, deadline)

        return delayed

    def delaying_cuts(self, ask: Callable[..., None]) -> Callable[..., None]:
        """Wrap `Peers.ask`, through which a node sends each message that takes a cut."""

        def delayed(
            peers: Peers, view: ClusterView, node: bytes, message: Message, **options: Any
        ) -> None:
            send = partial(ask, peers, view, node, message, **options)
            if isinstance(message, CUT_MESSAGES) and node != view.me:
                self._call_later(self._delay_s(type(message).__name__), send)
            else:
                send()

        return delayed

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        """Use a timer of the current node, so that the call pauses and crashes with that node."""
        name = host_of(trio.lowlevel.current_task())
        node = next((host.node for host in self._sim.hosts if host.name == name), None)
        if delay_s and node is not None:
            node.timers.set(delay_s, call)
        else:
            call()

    def straying(self, partition_of: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a client's routing, so that several nodes take cuts concurrently."""

        def strayed(nodes: NodeOrder, message: Message) -> Any:
            usual = partition_of(nodes, message)
            may_stray = isinstance(message, OpenSnapshot) and usual is not None
            if may_stray and self._random.random() < STRAY_SHARE:
                return self._random.randrange(self._sim.hosts[0].config.partitions)
            return usual

        return strayed


@contextmanager
def delayed_steps(sim: Simulation) -> Iterator[None]:
    """Delay steps in the whole process while the body runs ``sim``."""
    delays = StepDelays(sim)
    with ExitStack() as stack:
        for owner, name, wrap in (
            (Coordinator, "carry_out", delays.delaying_steps),
            (StepRunner, "run_batch", delays.delaying_batches),
            (Peers, "ask", delays.delaying_cuts),
            (NodeOrder, "partition", delays.straying),
        ):
            usual = getattr(owner, name)
            stack.callback(setattr, owner, name, usual)
            setattr(owner, name, wrap(usual))
        yield

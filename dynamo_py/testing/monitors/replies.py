"""Checks that a busy node reads the messages of other nodes before it starts new requests.

These messages are replies to the node's requests in flight, or requests that the other nodes are
waiting on. The monitor sees only the node's connections and the batches that it starts, so it does
not depend on how the event loop decides what to do next.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.machines.network import SimulatedConnection
from dynamo_py.testing.simulation import Simulation


class ReplyMonitor:
    """Counts the batches that a node starts while a message from another node is unread."""

    def __init__(self, sim: Simulation, *, batches_max: int) -> None:
        """``batches_max`` is the number of batches that may overtake a message."""
        self._sim = sim
        self._batches_max = batches_max
        self._overtaken: dict[SimulatedConnection, tuple[int, int]] = {}
        """For each connection, its number of reads at the latest batch that overtook its input, and
        the number of batches that have overtaken that same input."""
        self._worst: tuple[int, str, str] = (0, "", "")
        """The highest count so far, with the names of the receiver and the sender."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Observe the batches of all nodes while the body runs."""
        with ExitStack() as stack:
            for host in self._sim.hosts:
                callback = partial(self._count_batch, host)
                host.processor.on_batch.append(callback)
                stack.callback(host.processor.on_batch.remove, callback)
            yield

    def check(self) -> list[str]:
        """Return the worst violation so far, or an empty list."""
        batches, receiver, sender = self._worst
        if batches <= self._batches_max:
            return []
        return [f"{receiver} started {batches} batches while a message from {sender} was unread"]

    def _count_batch(self, host: Host) -> None:
        """Count a batch that ``host`` has started against each unread message from another node."""
        boot = self._sim.network.machine(host.machine).boot
        assert boot is not None
        if not boot.loop.phases.is_iterating:
            return  # A task has started the batch, and only the phases know of unread input.
        node_machines = {each.machine for each in self._sim.hosts}
        for connection in boot.connections:
            sender = connection.pipe.route.target.name
            if connection.awaits_read_phase and sender in node_machines:
                reads, batches = self._overtaken.get(connection, (0, 0))
                # If the node has not read from the connection since the last counted batch, the
                # same message is still waiting.
                is_same_input = reads == connection.reads
                batches = batches + 1 if is_same_input else 1
                self._overtaken[connection] = connection.reads, batches
                self._worst = max(self._worst, (batches, host.name, sender))

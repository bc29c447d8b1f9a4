"""Confirms that the nodes whose replies form a majority still have what they acknowledged.

Replies arrive one after another. Suppose that A stores a record and replies, loses its disk, and
bootstraps from B and C, which lack the record. If B then stores the record and replies, two of
three nodes have replied, but only B has it.

A roll call therefore follows the last reply. A node counts only if it has neither restarted nor
found damage since before the first request. All counted nodes then had the record at the same time,
so a replica that is lost later bootstraps from one of them.

A connection cannot outlive its process, so a node that answers on the same link has not restarted.
This works with every release, and also detects a rollback that is too short for the node to notice.
If the link was closed for being idle, the next handshake must name the same process.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

import trio

from dynamo_py.background.peer_calls import ANSWER_S, ask
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.on_demand import limits_of_node
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.peer.membership import AskProgress

CLOCK_RATE_MAX = 2.0
"""Maximum factor by which another node's clock is assumed to run faster than this node's."""


class DamageTimes:
    """The time at which this node last found damage in each partition, for others' roll calls."""

    def __init__(self) -> None:
        self._found_s: dict[int, float] = {}

    def add(self, partition: int) -> None:
        """Record that damage has just been found."""
        self._found_s[partition] = trio.current_time()

    def ages_ms(self) -> list[tuple[int, int]]:
        """Return each partition with the age of its latest damage, for `Progress.damaged`."""
        now_s = trio.current_time()
        return [(at, int((now_s - found_s) * 1000)) for at, found_s in self._found_s.items()]


class RollCall:
    """Create this before the first request whose reply may count, and `take` it after the last."""

    def __init__(self, peers: PeerAsking, view: Callable[[], ClusterView]) -> None:
        self._peers = peers
        self._view = view
        self._started_s = trio.current_time()
        self._watched = self._watch_reachable()
        self._present: dict[bytes, Collection[int]] = {}
        """The nodes that have not restarted, each with the partitions in which it found damage."""

    def _watch_reachable(self) -> dict[bytes, Callable[[ClusterView], bool]]:
        """Return, for each reachable node, a test of whether it still runs the same process."""
        view = self._view()
        found = {n: self._peers.watch_process(view, n) for n in view.nodes if n in view.up}
        return {node: is_same for node, is_same in found.items() if is_same is not None}

    async def open_links(self) -> None:
        """Contact all reachable nodes, if the cluster is so large that links open on demand.

        Call this first if the replies that count may go to other nodes than this node. A restart is
        noticed only if it follows this node's first contact with the member.
        """
        has_links_on_demand = limits_of_node(len(self._view().nodes)) is not None
        if has_links_on_demand:
            await self.take(self._watched)

    async def take(self, nodes: Iterable[bytes], *, wait_s: float = ANSWER_S) -> None:
        """Ask ``nodes`` whether they still have their data. A silent node is taken to lack it."""
        damaged: dict[bytes, Collection[int]] = {}

        async def call(node: bytes) -> None:
            with suppress(DynamoError):
                async with while_up(self._view, node):
                    view = self._view()
                    reply = await ask(self._peers, view, node, AskProgress(view.me), wait_s=wait_s)
                # Only damage since this roll call was created counts. The node measures the age on
                # its own clock, which may run faster.
                period_ms = CLOCK_RATE_MAX * (trio.current_time() - self._started_s) * 1000
                damaged[node] = {
                    partition for partition, age_ms in reply.damaged if age_ms <= period_ms
                }

        asked = sorted(self._watched.keys() & nodes)
        await for_each(asked, call, at_once=len(asked))
        view = self._view()
        # `_watched` has a test for each node, which shows that the node has not restarted.
        self._present = {
            node: partitions
            for node, partitions in damaged.items()
            if node in view.up and self._watched[node](view)
        }

    def holders(self, nodes: Iterable[bytes], partition: int) -> list[bytes]:
        """Return the ``nodes`` whose replies about ``partition`` count, according to `take`."""
        present = self._present
        return [node for node in nodes if node in present and partition not in present[node]]

    async def restarted(self) -> list[bytes]:
        """Take the roll of all nodes. Return those that may have restarted, or have come or gone.

        A node that was unreachable before, and still is, is ignored.
        """
        await self.take(self._watched)
        reachable_then_or_now = self._watched.keys() | self._watch_reachable().keys()
        return sorted(reachable_then_or_now - self._present.keys())

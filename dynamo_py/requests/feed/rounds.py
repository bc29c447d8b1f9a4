"""Sends one request to each of several nodes, and waits for a majority of each partition.

If a primary is down, its partitions need both other primaries. One slow node would then hold up all
partitions, so a sweep may give up on it, and defer those partitions (`Rounds.allow_deferring`). The
next sweep waits for each such node, unless it seems to hang (`LateReplies`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, DynamoError, with_final_outcome
from dynamo_py.net.links.latencies import SLOW_FACTOR, SLOW_S
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.wire.bitmaps import add_vote, in_at_least, lowest_of
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import OtherPlacement

STRAGGLER_S = 0.25
"""How long to wait for the remaining nodes once every partition has a majority of replies."""
UNTRIED_S = 0.5
"""How much longer a deferred partition waits for a node that has never been late for this node."""
ROUND_SHARE = 0.5
"""The fraction of a page's remaining time that one round may take."""


class LateReplies:
    """Tracks whether the replies that rounds have given up on arrived in the end.

    Each kind of reply counts separately, because a node with a hung disk still reports its clock.
    """

    def __init__(self) -> None:
        self._has_arrived: dict[bytes, dict[type[Message], bool]] = {}

    def give_up(self, node: bytes, kind: type[Message]) -> None:
        """Record that a round has ended without this reply."""
        self._has_arrived.setdefault(node, {}).setdefault(kind, False)

    def record(self, node: bytes, kind: type[Message], *, has_arrived: bool) -> None:
        """Record the outcome of a request, whether or not its round has ended."""
        if kind in self._has_arrived.get(node, ()):
            self._has_arrived[node][kind] = has_arrived

    def patience_s(self, node: bytes, kind: type[Message]) -> float:
        """Return how long a deferred partition should wait for this reply.

        There is no limit if the node's late reply has arrived in the end, because the node is only
        slow. There is no wait if that reply never came, because the node seems to hang. Without a
        record for this kind of reply, any other late reply that arrived counts.
        """
        known = self._has_arrived.get(node, {})
        if kind in known:
            return math.inf if known[kind] else 0.0
        return math.inf if any(known.values()) else UNTRIED_S


class _Majorities:
    """Counts the replies of one round for each partition."""

    def __init__(self, view: ClusterView, counts_machines: bool) -> None:
        self._view = view
        # Item n is a bitmap of the partitions with at least n replies. -1 has all partitions.
        self._votes = [-1] + [0] * majority(view.ring.replicas_in_force)
        self._machines = view.ring.machines if counts_machines else {}
        self._by_machine: defaultdict[str | bytes, int] = defaultdict(int)

    def add(self, node: bytes) -> None:
        """Count the node for each of its partitions."""
        partitions = self._view.placement.bitmaps.get(node, 0)
        add_vote(self._votes, partitions)
        if self._machines:
            self._by_machine[self._machines.get(node, node)] |= partitions

    def reached(self) -> int:
        """Return a bitmap of the partitions with a majority that could acknowledge a write."""
        reached = self._votes[-1]
        # Checking every partition would be slow, so assume that all are placed like the first.
        if self._machines and self._view.route(lowest_of(reached, 0)).machines.has_sister_primaries:
            return reached & in_at_least(2, self._by_machine.values())
        return reached


class Rounds:
    """The rounds of requests for one page. A node that fails one round is not asked again."""

    def __init__(
        self,
        peers: PeerAsking,
        view: ClusterView,
        left_s: Callable[[], float],
        *,
        counts_machines: bool = False,
    ) -> None:
        """With ``counts_machines``, a majority of sisters also waits for a second machine."""
        self._counts_machines = counts_machines
        self._peers = peers
        self.view = view
        self._left_s = left_s
        self.silent: set[bytes] = set()
        """The nodes that were needed, but are down or have not answered."""
        self._late = LateReplies()
        self._deferrable = 0
        self.hurried = 0
        """A bitmap of the partitions that may be deferred although their majority is only late."""

    def allow_deferring(self, late: LateReplies, *, is_retry: bool) -> None:
        """Wait only briefly for the partitions that have a primary that is down.

        ``is_retry`` means that the previous sweep has deferred a partition. All partitions then
        wait, because two slow nodes could otherwise take turns, and no sweep would be complete.
        """
        view, bitmaps = self.view, self.view.placement.bitmaps
        # In a smaller cluster, any two nodes share a large part of the partitions.
        if len(bitmaps) > 2 * view.ring.replicas_in_force:
            # The partitions of which at least one primary is down.
            self._deferrable = in_at_least(1, (bitmaps[node] for node in bitmaps.keys() - view.up))
            self._late = late
            self.hurried = 0 if is_retry else self._deferrable

    def _patience_s(self, node: bytes, kind: type[Message], with_majority: int) -> float:
        """Return the time from the start of a round until ``node`` counts as a straggler.

        There is no limit if the node is needed for a partition that must not be deferred. The time
        is 0 if each of its partitions has a majority or is `hurried`. Otherwise, `LateReplies`
        decides.
        """
        # A bitmap of the node's partitions that do not have a majority of replies yet.
        needing = self.view.placement.bitmaps.get(node, 0) & ~with_majority
        if needing & ~self._deferrable:
            return math.inf
        return self._late.patience_s(node, kind) if needing & ~self.hurried else 0.0

    def fork(self) -> Rounds:
        """Return rounds that skip the silent nodes, but whose own failures do not count here."""
        forked = Rounds(self._peers, self.view, self._left_s)
        forked.silent |= self.silent
        return forked

    async def ask[M: Message](
        self,
        requests: Mapping[bytes, Message],
        kind: type[M],
        are_enough: Callable[[dict[bytes, M]], bool] | None = None,
    ) -> dict[bytes, M]:
        """Send each node its request, and return the replies.

        If the replies of the prompt nodes ``are_enough``, the round does not wait for slow nodes.
        Raises `PlacementChanged`, or `Damaged` if a node reports damage and has the only replica.
        """
        view, wait_s = self.view, self._left_s() * ROUND_SHARE
        self.silent |= requests.keys() - view.up
        pending = requests.keys() - self.silent
        replies: dict[bytes, Message | DynamoError] = {}
        changed = Signal()
        majorities = _Majorities(view, self._counts_machines)
        for node in view.placement.bitmaps.keys() - pending - self.silent:
            majorities.add(node)  # This round does not need the node.

        def on_reply(node: bytes, reply: Message | DynamoError) -> None:
            self._late.record(node, kind, has_arrived=isinstance(reply, kind))
            if node in pending:
                pending.remove(node)
                replies[node] = reply
                if isinstance(reply, kind):
                    majorities.add(node)
                else:
                    self.silent.add(node)
                changed.set()

        # Ask this node last, so that the other nodes work while it computes its own reply.
        for node in sorted(pending, key=lambda node: (node == view.me, node)):
            answer = partial(on_reply, node)
            self._peers.ask(view, node, requests[node], wait_s=wait_s, on_reply=answer)
        started_s = trio.current_time()
        with trio.move_on_after(wait_s):
            await _wait(
                pending, changed, lambda node: self._patience_s(node, kind, majorities.reached())
            )
            await _wait_for_stragglers(
                pending,
                changed,
                majority_s=trio.current_time() - started_s,
                may_skip_slow=lambda: bool(are_enough and are_enough(_of_kind(replies, kind))),
            )
        self.silent |= pending
        for node in pending:
            self._late.give_up(node, kind)
        # From now on, `on_reply` only records that a reply was late.
        pending.clear()
        if any(isinstance(reply, OtherPlacement) for reply in replies.values()):
            raise PlacementChanged(outcome="not_applied")
        for reply in replies.values():
            # All partitions have the same number of replicas, so partition 0 stands for any.
            if isinstance(reply, Damaged) and view.has_one_replica(0):
                raise with_final_outcome(reply, is_write=False)
        return _of_kind(replies, kind)


def _of_kind[M: Message](
    replies: Mapping[bytes, Message | DynamoError], kind: type[M]
) -> dict[bytes, M]:
    return {node: reply for node, reply in replies.items() if isinstance(reply, kind)}


async def _wait(pending: set[bytes], changed: Signal, patience_s: Callable[[bytes], float]) -> None:
    """Wait for each node as long as it is needed."""
    started_s = trio.current_time()
    for node in sorted(pending):
        while node in pending and (end_s := started_s + patience_s(node)) > trio.current_time():
            with trio.move_on_at(end_s):
                await changed.wait()


async def _wait_for_stragglers(
    pending: set[bytes], changed: Signal, majority_s: float, may_skip_slow: Callable[[], bool]
) -> None:
    """Wait briefly for the remaining nodes, after the majorities have taken ``majority_s``."""
    with trio.move_on_after(STRAGGLER_S):
        with trio.move_on_after(max(SLOW_S, (SLOW_FACTOR - 1) * majority_s)):
            while pending:
                await changed.wait()
        while pending and not may_skip_slow():
            await changed.wait()

"""Draining: takes this node out of service, so that it can be stopped without anybody noticing.

A drained node refuses clients' gets, puts and scans until it is restarted, and they turn to others.
It still stores what others write, as a replica, answers administrators, and takes part in repairs:
so nothing is missing as long as it runs. Others ask it last.

Its hints are delivered as always. The drain is over once none is left for a node that takes them.
The others stay on the disk, and are delivered after the restart.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping

import trio

from dynamo_py.cluster.view import DOWN, ClusterView, NodeView
from dynamo_py.errors import WrongState
from dynamo_py.observability.log import get_logger
from dynamo_py.wire.client.buckets import BucketEntry
from dynamo_py.wire.client.cluster import HintFigures
from dynamo_py.wire.client.members import Drained, HintsLeft
from dynamo_py.wire.client.values import ALL, MAJORITY
from dynamo_py.wire.peer.membership import NodeFacts

PROGRESS_S = 0.5
"""A request is answered after this time if hints are still being delivered."""
POLL_S = 0.05
STALLED_S = 20.0
"""After this time without a delivered hint the rest stays here."""

log = get_logger(__name__)


class Draining:
    """Drains one node, at most once in its life."""

    def __init__(
        self,
        view: Callable[[], ClusterView],
        *,
        stats: Callable[[ClusterView], Awaitable[Mapping[bytes, NodeFacts | None]]],
        hints: Callable[[], HintFigures],
        on_drained: Callable[[], Awaitable[None]],
    ) -> None:
        """``stats`` asks all members for theirs, ``hints`` reports the hints of this node.

        ``on_drained`` closes this node to clients, tells the others, and waits for the requests in
        flight.
        """
        self._view = view
        self._stats = stats
        self._hints = hints
        self._on_drained = on_drained
        self.is_drained = False
        self.is_asked = False
        """Whether it is drained, or checks whether it may be. Other nodes must not be then."""
        self._delivering = 0
        self._counted_at_s = self._changed_at_s = -math.inf
        """When the hints on their way were counted last, and when their number had changed."""

    async def drain(self, *, is_forced: bool) -> Drained:
        """Drain this node, and say which hints are still here.

        Raises `WrongState` if too few other nodes would be left, unless ``is_forced``.
        """
        was_drained = self.is_drained
        if not was_drained:
            await self._check(is_forced=is_forced)
        if not self.is_drained:  # Another request may have been faster.
            self.is_drained = True
            log.info("node drained", node=self._view().name_of(self._view().me))
            await self._on_drained()
        with trio.move_on_after(PROGRESS_S):
            while self._left()[0]:  # noqa: ASYNC110  Deliveries have no event for it.
                await trio.sleep(POLL_S)
        delivering, left = self._left()
        return Drained(was_drained, delivering, left)

    async def _check(self, *, is_forced: bool) -> None:
        # Of two nodes that are drained at the same moment each sees that the other is asked, too.
        self.is_asked = True
        try:
            view = self._view()
            reason = "" if is_forced else why_needed(view, await self._stats(view))
            if reason:
                raise WrongState(
                    f"{view.name_of(view.me)} is not drained: {reason}. --force drains it even so"
                )
        except BaseException:
            self.is_asked = self.is_drained
            raise

    def _left(self) -> tuple[int, list[HintsLeft]]:
        """How many hints are being delivered, and those that stay here."""
        view, found = self._view(), self._hints()
        down = {seen.name for seen in view.nodes.values() if not view.is_up(seen.node)}
        stays = [HintsLeft(k.target, k.hints, "is down") for k in found.kept if k.target in down]
        others = [kept for kept in found.kept if kept.target not in down]
        count = sum(kept.hints for kept in others)
        now_s = trio.current_time()
        if count != self._delivering or now_s - self._counted_at_s >= STALLED_S:
            self._delivering, self._changed_at_s = count, now_s
        self._counted_at_s = now_s
        if now_s - self._changed_at_s >= STALLED_S:
            stays += [HintsLeft(kept.target, kept.hints, "takes none") for kept in others]
            return 0, stays
        return count + len(found.counting), stays


def why_needed(view: ClusterView, stats: Mapping[bytes, NodeFacts | None]) -> str:
    """Why the others cannot do without this node; empty if they can."""
    if len(view.nodes) == 1:
        return "it is the only node, and nobody else has its data"
    away = {
        node: why
        for node in view.nodes
        if node != view.me and (why := _why_away(view.nodes[node], stats.get(node)))
    }
    left = view.nodes.keys() - away.keys() - {view.me}
    lists = [each.primaries for each in view.placement.preference_lists]
    of_this = [primaries for primaries in lists if view.me in primaries]
    if not of_this:
        return ""
    short = sum(len(left.intersection(p)) < len(p) // 2 + 1 for p in of_this)
    names = ", ".join(sorted(f"{view.name_of(node)} {why}" for node, why in away.items()))
    since = f", since {names}" if names else ""
    if short:
        return f"{short} of {len(lists)} partitions would have too few replicas for a quorum{since}"
    primaries_left = min(len(left.intersection(primaries)) for primaries in of_this)
    owners_left = len(left.intersection(view.ring.nodes))
    for entry in view.buckets.entries:
        quorum = _unmet(entry, len(of_this[0]), owners_left, primaries_left)
        if quorum:
            return f"requests to bucket {entry.bucket} would fail, which has {quorum}{since}"
    return ""


def _why_away(seen: NodeView, found: NodeFacts | None) -> str:
    """Why a node cannot stand in for another; empty if it can."""
    if found is None:
        return "is down" if seen.state == DOWN else "does not answer"
    if found.drained:
        return "is drained"
    return "is still being filled" if found.starting or found.incomplete else ""


def _unmet(entry: BucketEntry, replicas: int, owners_left: int, primaries_left: int) -> str:
    """A quorum of the bucket that could not be met, as ``w=all``; empty if there is none."""
    numbers = {ALL: replicas, MAJORITY: replicas // 2 + 1}
    for name in ("r", "w", "dw", "pr", "pw"):
        value = getattr(entry.properties, name)
        available = primaries_left if name in ("pr", "pw") else owners_left
        if numbers.get(value, value) > available:
            return f"{name}={'all' if value == ALL else value}"
    return ""

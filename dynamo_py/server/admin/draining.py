"""Draining, which takes this node out of service so that stopping it does not affect clients.

A drained node rejects clients' gets, puts and scans until it is restarted, and the clients switch
to other nodes. It still stores writes as a replica, answers administrative requests and takes part
in repairs, so it misses no data while it keeps running. Other nodes contact it last.

The node keeps delivering its hints. The drain is complete when no hints remain for nodes that are
accepting them. Any other hints stay on disk, and are delivered after the restart.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

import trio

from dynamo_py.cluster.changes.machines import members_on
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.cluster.view import DOWN, ClusterView, NodeView
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.server.diagnosis.examination import probed
from dynamo_py.server.diagnosis.stopping import PROBE_S, unfit_nodes
from dynamo_py.wire.client.buckets import BucketEntry
from dynamo_py.wire.client.cluster import HintFigures
from dynamo_py.wire.client.members import CheckDrain, Drained, HintsLeft
from dynamo_py.wire.client.values import ALL, EVERYWHERE, MAJORITY
from dynamo_py.wire.client.vitals import GetVitals, NodeVitals, Vitals
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import NodeFacts
from dynamo_py.wire.reasons.advice import needs_force

PROGRESS_S = 0.5
"""How long a drain request waits for hints to be delivered before it replies with the progress."""
POLL_S = 0.05
STALLED_S = 20.0
"""If no hint is delivered for this long, the drain stops waiting for the remaining hints."""

log = get_logger("dynamo_py.server.admin.draining")


class Draining:
    """Drains this node. A drain cannot be undone until the process restarts."""

    def __init__(
        self,
        view: Callable[[], ClusterView],
        *,
        stats: Callable[[ClusterView], Awaitable[Mapping[bytes, NodeFacts | None]]],
        vitals: Callable[[ClusterView, GetVitals], Awaitable[Vitals]],
        hints: Callable[[], HintFigures],
        on_drained: Callable[[], Awaitable[None]],
    ) -> None:
        """``stats`` and ``vitals`` ask all members, and ``hints`` reports this node's hints.

        ``on_drained`` stops accepting client requests, notifies the other nodes, and waits for the
        requests in flight.
        """
        self._view = view
        self._stats = stats
        self._vitals = vitals
        self._hints = hints
        self._on_drained = on_drained
        self.is_drained = False
        self.is_asked = False
        """Whether this node is drained, or is checking whether it may be drained. Other nodes then
        treat it as unavailable when they check their own drain."""
        self._delivering = 0
        self._counted_at_s = self._changed_at_s = -math.inf
        """When the undelivered hints were last counted, and when their number last changed."""

    async def drain(self, *, is_forced: bool) -> Drained:
        """Drain this node, and report the hints that it still holds.

        Raises `WrongState` if too few other nodes would remain, unless ``is_forced`` is true.
        """
        was_drained = self.is_drained
        if not was_drained:
            await self._check(is_forced=is_forced)
        if not self.is_drained:  # A concurrent request may have drained it during the check.
            self.is_drained = True
            log.info("node drained", node=self._view().name_of(self._view().me))
            await self._on_drained()
        # Wait briefly while hints are still being delivered.
        with trio.move_on_after(PROGRESS_S):
            while self._remaining_hints()[0]:  # noqa: ASYNC110  Deliveries have no event for it.
                await trio.sleep(POLL_S)
        delivering, left = self._remaining_hints()
        return Drained(was_drained, delivering, left)

    async def check_machine(self, asked: CheckDrain) -> Done:
        """Raise `WrongState` if the cluster cannot spare a machine, which may be in any region."""
        view = self._view()
        stopping = [entry.node for entry in members_on(view.members, asked.machine)]
        if reason := await self._why_needed(view, stopping):
            raise needs_force(
                f"machine {asked.machine} is not drained: {reason}. --force drains it even so"
            )
        return Done()

    async def _check(self, *, is_forced: bool) -> None:
        """Raise `WrongState` if the cluster cannot spare this node, unless ``is_forced`` is set."""
        # Set this before the check, so that two nodes that drain concurrently see each other.
        self.is_asked = True
        try:
            view = self._view()
            if not is_forced and (reason := await self._why_needed(view, [view.me])):
                raise needs_force(
                    f"{view.name_of(view.me)} is not drained: {reason}. --force drains it even so"
                )
        except BaseException:
            # Clear the flag, unless a concurrent request has drained the node.
            self.is_asked = self.is_drained
            raise

    async def _why_needed(self, view: ClusterView, stopping: Sequence[bytes]) -> str:
        """Return the reason why the cluster cannot spare these nodes, or "" if it can.

        The members' stats are checked first. Only then do the members probe their disks and links.
        """
        if view.remote:  # Other regions cannot cover for the nodes, so do not wait for them.
            in_region = view.nodes_in(view.nodes[stopping[0]].region)
            view = replace(view, up=view.up.intersection(in_region))
        stats = await self._stats(view)
        if reason := why_needed(view, stopping, stats, []):
            return reason
        # Probe only the members that have just answered, so that no silent member is awaited.
        answering = replace(view, up=frozenset(node for node, found in stats.items() if found))
        vitals = await probed(
            lambda asked: self._vitals(answering, GetVitals(asked.probe_age_ms, is_regional=True)),
            PROBE_S,
        )
        # Ask again, because a disk that hangs in the probe can silence its whole node.
        return why_needed(view, stopping, await self._stats(answering), vitals)

    def _remaining_hints(self) -> tuple[int, list[HintsLeft]]:
        """Return the number of hints still being delivered, and the hints that will stay here."""
        view = self._view()
        found = self._hints()
        down = {seen.name for seen in view.nodes.values() if not view.is_up(seen.node)}
        undeliverable = [
            HintsLeft(k.target, k.hints, "is down") for k in found.kept if k.target in down
        ]
        others = [kept for kept in found.kept if kept.target not in down]
        count = sum(kept.hints for kept in others)
        now_s = trio.current_time()
        # Restart the stall timer after progress, or if the hints were last counted long ago.
        if count != self._delivering or now_s - self._counted_at_s >= STALLED_S:
            self._delivering = count
            self._changed_at_s = now_s
        self._counted_at_s = now_s
        if now_s - self._changed_at_s >= STALLED_S:
            undeliverable += [HintsLeft(kept.target, kept.hints, "takes none") for kept in others]
            return 0, undeliverable
        # After a start, this node may still be counting its hints. That counts as one more hint.
        return count + len(found.counting), undeliverable


def why_needed(
    view: ClusterView,
    stopping: Sequence[bytes],
    stats: Mapping[bytes, NodeFacts | None],
    vitals: Sequence[NodeVitals],
) -> str:
    """Return the reason why the cluster cannot spare some nodes of one machine, or "" if it can."""
    region = view.nodes[stopping[0]].region
    others = view.nodes_in(region).keys() - set(stopping)
    if not others:
        only = f"it is the only {'node' if len(stopping) == 1 else 'machine'}"
        if len(view.nodes) == len(stopping):
            return f"{only}, and nobody else has its data"
        return f"{only} of region {view.regions[region].name}"
    unavailable = {
        node: why for node in others if (why := _why_unavailable(view.nodes[node], stats.get(node)))
    }
    remaining = others - unavailable.keys()
    # Also rule out the nodes in which the probes have found a fault.
    unfit = unfit_nodes(vitals, {view.name_of(node) for node in remaining})
    unavailable |= {node: why for node in remaining if (why := unfit.get(view.name_of(node), ""))}
    remaining -= unavailable.keys()
    # The drain affects only the partitions of which a stopping node is a primary.
    placement = view.placement_in(region)
    lists = [each.primaries for each in placement.preference_lists]
    own_lists = [primaries for primaries in lists if any(node in primaries for node in stopping)]
    if not own_lists:
        return ""
    # Count the partitions in which the nodes that are left are no majority.
    short = sum(len(remaining.intersection(each)) <= len(each) // 2 for each in own_lists)
    names = ", ".join(sorted(f"{view.name_of(node)} {why}" for node, why in unavailable.items()))
    because = f", since {names}" if names else ""
    if short:
        return (
            f"{short} of {len(lists)} partitions would have too few replicas for a quorum{because}"
        )
    # A bucket may ask for more than a majority, so check each bucket's own quorums too.
    primaries_left = min(len(remaining.intersection(primaries)) for primaries in own_lists)
    owners = remaining.intersection(placement.ring.nodes)
    machines = placement.ring.machines
    copies_left = min(ReplicaMachines.of(each, machines).count(owners) for each in set(own_lists))
    for entry in view.buckets.entries:
        quorum = _unmet_quorum(entry, len(own_lists[0]), copies_left, primaries_left)
        if quorum:
            return f"requests to bucket {entry.bucket} would fail, which has {quorum}{because}"
    return ""


def _why_unavailable(seen: NodeView, found: NodeFacts | None) -> str:
    """Return the reason why a node cannot cover for a drained node, or "" if it can."""
    if found is None:
        return "is down" if seen.state == DOWN else "does not answer"
    if found.drained:
        return "is drained"
    return "is still being filled" if found.starting or found.incomplete else ""


def _unmet_quorum(entry: BucketEntry, replicas: int, copies_left: int, primaries_left: int) -> str:
    """Return a quorum of the bucket that the remaining nodes could not meet, such as ``w=all``.

    Returns "" if all quorums could be met.
    """
    # Translate the symbolic quorums into numbers of nodes in this region.
    numbers = {ALL: replicas, MAJORITY: replicas // 2 + 1, EVERYWHERE: replicas // 2 + 1}
    for name in ("r", "w", "dw", "pr", "pw"):
        value = getattr(entry.properties, name)
        # Only primaries count for PR and PW. The others also count fallbacks.
        available = primaries_left if name in ("pr", "pw") else copies_left
        if numbers.get(value, value) > available:
            return f"{name}={'all' if value == ALL else value}"
    return ""

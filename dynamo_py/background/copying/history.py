"""Remembers the recent placements of this node's replicas, and whether each replica was in sync.

If a node fails while tokens move, these *histories* tell a new primary whether the remaining nodes
have every write (`dynamo_py.background.recovery.witness_rules`). A history outlasts a restart
(`stored_histories`), but begins again whenever the node loses or deletes records of the partition.
Beginning again is always safe, because a shorter history proves less.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from operator import eq

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.stored_histories import StoredHistories, StoredHistory
from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import GetHistories, Histories, PastPlacement, ReplicaHistory

PLACEMENTS_MAX = 64
"""Maximum number of placements in the history of one partition."""
KEEP_S = 3600.0
"""Minimum time for which the histories are kept after the last change of the ring."""
ASKED_PARTITIONS_MAX = 128
"""Maximum number of partitions in one request."""
ASKED_NODES_MAX = 64
"""Maximum number of nodes that are asked concurrently."""
SILENT_S = 1.0
"""Time after which a suspect node that has not reported its histories counts as silent."""
PRIMARIES_MIN = 3
"""Minimum number of primaries for which a history is kept. With fewer, a majority needs all."""


class PlacementHistory:
    """The histories of the partitions of which this node is, or has recently been, a primary."""

    def __init__(
        self, context: BackgroundContext, in_sync_replicas: InSyncReplicas, store: RowStore
    ) -> None:
        self._context = context
        self._view = context.view
        self._replicas = in_sync_replicas
        self._past: dict[int, dict[PastPlacement, bool]] = {}
        """Each partition's placements, and whether the replica has counted in them."""
        self._first = self._view().placement
        """The placement at which all histories begin, except for those in `_since`."""
        self._since: dict[int, tuple[TableEntry, ...]] = {}
        self._before_resize: dict[int, list[PastPlacement]] = {}
        """Each partition's placements from before the last change of the failure domains."""
        self._unreleased: set[int] = set()
        """The partitions that this node has lost, and for which it may be needed as a witness."""
        self._is_recovering = True
        """Whether this node may have lost data, and has yet to bootstrap. It has no history."""
        self._stored = StoredHistories(store)
        self._resume(self._stored.load(self._first))

    def _resume(self, stored: Mapping[int, StoredHistory]) -> None:
        """Continue the histories of the previous process, unless the store has lost data."""
        replicas, own = self._replicas, self._first.partitions_of(self._view().me)
        # A salvaged store marks all partitions as incomplete, including those of other nodes.
        has_loss = not all(map(replicas.has_kept_writes, own.union(replicas.incomplete())))
        if has_loss or not (own or stored):
            return
        self._is_recovering = False
        self._unreleased = stored.keys() - own
        for partition, history in stored.items():
            self._since[partition] = history.since
            self._past[partition] = dict(history.past)
            self._before_resize[partition] = history.before_resize

    # --- recording ------------------------------------------------------------------------------

    def on_placement(self, before: Placement) -> None:
        """Record the placement that has just ended. Call this before any replica follows it."""
        view = self._view()
        after = view.placement
        self._end_recovery_if_done()
        is_small = after.ring.replicas_in_force < PRIMARIES_MIN
        if self._is_recovering or is_small or _rules_of(before) != _rules_of(after):
            self._clear()
            return
        owned = before.partitions_of(view.me)
        has_other_domains = _domains_of(before) != _domains_of(after)
        changed = []
        # For a gained partition, the ended placement names the nodes to ask for their histories.
        for partition in owned | after.partitions_of(view.me) | self._past.keys():
            ended, begun = _past(before, partition), _past(after, partition)
            if ended != begun:
                changed.append(partition)
                self._add(partition, ended, has_counted=self._is_in_sync(partition))
                if ended.entries == begun.entries:
                    self.on_loss(partition)  # `since` could not tell these placements apart.
                elif has_other_domains or all(map(eq, ended.entries, begun.entries)):
                    self._on_resize(partition, ended)
        self._unreleased = (self._unreleased | owned) - after.partitions_of(view.me)
        self._save(changed)

    def _is_in_sync(self, partition: int) -> bool:
        replicas = self._replicas
        if replicas.is_suspended:  # The stored status holds, unless `on_rollback` follows.
            return replicas.has_kept_writes(partition) and not replicas.sources(partition)
        return replicas.is_voting(partition)

    def _on_resize(self, partition: int, ended: PastPlacement) -> None:
        """Keep a base from outliving two changes of the failure domains.

        The second change may undo the first, so the same placement could occur twice.
        """
        past = self._past[partition]
        for each in self._before_resize.get(partition, ()):
            if each in past and each != ended:
                past[each] = False
        self._before_resize[partition] = list(past)

    def on_handover(self, after: Placement, partitions: Collection[int]) -> None:
        """Record that successors may count under ``after``, which this node itself may skip."""
        for partition in partitions:
            self._add(partition, _past(after, partition), has_counted=False)
        self._save(partitions)

    def on_rollback(self) -> None:
        """Drop all histories, because the data directory is out of date."""
        self._is_recovering = True
        self._clear()

    def on_loss(self, partition: int) -> None:
        """Begin a history again, because the replica may lack writes that it has acknowledged."""
        self._stored.erase([partition])
        self._since[partition] = _past(self._view().placement, partition).entries
        if partition in self._past:
            self._past[partition] = dict.fromkeys(self._past[partition], False)

    def before_deleting(self, partition: int) -> None:
        """Stop vouching for the records of a partition of which this node is no primary."""
        if partition in self._unreleased:
            self._unreleased.remove(partition)
            self.on_loss(partition)
        else:
            self._stored.erase([partition])

    def _add(self, partition: int, past: PastPlacement, *, has_counted: bool) -> None:
        if len(self._past.get(partition, ())) >= PLACEMENTS_MAX:
            del self._past[partition]
            self._since[partition] = _past(self._view().placement, partition).entries
        self._past.setdefault(partition, {})[past] = has_counted

    def _save(self, partitions: Collection[int]) -> None:
        view = self._view()
        held = self._unreleased | view.placement.partitions_of(view.me)
        histories = {
            at: StoredHistory(
                self._since_of(at), list(self._past[at].items()), self._before_resize.get(at, [])
            )
            for at in sorted(held.intersection(partitions))
        }
        if not self._is_recovering:
            self._stored.save(view.placement, histories)

    def _since_of(self, partition: int) -> tuple[TableEntry, ...]:
        return self._since.get(partition) or _past(self._first, partition).entries

    def _clear(self) -> None:
        self._stored.erase(self._stored.partitions)
        self._first = self._view().placement
        self._past, self._since, self._before_resize, self._unreleased = {}, {}, {}, set()

    def _end_recovery_if_done(self) -> None:
        # A node that has lost its disk may start with an older table than it had. It has caught up
        # once it has bootstrapped from the other primaries.
        if self._is_recovering and not self._replicas.is_suspended:
            self._is_recovering = bool(self._replicas.incomplete())

    async def expire(self) -> None:
        """Free the histories whenever the ring has long been unchanged, until cancelled."""
        self._stored.erase(self._stored.partitions.keys() - self._past.keys())
        while True:
            digest = self._view().placement.table.digest
            await trio.sleep(KEEP_S)
            is_handing_over = bool(self._context.replica.mirror.partitions)
            if self._view().placement.table.digest == digest and not is_handing_over:
                self._clear()

    # --- reporting ------------------------------------------------------------------------------

    def answer(self, request: GetHistories, reply: OnReply) -> None:
        """Report the history of each partition whose placement is the same as the sender's."""
        self._end_recovery_if_done()
        reply(Histories([self._history(*each) for each in request.asked]))

    def _history(self, partition: int, digest: int) -> ReplicaHistory | None:
        placement, replicas = self._view().placement, self._replicas
        if partition >= placement.partitions or placement.digest(partition) != digest:
            return None
        past = {} if replicas.is_suspended else dict(self._past.get(partition, {}))
        past.pop(_past(placement, partition), None)
        return ReplicaHistory(
            since=() if self._is_recovering or replicas.is_suspended else self._since_of(partition),
            counted=[each for each, has_counted in past.items() if has_counted],
            seen=[each for each, has_counted in past.items() if not has_counted],
            is_in_sync=replicas.is_voting(partition),
            awaited=replicas.sources(partition) if replicas.has_kept_writes(partition) else (),
        )

    # --- releasing former replicas --------------------------------------------------------------

    async def is_needed(self, partitions: Collection[int] | None = None) -> bool:
        """Return whether a new primary of these partitions, or of any, may need this witness.

        While a member is down, a bootstrap may never end, so a majority in sync is then enough.
        But a majority has to answer. Otherwise, another primary may be giving its token away on the
        other side of a split, and only the two givers could show that no write is missing.
        """
        view = self._view()
        asked = self._unreleased if partitions is None else self._unreleased & set(partitions)
        if not asked or view.members_last_seen_below(LEVEL_WITH_HISTORIES):
            return False
        primaries = {partition: view.preference_list(partition).primaries for partition in asked}
        inquiry = HistoryInquiry(self._context, view)
        await inquiry.ask(primaries)
        are_all_up = view.local_nodes.keys() <= view.up

        def is_unsettled(partition: int) -> bool:
            witnesses = inquiry.witnesses[partition].values()
            if len(witnesses) < majority(len(primaries[partition])):
                return True
            is_bootstrapping = any(each.awaited for each in witnesses)
            return is_bootstrapping and (are_all_up or not inquiry.has_majority_in_sync(partition))

        return inquiry.has_met_other_placement or any(map(is_unsettled, primaries))

    def awaited(self) -> set[bytes]:
        """Return the primaries of the partitions that need this witness for lack of a majority."""
        view = self._view()
        lists = (view.preference_list(partition).primaries for partition in self._unreleased)
        short = (each for each in lists if sum(map(view.is_up, each)) < majority(len(each)))
        return set[bytes]().union(*short)


def until_silent(context: BackgroundContext, node: bytes) -> AbstractAsyncContextManager[None]:
    """Like `while_up`, but give a suspect node only `SILENT_S`, or more if all nodes are slow."""
    return while_up(context.view, node, suspect_s=SILENT_S, slowdown=context.slowdown)


class HistoryInquiry:
    """Collects the histories of other nodes, under one view of the cluster."""

    def __init__(self, context: BackgroundContext, view: ClusterView) -> None:
        self._context = context
        self.view = view
        self.witnesses: defaultdict[int, dict[bytes, ReplicaHistory]] = defaultdict(dict)
        """For each partition, the nodes that have its current placement, with their histories."""
        self.silent: set[bytes] = set()
        """The nodes that are down, or have failed to answer."""
        self.has_met_other_placement = False
        self._asked: set[tuple[int, bytes]] = set()

    async def ask(self, wanted: Mapping[int, Collection[bytes]]) -> bool:
        """Ask each partition's nodes, unless they were asked before. Return whether any was new."""
        new = {(at, node) for at, nodes in wanted.items() for node in nodes} - self._asked
        self._asked |= new
        by_node: dict[bytes, list[int]] = {}
        for partition, node in sorted(new):
            by_node.setdefault(node, []).append(partition)

        async def ask_node(node: bytes) -> None:
            if not self.view.is_up(node):
                self.silent.add(node)
            if node not in self.silent:
                try:
                    async with until_silent(self._context, node):
                        await self.ask_node(node, by_node[node])
                except DynamoError:
                    self.silent.add(node)

        await for_each(by_node, ask_node, at_once=ASKED_NODES_MAX)
        return bool(new)

    async def ask_node(self, node: bytes, partitions: Sequence[int]) -> None:
        """Ask one node for its histories of ``partitions``. Raises `DynamoError`."""
        view = self.view
        for first in range(0, len(partitions), ASKED_PARTITIONS_MAX):
            some = partitions[first : first + ASKED_PARTITIONS_MAX]
            asked = GetHistories([PartitionPlacement(at, view.placement.digest(at)) for at in some])
            reply = await ask(self._context.peers, view, node, asked)
            for partition, history in zip(some, reply.histories, strict=False):
                if history is None:
                    self.has_met_other_placement = True
                else:
                    self.witnesses[partition][node] = history

    def has_majority_in_sync(self, partition: int) -> bool:
        """Return whether the witnesses alone can serve ``partition``."""
        in_sync = sum(each.is_in_sync for each in self.witnesses[partition].values())
        return in_sync >= majority(len(self.view.preference_list(partition).primaries))


def _past(placement: Placement, partition: int) -> PastPlacement:
    entries = tuple(placement.deciding_entries(partition))
    return PastPlacement(entries, placement.preference_list(partition).primaries)


def _domains_of(placement: Placement) -> list[int]:
    """Return the numbers of zones and of machines over which the primaries can be spread."""
    ring = placement.ring
    labels = ring.zone_of, ring.machine_of
    return [min(ring.replicas, len(set(map(label, ring.nodes)))) for label in labels]


def _rules_of(placement: Placement) -> tuple[int, bool]:
    """Return the settings that change all primaries without a change of the ownership table."""
    return placement.ring.replicas_in_force, placement.ring.spreads_over_zones

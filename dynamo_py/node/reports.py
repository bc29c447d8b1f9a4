"""A node's reports about itself: its stats, its storage metrics and its effective settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from dynamo_py.cluster.joining.lasting_settings import settings_in_force
from dynamo_py.cluster.maps.members import LEAVING
from dynamo_py.config import NodeConfig
from dynamo_py.node.background import Background
from dynamo_py.node.parts import LocalParts, MemberParts
from dynamo_py.server.admin.cluster_status import spare_warning
from dynamo_py.server.admin.metrics import metrics_of
from dynamo_py.storage.directory import IN_MEMORY
from dynamo_py.wire.bitmaps import bitmap_of, encode_bitmap
from dynamo_py.wire.client.cluster import Reason
from dynamo_py.wire.peer.membership import NodeFacts
from dynamo_py.wire.reasons import sentences


class NodeReports:
    """Collects reports from the parts of one node, without changing them."""

    def __init__(
        self,
        config: NodeConfig,
        local: LocalParts,
        member: MemberParts,
        background: Background,
        *,
        warnings: Sequence[str],
        is_draining: Callable[[], bool],
    ) -> None:
        """``warnings`` describe the configured settings that the cluster overrides."""
        self._name = config.name
        self._data_dir = config.data_dir
        self._membership = member.membership
        self._copies = local.copies
        self._in_sync_replicas = member.in_sync_replicas
        self._connections = local.connections
        self._background = background
        self._warnings = warnings
        self._is_draining = is_draining

    def effective_settings(self) -> dict[str, Any]:
        """Return, by name, the settings whose actual values come from the cluster or the system."""
        bound = self._connections.ports.addresses
        directory = self._data_dir
        return {
            "data_dir": directory if directory == IN_MEMORY else str(Path(directory).absolute()),
            "listen": bound.get("client"),
            "peer_listen": bound.get("peer"),
            "http_listen": bound.get("http"),
            "security.mode": self._connections.security.mode,
            **settings_in_force(self._membership.state, self._membership.view.me),
        }

    def notes(self) -> list[str]:
        """Return the warnings about settings and duties that are not in effect."""
        notes = list(self._warnings)
        if self._background.target_ring.is_spare:
            notes.append(spare_warning(self._membership.view.ring.partitions))
        return notes

    def _blocked_work(self) -> list[str]:
        """Return a warning for each kind of work that waits for a member that is down."""
        view = self._membership.view
        replicas = self._in_sync_replicas
        if not (down := view.nodes.keys() - view.up):
            return []
        # Map each kind of work to the nodes that it needs. A bootstrap needs its sources, and an
        # old replica is deleted only once its new primaries have confirmed their copies.
        sources = {node for each in replicas.incomplete() for node in replicas.sources(each)}
        awaited = {"copying": sources}
        receivers = self._background.cleanup.awaited()
        if view.me in view.nodes and view.nodes[view.me].membership == LEAVING:
            targets = self._copies.replica.hints.targets()
            awaited["leaving"] = receivers.union(targets, self._background.history.awaited())
        else:
            awaited["deleting its old replicas"] = receivers
        return [
            f"cannot finish {work}: bring back {', '.join(names)}"
            for work, nodes in awaited.items()
            if (names := sorted(map(view.name_of, nodes & down)))
        ]

    def _all_warnings(self, damage: str) -> list[Reason]:
        store = self._copies.store
        connections = self._connections
        security = connections.security.warnings(connections.ports.addresses)
        storage = filter(None, [store.disk.why_broken, store.why_hung, damage])
        return [
            *map(sentences.other, self.notes()),
            *self._background.neighbourhoods.warnings(),
            *map(sentences.other, [*self._blocked_work(), *security, *storage]),
        ]

    def _out_of_sync(self) -> list[int]:
        """Return the partitions whose replicas here are bootstrapping, or distrusted for damage."""
        replicas = self._in_sync_replicas
        damage = self._background.scrubber.damage
        if replicas.is_suspended:  # The stats say that the node is starting, so no replica counts.
            return []
        # Without damage, only the replicas that are bootstrapping are out of sync.
        if not (damage.parts or damage.is_all_distrusted):
            return replicas.incomplete()
        return [each for each in replicas.held() if not replicas.is_voting(each)]

    def stats(self) -> NodeFacts:
        """Return the stats that this node contributes to the cluster's status."""
        view = self._membership.view
        store = self._copies.store
        stored = store.stats()
        is_spare = self._background.target_ring.is_spare
        damage = self._background.scrubber.damage.summary()
        blocked_transfers = self._background.blocked_transfers()
        warnings = self._all_warnings(damage)
        return NodeFacts(
            self._name,
            view.table.version,
            f"{view.table.digest:016x}",
            f"{view.members.digest:016x}",
            len(view.ring.tokens_of(view.me)),
            stored.bytes,
            stored.records,
            stored.hints,
            self._in_sync_replicas.non_voting(),
            self._background.tombstone_collector.blocked(),
            self._in_sync_replicas.is_suspended,
            [(each.amount, each.detail) for each in blocked_transfers],
            store.disk.is_full,
            [each.text for each in warnings],
            self._is_draining(),
            is_spare,
            self._background.step_preparation.stored_counts,
            self._background.step_preparation.work,
            is_damaged=bool(damage),
            jobs=self._background.jobs.sample(),
            out_of_sync=encode_bitmap(bitmap_of(self._out_of_sync())),
            giving_reasons=blocked_transfers,
            warning_reasons=warnings,
            without_address=[node for node, seen in view.nodes.items() if not seen.client_address],
        )

    def metrics(self) -> dict[str, float]:
        """Return the metrics of this node's storage and cluster membership, by name."""
        commits = self._copies.store.statistics()
        nodes_up = len(self._membership.view.up)
        alarms = self._connections.timestamps.refused
        return metrics_of(self.stats(), commits, nodes_up=nodes_up, clock_alarms=alarms)

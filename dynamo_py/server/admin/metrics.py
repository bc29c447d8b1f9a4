"""Builds the metrics for a node's general stats and its store.

Other components report their own metrics through a ``metrics`` method, and `Node.metrics` combines
them all.
"""

from __future__ import annotations

from dynamo_py.storage.committer import CommitterStatistics
from dynamo_py.wire.peer.membership import NodeFacts

LEGACY_NAMES = {
    "background_slices_per_second": "background_permits_per_second",
    "background_slices_total": "background_permits_total",
    "client_greetings_failed_total": "client_handshakes_failed_total",
    "forgettable": "tombstones_pending",
    "forgotten_total": "tombstones_collected_total",
    "hint_hand_back_failures_total": "hint_delivery_failures_total",
    "hints_handed_back_total": "hints_delivered_total",
    "peer_greetings_failed_total": "peer_handshakes_failed_total",
    "requests_under_way": "requests_in_flight",
}
"""Maps the metric names of release 0.2 to their current names. The old names are still exported,
because existing dashboards and alerts use them."""


def with_legacy_names(metrics: dict[str, float]) -> dict[str, float]:
    """Return ``metrics`` with each renamed metric also included under its old name."""
    return metrics | {old: metrics[new] for old, new in LEGACY_NAMES.items() if new in metrics}


def metrics_of(
    stats: NodeFacts, commits: CommitterStatistics, *, nodes_up: int, clock_alarms: int
) -> dict[str, float]:
    """Return the metrics for a node's stats and commit statistics, by name."""
    return {
        "tokens": stats.tokens,
        "records": stats.keys,
        "stored_bytes": stats.bytes,
        "hints": stats.hints,
        "partitions_incomplete": stats.incomplete,
        "disk_full": stats.disk_full,
        "nodes_up": nodes_up,
        "commits_total": commits.commits,
        "committed_changes_total": commits.changes,
        "commit_seconds_total": commits.commit_seconds,
        "commit_failures_total": commits.failures,
        "checkpoints_total": commits.checkpoints,
        "pending_bytes": commits.pending_bytes,
        "clock_alarms_total": clock_alarms,
    }

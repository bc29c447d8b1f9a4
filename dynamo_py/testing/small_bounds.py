"""Size limits that are so small that a run's few keys fill many pages, messages and ranges.

With the normal limits, no replica in a run has more than one page, and no value counts as large.
Code that real clusters execute constantly would then never be tested under faults.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module

SMALL_BOUNDS: dict[str, dict[str, float]] = {
    "config": {"LARGE_VALUE_BYTES": 2048},
    "client.routing.bulk": {"VALUES_MAX": 3},
    "client.scans.finding": {"PAGE_KEYS_FIRST": 2, "PAGE_KEYS": 2},
    "client.scans.scanning": {"PAGE_KEYS_FIRST": 2, "PAGE_KEYS": 2},
    "requests.coordinator.multi_key.find": {"LIMIT_MAX": 2, "SCANNED_KEYS": 2, "READ_TOGETHER": 1},
    "requests.coordinator.replicas.peers": {"BULK_BYTES_MIN": 80},
    "requests.coordinator.scan": {"LIMIT_MAX": 2, "READ_AHEAD_ROWS": 3},
    "requests.feed.arcs": {"LISTED_MAX": 6},
    "requests.feed.listing": {"SORTED_ENTRIES": 3, "SCANNED_ROWS": 2, "PAGE_KEYS_MAX": 8},
    "requests.feed.requests": {"SORTED_ENTRIES": 8, "READ_KEYS": 2},
    "background.repair.anti_entropy.exchange": {
        "SMALL_RECORDS": 1,
        "KNOWN_MAX": 3,
        "FETCH_KEYS_MAX": 2,
        "PUSHES_MAX": 2,
        "PAGE_ROWS": 3,
        "MERGES_MAX": 2,
    },
    "background.repair.anti_entropy.leaf_reader": {"PAGE_ROWS": 3, "PAGES_MAX": 2, "ROWS_MAX": 3},
    "background.repair.hinted_handoff.delivery": {"PAGE_ROWS": 2},
    "background.upkeep.index_builder": {"PAGE_ROWS": 3},
    "background.ownership_transfer.cleanup": {"REMOVED_ROWS": 3},
    "background.ownership_transfer.widths": {"USUAL_PARTITIONS": 2},
    "background.recovery.discard": {"PAGE_ROWS": 3},
    "background.purging.scheduling.due_builder": {"STEP_ROWS": 3},
    "background.purging.scheduling.batches": {"KEYS_MAX": 2},
    "background.purging.scheduling.backlog": {"COUNTED_ROWS": 3},
    "background.regions.missed_writes": {
        "SCANNED_RECORDS_MAX": 1,
        "PAGE_ENTRIES": 2,
        "STEP_KEYS_MAX": 1,
    },
    "storage.replica.trees.hash_tree": {"STEP_BYTES": 1024},
    "storage.replica.change_log.entries": {
        "JOURNAL_BYTES_MAX": 2000,
        "JOURNAL_SLOTS": 32,
        "READ_ROWS": 2,
    },
    "storage.replica.change_log.rows": {"PACKED_ENTRIES": 2},
    "storage.replica.actors": {"SMALL_ENTRIES_MAX": 0},
    "storage.replica.eraser": {"ERASED_ROWS": 2},
    "storage.replica.hints": {"COUNT_ROWS": 2},
    "storage.replica.index.index": {
        "ENTRIES_MAX": 1,
        "OVERSIZED_KEYS_MAX": 4,
        "OVERSIZED_BYTES_MAX": 400,
    },
    "storage.replica.trees.range_digests": {"RANGE_KEYS": 2, "SPAN_PARTS": 2, "RANGES_MAX": 3},
    "storage.replica.runs": {"RUN_ROWS_MIN": 1, "RUN_ROWS_MAX": 4, "PLAIN_BYTES_MAX": 1024},
    "storage.replica.occupancy": {"TRACKED_BUCKETS_MAX": 3},
    "storage.replica.replica": {"LOOKED_UP_TOGETHER": 2},
    "storage.replica.trees.saved_trees": {
        "SAVED_KEYS_MIN": 1,
        "JOURNAL_BYTES": 0,
        "IMAGE_SHARE": 0.02,
        "STEP_ROWS": 3,
    },
    "storage.replica.trees.tree_journal": {"HEAD_EDITS_MAX": 2, "READ_ROWS": 3},
    "storage.replica.trees.trees": {"PAGE_ROWS": 3},
    "server.peers.arc_reading": {"READ_PARTITIONS_MAX": 3, "DIGESTS_MAX": 2},
    "server.peers.exchange_requests": {"RECORDS_BYTES_MAX": 100},
    "server.peers.share_counting": {"WORK_MAX": 6},
    "storage.pending": {"BATCH_CHANGES_MAX": 2},
    "requests.strong.proposals": {"LOAD_ROWS": 2},
    "wire.peer.replicas": {"BATCH_BYTES_MAX": 200},
}
"""The constants to override and their small values, by module within `dynamo_py`."""
SMALL_CACHE = {
    "storage.row_cache": {"ROW_OVERHEAD_BYTES": 6 * 1024 * 1024},
    "storage.prefetch": {"WARM_RECORDS": 8, "WARM_PAGES": 2},
}
"""The overrides with which a node caches only five records, and soon stops prefetching."""
SAVED_TREES = {"storage.replica.trees.saved_trees": {"SAVED_KEYS_MIN": 1}}
"""Makes nodes save the Merkle trees of tiny replicas, as they do for large replicas."""
MANY_CUTS = {"requests.cuts.gate": {"USER_SHARE": 0.5, "NODE_SHARE": 0.5}}
"""Raises the quota of pauses, which a few delayed cuts would otherwise use up."""
_IMPORTED = {
    "LARGE_VALUE_BYTES",
    "BATCH_BYTES_MAX",
    "RANGE_KEYS",
    "RANGES_MAX",
    "RUN_ROWS_MIN",
    "RUN_ROWS_MAX",
}
"""The constants that other modules import by name, so that they must be overridden there too."""


@contextmanager
def small_bounds(by_module: Mapping[str, Mapping[str, float]] = SMALL_BOUNDS) -> Iterator[None]:
    """Override the constants in ``by_module`` for the whole process while the body runs."""
    with ExitStack() as stack:
        for path, bounds in by_module.items():
            home = import_module(f"dynamo_py.{path}")
            for name, small in bounds.items():
                usual = getattr(home, name)
                others = _importers(name, usual) if name in _IMPORTED else []
                for module in {home, *others}:
                    stack.callback(setattr, module, name, usual)
                    setattr(module, name, small)
        yield


def _importers(name: str, value: object) -> list[object]:
    """Return the loaded modules of `dynamo_py` in which ``name`` refers to ``value``."""
    return [
        module
        for path, module in sys.modules.items()
        if path.startswith("dynamo_py.") and vars(module).get(name) is value
    ]

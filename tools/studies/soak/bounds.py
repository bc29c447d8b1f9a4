"""Smaller bounds for the caches and tables, so that a soak test reaches all of them early.

A cache that is still filling looks exactly like a leak.
"""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import chain
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

KIB = 1024
SETTINGS = ("--forget-after=20", "--change-log-age=300")
"""The nodes' options."""
CONSTANTS: dict[str, dict[str, float]] = {
    "dynamo_py.causality.attempts": {"LANE_KEPT_MS": 60_000},
    "dynamo_py.causality.minter": {"REMEMBERED_MIN": 2000},
    "dynamo_py.client.changes.reader": {"REMEMBERED_KEYS_MAX": 100},
    "dynamo_py.client.locks": {"TRACKED_LOCKS_MAX": 100},
    "dynamo_py.client.routing.lanes": {"CLOCKED_KEYS_MAX": 100},
    "dynamo_py.client.routing.writes": {"UNSETTLED_KEYS_MAX": 16},
    "dynamo_py.cluster.fetch_policy": {"STATES_MAX": 64},
    "dynamo_py.requests.coordinator.slow_requests": {"KEYS_MAX": 32},
    "dynamo_py.background.copying.history": {"KEEP_S": 240.0},
    "dynamo_py.net.tls.connection": {"SEEN_MAX": 16},
    "dynamo_py.node.vitals.outages": {"OUTAGES_MAX": 8},
    "dynamo_py.storage.replica.bucket_sizes": {"BUCKETS_MAX": 16},
    "dynamo_py.storage.replica.conflicts": {"KEYS_MAX": 32, "WARNED_KEYS_MAX": 8},
    "dynamo_py.storage.replica.lease_ages": {"TIMED_LOCKS_MAX": 100},
    "dynamo_py.storage.replica.occupancy": {"TRACKED_BUCKETS_MAX": 64},
    "dynamo_py.storage.replica.trees.saved_trees": {"JOURNAL_BYTES": 64 * KIB},
    "dynamo_py.runtime.environment": {"READS_MAX": 4},
    "dynamo_py.runtime.loop.garbage": {"FULL_INTERVAL_S": 200.0},
    "dynamo_py.server.access.audit": {"LOGINS_MAX": 32, "FILE_BYTES_MAX": 128 * KIB},
    "dynamo_py.server.access.audit_sharing": {"LINES_MAX": 50},
    "dynamo_py.server.access.authentication": {"FAILURES_KEPT_MAX": 32},
    "dynamo_py.server.clients.client_loads": {"WRITERS_MAX": 32},
    "dynamo_py.storage.engines.sqlite_file": {
        "CACHE_BYTES": 1024 * KIB,
        "READER_STATEMENTS_CACHED": 16,
    },
    "dynamo_py.storage.row_cache": {"CACHE_BYTES_MAX": 512 * KIB},
    "dynamo_py.requests.strong.transactions.sharing": {"STREAKS_MAX": 32},
    "dynamo_py.requests.strong.transactions.statistics": {"REMEMBERED_MAX": 8},
    "gossip.config": {"forget_after_s": 240.0},
}
"""The replaced constants, by module."""
LRU_ENTRIES_MAX = 32
"""The size of each `functools.lru_cache` that has a bound."""


def shrink() -> None:
    """Apply `CONSTANTS` and `LRU_ENTRIES_MAX` to the modules that are imported from now on."""
    if imported := CONSTANTS.keys() & sys.modules.keys():
        raise RuntimeError(f"too late to shrink the bounds of {', '.join(sorted(imported))}")
    sys.meta_path.insert(0, _Finder())
    lru_cache = functools.lru_cache

    def small_cache(maxsize: Any = 128, typed: bool = False) -> Any:
        return lru_cache(min(maxsize, LRU_ENTRIES_MAX) if type(maxsize) is int else maxsize, typed)

    functools.lru_cache = small_cache


def with_constants(source: str, constants: Mapping[str, float]) -> ast.Module:
    """Parse a module, and replace the values of its constants, or of its classes' defaults.

    Assigning to the imported module would miss the default arguments and decorators that use them.
    Raises `LookupError` if the module lacks one of the constants.
    """
    tree = ast.parse(source)
    missing = dict(constants)
    classes = [each for each in tree.body if isinstance(each, ast.ClassDef)]
    for statement in chain(tree.body, *(each.body for each in classes)):
        match statement:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                if name in missing:
                    statement.value = ast.Constant(missing.pop(name))
    if missing:
        raise LookupError(f"the module does not define {', '.join(missing)}")
    return ast.fix_missing_locations(tree)


class _Loader(SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:
        tree = with_constants(Path(self.path).read_text(), CONSTANTS[fullname])
        return compile(tree, self.path, "exec", dont_inherit=True)


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path) if fullname in CONSTANTS else None
        if spec is not None:
            spec.loader = _Loader(fullname, str(spec.origin))
        return spec

"""A pytest plugin that orders the tests of a parallel run so that no core is idle.

Tests with real processes spend much of their time waiting, whereas simulations only compute. In
the order of the files, all workers end up waiting at the same time.

With ``--dist=worksteal``, each worker starts with an equal, consecutive share of the tests, and an
idle worker takes tests from the end of another worker's share. Each share is therefore arranged as:

1. tests that wait, except in the last share, whose worker computes in the meantime;
2. long tests that compute;
3. short tests that compute, which let all workers finish together.
"""

from __future__ import annotations

from itertools import groupby, islice

import pytest

WAITING = (
    "tests/analysis/",
    "tests/docs/",
    "tests/e2e/",
    "tests/platforms/",
    "tests/backup/test_object_store.py",
    "tests/caches/",
    "tests/celery_backend/",
    "tests/client/",
    "tests/embedded/",
    "tests/http/console/",
    "tests/tools/",
)
"""The places where most tests wait in real time. A missing entry only makes a run slower."""


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    if workers > 1:
        items[:] = [item for share in shares_of(items, workers) for item in share]


def shares_of(items: list[pytest.Item], workers: int) -> list[list[pytest.Item]]:
    """Divide the tests among two or more workers."""
    waiting = [item for item in items if item.nodeid.startswith(WAITING)]
    computing = [item for item in items if not item.nodeid.startswith(WAITING)]
    shares: list[list[pytest.Item]] = [[] for _ in range(workers)]
    _deal(waiting, shares[:-1])
    _deal([item for item in computing if _is_long(item)], shares)
    short = (item for item in computing if not _is_long(item))
    for share in shares[:-1]:
        share += islice(short, max(0, len(items) // workers - len(share)))
    shares[-1] += short
    return shares


def _deal(items: list[pytest.Item], shares: list[list[pytest.Item]]) -> None:
    """Add groups of tests to the shares in turn."""
    for number, (_, group) in enumerate(groupby(items, _group_of)):
        shares[number % len(shares)] += group


def _group_of(item: pytest.Item) -> object:
    """Keep the tests of a file together, because they may share a cluster or an extracted release.

    Outside of ``tests/e2e``, a long test costs far more than its fixtures, and is dealt singly.
    """
    is_single = _is_long(item) and not item.nodeid.startswith("tests/e2e/")
    return item.nodeid if is_single else item.path


def _is_long(item: pytest.Item) -> bool:
    return item.get_closest_marker("long") is not None

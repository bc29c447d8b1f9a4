"""The pytest plugin of dynamo-py: `dynamo_store`, `dynamo_aio_store` and `dynamo_cluster`.

pytest imports this module in every project of an environment that has dynamo-py installed. It is
therefore outside the `dynamo_py` package, imports nothing from there until a test asks for a
fixture, and has no hook that runs for each test.

The docstring of each top-level package contains PYTEST_DONT_REWRITE. Without that word, pytest
warns at startup if the package is already imported, and fails if warnings are errors.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from pytest_dynamo_py.cluster import LocalCluster
    from pytest_dynamo_py.stores import AioMemoryStore, MemoryNode, MemoryStore

_OWN_PACKAGES = {"dynamo_py", "dyn_cli", "shopping_cart", __name__}


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the assertions in all of dynamo-py, which would take seconds.

    pytest does that for every package of a distribution that has a plugin, and has no public way to
    opt out. This is the first hook that it calls, before any conftest.py can import dynamo-py.
    """
    with suppress(AttributeError, TypeError):
        marked = vars(pluginmanager.rewrite_hook).get("_must_rewrite", set())
        marked.difference_update(_OWN_PACKAGES)


@pytest.fixture
def _dynamo_node() -> Iterator[MemoryNode]:
    from pytest_dynamo_py.stores import MemoryNode

    with closing(MemoryNode()) as node:
        yield node


@pytest.fixture
def dynamo_store(_dynamo_node: MemoryNode) -> Iterator[MemoryStore]:
    """An empty in-memory `dynamo_py.sync.Store`. Its `advance_clock` expires values and locks."""
    from pytest_dynamo_py.stores import MemoryStore

    with MemoryStore(_dynamo_node) as store:
        yield store


@pytest.fixture
def dynamo_aio_store(_dynamo_node: MemoryNode) -> Iterator[AioMemoryStore]:
    """An empty in-memory `dynamo_py.aio.Store` that works in any asyncio event loop."""
    from pytest_dynamo_py.any_loop import any_loop_requests
    from pytest_dynamo_py.stores import AioMemoryStore

    with any_loop_requests(_dynamo_node) as requests:
        yield AioMemoryStore(_dynamo_node, requests)


@pytest.fixture
def dynamo_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A new cluster of three real node processes, which the test can kill and restart."""
    from pytest_dynamo_py.cluster import local_cluster

    with local_cluster(request.config.pluginmanager) as cluster:
        yield cluster

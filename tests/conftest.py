"""Settings that all tests share."""

from __future__ import annotations

import gc
import logging
import os
import socket
from collections.abc import Iterator
from unittest.mock import patch

import pytest
from hypothesis import settings

from dynamo_py.runtime.observability.deferred_log import flush_log

# `ci` is the default everywhere: the same few examples on each run, however slow the machine.
# `explore` looks for new ones: HYPOTHESIS_PROFILE=explore.
settings.register_profile("ci", max_examples=40, derandomize=True, deadline=None, print_blob=True)
settings.register_profile("explore", max_examples=2_000, deadline=None, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning the imported modules and the list of tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        gc.enable()


@pytest.fixture(autouse=True)
def collect_garbage_of_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """Make a test fail if it leaks a socket, a file or a coroutine in a reference cycle.

    The warning about a leak is an error. Without this collection, the error would be reported for
    the unrelated test that happens to be running when Python finds the cycle.
    """
    yield
    if request.node.funcargs:  # This is None after Ctrl-C.
        request.node.funcargs.clear()  # Otherwise, pytest keeps the fixtures' values until later.
    gc.collect()


@pytest.fixture(autouse=True, scope="module")
def collect_garbage_of_module() -> Iterator[None]:
    """Do the same for a module's fixtures, and let later collections skip the survivors."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def same_logging() -> Iterator[None]:
    """A node in the process of a test may change the level for the whole process.

    `node run` also adds a handler, which would go on writing to that test's closed stderr.
    """
    logger, root = logging.getLogger("dynamo_py"), logging.getLogger()
    level, handlers = logger.level, set(root.handlers)
    yield
    logger.setLevel(level)
    for handler in set(root.handlers) - handlers:
        if type(handler).__module__.startswith("dynamo_py."):
            root.removeHandler(handler)


@pytest.fixture
def unused_address() -> Iterator[str]:
    """A loopback address that belongs to this test, and on which nothing listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def caplog(caplog):
    """Include the records that an embedded node has logged, which another thread delivers."""
    handler = type(caplog).handler

    def flushed_handler(fixture):
        flush_log()
        return handler.fget(fixture)

    with patch.object(type(caplog), "handler", property(flushed_handler)):
        yield caplog

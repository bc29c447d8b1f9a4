"""Runs a command's requests against a cluster, within the command's timeout."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, TypeVar

from dyn_cli.framework.options import REQUEST_TIMEOUT_S, Settings

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store

T = TypeVar("T")

GRACE_S = 1.0
"""A request that has reached its timeout gets this much longer to fail by itself: its own error
says more."""
CONNECT_AGAIN_S = 0.2
"""The pause before another attempt to connect."""


def ask(
    settings: Settings,
    request: Callable[[Store, float], Awaitable[T]],
    *,
    timeout_s: float = REQUEST_TIMEOUT_S,
) -> T:
    """The result of one request, which is given the store and its timeout in seconds.

    ``timeout_s`` applies where the user gave no ``--timeout``. Raises as `with_store`.
    """
    limit_s = settings.timeout_s or timeout_s
    return with_store(settings, lambda store: request(store, limit_s), timeout_s=limit_s)


def with_store(
    settings: Settings, work: Callable[[Store], Awaitable[T]], *, timeout_s: float | None
) -> T:
    """Connect, and return what ``work`` returns; ``timeout_s`` None sets no limit.

    ``work`` may await calls of the store and nothing else: there is no event loop, since trio takes
    longer to import than most commands to run. Raises `NodeUnavailable` where no node answers in
    time, and `DeadlineExceeded` where ``work`` takes longer.
    """
    from dynamo_py.client.arguments import access_of, options_from
    from dynamo_py.client.backends.on_threads import CONNECTING_S, ThreadedRequests
    from dynamo_py.client.bucket import Store
    from dynamo_py.errors import DeadlineExceeded
    from dynamo_py.runtime.loop.real_clock import clock_and_random

    access = access_of(**options_from(os.environ))
    requests = ThreadedRequests(clock_and_random, settings.nodes, cluster=None, access=access)

    async def worked() -> T:
        return await work(Store(requests))

    ends_s = requests.monotonic() + (inf if timeout_s is None else timeout_s + GRACE_S)
    try:
        requests.connect(timeout_s or CONNECTING_S)
        return requests.run_within(ends_s - requests.monotonic(), worked())
    except DeadlineExceeded:
        raise  # Of a single request, which says more.
    except TimeoutError:
        raise DeadlineExceeded(f"not done within {timeout_s:g} s") from None
    finally:
        requests.close()


def with_store_in_trio(
    settings: Settings,
    work: Callable[[Store], Awaitable[T]],
    *,
    timeout_s: float | None,
    is_patient: bool = False,
) -> T:
    """As `with_store`, for work that does several things at once, or waits for something else.

    With ``is_patient`` and a timeout, nodes may also begin to answer within that time.
    """
    import trio

    from dynamo_py.client.connecting import connect
    from dynamo_py.errors import DeadlineExceeded, NodeUnavailable

    async def connected() -> T:
        is_connected, refused = False, None
        with trio.CancelScope() as scope:
            if timeout_s is not None:
                scope.deadline = trio.current_time() + timeout_s
            while True:
                try:
                    async with connect(*settings.nodes) as store:
                        is_connected = True
                        scope.deadline += GRACE_S
                        return await work(store)
                except NodeUnavailable as error:
                    if is_connected or not is_patient or timeout_s is None:
                        raise
                    refused = error
                await trio.sleep(CONNECT_AGAIN_S)
        if is_connected:
            raise DeadlineExceeded(f"not done within {timeout_s:g} s")
        if refused is not None:
            raise refused
        reason = f"no answer within {timeout_s:g} s: it may still be starting, see its log"
        raise NodeUnavailable(
            f"no node answered within {timeout_s:g} s: {', '.join(settings.nodes)}",
            reasons=dict.fromkeys(settings.nodes, reason),
            outcome="not_applied",
        )

    return trio.run(connected)

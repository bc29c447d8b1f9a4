"""Runs a command's requests against a cluster or an embedded store, within its timeout."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.options import REQUEST_TIMEOUT_S, Settings

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.routing.requests import Requests
    from dynamo_py.embedded.sharing.directory import SharedDirectory
    from dynamo_py.errors import DeadlineExceeded
    from dynamo_py.sync import Store as BlockingStore


GRACE_S = 1.0
"""Extra time that a request gets after its timeout, so that it can fail with its own error, which
is more specific than the command's generic timeout error."""
CONNECT_RETRY_S = 0.2
"""Delay between attempts to connect."""


def ask[T](
    settings: Settings,
    request: Callable[[Store, float], Awaitable[T]],
    *,
    timeout_s: float = REQUEST_TIMEOUT_S,
) -> T:
    """Connect, call ``request(store, timeout_s)``, and return its result.

    The user's ``--timeout`` overrides ``timeout_s``. See `with_store` for the errors.
    """
    limit_s = settings.timeout_s or timeout_s
    return with_store(settings, lambda store: request(store, limit_s), timeout_s=limit_s)


def with_store[T](
    settings: Settings, work: Callable[[Store], Awaitable[T]], *, timeout_s: float | None
) -> T:
    """Connect to the cluster and return the result of ``work(store)``.

    ``work`` may await only methods of the store. There is no event loop, because importing trio
    takes longer than most commands take to run. If ``timeout_s`` is None, there is no time limit.

    Raises `NodeUnavailable` if no node responds in time, and `DeadlineExceeded` if ``work`` does
    not finish in time.
    """
    from dynamo_py.client.arguments import checked_access, options_from, required_region
    from dynamo_py.client.backends.on_threads import CONNECTING_S, ThreadRuntime
    from dynamo_py.client.transport.client import StoreClient
    from dynamo_py.client.transport.connector import Connector
    from dynamo_py.errors import DeadlineExceeded
    from dynamo_py.runtime.loop.real_clock import clock_and_random

    call = _Call(work, timeout_s)
    with ExitStack() as cleanup:
        if settings.data is None:
            from_environment: dict[str, Any] = {**options_from(os.environ)}
            # Options in DYN_URL take precedence over variables such as DYN_CREDENTIAL.
            options = settings.connect_options() or from_environment
            nodes, access = checked_access(
                settings.nodes, options.get("credential"), options.get("tls")
            )
            region = required_region(options.get("region"))
            connector = Connector(nodes, access, cluster=options.get("cluster"), region=region)
            requests = StoreClient(ThreadRuntime(clock_and_random), connector)
        else:
            from dynamo_py.sync.node import shared_requests

            directory = _embedded_store(settings, timeout_s)
            cleanup.callback(directory.close)
            requests = shared_requests(directory)
        runtime = requests.runtime
        cleanup.callback(runtime.close)
        deadline_s = requests.monotonic() + (inf if timeout_s is None else timeout_s + GRACE_S)
        try:
            if settings.data is None:
                runtime.connect(timeout_s or CONNECTING_S)
            return runtime.run_within(deadline_s - requests.monotonic(), call.run(requests))
        except DeadlineExceeded:
            raise  # A single request timed out. Its error is more specific than the one below.
        except TimeoutError:
            raise call.timed_out() from None


class _Call[T]:
    """The work of a command, which may consist of several requests.

    An error's ``outcome`` covers all of them: it says "not_applied" only if no earlier request of
    the command may have changed anything either.
    """

    def __init__(self, work: Callable[[Store], Awaitable[T]], timeout_s: float | None) -> None:
        self._work = work
        self._timeout_s = timeout_s
        self._steps: Requests | None = None

    async def run(self, requests: Requests) -> T:
        """Run the work, and return its result."""
        from dynamo_py.client.bucket import Store
        from dynamo_py.client.routing.steps import as_one_call

        # `_steps` forwards to `requests`, and tracks whether any request may have changed data.
        with as_one_call(requests) as self._steps:
            return await self._work(Store(self._steps))

    def timed_out(self) -> DeadlineExceeded:
        """Return the error for work that was cancelled because of the command's timeout."""
        from dynamo_py.client.routing.steps import has_changed_state
        from dynamo_py.errors import DeadlineExceeded

        is_changed = self._steps is not None and has_changed_state(self._steps)
        text = f"not done within {self._timeout_s:g} s"
        return DeadlineExceeded(text, outcome="unknown" if is_changed else "not_applied")


@contextmanager
def blocking_store(settings: Settings) -> Iterator[BlockingStore]:
    """Connect, and provide a store of `dynamo_py.sync` for the duration of a ``with`` block."""
    from dynamo_py.sync import connect

    if settings.data is None:
        with connect(*settings.nodes, **settings.connect_options()) as store:
            yield store
    else:
        from dynamo_py.sync.node import open_shared

        with open_shared(_embedded_store(settings, settings.timeout_s), None) as node:
            yield node.store


def _embedded_store(settings: Settings, timeout_s: float | None) -> SharedDirectory:
    """Open the directory from ``--data``. The timeout limits the wait for its owner's answer."""
    from dynamo_py.embedded.sharing.directory import OPEN_S
    from dynamo_py.embedded.sharing.guest import open_as_guest
    from dynamo_py.storage.directory import holds_node

    assert settings.data is not None
    if settings.data_problem and not holds_node(settings.data):
        raise click.UsageError(settings.data_problem, click.get_current_context(silent=True))
    return open_as_guest(settings.data, timeout_s or OPEN_S, may_create=settings.may_create_store)


def with_store_in_trio[T](
    settings: Settings,
    work: Callable[[Store], Awaitable[T]],
    *,
    timeout_s: float | None,
    waits_for_nodes: bool = False,
) -> T:
    """Like `with_store`, but runs in trio, so ``work`` can start tasks or wait for other things.

    With ``waits_for_nodes`` and a timeout, connecting is retried until the timeout, which gives
    nodes time to start.
    """
    import trio

    from dynamo_py.client.connecting import connect
    from dynamo_py.errors import NodeUnavailable

    call = _Call(work, timeout_s)
    if settings.data is not None:
        return trio.run(_with_embedded_store, settings, call, timeout_s)

    async def connected() -> T:
        is_connected = False
        refused = None
        with trio.CancelScope() as scope:
            if timeout_s is not None:
                scope.deadline = trio.current_time() + timeout_s
            while True:
                try:
                    async with connect(*settings.nodes, **settings.connect_options()) as store:
                        is_connected = True
                        # Let a request fail with its own, more specific error first.
                        scope.deadline += GRACE_S
                        return await call.run(store.low_level.requests)
                except NodeUnavailable as error:
                    if is_connected or not waits_for_nodes or timeout_s is None:
                        raise
                    refused = error
                await trio.sleep(CONNECT_RETRY_S)
        # This point is reached only after the timeout. Report how far the command had come.
        if is_connected:
            raise call.timed_out()
        if refused is not None:
            raise refused
        assert timeout_s is not None, "only a timeout ends the loop"
        raise _no_node_answered(settings.nodes, timeout_s)

    return trio.run(connected)


def _no_node_answered(nodes: tuple[str, ...], timeout_s: float) -> Exception:
    """Return the error for a timeout during the first attempt to connect."""
    from dynamo_py.errors import NodeUnavailable, with_cause
    from dynamo_py.wire.reasons.kinds import Cause
    from dynamo_py.wire.reasons.sentences import no_answer_within

    reason = f"{no_answer_within(timeout_s)}: it may still be starting, see its log"
    error = NodeUnavailable(
        f"no node answered within {timeout_s:g} s: {', '.join(nodes)}",
        reasons=dict.fromkeys(nodes, reason),
        outcome="not_applied",
    )
    return with_cause(error, Cause.NO_NODE_ANSWERED)


async def _with_embedded_store[T](settings: Settings, call: _Call[T], timeout_s: float | None) -> T:
    import trio

    from dynamo_py.embedded.sharing.on_trio import shared_store

    async with shared_store(_embedded_store(settings, timeout_s), None) as store:
        with trio.move_on_after(inf if timeout_s is None else timeout_s + GRACE_S):
            return await call.run(store.low_level.requests)
    raise call.timed_out()

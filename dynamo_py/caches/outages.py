"""A circuit breaker: while no node answers, calls fail immediately instead of timing out.

A timeout alone does not show an outage, because the value may be large, the cluster busy, or only
one node down. The breaker therefore takes these steps:

1. If a call gets no answer, and no other call has recently succeeded, a `_Check` starts. It pings
   several nodes concurrently. New calls wait for its verdict.
2. Any answer ends the check. Only if the pings fail or take `QUICK_S` does the check open a new
   store, because handshakes would add to the work of busy nodes.
3. If neither the call nor the new store could connect, or if the nodes stay silent, the outage is
   known, and calls fail immediately.
4. The check keeps trying both stores in the background. A new store replaces the old store, which
   would reject a recreated cluster. The old store closes when its last user drops it.

There is no lock, because a fork could leave it held. If two threads each start a check, the
replaced check stops after its first round.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol

from dynamo_py.client.backends.in_threads import InterruptibleEvent, in_background
from dynamo_py.client.routing.attempts import is_of_other_cluster
from dynamo_py.client.timeouts import TIMEOUT_S
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable, SomeFailed
from dynamo_py.runtime.process_id import process_id
from dynamo_py.sync import Store
from dynamo_py.wire.client.cluster import GetRing

SILENCE_S_MAX = 2.0
"""Time without any answer that starts a check, and then again that makes it an outage. A shorter
timeout of the store replaces it, because no call can succeed if even a ping takes longer."""
ROUND_S = 0.5
"""Interval at which a check repeats the attempts that have failed."""
QUICK_S = 0.9
PATIENT_S = 30.0
"""Timeouts for opening a new store. A slow network needs a patient attempt. While that is pending,
quick attempts run beside it, because its packets may have been lost for good."""
STALE_S = 2.0
"""Time after which a check is discarded if its thread has not run, as in a forked process."""
UNUSED_S_MAX = 600.0
"""Time without calls after which a check stops."""


class StoreSource(Protocol):
    """Holds the store of a `CircuitBreaker`."""

    can_reopen: bool
    """Whether the store belongs to a cluster, and may be replaced."""

    @property
    def current(self) -> Store | None:
        """The store, or None if it is not open yet."""
        ...

    def get(self) -> Store:
        """Return the store, after opening it if necessary."""
        ...

    def reopen(self, timeout_s: float, is_wanted: Callable[[], bool]) -> None:
        """Open a new store, which replaces the current store if it still ``is_wanted`` by then."""
        ...


class _Check:
    """The state of one suspected outage."""

    def __init__(self, error: DynamoError, now_s: float, verdict_s: float) -> None:
        self.process = process_id()
        self.verdict_s = verdict_s
        """The time from which silence counts as an outage."""
        self.may_be_slow = any(isinstance(each, DeadlineExceeded) for each in _errors_in(error))
        """Whether the call has timed out on an open link. A new store's failure then proves
        nothing, because that store tries only the addresses that the user has given."""
        self.decided = InterruptibleEvent()
        self.used_s = now_s
        self.stale_s = max(now_s, verdict_s) + STALE_S
        self.note(error)

    def note(self, error: DynamoError) -> None:
        """Keep the facts of ``error``, but not its traceback, which holds the caller's values."""
        self._message = error.message
        self._reasons = error.reasons if isinstance(error, NodeUnavailable) else {}

    def error(self, suffix: str = "") -> NodeUnavailable:
        """Return the error for a call that was not sent."""
        return NodeUnavailable(self._message + suffix, reasons=self._reasons, outcome="not_applied")


class CircuitBreaker:
    """Detects the outages of one store, and reconnects. Any number of threads can share it."""

    def __init__(self, source: StoreSource, monotonic: Callable[[], float]) -> None:
        self.source = source
        self._monotonic = monotonic
        self._check: _Check | None = None
        self._answered_s = monotonic() - SILENCE_S_MAX

    def admit(self) -> None:
        """Raise `NodeUnavailable` during an outage. If one is suspected, wait for the verdict."""
        if (check := self._running_check()) is None:
            return
        check.decided.wait(check.verdict_s - self._monotonic())
        if self._check is not None:
            raise check.error(" (the cache fails immediately until a node answers again)")

    def watch[T](self, call: Callable[[], T]) -> T:
        """Run ``call``, which must send a request, and start a check if it gets no answer."""
        try:
            result = call()
        except DynamoError as error:
            if _is_unanswered(error) and self._running_check() is None:
                self._suspect(error)
            raise
        self._on_answer()
        return result

    def _on_answer(self) -> None:
        self._answered_s = self._monotonic()
        check, self._check = self._check, None
        if check is not None:
            check.decided.set()

    def _running_check(self) -> _Check | None:
        if (check := self._check) is None:
            return None
        if (now_s := self._monotonic()) > check.stale_s:
            self._check = None
        elif check.process != process_id():
            self._start(_Check(check.error(), now_s, check.verdict_s))
        check.used_s = now_s
        return self._check

    def _suspect(self, error: DynamoError) -> None:
        store, now_s = self.source.current, self._monotonic()
        if store is None:
            if self.source.can_reopen:  # Connecting has already tried every address.
                self._start(_Check(error, now_s, now_s))
            return
        silence_s = min(SILENCE_S_MAX, store.low_level.requests.default_timeout.call_s)
        is_silent = now_s - self._answered_s >= silence_s
        if (is_silent or any(map(is_of_other_cluster, _errors_in(error)))) and _addresses_of(store):
            self._start(_Check(error, now_s, now_s + silence_s))

    def _start(self, check: _Check) -> None:
        self._check = check
        if in_background(partial(self._run, check)) is None:
            self._check = None

    # --- in background threads --------------------------------------------------------------------

    def _run(self, check: _Check) -> None:
        """Look for a node that answers, for as long as ``check`` is needed."""
        threads: dict[str, threading.Thread | None] = {}

        def start_unless_running(name: str, work: Callable[[], None]) -> bool:
            if (thread := threads.get(name)) and thread.is_alive():
                return False
            threads[name] = in_background(work)
            return True

        if (store := self.source.current) is not None:
            self._ping(store, _addresses_of(store), QUICK_S)
        while self._check is check and (now_s := self._monotonic()) < check.used_s + UNUSED_S_MAX:
            check.stale_s = max(check.stale_s, now_s + STALE_S)
            if store is not None:  # It knows nodes whose addresses a new store would not have.
                start_unless_running("ping", partial(self._ping, store, (None,), TIMEOUT_S))
            if self.source.can_reopen:
                reopen = partial(self._reopen, check)
                if not start_unless_running("patient", partial(reopen, PATIENT_S)):
                    start_unless_running("quick", partial(reopen, QUICK_S))
            InterruptibleEvent().wait(ROUND_S)  # Unlike `RealClock.sleep`, it yields under gevent.

    def _ping(self, store: Store, addresses: tuple[str | None, ...], wait_s: float) -> None:
        """Ping each address, or any node for None. An answer also counts after ``wait_s``."""
        requests = store.low_level.requests
        ended: queue.SimpleQueue[None] = queue.SimpleQueue()

        async def ping(address: str | None) -> None:
            ask = requests.ask if address is None else partial(requests.ask_at, address)
            try:
                await ask(GetRing(), timeout_s=TIMEOUT_S)
                self._on_answer()
            except DynamoError as error:
                if not _is_unanswered(error):  # A rejection is an answer too.
                    self._on_answer()
            ended.put(None)

        ends_s = self._monotonic() + wait_s
        with suppress(queue.Empty, RuntimeError):  # No thread can start while the program exits.
            for address in addresses:
                requests.runtime.repeat(partial(ping, address), 0.0)
            for _ in addresses:
                ended.get(timeout=max(0.0, ends_s - self._monotonic()))

    def _reopen(self, check: _Check, timeout_s: float) -> None:
        try:
            self.source.reopen(timeout_s, lambda: self._check is check)
        except DynamoError as error:
            # Without a store, calls connect themselves, and so get a node's rejection unchanged.
            if _is_unanswered(error) or self.source.current is not None:
                check.note(error)
                if not check.may_be_slow:
                    check.verdict_s = self._monotonic()
                    check.decided.set()
                return
        self._on_answer()


def _is_unanswered(error: DynamoError) -> bool:
    return all(isinstance(each, NodeUnavailable | DeadlineExceeded) for each in _errors_in(error))


def _errors_in(error: DynamoError) -> Iterable[DynamoError]:
    return error.errors.values() if isinstance(error, SomeFailed) else [error]


def _addresses_of(store: Store) -> tuple[str, ...]:
    """Return the addresses of a few nodes, or none if the store is embedded."""
    try:
        return store.low_level.requests.contact().addresses
    except DynamoError:
        return ()

"""A link on which several threads of the synchronous client send their gets and puts together.

A node handles requests that arrive together as one batch, which costs it much less than the same
requests on separate connections. There is no background thread, so the calling threads do all I/O:

1. A thread queues its request, and sends the queue.
2. If no other thread is reading from the socket, it reads until its own reply has arrived.
   Otherwise it sleeps.
3. The reader wakes each thread whose reply has arrived. The queue is not sent until all of these
   threads are running again, so their next requests leave together. This delay does not depend on
   the network, because the woken threads need only the interpreter lock to run.
4. If a thread leaves and no thread is reading, it wakes a sleeping thread to take over.

Each thread keeps its own deadline. The last thread to leave returns the link to the pool.

Sharing is harmful while another thread computes without pause. Each thread that gets the link's
lock then waits a whole switch interval for the interpreter lock, and all others queue behind it.
`SharedLink.is_congested` detects this.

An exception can interrupt a thread almost anywhere, for example if a task queue enforces a time
limit with ``PyThreadState_SetAsyncExc``. That thread closes the link, and the other threads retry.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from copy import copy
from functools import partial

from dynamo_py.client.backends.blocking_sockets import RECEIVE_S, BlockingLink
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import SILENCE_STEP_S
from dynamo_py.wire.messages import Message

WAITS_AVERAGED = 16
"""Approximate number of calls in the moving average of the time spent waiting for the lock."""


class _Caller:
    """A thread that is waiting for a reply."""

    reply: Message | DynamoError | None = None


class SharedLink:
    """A borrowed link that any number of threads can use. Thread-safe."""

    def __init__(
        self, link: BlockingLink, monotonic: Callable[[], float], give_back: Callable[[], None]
    ) -> None:
        """``give_back`` is called once, when the last thread has finished with ``link``."""
        self._link = link
        self._monotonic = monotonic
        self._give_back = give_back
        self._lock = threading.Lock()
        """Protects the link and all other attributes. A thread releases it only while it blocks."""
        self._callers = 0
        self._is_given_back = False
        self._has_reader = False
        self._sleeping: dict[_Caller, threading.Lock] = {}
        """For each sleeping thread, the lock whose release wakes it."""
        self._waking = 0
        """The number of threads that have been woken, and are not running yet."""
        self._sweep_at = monotonic() + RECEIVE_S
        self._lock_wait_s = 0.0

    @property
    def is_congested(self) -> bool:
        """Whether callers usually wait for the lock for over half of a switch interval."""
        return self._lock_wait_s > sys.getswitchinterval() / 2

    def ask(self, message: Message, wait_s: float, until_s: float) -> Message | DynamoError | None:
        """Send ``message``, block as in `LinkCore.request`, and return the reply or the error.

        Return None without sending anything if the link takes no more requests.
        """
        link = self._link
        caller = _Caller()
        started_s = self._monotonic()
        with self._lock:
            waited_s = self._monotonic() - started_s
            # Update the moving average that `is_congested` uses.
            self._lock_wait_s += (waited_s - self._lock_wait_s) / WAITS_AVERAGED
            if self._is_given_back or link.lost is not None:
                return None
            self._callers += 1
            try:
                on_reply = partial(self._on_reply, caller)
                link.request(message, wait_s=wait_s - waited_s, on_reply=on_reply, until_s=until_s)
                reply = self._wait(caller, started_s + wait_s)
                # Send the requests that other threads have queued. If a woken thread is about to
                # run, leave that to it, so that the requests go out together.
                if self._callers > 1 and not self._waking:
                    link.flush()
            except BaseException:
                # The replies of other threads may have been lost halfway, so make them retry.
                link.close(NodeUnavailable(f"a call to {link.connection.remote} was interrupted"))
                raise
            finally:
                self._callers -= 1
                self._hand_over()
        return _own_copy(reply) if isinstance(reply, DynamoError) else reply

    def _wait(self, caller: _Caller, deadline: float) -> Message | DynamoError:
        """Read from the link, or sleep while another thread reads, until ``caller`` has a reply."""
        while caller.reply is None:
            if self._link.lost is not None:  # An interrupted thread has dropped this reply.
                return self._link.lost
            now = self._monotonic()
            if now >= deadline:
                # The sweep fails this request, unless the link's progress has extended its time.
                deadline = self._link.sweep(now) or now + RECEIVE_S
                continue
            # Delay sending while woken threads are about to add their next requests.
            if not self._waking:
                self._link.flush()
            if self._has_reader:
                self._sleep(caller, min(deadline - now, SILENCE_STEP_S))
            elif now >= self._sweep_at:
                # A sweep fails overdue requests, and returns when to sweep again.
                self._sweep_at = self._link.sweep(now) or now + SILENCE_STEP_S
            else:
                self._read(deadline - now)
        return caller.reply

    def _sleep(self, caller: _Caller, wait_s: float) -> None:
        """Block until another thread wakes ``caller``, or until ``wait_s`` has passed."""
        wake_up = self._sleeping[caller] = threading.Lock()
        wake_up.acquire()  # The second `acquire` below then blocks until `_wake` releases it.
        try:
            # Release inside the `try`, so that `finally` reacquires the lock even if an exception
            # interrupts this thread right after the release.
            self._lock.release()
            wake_up.acquire(True, wait_s)
        finally:
            self._lock.acquire()
            if self._sleeping.pop(caller, None) is None:
                self._waking -= 1  # `_wake` has removed and counted this thread.

    def _read(self, wait_s: float) -> None:
        """Deliver the replies that arrive within ``wait_s``, or `RECEIVE_S` if that is shorter."""
        link, connection = self._link, self._link.connection
        # Retry sending, in case the socket's buffer was full.
        link.write_more()
        try:
            self._has_reader = True
            try:
                # Let other threads queue their requests while this thread blocks.
                self._lock.release()
                # `receive_raw` blocks for up to `RECEIVE_S`, so a shorter wait polls first.
                may_receive = wait_s >= RECEIVE_S or connection.wait(wait_s)
                data = connection.receive_raw() if may_receive else None
            finally:
                self._lock.acquire()
                self._has_reader = False
            link.receive_raw(data)
        except DynamoError as error:
            link.close_after(error)

    def _on_reply(self, caller: _Caller, reply: Message | DynamoError) -> None:
        caller.reply = reply
        self._wake(caller)

    def _wake(self, caller: _Caller) -> None:
        """Wake the thread of ``caller`` if it sleeps, and count it in `_waking` until it runs."""
        wake_up = self._sleeping.get(caller)
        if wake_up is not None:
            # An exception can interrupt this thread after any function call. Using `del` instead of
            # `pop` leaves no call between the removal and the count, so they stay consistent.
            del self._sleeping[caller]
            self._waking += 1
            wake_up.release()

    def _hand_over(self) -> None:
        """Give the link back if no thread is left. Otherwise, make sure that a thread reads."""
        if not self._callers:
            self._is_given_back = True
            self._give_back()
        elif self._sleeping and not (self._waking or self._has_reader):
            # The latest caller probably has to wait longest, so it can read for the others.
            self._wake(next(reversed(self._sleeping)))


def _own_copy(error: DynamoError) -> DynamoError:
    """Return a copy of ``error``, because threads that raise one object mix their tracebacks."""
    own = copy(error)
    own.__cause__ = error.__cause__
    return own

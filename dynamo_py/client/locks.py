"""The client's side of a lock: a lease that is stored in a key of a strong bucket.

A holder's lease starts before it sends the write that stores its claim, and ends ``ttl`` later by
the holder's monotonic clock. Another client may replace a claim that is older than its ``ttl``,
as measured by a node or by that client. So clocks only need to run at the same rate. Every write is
a compare-and-set, so only one of several concurrent clients succeeds.

A program that is paused may notice too late that its lease has expired. Therefore each holder has a
fencing token, greater than all earlier ones, by which a resource can reject an outdated holder.

`docs/design/locks.md` explains how nodes time leases and order waiters.
Source: Gray and Cheriton 1989 (leases).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from dynamo_py.causality import decode_context
from dynamo_py.client.foreign_names import answers, needs_async
from dynamo_py.client.properties import TTL_S_MAX, TtlLike, ttl_ms
from dynamo_py.client.results import Fetched, Stored, context_bytes
from dynamo_py.client.routing.requests import (
    ATTEMPT_S_MIN,
    ATTEMPT_SHARE,
    TIMEOUT_S,
    Countdown,
    Requests,
    Task,
)
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    Locked,
    LockLost,
    WrongState,
    with_final_outcome,
)
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.locks import LOCKS, Claim, decode_claim, encode_claim

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket

TTL_S_MIN = 1.0
DRIFT = 0.01
"""The share of its ``ttl`` that others add before they replace a claim, because clocks run at
different rates. With NTP they usually differ by less than 1 in 2,000."""
NODE_DRIFT = 0.05
"""As `DRIFT`, for the age that a node reports. A node's clock may run this much too fast."""
POLL_S_MIN = 0.01
POLL_S_MAX = 0.5
"""Bounds of the maximum pause between two polls of a waiter; see `_PollingPace`."""
WITHDRAW_S = 1.0
"""Maximum time that a cancelled or failed waiter spends on leaving the queue and the lock."""
RENEW_AFTER_SHARE = 1 / 3
"""The share of the ``ttl`` after which ``renew=True`` renews a lease."""
RENEW_RETRY_SHARE = 1 / 30
"""The share of the ``ttl`` after which a failed background renewal is retried."""
SIGHTINGS_MAX = 10_000
"""Maximum number of locks whose claims a store times."""


class Sightings:
    """Times the claims that a store has seen, because nodes of release 0.3 report no age."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._seen: dict[str, tuple[str, float]] = {}

    def held_s(self, name: str, write: str) -> float:
        """Return the seconds since this write of the lock was first seen."""
        now = self._monotonic()
        before, since = self._seen.pop(name, ("", now))
        if before != write:
            since = now
        if len(self._seen) >= SIGHTINGS_MAX:
            self._seen.pop(next(iter(self._seen)), None)  # The least recently seen.
        self._seen[name] = write, since
        return now - since

    def forget(self, name: str) -> None:
        """Stop timing a lock."""
        self._seen.pop(name, None)


class _PollingPace:
    """How long a waiter pauses between polls.

    A free lock stays idle until the first waiter polls again. So a waiter polls often while it is
    near the front and the holder changes quickly, and backs off while one holder keeps the lock.
    """

    def __init__(self) -> None:
        self._holder_id: str | None = None
        self._since_s = 0.0

    def pause_s(self, holder: Claim | None, waiters_ahead: int, now_s: float) -> float:
        holder_id = "" if holder is None else holder.id
        if holder_id != self._holder_id:
            self._holder_id, self._since_s = holder_id, now_s
        return min(POLL_S_MAX, max((waiters_ahead + 1) * POLL_S_MIN, (now_s - self._since_s) / 2))


@answers({"acquire": "with store.lock(name) as lease:", "extend refresh reacquire": "renew()"})
class Lease:
    """A lock that is held while the body of ``async with`` runs.

    The lock is lost if it is not renewed within its ``ttl`` and another program takes it. Then
    `renew` raises `LockLost`, and so does the end of the body, unless the body has raised an error.
    """

    token: int = 0
    """The fencing token: greater than the token of every earlier holder."""

    def __init__(
        self,
        requests: Requests,
        locks: Bucket,
        sightings: Sightings,
        name: str,
        *,
        holder: str,
        ttl: TtlLike,
        wait: float | timedelta,
        renew: bool,
    ) -> None:
        """``locks`` is the bucket `LOCKS`, and ``holder`` names this process to other clients."""
        self._ttl_s = ttl_ms(ttl) / 1000
        self._wait_s = wait.total_seconds() if isinstance(wait, timedelta) else wait
        _check(name, self._ttl_s, self._wait_s, renew)
        self._requests = requests
        self._locks = locks
        self._sightings = sightings
        self._name = name
        self._holder = holder
        self._renews = renew
        self._stop_renewing: Callable[[], None] = lambda: None
        self._id = ""
        """`Claim.id`; empty until the lease is entered."""
        self._process = 0
        """The process that has entered the lease."""
        self._context: Fetched | Stored | None = None
        """The context for the next write. Once the lock is held, it only ever covers this lease's
        own claims, so that a concurrent renewal or release cannot replace another holder."""
        self._ends_s = 0.0
        self._write_s = 0.0
        """How long the last claim took to be stored, or to fail."""
        self._is_lost = False
        self._is_releasing = False
        """Whether `release` was called. Its delete may be applied even if the call fails."""
        self._is_released = False

    @property
    def left(self) -> float:
        """The seconds for which the lock is certainly held. At 0, others may have taken it."""
        if self._is_releasing or self._is_lost:
            return 0.0
        return max(0.0, self._ends_s - self._requests.monotonic())

    async def renew(self, *, timeout: float = TIMEOUT_S) -> None:
        """Hold the lock for another ``ttl`` seconds from now.

        Raises `LockLost` if another program has taken it. After any other error it is still held
        for as long as ``left`` says.
        """
        time_left = Countdown(self._requests, timeout)
        self._check_held()
        while True:
            try:
                if await self._store(self._claim(), time_left()):
                    return
            except ConditionFailed as error:
                if not self._adopt_own_claim(error) and not self._is_releasing:
                    self._is_lost = True
            self._check_held()
            if not time_left():
                raise DeadlineExceeded(f"the lock {self._name!r} was not renewed in time: retry")

    async def release(self, *, timeout: float = TIMEOUT_S) -> None:
        """Release the lock before the end of the body.

        Raises `LockLost` if another program has taken it. After any other error the lock becomes
        free at the latest when its ``ttl`` ends.
        """
        time_left = Countdown(self._requests, timeout)
        is_retry = self._is_releasing and not (self._is_released or self._is_lost)
        if not is_retry:
            self._check_held()
        was_valid, self._is_releasing = self.left > 0, True
        self._stop_renewing()
        while True:
            try:
                await self._locks.delete(self._name, context=self._context, timeout=time_left())
                break
            except ConditionFailed as error:
                if self._adopt_own_claim(error):
                    continue
                if is_retry or (was_valid and error.outcome == "unknown"):
                    break  # An earlier attempt, whose answer was lost, has released it.
                self._is_lost = True
                raise _lost(self._name) from None
        self._is_released = True

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with store.lock(name) as lease:")

    async def __aenter__(self) -> Lease:
        """Take the lock; raises `Locked` if it does not become free in time."""
        if self._id:
            raise WrongState("a lease is used once: call store.lock() for each `with`")
        self._id, self._process = self._requests.write_id().hex(), process_id()
        try:
            await self._acquire()
            if self._renews:
                self._stop_renewing = self._requests.repeat(self._keep_alive, self._renew_in_s())
        except BaseException as error:
            if _needs_withdrawal(error):
                with suppress(DynamoError):
                    await self._despite_cancellation(self._withdraw)  # noqa: ASYNC102
            raise
        self._sightings.forget(self._name)
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Release the lock."""
        if self._id and self._process != process_id():
            return  # A forked child leaves the block, but the parent still relies on the lock.
        self._stop_renewing()
        was_held = self.left > 0
        try:
            if not self._is_released:
                await self._despite_cancellation(self.release)  # noqa: ASYNC102
        except DynamoError as failure:
            # If the body has finished under the lock, a retryable error would make callers run it
            # again. The lock then becomes free at the end of its ttl.
            if kind is None and not (was_held and failure.retryable):
                raise

    async def _despite_cancellation(self, cleanup: Task) -> None:
        """Run ``cleanup`` even if the caller is cancelled, so that nobody waits for the ttl."""
        with self._requests.shield():  # asyncio has no shield, so it needs `run_to_end`.
            await self._requests.run_to_end(cleanup)

    # --- taking the lock --------------------------------------------------------------------------

    async def _acquire(self) -> None:
        """Poll until the lock is held or the wait is over."""
        monotonic = self._requests.monotonic
        started_s, time_left = monotonic(), Countdown(self._requests, self._wait_s)
        pace = _PollingPace()
        is_stored = False  # Whether the key holds this lease's claim, which needs no turn.
        may_be_stored = False
        while True:
            will_retry = time_left() > 0
            waited_s = None if is_stored else round(monotonic() - started_s, 3)
            try:
                if token := await self._store(self._claim(waited_s, will_retry), TIMEOUT_S):
                    self.token = token
                    return
                if is_stored and not time_left():
                    raise DeadlineExceeded("the answer took longer than the ttl: give a longer one")
                is_stored = True
                continue
            except ConditionFailed as error:
                found = _found_by(error)
                holder = _holder_in(found)
                is_stored, may_be_stored = holder is not None and holder.id == self._id, False
                if is_stored or self._may_replace(holder, found, error):
                    self._context = found
                    continue
                self._context = None
                if not will_retry:
                    raise _locked(self._name, holder) from None
                pause_s = pace.pause_s(holder, error.waiters_ahead, monotonic())
            except DynamoError as error:
                # If the write was applied after all, the next attempt finds this lease's claim.
                may_be_stored |= is_stored or error.outcome == "unknown"
                if not error.retryable or not time_left():
                    raise with_final_outcome(error, has_earlier_attempt=may_be_stored) from None
                pause_s = POLL_S_MAX
            await self._requests.pause(max(POLL_S_MIN, min(pause_s, time_left())))

    def _may_replace(self, holder: Claim | None, found: Fetched, error: ConditionFailed) -> bool:
        """Whether the lock is free or expired, and it is this waiter's turn."""
        if holder is not None:
            seen_s = self._sightings.held_s(self._name, found.siblings[0].dot)
            if max(seen_s / (1 + DRIFT), error.age_ms / 1000 / (1 + NODE_DRIFT)) <= holder.ttl_s:
                return False
        # A node of release 0.3 that forwards a rejection drops `waiters_ahead`. Then only the
        # unchanged key shows that it is another waiter's turn.
        return not error.waiters_ahead and found.context.data != context_bytes(self._context)

    async def _withdraw(self) -> None:
        """Leave the queue, and release the lock if an interrupted attempt has taken it.

        This takes another put, because a get might overtake the interrupted attempt. That put may
        take the lock itself, with no time left to release it, so it has the shortest ttl.
        """
        time_left = Countdown(self._requests, WITHDRAW_S)
        try:
            await self._store(Claim(self._id, TTL_S_MIN, self._holder, waited_s=0.0), time_left())
        except ConditionFailed as error:
            if not self._adopt_own_claim(error):
                return
        await self.release(timeout=time_left())

    # --- holding the lock -------------------------------------------------------------------------

    def _claim(self, waited_s: float | None = None, will_retry: bool = False) -> Claim:
        return Claim(self._id, self._ttl_s, self._holder, waited_s, will_retry)

    async def _store(self, claim: Claim, timeout_s: float) -> int:
        """Store a claim. Returns its record's number, or 0 if it may already have been replaced.

        A successful put does not prove that the lock is held: the answer may be late, or describe
        an earlier attempt. Only the time since the put was first sent does.
        """
        sent_s = self._requests.monotonic()
        try:
            # Without a ttl of its own, the key would expire by a ttl set for all strong buckets.
            stored = await self._locks.put(
                self._name,
                encode_claim(claim),
                context=self._context,
                ttl=TTL_S_MAX,
                timeout=timeout_s,
            )
        finally:
            self._write_s = self._requests.monotonic() - sent_s
        number = decode_context(stored.context.data).vector.number
        if not number:  # This is how release 0.3 answers the retry of a replaced write.
            return 0
        self._context, self._ends_s = stored, max(self._ends_s, sent_s + claim.ttl_s)
        return number if self.left else 0

    def _adopt_own_claim(self, error: ConditionFailed) -> bool:
        """Whether a write was rejected only because of another write of this lease.

        If so, the next write replaces that one.
        """
        found = _found_by(error)
        holder = decode_claim(found.one())
        if holder is None or holder.id != self._id:
            return False
        self._context = found
        return True

    def _check_held(self) -> None:
        if self._is_lost:
            raise _lost(self._name)
        if self._is_releasing:
            raise WrongState(
                f"the lock {self._name!r} was released already: take it again by store.lock()"
            )
        if self._context is None:
            raise WrongState("this lock is not held yet: write `with store.lock(name) as lease:`")

    async def _keep_alive(self) -> float | None:
        """Renew the lease. Returns the seconds until the next renewal, or None if there is none."""
        # An error shows in `left`, and a lost lock also at the end of the body.
        with suppress(DynamoError):
            await self.renew(timeout=self._renewal_timeout_s())
        is_over = self._is_lost or self._is_releasing or self._requests.is_closed
        return None if is_over else self._renew_in_s()

    def _renewal_timeout_s(self) -> float:
        """Return a timeout that skips a silent node in time, but suffices for a slow network."""
        attempt_s = max(ATTEMPT_S_MIN, 2 * self._write_s)
        return min(TIMEOUT_S, max(attempt_s / ATTEMPT_SHARE, self.left / 2))

    def _renew_in_s(self) -> float:
        due_s = self.left - self._ttl_s * (1 - RENEW_AFTER_SHARE)
        return max(due_s, self._ttl_s * RENEW_RETRY_SHARE)


def _check(name: Any, ttl_s: float, wait: Any, renew: Any) -> None:
    """Raise `InvalidRequest` for invalid arguments of a lock."""
    if not isinstance(name, str) or not name:
        raise InvalidRequest(f"a lock's name is a text that is not empty, not {name!r}")
    if ttl_s < TTL_S_MIN:
        raise InvalidRequest(f"ttl: a lock is held for at least {TTL_S_MIN:g} s, not {ttl_s:g} s")
    if not isinstance(wait, int | float) or not wait >= 0:
        raise InvalidRequest(
            f"wait: a number of seconds, 0 to try once, math.inf for ever, not {wait!r}"
        )
    if not isinstance(renew, bool):
        raise InvalidRequest(f"renew: True or False, not {renew!r}")


def _needs_withdrawal(error: BaseException) -> bool:
    """Whether a waiter that ends with ``error`` may still be queued, or even hold the lock."""
    if isinstance(error, DynamoError):
        return (error.retryable or error.outcome == "unknown") and not isinstance(error, Locked)
    return not isinstance(error, GeneratorExit)  # Nothing may be awaited after that.


def _found_by(error: ConditionFailed) -> Fetched:
    """Return the current state of the key, which a rejection in a strong bucket includes."""
    found: Fetched | None = error.found
    if found is None:
        raise error
    return found


def _holder_in(found: Fetched) -> Claim | None:
    """Return the holder's claim, or None if the lock is free."""
    value = found.one()
    claim = decode_claim(value)
    if value is not None and claim is None:
        raise WrongState(
            f"{found.key!r} in the bucket {LOCKS} is no lock: delete it, or take another name"
        )
    return claim


def _locked(name: str, holder: Claim | None) -> Locked:
    if holder is None:
        return Locked(f"the lock {name!r} goes to a program that has waited longer: wait longer")
    return Locked(
        f"another program holds the lock {name!r} ({holder.holder}, ttl {holder.ttl_s:g} s): wait"
        " longer. Locks are not reentrant",
        holder=holder.holder,
    )


def _lost(name: str) -> LockLost:
    return LockLost(
        f"the lock {name!r} was deleted, or was not renewed in time and another program has taken"
        " it: give it a longer ttl, or renew it more often"
    )

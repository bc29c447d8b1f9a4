"""The client's side of a lock: a lease that is stored in a key of a strong bucket.

The key's value is the holder's *claim*. The lease starts before the holder sends the write that
stores its claim, and ends ``ttl`` later on the holder's monotonic clock. Another client may replace
a claim that is older than its ``ttl``, as measured by a node or by that client. Clocks therefore
only need to run at the same rate. Every write is a compare-and-set, so only one of several
concurrent clients succeeds.

A paused program may notice too late that its lease has expired. Each holder therefore gets a
fencing token that is greater than all earlier tokens, which lets a resource reject an outdated
holder.

`docs/design/locks.md` explains how nodes time leases and order waiters.

Source: Gray and Cheriton 1989 (leases).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any

from dynamo_py.causality import decode_context
from dynamo_py.client.foreign_names import answers, needs_async
from dynamo_py.client.problems.reports import reported
from dynamo_py.client.properties import TTL_S_MAX, TtlLike, means_never, ttl_ms
from dynamo_py.client.results import Fetched, Stored, context_bytes
from dynamo_py.client.routing.requests import TIMEOUT_S, Countdown, Requests, Task
from dynamo_py.client.timeouts import ATTEMPT_S_MIN, ATTEMPT_SHARE, DEFAULT_S, Omitted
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
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.vitals import QUEUED_S, SLOW_S
from dynamo_py.wire.keys import routing_key, short_key
from dynamo_py.wire.locks import LOCK_PREFIX, LOCKS, Claim, decode_claim, encode_claim
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket

TTL_S_MIN = 1.0
DRIFT = 0.01
"""Safety margin for clock drift: a client waits this fraction longer than a claim's ``ttl`` before
it replaces the claim. With NTP, clock rates usually differ by less than 1 in 2,000."""
NODE_DRIFT = 0.05
"""Safety margin like `DRIFT`, applied to the age of a claim as reported by a node. A node's clock
may run this much too fast."""
TENURE_S_MAX = 1.5
"""Maximum time with which one holder counts towards `QUEUED_S`. A standby that waits for a leader,
or a waiter during an outage, is in no long queue."""
POLL_S_MIN = 0.01
POLL_S_MAX = 0.5
"""A client that waits for a lock pauses for a random time between polls. `_PollingPace` chooses the
maximum of that pause, which lies between `POLL_S_MIN` and `POLL_S_MAX`."""
WAIT_S = Omitted(10)
"""Default time to wait for a lock."""
WITHDRAW_S = 1.0
"""Maximum time that a cancelled or failed waiter spends leaving the queue and releasing the
lock."""
RENEW_AFTER_SHARE = 1 / 3
"""The fraction of the ``ttl`` after which ``renew=True`` renews a lease."""
RENEW_RETRY_SHARE = 1 / 30
"""The fraction of the ``ttl`` after which a failed background renewal is retried."""
TRACKED_LOCKS_MAX = 10_000
"""Maximum number of locks that `ClaimAges` tracks."""


class ClaimAges:
    """Measures how long a store has seen each lock's current claim.

    This is needed because nodes of release 0.3 do not report the age of a claim.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._seen: dict[bytes, tuple[str, float]] = {}

    def held_s(self, name: str, write: str) -> float:
        """Return the seconds since this store first saw the write ``write`` of the lock
        ``name``."""
        now = self._monotonic()
        key = short_key(routing_key(LOCKS, name))
        # Remove the entry and insert it again below, so that the dict stays in order of use.
        previous_write, since = self._seen.pop(key, ("", now))
        if previous_write != write:
            since = now
        if len(self._seen) >= TRACKED_LOCKS_MAX:
            self._seen.pop(next(iter(self._seen)), None)  # Evict the least recently seen lock.
        self._seen[key] = write, since
        return now - since

    def discard(self, name: str) -> None:
        """Stop tracking a lock."""
        self._seen.pop(short_key(routing_key(LOCKS, name)), None)


class _PollingPace:
    """Determines how long a client that waits for a lock pauses between polls.

    A free lock stays idle until the first waiter polls again. A waiter therefore polls often while
    it is near the front of the queue and the holder changes quickly, and backs off while one holder
    keeps the lock. The same polls also answer `has_queued`.
    """

    def __init__(self) -> None:
        self._holder_id: str | None = None
        self._since_s = 0.0
        self._queued_s = 0.0
        """The time that the earlier holders have kept this waiter waiting. See `TENURE_S_MAX`."""

    def has_queued(self, now_s: float) -> bool:
        """Return whether this waiter has been in a long queue."""
        return self._queued_s + self._tenure_s(now_s) >= QUEUED_S

    def _tenure_s(self, now_s: float) -> float:
        return 0.0 if self._holder_id is None else min(TENURE_S_MAX, now_s - self._since_s)

    def pause_s(self, holder: Claim | None, waiters_ahead: int, now_s: float) -> float:
        """Return the maximum pause before the next poll. ``holder`` is None for a free lock.

        The pause grows with the position in the queue, and with the time for which this waiter has
        seen the same holder.
        """
        holder_id = "" if holder is None else holder.id
        if holder_id != self._holder_id:
            self._queued_s += self._tenure_s(now_s)
            self._holder_id, self._since_s = holder_id, now_s
        by_position_s = (waiters_ahead + 1) * POLL_S_MIN
        held_s = now_s - self._since_s
        return min(POLL_S_MAX, max(by_position_s, held_s / 2))


@answers({"acquire": "with store.lock(name) as lease:", "extend refresh reacquire": "renew()"})
class Lease:
    """A lock that is held for the duration of an ``async with`` block. See `Store.lock`.

    You lose the lock if you do not renew it within its ``ttl`` and another program takes it.
    `renew` then raises `LockLost`. So does leaving the block, unless the block itself has raised an
    exception.
    """

    token: int = 0
    """The fencing token, which is greater than the token of every earlier holder."""

    def __init__(
        self,
        requests: Requests,
        locks: Bucket,
        claim_ages: ClaimAges,
        name: str,
        *,
        holder: str,
        ttl: TtlLike,
        wait: float | timedelta,
        renew: bool,
    ) -> None:
        """``locks`` is the bucket `LOCKS`, and ``holder`` names this process to other clients."""
        if means_never(ttl):
            raise InvalidRequest(
                "ttl: a lock cannot have NEVER, because a holder that has crashed would keep it"
                " forever: pass a number of seconds, and renew=True"
            )
        self._ttl_s = ttl_ms(ttl) / 1000
        self._wait_s = wait.total_seconds() if isinstance(wait, timedelta) else wait
        _check(name, self._ttl_s, self._wait_s, renew)
        self._requests = requests
        self._locks = locks
        self._claim_ages = claim_ages
        self._name = name
        self._holder = holder
        self._renews = renew
        self._outage_s = requests.default_timeout.instead_of(inf) if wait is WAIT_S else inf
        """How long acquiring may go without an answer. A caller's own ``wait`` covers outages."""
        self._stop_renewing: Callable[[], None] = lambda: None
        self._id = ""
        """The id of this lease's claims. Empty until the ``with`` block is entered."""
        self._process = 0
        """The id of the process that entered the ``with`` block."""
        self._context: Fetched | Stored | None = None
        """The context for the next write. Once the lock is held, it only ever covers this lease's
        own claims, so that a concurrent renewal or release cannot replace another holder."""
        self._ends_s = 0.0
        """The end of the lease, on a clock that also runs while this machine is suspended."""
        self._write_s = 0.0
        """How long the last write of a claim took, whether it succeeded or failed."""
        self._is_lost = self._is_loss_reported = False
        self._is_releasing = False
        """Whether `release` was called. Its delete may be applied even if the call fails."""
        self._is_released = False

    def __repr__(self) -> str:
        return f"<Lease {self._name!r} {self._state()}>"

    def _state(self) -> str:
        if self._is_lost:
            return "lost"
        if self._is_releasing:
            return "released" if self._is_released else "being released"
        if not self.token:
            return "not acquired"
        return f"held for {left_s:.1f} s more" if (left_s := self.left) else "expired"

    def _report(self, operation: str, error: DynamoError) -> None:
        if isinstance(error, Locked) and self._wait_s < SLOW_S:
            return  # The caller has only tested whether the lock is free.
        if isinstance(error, LockLost):
            if self._is_loss_reported:
                return
            self._is_loss_reported = True
        self._requests.report_failure(operation, self._reported_key(), error)

    def _reported_key(self) -> bytes:
        return LOCK_PREFIX + self._name.encode(errors="replace")

    @property
    def left(self) -> float:
        """The number of seconds for which the lock is guaranteed to remain yours. At 0, another
        program may have taken it."""
        if self._is_releasing or self._is_lost:
            return 0.0
        return max(0.0, self._ends_s - self._requests.uptime_s())

    @reported("lock", _report)
    async def renew(self, *, timeout: float = DEFAULT_S) -> None:
        """Extend the lease so that it lasts for ``ttl`` seconds from now.

        Raises `LockLost` if another program has taken the lock. After any other error, you still
        hold the lock for ``left`` seconds.
        """
        time_left = Countdown(self._requests, timeout)
        self._check_held()
        while True:
            try:
                # The token is 0 if the reply came too late to prove that the lock is held.
                if await self._store(self._claim(), time_left()):
                    return
            except ConditionFailed as error:
                # If another write of this same lease came first, retry with its context.
                if not self._adopt_own_claim(error) and not self._is_releasing:
                    self._is_lost = True
            self._check_held()
            if not time_left():
                raise DeadlineExceeded(f"the lock {self._name!r} was not renewed in time: retry")

    @reported("lock", _report)
    async def release(self, *, timeout: float = DEFAULT_S) -> None:
        """Release the lock early, before the block ends.

        Raises `LockLost` if another program has taken the lock. After any other error, the lock
        becomes free when its ``ttl`` expires, at the latest.
        """
        time_left = Countdown(self._requests, timeout)
        # After a release that has failed with an error, the user may call this method again.
        is_retry = self._is_releasing and not (self._is_released or self._is_lost)
        if not is_retry:
            self._check_held()
        was_valid = self.left > 0
        self._is_releasing = True
        self._stop_renewing()
        while True:
            try:
                await self._locks.delete(self._name, context=self._context, timeout=time_left())
                break
            except ConditionFailed as error:
                # If a concurrent renewal of this lease came first, delete that claim instead.
                if self._adopt_own_claim(error):
                    continue
                if is_retry or (was_valid and error.outcome == "unknown"):
                    break  # An earlier attempt released the lock, but its reply was lost.
                self._is_lost = True
                raise _lost(self._name) from None
        self._is_released = True

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with store.lock(name) as lease:")

    async def __aenter__(self) -> Lease:
        """Acquire the lock. Raises `Locked` if it does not become free in time."""
        if self._id:
            raise WrongState("a lease is used once: call store.lock() for each `with`")
        self._id = self._requests.write_id().hex()
        self._process = process_id()
        try:
            await self._acquire()
            if self._renews:
                self._stop_renewing = self._requests.runtime.repeat(
                    self._keep_alive, self._renew_in_s()
                )
        except BaseException as error:
            if _needs_withdrawal(error):
                # This waiter may still be queued, or may have got the lock without learning of it.
                with suppress(DynamoError):
                    await self._despite_cancellation(self._withdraw)  # noqa: ASYNC102
            raise
        self._claim_ages.discard(self._name)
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
            # If the block completed under the lock, raising a retryable error would make callers
            # run it again. Suppress the error: the lock becomes free when its ttl expires.
            if kind is None and not (was_held and failure.retryable):
                raise

    async def _despite_cancellation(self, cleanup: Task) -> None:
        """Run ``cleanup`` even if the caller is cancelled, so that waiters need not wait for the
        ttl."""
        with self._requests.runtime.shield():  # This does nothing in asyncio, hence `run_to_end`.
            await self._requests.runtime.run_to_end(cleanup)

    # --- acquiring the lock -----------------------------------------------------------------------

    @reported("lock", _report)
    async def _acquire(self) -> None:
        """Poll until the lock is acquired or the time allowed by ``wait`` is over.

        Each poll is a compare-and-set of this lease's claim. The claim says how long the client has
        waited, so that the node can give the lock to the longest waiter. A rejection shows the
        current holder.
        """
        monotonic = self._requests.monotonic
        started_s = monotonic()
        time_left = Countdown(self._requests, self._wait_s)
        outage_left = Countdown(self._requests, self._outage_s)
        pace = _PollingPace()
        is_stored = False  # Whether the key holds this lease's claim, which then need not queue.
        may_be_stored = False  # Whether an attempt with an unknown outcome may have stored it.
        while True:
            will_retry = time_left() > 0
            waited_s = None if is_stored else round(monotonic() - started_s, 3)
            try:
                if token := await self._store(self._claim(waited_s, will_retry), DEFAULT_S):
                    self.token = token
                    if waited_s and pace.has_queued(started_s + waited_s):
                        self._requests.report_queued(self._reported_key(), waited_s)
                    return
                # The claim was stored, but may have expired before the reply arrived.
                if is_stored and not time_left():
                    raise DeadlineExceeded("the answer took longer than the ttl: give a longer one")
                is_stored = True
                continue
            except ConditionFailed as error:
                found = _found_by(error)
                holder = _holder_in(found)
                is_stored = holder is not None and holder.id == self._id
                may_be_stored = False
                outage_left = Countdown(self._requests, self._outage_s)
                if is_stored or self._may_replace(holder, found, error):
                    self._context = found
                    continue
                # Without a context, the next put succeeds only if the lock is free.
                self._context = None
                if not will_retry:
                    raise _locked(self._name, holder) from None
                pause_s = pace.pause_s(holder, error.waiters_ahead, monotonic())
            except DynamoError as error:
                # If the write was applied after all, the next attempt finds this lease's claim.
                may_be_stored |= is_stored or error.outcome == "unknown"
                # Under overload, another attempt would take as long as this one.
                needed_s = self._write_s if has_cause(error, Cause.BUSY) else 0.0
                if not error.retryable or min(time_left(), outage_left()) <= needed_s:
                    raise with_final_outcome(error, has_earlier_attempt=may_be_stored) from None
                pause_s = POLL_S_MAX
            await self._requests.pause(max(POLL_S_MIN, min(pause_s, time_left())))

    def _may_replace(self, holder: Claim | None, found: Fetched, error: ConditionFailed) -> bool:
        """Return whether the lock is free or expired, and it is this waiter's turn to take it."""
        if holder is not None:
            # The claim has expired if it is older than its ttl, as timed by this client or by the
            # node. Both ages are reduced, in case a clock runs fast.
            seen_s = self._claim_ages.held_s(self._name, found.siblings[0].dot)
            age_by_client_s = seen_s / (1 + DRIFT)
            age_by_node_s = error.age_ms / 1000 / (1 + NODE_DRIFT)
            if max(age_by_client_s, age_by_node_s) <= holder.ttl_s:
                return False
        # If the key is unchanged since this waiter's own attempt, the node has rejected that
        # attempt in favour of another waiter. This check is needed because a node of release 0.3
        # that forwards a rejection drops `waiters_ahead`.
        return not error.waiters_ahead and found.context.data != context_bytes(self._context)

    async def _withdraw(self) -> None:
        """Leave the queue of waiters, and release the lock if an interrupted attempt acquired it.

        This needs another put, because a get might overtake the interrupted attempt. That put may
        itself acquire the lock, with no time left to release it, so it uses the shortest ttl.
        """
        timeout_s = min(WITHDRAW_S, self._requests.default_timeout.call_s)
        time_left = Countdown(self._requests, timeout_s)
        try:
            # A claim without ``will_retry`` tells the node that this client is no longer waiting.
            await self._store(Claim(self._id, TTL_S_MIN, self._holder, waited_s=0.0), time_left())
        except ConditionFailed as error:
            if not self._adopt_own_claim(error):
                return  # This lease does not hold the lock, so there is nothing to release.
        await self.release(timeout=time_left())

    # --- holding the lock -------------------------------------------------------------------------

    def _claim(self, waited_s: float | None = None, will_retry: bool = False) -> Claim:
        return Claim(self._id, self._ttl_s, self._holder, waited_s, will_retry)

    async def _store(self, claim: Claim, timeout_s: float) -> int:
        """Store a claim and return its fencing token, or 0 if it may already have been replaced.

        A successful put does not prove that the lock is held, because the reply may be late or
        describe an earlier attempt. The lock is only known to be held if less than ``ttl`` has
        passed since the put was first sent.
        """
        sent_s = self._requests.uptime_s()
        try:
            # Set an explicit ttl, so that a default ttl for all strong buckets cannot expire the
            # key.
            stored = await self._locks.put(
                self._name,
                encode_claim(claim),
                context=self._context,
                ttl=TTL_S_MAX,
                timeout=timeout_s,
            )
        finally:
            self._write_s = self._requests.uptime_s() - sent_s
        # The fencing token is the number that consensus has given to this write.
        number = decode_context(stored.context.data).vector.number
        if not number:  # Release 0.3 replies like this to the retry of a replaced write.
            return 0
        self._context = stored
        self._ends_s = max(self._ends_s, sent_s + claim.ttl_s)
        return number if self.left else 0

    def _adopt_own_claim(self, error: ConditionFailed) -> bool:
        """Return whether a write was rejected only because of another write of this same lease.

        If so, take the context of that write, so that the next write replaces it.
        """
        found = _found_by(error)
        holder = decode_claim(found.one())
        if holder is None or holder.id != self._id:
            return False
        self._context = found
        return True

    def _check_held(self) -> None:
        """Raise an error if the lock was lost, was released, or has not been acquired yet."""
        if self._is_lost:
            raise _lost(self._name)
        if self._is_releasing:
            raise WrongState(
                f"the lock {self._name!r} was released already: take it again by store.lock()"
            )
        if self._context is None:
            raise WrongState("this lock is not held yet: write `with store.lock(name) as lease:`")

    async def _keep_alive(self) -> float | None:
        """Renew the lease. Return the seconds until the next renewal, or None to stop renewing."""
        # The user sees a failed renewal in `left`, and a lost lock also when the block ends.
        with suppress(DynamoError):
            await self.renew(timeout=self._renewal_timeout_s())
        is_over = self._is_lost or self._is_releasing or self._requests.is_closed
        return None if is_over else self._renew_in_s()

    def _renewal_timeout_s(self) -> float:
        """Return a timeout for one background renewal.

        It is short enough to skip an unresponsive node in time, and long enough for a slow network.
        """
        # One attempt gets `ATTEMPT_SHARE` of the timeout, and should fit twice the last write.
        attempt_s = max(ATTEMPT_S_MIN, 2 * self._write_s)
        return min(TIMEOUT_S, max(attempt_s / ATTEMPT_SHARE, self.left / 2))

    def _renew_in_s(self) -> float:
        due_s = self.left - self._ttl_s * (1 - RENEW_AFTER_SHARE)
        return max(due_s, self._ttl_s * RENEW_RETRY_SHARE)


def _check(name: Any, ttl_s: float, wait: Any, renew: Any) -> None:
    """Raise `InvalidRequest` if an argument of `Store.lock` is invalid."""
    if not isinstance(name, str) or not name:
        raise InvalidRequest(f"a lock's name is a text that is not empty, not {excerpt(name)}")
    if ttl_s < TTL_S_MIN:
        raise InvalidRequest(f"ttl: a lock is held for at least {TTL_S_MIN:g} s, not {ttl_s:g} s")
    if not isinstance(wait, int | float) or not wait >= 0:
        raise InvalidRequest(
            f"wait: a number of seconds, 0 to try once, math.inf for ever, not {excerpt(wait)}"
        )
    if not isinstance(renew, bool):
        raise InvalidRequest(f"renew: True or False, not {excerpt(renew)}")


def _needs_withdrawal(error: BaseException) -> bool:
    """Return whether a waiter that failed with ``error`` may still be queued or hold the lock."""
    if isinstance(error, DynamoError):
        if has_cause(error, Cause.BUSY):  # Spare the node: a place in its queue soon expires.
            return error.outcome == "unknown"
        return (error.retryable or error.outcome == "unknown") and not isinstance(error, Locked)
    return not isinstance(error, GeneratorExit)  # A closing coroutine must not await.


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

"""Locks: a lock is a key of a strong bucket, which says who holds it and for how long.

Theory. A holder's time begins before the request that stores it is sent, and ends ``ttl`` later by
the holder's monotonic clock. Whoever wants the lock looks at the key again and again. A key that
has not changed for the whole ``ttl`` since it was first seen belongs to a holder whose time is up,
and is replaced. So no two clocks need to show the same time, only to run equally fast. Of several
who replace it at once the bucket lets one succeed.

A program that pauses in the middle of its work notices too late that its time was up. Therefore
each holder has a token, greater than those before it, by which others can refuse a late one.

Source: Gray and Cheriton 1989 (leases).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import msgspec

from dynamo_py.causality import decode_context
from dynamo_py.client.foreign_names import answers, needs_async
from dynamo_py.client.properties import TTL_S_MAX, TtlLike, ttl_ms
from dynamo_py.client.requests import TIMEOUT_S, Countdown, Requests
from dynamo_py.client.results import Fetched, Stored
from dynamo_py.errors import (
    UNREADABLE,
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    Locked,
    LockLost,
    WrongState,
)
from dynamo_py.wire.client.buckets import STRONG

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket

LOCKS = f"{STRONG}locks"
"""The bucket that has the locks, by their names."""
TTL_S_MIN = 1.0
DRIFT = 0.01
"""How much longer than its ``ttl`` others leave a holder its lock, since clocks do not run equally
fast: corrected by NTP, one in 2,000 is common."""
POLL_S = 0.1
POLL_S_MAX = 0.5
"""How long who waits for a lock pauses at most before asking again: twice as long each time, from
the first to the second of these."""
WITHDRAW_S = 1.0
"""How long a caller that is cancelled while it takes a lock waits at most to leave it free."""
SIGHTINGS_MAX = 10_000
"""Locks of which a store remembers since when it has seen them held."""


class Holder(msgspec.Struct, frozen=True):
    """The value of a lock's key, as JSON."""

    id: str
    """Random, and another one for each time that the lock is taken."""
    ttl_s: float


_encode, _decode = msgspec.json.Encoder().encode, msgspec.json.Decoder(Holder).decode


class Sightings:
    """Since when locks were seen held without a change.

    A store keeps it, so that a program which asks again and again, each time for less than the
    holder's ``ttl``, takes over all the same.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._seen: dict[str, tuple[str, float]] = {}

    def held_s(self, name: str, write: str) -> float:
        """For how long the lock was seen as this write has left it."""
        now = self._monotonic()
        before, since = self._seen.pop(name, ("", now))
        if before != write:
            since = now
        if len(self._seen) >= SIGHTINGS_MAX:
            self._seen.pop(next(iter(self._seen)), None)  # The one not seen for longest.
        self._seen[name] = write, since
        return now - since

    def forget(self, name: str) -> None:
        """The lock is not held by another one any more."""
        self._seen.pop(name, None)


@answers({"acquire": "with store.lock(name) as lease:", "extend refresh reacquire": "renew()"})
class Lease:
    """A lock that is held while the body of ``async with`` runs.

    It is lost if it is not renewed within its ``ttl`` and another program takes it. Then `renew`
    raises `LockLost`, and so does the end of the body unless that has raised something else.
    """

    token: int = 0
    """Greater than that of every earlier holder: so others can refuse who comes too late."""

    def __init__(
        self,
        requests: Requests,
        locks: Bucket,
        sightings: Sightings,
        name: str,
        *,
        ttl: TtlLike,
        wait: float | timedelta,
    ) -> None:
        """``locks`` is the bucket `LOCKS`; ``sightings`` belong to its store."""
        self._ttl_s = ttl_ms(ttl) / 1000
        self._wait_s = wait.total_seconds() if isinstance(wait, timedelta) else wait
        _check(name, self._ttl_s, self._wait_s)
        self._requests = requests
        self._locks = locks
        self._sightings = sightings
        self._name = name
        self._id = ""
        """That of `Holder`; empty before the body."""
        self._seen: Fetched | Stored | None = None
        """What the next write replaces; None: nothing."""
        self._ends_s = 0.0
        self._why_over: Callable[[str], WrongState] | None = None
        """Makes the error for calls that come after the end."""

    @property
    def left(self) -> float:
        """For how many seconds the lock is surely held. At 0 others may have taken it."""
        return max(0.0, self._ends_s - self._requests.monotonic())

    async def renew(self, *, timeout: float = TIMEOUT_S) -> None:
        """Hold the lock for another ``ttl`` seconds from now.

        Raises `LockLost` if another program has taken it. After any other error it is still held
        for as long as ``left`` says.
        """
        left = Countdown(self._requests, timeout)
        await self._replace_own(lambda: self._store(left()))

    async def release(self, *, timeout: float = TIMEOUT_S) -> None:
        """Release the lock before the end of the body."""
        left = Countdown(self._requests, timeout)
        self._ends_s = 0.0  # From now on others may have it.
        await self._replace_own(
            lambda: self._locks.delete(self._name, context=self._seen, timeout=left())
        )
        self._why_over = _released

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with store.lock(name) as lease:")

    async def __aenter__(self) -> Lease:
        """Take the lock; raises `Locked` if it does not become free in time."""
        if self._id:
            raise WrongState("a lease is used once: call store.lock() for each `with`")
        self._id = self._requests.write_id().hex()
        left, pause_s = Countdown(self._requests, self._wait_s), POLL_S
        while True:
            try:
                done = await self._store(TIMEOUT_S)
                self.token = decode_context(done.context.data).vector.number
                if not self.token:  # An attempt without an answer had taken it, and has lost it.
                    self._seen, self._ends_s = None, 0.0
                    continue
                if not self.left:  # Others may have it by now. If not, the next attempt renews it.
                    raise DeadlineExceeded("the answer took longer than the ttl: give a longer one")
                break
            except ConditionFailed as error:
                self._seen = found = _found_by(error)
                holder = _holder_in(found)
                if holder is None or self._may_replace(holder, found):
                    continue
                self._seen = None
                if not left():
                    raise _locked(self._name, holder) from None
            except DynamoError as error:
                # It may have been carried out: then the next attempt finds this very lease.
                if not error.retryable or not left():
                    raise
            except BaseException as error:
                if not isinstance(error, GeneratorExit):  # After that nothing may be awaited.
                    with self._requests.shield(), suppress(DynamoError):
                        await self._withdraw()  # noqa: ASYNC102 - shielded, with a timeout
                raise
            await self._requests.pause(max(POLL_S, min(pause_s, left())))
            pause_s = min(2 * pause_s, POLL_S_MAX)
        self._sightings.forget(self._name)
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Release it."""
        try:
            if self._why_over is _lost:
                raise _lost(self._name)
            if self._why_over is None:
                with self._requests.shield():  # Otherwise others would wait until its time is up.
                    await self.release()  # noqa: ASYNC102 - it is shielded, and has a timeout
        except DynamoError:
            if kind is None:
                raise

    async def _withdraw(self) -> None:
        """Release the lock if an attempt has taken it whose caller was cancelled.

        By another attempt, since a get might overtake the first one.
        """
        left = Countdown(self._requests, WITHDRAW_S)
        try:
            await self._store(left())
        except ConditionFailed as error:
            self._seen = _found_by(error)
            holder = _holder_in(self._seen)
            if holder is None or holder.id != self._id:
                return
        await self.release(timeout=left())

    async def _store(self, timeout_s: float) -> Stored:
        """Store this lease in place of what was seen. Its time begins before that."""
        sent_s = self._requests.monotonic()
        value = _encode(Holder(self._id, self._ttl_s))
        # A ttl among the properties of all strong buckets would end the lock under its holder.
        done = await self._locks.put(
            self._name, value, context=self._seen, ttl=TTL_S_MAX, timeout=timeout_s
        )
        self._seen, self._ends_s = done, sent_s + self._ttl_s
        return done

    async def _replace_own(self, write: Callable[[], Awaitable[Stored]]) -> None:
        """Carry out a ``write`` in place of this lease; `LockLost` if there is another one."""
        if self._why_over is not None:
            raise self._why_over(self._name)
        if self._seen is None:
            raise WrongState("this lock is not held yet: write `with store.lock(name) as lease:`")
        while True:
            try:
                await write()
                return
            except ConditionFailed as error:
                self._seen = found = _found_by(error)
                holder = _holder_in(found)
                if holder is None or holder.id != self._id:
                    self._why_over, self._ends_s = _lost, 0.0
                    raise _lost(self._name) from None
                # A renewal was carried out although no answer came: replace that.

    def _may_replace(self, holder: Holder, found: Fetched) -> bool:
        """Whether the holder's time is up, or it is this lease, by an attempt without an answer."""
        held_s = self._sightings.held_s(self._name, found.siblings[0].dot)
        return holder.id == self._id or held_s > holder.ttl_s * (1 + DRIFT)


def _check(name: Any, ttl_s: float, wait: Any) -> None:
    """Raise `InvalidRequest` for what no lock can have."""
    if not isinstance(name, str) or not name:
        raise InvalidRequest(f"a lock's name is a text that is not empty, not {name!r}")
    if ttl_s < TTL_S_MIN:
        raise InvalidRequest(f"ttl: a lock is held for at least {TTL_S_MIN:g} s, not {ttl_s:g} s")
    if not isinstance(wait, int | float) or not wait >= 0:
        raise InvalidRequest(
            f"wait: a number of seconds, 0 to try once, math.inf for ever, not {wait!r}"
        )


def _found_by(error: ConditionFailed) -> Fetched:
    """What there is instead, which nodes say of strong keys."""
    found: Fetched | None = error.found
    if found is None:
        raise error
    return found


def _holder_in(found: Fetched) -> Holder | None:
    """Who holds the lock; None if nobody does."""
    value = found.one()
    try:
        return None if value is None else _decode(value)
    except UNREADABLE:
        raise WrongState(
            f"{found.key!r} in the bucket {LOCKS} is no lock: delete it, or take another name"
        ) from None


def _locked(name: str, holder: Holder) -> Locked:
    return Locked(
        f"another program holds the lock {name!r}: wait longer; if it has died, longer than its ttl"
        f" of {holder.ttl_s:g} s"
    )


def _lost(name: str) -> WrongState:
    return LockLost(
        f"the lock {name!r} was not renewed in time, and another program has taken it: give it a"
        " longer ttl, or renew it more often"
    )


def _released(name: str) -> WrongState:
    return WrongState(f"the lock {name!r} was released already: take it again by store.lock()")

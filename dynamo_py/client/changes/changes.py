"""The iterator that `Bucket.changes` returns, and its items."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic

from msgspec.structs import astuple

from dynamo_py.client.changes.reader import FeedReader
from dynamo_py.client.foreign_names import needs_async
from dynamo_py.client.problems.reports import OnFailure
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import TIMEOUT_S, no_timeout
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.value_types import V_co
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.keys import SEPARATOR, text_or_bytes


class Change(Fetched[V_co], Generic[V_co], frozen=True):
    """The current state of a key that has changed: a `Fetched` with a cursor.

    A deleted key has no values, so its change is false in an ``if``.
    """

    cursor: str = ""
    """Pass this to `Bucket.changes` to resume after this change."""


class Changes(Generic[V_co]):
    """An asynchronous iterator over the changes to a bucket. Each item is a `Change`.

    Any step may raise a `DynamoError`. Iterate again to continue after a retryable error, or after
    a value that cannot be decoded. Use the iterator from one task or thread at a time. It holds no
    resources, so it does not have to be closed.
    """

    def __init__(
        self,
        reader: FeedReader,
        decode: Callable[[str | bytes, wire.Fetched], Fetched],
        on_failure: OnFailure = ignore,
    ) -> None:
        self._reader = reader
        self._decode = decode
        self._on_failure = on_failure

    def __repr__(self) -> str:
        return f"<Changes {self._reader}>"

    @property
    def cursor(self) -> str:
        """The cursor that resumes after the last change returned.

        Unlike the cursor of a `Change`, it also advances while no key changes. Save it regularly,
        so that the cursor of a quiet bucket does not expire.
        """
        return self._reader.cursor

    @property
    def caught_up(self) -> bool:
        """Whether the feed has returned all changes that it found when it last asked the nodes."""
        return self._reader.is_caught_up

    async def start(self) -> None:
        """Contact the cluster now, instead of at the first step of the iteration.

        With ``cursor="now"``, the feed then starts at this call, and so includes the changes made
        before the first step. Raises `CursorExpired` if the cursor is too old. In `dynamo_py.sync`,
        `Bucket.changes` calls this method for you.
        """
        try:
            await self._reader.start()
        except DynamoError as error:
            self._on_failure(error)
            raise

    async def poll(self, wait: float = 0.0) -> Change[V_co] | None:
        """Return the next change, or None if there is none within about ``wait`` seconds."""
        if not (_is_number(wait) and wait >= 0):
            raise InvalidRequest(f"wait: a number of seconds from 0 on, not {excerpt(wait)}")
        try:
            found = self._reader.take()
            if found is None:
                await self._reader.fill(wait)
                found = self._reader.take()
            if found is None:
                return None
            # Remove the bucket's name from the routing key, and decode the record as a get would.
            key = text_or_bytes(found.key.partition(SEPARATOR)[2])
            reply = wire.Fetched(
                found.record, found.now_ms, replied=[], degraded=False, primaries=0
            )
            fetched = self._decode(key, reply)
        except DynamoError as error:
            self._on_failure(error)
            raise
        # A `Change` is a `Fetched` with a cursor.
        fields: tuple[Any, ...] = (*astuple(fetched), found.cursor)
        return Change(*fields)

    if not TYPE_CHECKING:
        __iter__ = __next__ = needs_async("async for change in bucket.changes():")

    def __aiter__(self) -> Changes[V_co]:
        """Return the iterator itself."""
        return self

    async def __anext__(self) -> Change[V_co]:
        """Return the next change, and wait for it if the feed follows the bucket."""
        change = await self.poll(math.inf)
        if change is None:
            raise StopAsyncIteration
        return change


def _is_number(given: object) -> bool:
    """Return whether ``given`` is a float, or an integer that a float can represent."""
    return isinstance(given, float) or (isinstance(given, int) and given <= sys.float_info.max)


def feed_timeout_s(timeout: float | None, default: DefaultTimeout, *, follow: bool) -> float:
    """Validate the ``timeout`` of `Bucket.changes`, or return its default."""
    if timeout is None:
        return math.inf if follow else default.instead_of(2 * TIMEOUT_S)
    if not (_is_number(timeout) and timeout > 0):
        raise no_timeout(timeout)
    return timeout

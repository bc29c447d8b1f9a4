"""`Bucket.parts`: divides the partitions of a bucket among parts that any process can read.

A part holds no connection and no position. Each iteration connects, reads the part's partitions
page by page, and disconnects. Unchanged keys therefore always arrive in the same order, which
engines rely on when they retry a task.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Self, SupportsIndex

from dynamo_py.client.arguments import ClusterContact
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import Requests, store_closed
from dynamo_py.client.scans.scan_ranges import ScanRange
from dynamo_py.client.scans.scanned import Found
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import InvalidRequest
from dynamo_py.value_types import V_co
from dynamo_py.wire.client.values import ScanPage

if TYPE_CHECKING:
    from dynamo_py.client.parts.connection import WorkerRequests

SAMPLE_KEYS = 1000
"""Default number of keys from which a schema is inferred."""
BATCH_ROWS_MAX = 4096
BATCH_BYTES = 8 * 1024 * 1024
"""An Arrow batch ends at this many rows, or once its records have this many bytes."""


class PortableBucket(NamedTuple):
    """A picklable description of a `Bucket`."""

    name: str
    contact: ClusterContact
    typed: Codec | None
    """The codec of the bucket's model, if it has one."""
    reopen: Callable[[Requests], Any]
    """Creates an equal `Bucket` on another connection."""
    decode: Callable[[Any, Found], Fetched]
    """Lets that `Bucket` decode a record, and resolve its siblings."""


class _Selection(NamedTuple):
    """The keys that all parts of one call cover together."""

    bucket: PortableBucket
    keys: ScanRange
    partitions: range
    timeout_s: float


class BucketPart(Generic[V_co]):
    """A share of a bucket's keys, from `Bucket.parts`. You can pickle it, and read it anywhere.

    Iterate over a part with ``for`` or ``async for`` to get a `Fetched` for each key. Each
    iteration opens its own connection, and reads at a lower priority than other requests. If too
    few replicas are in sync, it raises an error instead of returning degraded results.

    A pickled part contains the store's password or token, unless you connected with a ``file:`` or
    ``cert:`` credential.
    """

    def __init__(self, selection: _Selection, number: int, count: int) -> None:
        self._selection = selection
        self._number = number
        self._count = count

    def __repr__(self) -> str:
        """Show the bucket and the part's number, but never the credential."""
        return f"<part {self._number + 1} of {self._count} of {self._selection.bucket.name!r}>"

    def __iter__(self) -> Iterator[Fetched[V_co]]:
        """Start reading the part from its beginning."""
        return self._reader()

    def __aiter__(self) -> AsyncIterator[Fetched[V_co]]:
        """Start reading the part in trio or asyncio. A thread waits for each page."""
        return self._reader()

    def _reader(self) -> _Reader:
        return _Reader(self._selection, self._selection.partitions[self._number :: self._count])

    def schema(
        self,
        *,
        columns: Sequence[str] | None = None,
        types: dict[str, Any] | None = None,
        key: str = "key",
        sample: int | None = SAMPLE_KEYS,
    ) -> Any:
        """Infer a ``pyarrow.Schema`` for all parts of the bucket, not only for this part.

        The keys are in the column named by ``key``. Each field of a dict or a model becomes a
        column, and any other value is in the column ``value``.

        - ``columns``: the columns to keep. By default, the schema has all of them.
        - ``types``: Arrow types by column name, which add to or replace the inferred types.
        - ``sample``: the number of keys to inspect, or None for all of them.

        Raises `UnreadableValue` if no single type can hold the values of a column.
        """
        from dynamo_py.client.parts.tables import infer_schema

        limit = None if sample is None else _at_least(0, sample, "sample")
        typed = self._selection.bucket.typed
        with closing(_Reader(self._selection, self._selection.partitions)) as reader:
            return infer_schema(reader.chunks(limit), typed and typed.model, columns, types, key)

    def batches(
        self, schema: Any = None, *, columns: Sequence[str] | None = None, key: str = "key"
    ) -> Iterator[Any]:
        """Read the part as ``pyarrow.RecordBatch`` objects, with one row for each key.

        ``schema`` defaults to the result of `BucketPart.schema`, which also explains ``columns``
        and ``key``. A part without keys yields one empty batch. This call is synchronous.

        Raises `UnreadableValue` if a value does not fit its column exactly, or if you omit
        ``columns`` and a field has no column. Raises `SiblingsFound` as `Fetched.one` does.
        """
        from dynamo_py.client.parts.tables import record_batches

        if schema is None:
            schema = self.schema(columns=columns, key=key)
        with closing(self._reader()) as reader:
            yield from record_batches(reader.chunks(None), schema, columns, key)


def split(
    bucket: PortableBucket, requests: Requests, keys: ScanRange, count: int, timeout_s: object
) -> list[BucketPart]:
    """Validate the arguments of `Bucket.parts`, and return the parts."""
    count = _at_least(1, count, "the number of parts")
    if not isinstance(timeout_s, int | float) or not timeout_s >= 0:
        raise InvalidRequest(f"timeout must be a number of seconds, not {timeout_s!r}")
    if requests.is_closed:
        raise store_closed()
    partitions = range(requests.partitions)
    if keys.is_in_group:
        only = requests.partition_of(keys.prefix)
        partitions = range(only, only + 1)
    selection = _Selection(bucket, keys, partitions, timeout_s)
    return [BucketPart(selection, number, count) for number in range(count)]


def bucket_of(part: BucketPart) -> PortableBucket:
    """Return the bucket that ``part`` was made from."""
    return part._selection.bucket


def _at_least(minimum: int, given: object, name: str) -> int:
    if isinstance(given, bool) or not isinstance(given, SupportsIndex) or int(given) < minimum:
        raise InvalidRequest(f"{name} must be an integer of at least {minimum}, not {given!r}")
    return int(given)


class _Reader:
    """One iteration over some partitions. It can continue after an error or a cancellation."""

    def __init__(self, selection: _Selection, partitions: range) -> None:
        self._selection = selection
        self._partitions, self._start = partitions, b""
        """The remaining partitions, and the position in the first of them."""
        self._found: deque[Found] = deque()
        self._read_bytes = 0
        self._requests: WorkerRequests | None = None
        self._bucket: Any = None

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> Fetched:
        while (result := self._next_buffered()) is None:
            if not self._partitions:
                raise StopIteration
            self._accept(self._read_page())
        return result

    async def __anext__(self) -> Fetched:
        while (result := self._next_buffered()) is None:
            if not self._partitions:
                raise StopAsyncIteration
            self._accept(await _in_thread(self._read_page))
        return result

    def chunks(self, limit: int | None) -> Iterator[list[Fetched]]:
        """Yield up to ``limit`` results, in lists of the size of an Arrow batch."""
        chunk: list[Fetched] = []
        for result in islice(self, limit):
            chunk.append(result)
            if len(chunk) == BATCH_ROWS_MAX or self._read_bytes >= BATCH_BYTES:
                yield chunk
                chunk, self._read_bytes = [], 0
        if chunk:
            yield chunk

    def close(self) -> None:
        if self._requests is not None:
            self._requests.close()

    def _next_buffered(self) -> Fetched | None:
        while self._found:
            found = self._found.popleft()
            self._read_bytes += len(found.record)
            result = self._selection.bucket.decode(self._bucket, found)
            if result.exists:  # With last_write_wins, a delete may have won.
                return result
        return None

    def _read_page(self) -> ScanPage:
        """Read the next page without advancing, because a cancelled caller discards it."""
        # Imported here, so that trio and asyncio programs do not load the synchronous backend.
        from dynamo_py.client.parts.connection import connect_worker

        bucket, keys, _, timeout_s = self._selection
        partition, start, requests = self._partitions[0], self._start, self._requests
        if requests is None:
            requests = connect_worker(bucket.contact)
            weakref.finalize(self, requests.close)
            self._bucket, self._requests = bucket.reopen(requests), requests
        return requests.run(requests.read_page(partition, keys.prefix, start, timeout_s))

    def _accept(self, page: ScanPage) -> None:
        skipped = len(self._selection.keys.bucket)
        self._found += [
            Found(key[skipped:], record, page.now_ms, b"", page.degraded)
            for key, record in zip(page.keys, page.records, strict=True)
        ]
        self._start = page.next_start or b""
        if page.next_start is None:
            self._partitions = self._partitions[1:]
        if not self._partitions:
            self.close()


async def _in_thread(read: Callable[[], ScanPage]) -> ScanPage:
    """Run ``read`` in a worker thread of the current event loop, which is asyncio or trio."""
    if _is_in_asyncio():
        import asyncio

        return await asyncio.to_thread(read)
    import trio

    return await trio.to_thread.run_sync(read, abandon_on_cancel=True)


def _is_in_asyncio() -> bool:
    with suppress(KeyError, RuntimeError):
        return sys.modules["asyncio"].current_task() is not None
    return False

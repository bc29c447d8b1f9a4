"""`Bucket.parts`: divides the partitions of a bucket among parts that any process can read.

A part holds no connection and no position. Each iteration connects, reads the part's partitions
page by page, and disconnects. Unchanged keys therefore always arrive in the same order, which
engines rely on when they retry a task.

An *arc* is a run of consecutive partitions that one request reads together. A request's ``further``
is the number of partitions after the first. Arcs save requests if a bucket has few keys.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Self, SupportsIndex

from dynamo_py.causality import Sibling, decode_record
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.client.arguments import ClusterContact
from dynamo_py.client.parts.pages import ReadAhead
from dynamo_py.client.parts.sources import LocalSource, open_source
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import Requests, store_closed
from dynamo_py.client.scans.scan_ranges import ScanRange
from dynamo_py.client.scans.scanned import Found, key_of
from dynamo_py.client.timeouts import Omitted
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import InvalidRequest, UnreadableValue
from dynamo_py.runtime.application.exiting import close_with
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.value_types import V_co
from dynamo_py.wire.client.values import ScanPage
from dynamo_py.wire.limits import PARTS_MAX

if TYPE_CHECKING:
    from dynamo_py.client.parts.connection import WorkerConnection

PART_S = Omitted(30.0)
"""Default time for which a part retries a page."""
SPARSE_KEYS_MAX = 4
"""Maximum number of keys in an arc, per partition of the part, for which arcs are still used."""
SAMPLE_KEYS = 1000
"""Default number of keys from which a schema is inferred."""
BATCH_ROWS_MAX = 4096
BATCH_BYTES = 8 * 1024 * 1024
"""An Arrow batch ends at this many rows, or once its records have this many bytes."""


class PortableBucket(NamedTuple):
    """A picklable description of a `Bucket`."""

    name: str
    source: ClusterContact | LocalSource
    typed: Codec | None
    """The codec of the bucket's model, if it has one."""
    reopen: Callable[[Requests], Any]
    """Creates an equal `Bucket` on another connection."""
    decode: Callable[[Any, Found], Fetched]
    """Lets that `Bucket` decode a record, and resolve its siblings."""
    codec: Callable[[Any], Codec]
    """Returns the current codec of that `Bucket`."""

    def on(self, opened: WorkerConnection | LocalSource) -> Any:
        """Return a `Bucket` that uses the result of `open_source`."""
        return self.reopen(opened.requests)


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
        # Workers of different releases may share a job, so this assignment must never change.
        # Part i of n reads the partitions i, i + n, i + 2n, and so on.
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
        return schema_of(self, columns, types, key, sample, is_for_engine=False)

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
        typed = self._selection.bucket.typed
        with closing(self._reader()) as reader:
            yield from record_batches(
                reader.chunks(None), typed and typed.model, schema, columns, key
            )


def split(
    bucket: PortableBucket, requests: Requests, keys: ScanRange, count: int, timeout_s: object
) -> list[BucketPart]:
    """Validate the arguments of `Bucket.parts`, and return the parts."""
    count = _at_least(1, count, "the number of parts")
    if count > PARTS_MAX:
        raise InvalidRequest(f"the number of parts must be at most {PARTS_MAX}")
    # ``not … >= 0`` also rejects NaN.
    if not isinstance(timeout_s, int | float) or not timeout_s >= 0:
        raise InvalidRequest(f"timeout must be a number of seconds, not {excerpt(timeout_s)}")
    if requests.is_closed:
        raise store_closed()
    partitions = range(requests.partitions)
    # The keys of one group of a sorted bucket all lie in one partition.
    if keys.is_in_group:
        only = requests.partition_of(keys.prefix)
        partitions = range(only, only + 1)
    selection = _Selection(bucket, keys, partitions, timeout_s)
    return [BucketPart(selection, number, count) for number in range(count)]


def schema_of(
    part: BucketPart,
    columns: Sequence[str] | None,
    types: dict[str, Any] | None,
    key: str,
    sample: int | None,
    *,
    is_for_engine: bool,
) -> Any:
    """See `BucketPart.schema`. Dask and Ray are engines, and get 256-bit decimals."""
    from dynamo_py.client.parts.tables import infer_schema

    limit = None if sample is None else _at_least(0, sample, "sample")
    selection = part._selection
    model = selection.bucket.typed and selection.bucket.typed.model
    with closing(_Reader(selection, selection.partitions)) as reader:
        chunks = reader.chunks(limit)
        return infer_schema(
            chunks, model, columns, types, key, sample=limit, is_for_engine=is_for_engine
        )


def bucket_of(part: BucketPart) -> PortableBucket:
    """Return the bucket that ``part`` was made from."""
    return part._selection.bucket


def _at_least(minimum: int, given: object, name: str) -> int:
    if isinstance(given, bool) or not isinstance(given, SupportsIndex) or int(given) < minimum:
        raise InvalidRequest(
            f"{name} must be an integer of at least {minimum}, not {excerpt(given)}"
        )
    return int(given)


class _Reader:
    """One iteration over some partitions. It can continue after an error or a cancellation."""

    def __init__(self, selection: _Selection, partitions: range) -> None:
        self._selection = selection
        self._partitions, self._start = partitions, b""
        """The remaining partitions, and the position in the first of them."""
        self._is_sparse = True
        """Whether to read arcs. They include the keys of other parts, which are discarded."""
        self._found: deque[Found] = deque()
        self._requests: WorkerConnection | LocalSource | None = None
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
            source = self._selection.bucket.source
            # An async store in this process is awaited directly. Other sources would block.
            if isinstance(source, LocalSource) and source.is_async:
                self._accept(await self._page(self._open()))
            else:
                self._accept(await _in_thread(self._read_page))
        return result

    def chunks(self, limit: int | None) -> Iterator[dict[str | bytes, Any]]:
        """Yield up to ``limit`` values by key, in dicts of the size of an Arrow batch.

        With ``limit=None``, all values are needed, so later partitions are read ahead.
        """
        chunk, size_bytes = {}, 0
        for found, value in islice(self._values(reads_ahead=limit is None), limit):
            chunk[key_of(found)] = value
            size_bytes += len(found.record)
            if len(chunk) == BATCH_ROWS_MAX or size_bytes >= BATCH_BYTES:
                yield chunk
                chunk, size_bytes = {}, 0
        if chunk:
            yield chunk

    def _values(self, *, reads_ahead: bool) -> Iterator[tuple[Found, Any]]:
        """Yield each record with its value.

        A record with one plain value needs no `Fetched`, which costs more than decoding the value.
        """
        portable = self._selection.bucket
        for page in self._pages(reads_ahead):
            self._accept(page)
            decode = portable.codec(self._bucket).decode
            while self._found:
                found = self._found.popleft()
                record = decode_record(found.record)
                live = record.values(found.now_ms)
                has_one_value = len(record.siblings) == len(live) == 1
                # A plain `Sibling` is never a CRDT. That test saves a call for most records.
                if has_one_value and (type(live[0]) is Sibling or not data_type_of(live[0])):
                    try:
                        yield found, decode(live[0].value or b"")
                        continue
                    except UnreadableValue:
                        pass  # The bucket raises the error again, with the key.
                if (result := portable.decode(self._bucket, found)).exists:
                    yield found, result.one()

    def _pages(self, reads_ahead: bool) -> Iterator[ScanPage]:
        """Yield the remaining pages. The caller must pass each to `_accept`, which advances."""
        _, keys, _, timeout_s = self._selection
        if not self._partitions:
            return
        source = self._open()
        # Read one page at a time while arcs are in use. After that, read ahead if possible.
        is_sequential = isinstance(source, LocalSource) or not reads_ahead
        while self._partitions and (is_sequential or self._is_sparse):
            yield self._read_page()
        if isinstance(source, LocalSource):
            return
        ahead = ReadAhead(source.requests, source.read_page)
        while self._partitions:
            task = ahead.next_page(self._partitions, keys.prefix, self._start, timeout_s)
            yield source.run(task)

    def close(self) -> None:
        if self._requests is not None:
            self._requests.close()

    def _next_buffered(self) -> Fetched | None:
        """Decode and return the next buffered key that has a value, or None if there is none."""
        while self._found:
            found = self._found.popleft()
            result = self._selection.bucket.decode(self._bucket, found)
            if result.exists:  # With last_write_wins, a delete may have won.
                return result
        return None

    def _read_page(self) -> ScanPage:
        """Read the next page without advancing, because a cancelled caller discards it."""
        requests = self._open()
        return requests.run(self._page(requests))

    def _open(self) -> WorkerConnection | LocalSource:
        if self._requests is None:
            requests = open_source(self._selection.bucket.source)
            close_with(self, requests.close)
            self._bucket = self._selection.bucket.on(requests)
            self._requests = requests
        return self._requests

    def _page(self, requests: WorkerConnection | LocalSource) -> Coroutine[Any, Any, ScanPage]:
        _, keys, _, timeout_s = self._selection
        first = self._partitions[0]
        further = self._partitions[-1] - first if self._is_sparse else 0
        return requests.read_page(first, keys.prefix, self._start, timeout_s, further)

    def _accept(self, page: ScanPage) -> None:
        """Buffer the records of ``page`` that belong to this part, and advance past the page."""
        prefix_length = len(self._selection.keys.bucket)
        source = self._open()
        requests = source.requests
        # A page with ``further`` covers an arc, and so includes partitions of other parts. The
        # empty bytes are a cursor's position, which parts do not use.
        self._found += [
            Found(key[prefix_length:], record, page.now_ms, b"", page.degraded)
            for key, record in zip(page.keys, page.records, strict=True)
            if not page.further or requests.partition_of(key) in self._partitions
        ]
        # A part has only every `step`-th partition. Count those that the page covers.
        covered = 1 + page.further // self._partitions.step
        # Keep reading arcs only while they hold so few keys that discarding some is cheap.
        self._is_sparse = page.further > 0 and len(page.keys) <= SPARSE_KEYS_MAX * covered
        # ``next_start`` is None once the partitions that the page covers are finished.
        self._start = page.next_start or b""
        if page.next_start is None:
            self._partitions = self._partitions[covered:]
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

"""`Store.snapshot`, and its read-only views of buckets.

A view is not a `Bucket`. It has only a `CutReader` and a function that decodes records, so it
has no way to read current data or to write.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Literal, NamedTuple, overload

from dynamo_py.client.foreign_names import (
    NOT_IN_SNAPSHOTS,
    SCANNING,
    SNAPSHOT_READING,
    SNAPSHOT_SUGGESTIONS,
    VIEW_SUGGESTIONS,
    answers,
    needs_async,
    refuses_calls,
    suggests_keywords,
)
from dynamo_py.client.problems.reports import reported
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.client.scans.scan_ranges import scan_range, warn_if_unsorted
from dynamo_py.client.scans.scanned import Found, Scanned, distinct_keys, key_of, with_reports
from dynamo_py.client.scans.scanning import BucketScan, count_keys
from dynamo_py.client.snapshots.reader import CONCURRENT_GETS_MAX, CutReader
from dynamo_py.client.timeouts import DEFAULT_S
from dynamo_py.errors import DynamoError, InvalidRequest, SnapshotLost, WrongState
from dynamo_py.value_types import Untyped, V
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import (
    BucketProperties,
    GetBuckets,
    properties_by_bucket,
    properties_in,
)
from dynamo_py.wire.client.cuts import PREFIXES_MAX, OpenSnapshot
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.keys import prefixed_key

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket, Key


class Decoding(NamedTuple):
    """How a `Bucket` object turns records into results, for fixed bucket properties."""

    fetched: Callable[[Key, wire.Fetched], Fetched]
    has_one_winner: bool
    """Whether the object or the properties ask for last-write-wins."""
    description: str
    """The name, the model or codec, and the resolver, for a repr."""


class ViewedBucket(NamedTuple):
    """The part of a `Bucket` that a snapshot needs."""

    name: str
    prefix: bytes
    decoding: Callable[[BucketProperties], Decoding]


@answers(SNAPSHOT_SUGGESTIONS)
class Snapshot:
    """One consistent state of some buckets, which lasts for one block. See `Store.snapshot`."""

    def __init__(
        self,
        requests: Requests,
        locate: Callable[[object], ViewedBucket],
        buckets: Sequence[object],
        timeout_s: float,
    ) -> None:
        """``locate`` accepts a bucket of the same store or a name, and rejects anything else."""
        self._requests = requests
        self._locate = locate
        self._timeout_s = timeout_s
        self._buckets = {each.prefix: each for each in map(locate, buckets)}
        if not 0 < len(self._buckets) <= PREFIXES_MAX:
            raise InvalidRequest(
                f"a snapshot covers 1 to {PREFIXES_MAX} buckets: pass those that you will read, as"
                " in store.snapshot(orders, seats)"
            )
        self._reader = CutReader(requests, self._buckets)
        self._properties: dict[str, BucketProperties] = {}
        self._was_entered = False

    def __repr__(self) -> str:
        names = ", ".join(repr(each.name) for each in self._buckets.values())
        return f"<Snapshot of {names}, {_state_of(self._reader)}>"

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with store.snapshot(orders) as snap:")

    def _report(self, operation: str, error: DynamoError) -> None:
        self._requests.report_failure(operation, min(self._buckets), error)

    @reported("snapshot", _report)
    async def __aenter__(self) -> Snapshot:
        """Take the snapshot."""
        if self._was_entered:
            text = "a snapshot serves one `with` block: call store.snapshot(…) again"
            raise WrongState(text, outcome="not_applied")
        self._was_entered = True
        pacing = self._requests.writes.pacing
        if pacing.needs_slot(self._timeout_s):
            return await pacing.run(
                OpenSnapshot, self._take_in_turn, self._timeout_s, may_requeue=True
            )
        return await self._take(self._timeout_s)

    async def _take_in_turn(self, timeout_s: float) -> Snapshot:
        """Wait behind the reads of open snapshots, but take none of their slots during the cut."""
        pacing = self._requests.writes.pacing
        return await self._take(await pacing.wait_for_turn(Scan, timeout_s, min(self._buckets)))

    async def _take(self, timeout_s: float) -> Snapshot:
        left = Countdown(self._requests, timeout_s)
        # The values keep their codec, even if the bucket is dropped or changed during the block.
        self._properties = await self._current_properties(left())
        await self._reader.open(left(), may_retry=True)
        try:
            self._check_decodings(await self._current_properties(self._timeout_s))
            self._reader.keep_renewed()
        except BaseException:
            await self._reader.release()  # noqa: ASYNC102 - it shields itself
            raise
        return self

    async def _current_properties(self, timeout_s: float) -> dict[str, BucketProperties]:
        # Ask a node, because this client may not have heard of the latest change yet.
        known = await ask_for(self._requests, GetBuckets(), timeout_s=timeout_s)
        return properties_by_bucket(known.entries)

    def _check_decodings(self, current: dict[str, BucketProperties]) -> None:
        """Raise `SnapshotLost` if it is unknown which codec or resolver the snapshot needs."""
        for name in (each.name for each in self._buckets.values()):
            before, after = properties_in(self._properties, name), properties_in(current, name)
            if (before.codec, before.resolver) != (after.codec, after.resolver):
                text = f"the codec or resolver of {name!r} has just changed: take a new snapshot"
                raise SnapshotLost(text, outcome="not_applied")

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Release the snapshot."""
        await self._reader.release()  # noqa: ASYNC102 - it shields itself

    @overload
    def bucket(self, bucket: Bucket[V]) -> SnapshotBucket[V]: ...
    @overload
    def bucket(self, bucket: str) -> SnapshotBucket: ...
    def bucket(self, bucket: Bucket | str) -> SnapshotBucket:
        """Return a read-only view of ``bucket``, with the same model, codec and resolver.

        A name stands for the bucket of that name that you passed to `Store.snapshot`. Raises
        `InvalidRequest` if the snapshot does not cover the bucket.
        """
        self._reader.check_open()
        viewed = self._locate(bucket)
        if viewed.prefix not in self._buckets:
            raise InvalidRequest(
                f"bucket {viewed.name!r} is not in this snapshot: pass it to store.snapshot(…) too"
            )
        if isinstance(bucket, str | bytes):
            viewed = self._buckets[viewed.prefix]
        return SnapshotBucket(self._reader, viewed, properties_in(self._properties, viewed.name))


@answers(VIEW_SUGGESTIONS)
@refuses_calls(NOT_IN_SNAPSHOTS)
class SnapshotBucket(Generic[V]):
    """A bucket as it was when a snapshot was taken. You get it from `Snapshot.bucket`.

    A read raises `SnapshotLost` if the nodes no longer have that state, or if the snapshot's block
    has ended. It never returns current data instead. The other calls of a `Bucket`, such as
    ``find`` and all writes, raise `InvalidRequest`.
    """

    name: str
    """The bucket's name."""

    def __init__(
        self, reader: CutReader, bucket: ViewedBucket, properties: BucketProperties
    ) -> None:
        self.name = bucket.name
        self._reader = reader
        self._prefix = bucket.prefix
        self._decoding = bucket.decoding(properties)

    def __repr__(self) -> str:
        return f"<SnapshotBucket {self._decoding.description}, {_state_of(self._reader)}>"

    def _report(self, operation: str, error: DynamoError) -> None:
        self._reader.report_failure(operation, self._prefix, error)

    @suggests_keywords(SNAPSHOT_READING)
    @reported("snapshot", _report)
    async def get(self, key: Key, *, timeout: float = DEFAULT_S) -> Fetched[V]:
        """Read a key, like `Bucket.get`. You cannot choose a quorum or a node."""
        timeout = self._reader.default_timeout.unless_given(timeout)
        reply = await self._reader.get(prefixed_key(self._prefix, key), timeout)
        return self._decoding.fetched(key, reply)

    @suggests_keywords(SNAPSHOT_READING)
    async def get_many(
        self, keys: Iterable[Key] | Scanned, *, timeout: float | None = None
    ) -> dict[Key, Fetched[V] | DynamoError]:
        """Map each key to its `Fetched` or to its error, like `Bucket.get_many`.

        `SnapshotLost` is raised instead of returned, because it concerns all keys.
        """
        self._reader.check_open()
        left = Countdown(self._reader, timeout)
        wanted = await distinct_keys(keys, timeout)
        waiting = iter(wanted)
        found: dict[Key, Fetched[V] | DynamoError] = {}

        async def get_in_turn() -> None:
            for key in waiting:
                try:
                    found[key] = await self.get(key, timeout=left())
                except WrongState:  # The snapshot is lost, or the store is closed.
                    raise
                except DynamoError as error:
                    found[key] = error

        await self._reader.in_parallel(get_in_turn, min(CONCURRENT_GETS_MAX, len(wanted)))
        return {key: found[key] for key in wanted}

    @overload
    def scan(
        self: SnapshotBucket[Untyped],
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: bool = False,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned: ...
    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: Literal[False] = False,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned[str | Any]: ...
    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: Literal[True],
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned[Fetched[V]]: ...
    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: bool,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned[Key | Fetched[V]]: ...
    @suggests_keywords(SCANNING)
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: bool = False,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned:
        """Iterate over the keys that start with ``prefix``, like `Bucket.scan`.

        Finish the iteration inside the snapshot's block. A ``cursor`` is valid only in the snapshot
        that it came from.
        """
        self._reader.check_open()
        asked = scan_range(self._prefix, prefix, start, stop, reverse=reverse)
        warn_if_unsorted(asked, limit)
        scan = BucketScan(
            self._reader,
            asked,
            show=self._scanned if values else None,
            limit=limit,
            cursor=cursor,
            timeout_s=timeout,
            is_last_write_wins=self._decoding.has_one_winner,
            snapshot_id=self._reader.id,
        )
        return with_reports(scan, partial(self._report, "snapshot"))

    def _scanned(self, found: Found) -> Fetched:
        reply = wire.Fetched(found.record, found.now_ms, [], False, 0)
        return self._decoding.fetched(key_of(found), reply)

    @reported("snapshot", _report)
    async def count(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        timeout: float | None = None,
    ) -> int:
        """Return the number of keys that `scan` would return, like `Bucket.count`."""
        asked = scan_range(self._prefix, prefix, start, stop)
        return await count_keys(self._reader, asked, timeout, self._decoding.has_one_winner)


def _state_of(reader: CutReader) -> str:
    if reader.is_released:
        return "ended"
    return "open" if reader.id else "not open"

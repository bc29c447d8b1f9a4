"""Stores the rows of a file or of another database in the cluster, one *window* at a time.

A window is a bounded run of consecutive rows, which are read and stored concurrently. After each
window, the `Ledger` counts its rows and saves the position in the source. The window size therefore
limits both the memory use and the work that an interruption loses.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from dyn_cli.files.columns import Columns, key_and_value
from dyn_cli.files.ledger import ImportProgress, Ledger, ReadRow
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, check_readable, loss_of, values_of
from dyn_cli.files.storing import expected_key, store_entries
from dyn_cli.framework.key_options import DEFAULT_BUCKET
from dynamo_py.backup.restore.comparing import Comparison, KeyStatus, prefixes_for
from dynamo_py.backup.restore.expected import ExpectedKeys
from dynamo_py.backup.restore.values import with_merged_states
from dynamo_py.backup.sending import check_may_write, hybrid_time
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.bulk import by_node
from dynamo_py.errors import DynamoError, InvalidRequest, PermissionDenied
from dynamo_py.wire.client.backups import EXPIRED, SavedValue
from dynamo_py.wire.keys import routing_key

IN_FLIGHT_MAX = 8
"""Maximum number of messages in flight. Each message has up to 128 keys or one large value."""
WINDOW_ROWS = 8192
WINDOW_BYTES = 4 * 1024 * 1024
WINDOW_S = 1.0
"""A window of rows ends when it reaches any of these three limits. If the source cannot resume
after the current row, the window continues until it can, up to twice the limit."""
LOOKED_UP_MAX = 2000
"""Maximum number of already imported keys that a resumed import checks with individual gets. Up to
this number, a scan would cost more."""

UNMERGED = (
    "release 0.3 has exported the concurrent changes of this counter, set or map separately, so its"
    " value may be wrong: export it again with this release"
)

_Pending = tuple[ReadRow, ImportedKey]


class RowSource(Protocol):
    """A source of rows to import: a file or another database."""

    def buckets(self) -> set[str]:
        """Return the names of the buckets that the rows specify."""
        ...

    def rows(self, end: Any, line: int) -> Iterator[SourceRow]:
        """Yield the rows after the position ``end``, which is 0 for the start of the source.

        ``line`` is the line number at that position.
        """
        ...


class Importer:
    """One run of the `import` command, which stores the rows of a source in the cluster."""

    def __init__(
        self,
        store: Store,
        ledger: Ledger,
        source: RowSource,
        columns: Columns,
        bucket: str | None,
        *,
        wait_s: float,
    ) -> None:
        """Prepare the import.

        If ``bucket`` is None, each row goes to the bucket that it names, or to the default bucket.
        ``wait_s`` is how long to wait for nodes that are down.
        """
        self._store = store
        self._requests = store.low_level.requests
        self._ledger = ledger
        self._source = source
        self._columns = columns
        self._bucket = bucket
        self._wait_s = wait_s
        self._offset_ms = 0.0
        """The offset to add to the local monotonic clock to get the cluster's time."""

    async def is_in_cluster(self, earlier: ImportProgress, keys: ExpectedKeys) -> bool:
        """Return whether every key that an earlier run stored is still unchanged in the cluster."""
        properties_of = self._requests.properties_of
        if any(properties_of(bucket).codec != codec for bucket, codec in earlier.codecs.items()):
            return False
        comparison = Comparison(self._requests, keys, wait_s=self._wait_s)
        is_scanned = keys.rows() > LOOKED_UP_MAX
        if is_scanned:
            prefixes = prefixes_for([_common_prefix(*each) for each in keys.bounds().values()])
            try:
                await comparison.scan(prefixes, lambda key: False)
            except PermissionDenied:
                comparison = Comparison(self._requests, keys, wait_s=self._wait_s)
                is_scanned = False
        if not is_scanned:
            await comparison.look_up()
        wrong = comparison.counts.total() - comparison.same - comparison.counts[KeyStatus.EXPIRED]
        return not (wrong or comparison.is_degraded)

    async def run(self, on_progress: Callable[[], object]) -> None:
        """Store all rows after the position that the ledger has saved. The ledger must be open."""
        requests, done = self._requests, self._ledger.done
        self._offset_ms = milliseconds(await hybrid_time(requests)) - requests.monotonic() * 1000
        if not done.rows:
            await self._check_rights()
        rows = self._source.rows(done.end, done.line)
        while window := await self._store_window(rows):
            self._ledger.add(window)
            del window  # Free the rows before reading the next window.
            on_progress()
        self._ledger.finish()

    async def _check_rights(self) -> None:
        """Raise `PermissionDenied`, before anything is written, if a row names a bucket that the
        user may not write to."""
        for bucket in sorted(self._source.buckets()) if self._bucket is None else ():
            try:
                await check_may_write(self._requests, [routing_key(bucket, "key")])
            except InvalidRequest:
                continue  # The bucket name is invalid, so its rows will be rejected.
            except PermissionDenied:  # The user may still be allowed to write a key prefix.
                await check_may_write(self._requests, self._first_key_of(bucket))

    def _first_key_of(self, bucket: str) -> list[bytes]:
        for row in self._source.rows(0, 1):
            if self._bucket_of(row) == bucket:
                try:
                    return [self._entry(row).routing_key]
                except UNREADABLE_ROW:
                    continue
        return []

    # --- one window -------------------------------------------------------------------------------

    async def _store_window(self, rows: Iterator[SourceRow]) -> list[ReadRow]:
        """Read and store the next window of rows, and return them with their outcomes.

        Returns an empty list at the end of the source.
        """
        window: list[ReadRow] = []
        seen: set[bytes] = set()
        repeated: defaultdict[bytes, list[_Pending]] = defaultdict(list)

        def first_of_each_key() -> Iterator[_Pending]:
            for read, entry in self._read_window(rows, window):
                if (key := entry.routing_key) in seen:
                    repeated[key].append((read, entry))  # Send it after the key's first row.
                else:
                    seen.add(key)
                    yield read, entry

        await self._store_all(first_of_each_key())
        pending_by_key = list(repeated.values())
        # For each repeated key, store its last row. If the nodes reject that row, try the previous
        # row.
        while pending_by_key:
            await self._store_all([each[-1] for each in pending_by_key])
            pending_by_key = [each for each in pending_by_key if not each.pop()[0].stored and each]
        return window

    def _read_window(self, rows: Iterator[SourceRow], window: list[ReadRow]) -> Iterator[_Pending]:
        """Append the next rows to ``window`` until it is full, and yield each row that is valid and
        has not expired."""
        started_s, size_bytes = self._requests.monotonic(), 0
        for row in rows:
            window.append(read := ReadRow(row._replace(content="")))
            now_s = self._requests.monotonic()
            size_bytes += len(row.text)
            try:
                entry = self._entry(row)
            except UNREADABLE_ROW as error:
                read.reason = str(error) or "the row cannot be read"
            else:
                size_bytes += entry.size_bytes
                if isinstance(row.content, Saved):
                    loss = UNMERGED if _are_unmerged_states(entry.values) else loss_of(row.content)
                    if loss:
                        read.row = read.row._replace(loss=loss)
                now_ms = now_s * 1000 + self._offset_ms
                read.has_expired = all(0 < value.expires_ms <= now_ms for value in entry.values)
                if not read.has_expired:
                    yield read, entry
            filled = max(
                len(window) / WINDOW_ROWS, size_bytes / WINDOW_BYTES, (now_s - started_s) / WINDOW_S
            )
            if filled >= (1 if row.end is not None else 2):
                return

    async def _store_all(self, pending: Iterable[_Pending]) -> None:
        """Store the rows, whose keys must all be different, and record the outcome of each row."""
        requests = self._requests

        def address_of(each: _Pending) -> tuple[int, int]:
            return requests.partition_of(each[1].routing_key), each[1].size_bytes

        batches = by_node(requests, pending, address_of)

        async def store_batches() -> None:
            for batch in batches:
                now_ms = int(requests.monotonic() * 1000 + self._offset_ms)
                entries = [entry for _, entry in batch]
                outcomes = await store_entries(self._store, entries, now_ms, wait_s=self._wait_s)
                for read, entry in batch:
                    if isinstance(outcome := outcomes[entry.routing_key], DynamoError):
                        read.reason = outcome.message
                    elif outcome == EXPIRED:
                        read.has_expired = True
                    else:
                        read.stored = expected_key(requests, entry)

        await requests.in_parallel(store_batches, IN_FLIGHT_MAX)

    # --- from a row to a key ----------------------------------------------------------------------

    def _bucket_of(self, row: SourceRow) -> str:
        named = row.content.bucket if isinstance(row.content, Saved | ImportedKey) else ""
        return self._bucket or named or DEFAULT_BUCKET

    def _entry(self, row: SourceRow) -> ImportedKey:
        """Convert a row to the key and values to store.

        Raises one of the exceptions in `UNREADABLE_ROW` if the row is invalid.
        """
        content, bucket = row.content, self._bucket_of(row)
        codec = self._requests.properties_of(bucket).codec or None
        self._ledger.done.codecs.setdefault(bucket, codec or "")
        if isinstance(content, str):
            raise InvalidRequest(content)
        if isinstance(content, ImportedKey):
            entry = content._replace(bucket=bucket)
            for value in content.values:
                if TYPE_FIELD not in value.fields:
                    check_readable(value.value, codec)
        elif isinstance(content, Saved):
            entry = ImportedKey(bucket, content.key_bytes, values_of(content, codec))
        else:
            key, data = key_and_value(content, self._columns, codec)
            entry = ImportedKey(bucket, key, [SavedValue(data, 0, {})])
        entry.check()
        return entry


def _are_unmerged_states(values: list[SavedValue]) -> bool:
    return len(values) > 1 and len(with_merged_states(values)) == 1


def _common_prefix(low: bytes, high: bytes) -> bytes:
    differing = (at for at, (a, b) in enumerate(zip(low, high, strict=False)) if a != b)
    return low[: next(differing, len(low))]

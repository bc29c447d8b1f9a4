"""Stores the rows of a file or of another database in the cluster, one *window* at a time.

A window is a bounded run of consecutive rows. Its rows are stored in the order of their partitions
and keys, because a node handles each partition's share of a message as one batch. The next window
is read in the meantime. After each window, the `Ledger` counts its rows and saves the position in
the source. The window size therefore limits both the memory use and the work that an interruption
loses.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple, Protocol

from dyn_cli.files.columns import Columns, key_and_value
from dyn_cli.files.ledger import ImportProgress, Ledger, ReadRow
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, check_readable, loss_of, values_of
from dyn_cli.files.storing import expected_key, store_entries
from dyn_cli.framework.key_options import DEFAULT_BUCKET
from dynamo_py.backup.restore.comparing import Comparison, KeyStatus, prefixes_for
from dynamo_py.backup.restore.expected import ExpectedKeys
from dynamo_py.backup.restore.values import with_merged_states
from dynamo_py.backup.sending import MESSAGE_S, check_may_write, hybrid_time
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.bulk import by_node
from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.routing.upload_window import UploadWindow
from dynamo_py.errors import DynamoError, InvalidRequest, PermissionDenied
from dynamo_py.wire.client.backups import EXPIRED, SavedValue
from dynamo_py.wire.keys import common_prefix, routing_key

IN_FLIGHT_MAX = 8
"""Maximum number of messages in flight. Each message has up to 128 keys or one large value."""
WINDOW_ROWS = 8192
WINDOW_BYTES = 8 * 1024 * 1024
WINDOW_S = 1.0
"""A window of rows ends when it reaches any of these three limits. If the source cannot resume
after the current row, the window continues until it can, up to twice the limit."""
READ_AHEAD_BYTES_MAX = WINDOW_BYTES + 1024 * 1024
"""The next window is read in advance only if the current window is smaller than this."""
LOOKED_UP_MAX = 2000
"""Maximum number of already imported keys that a resumed import checks with individual gets. Up to
this number, a scan would cost more."""

UNMERGED = (
    "release 0.3 has exported the concurrent changes of this counter, set or map separately, so its"
    " value may be wrong: export it again with this release"
)


class _Pending(NamedTuple):
    """A valid row that has to be stored."""

    partition: int
    read: ReadRow
    entry: ImportedKey


_Convert = Callable[[SourceRow], tuple[ReadRow, ImportedKey | None]]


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


class _Window:
    """Consecutive rows of a source, which can be read in several steps."""

    def __init__(self, source: Iterator[SourceRow], convert: _Convert, requests: Requests) -> None:
        self.rows: list[ReadRow] = []
        self.by_key: defaultdict[bytes, list[_Pending]] = defaultdict(list)
        """The rows to store for each routing key, in the order of the source."""
        self.size_bytes = 0
        self._reading = self._read(source, convert, requests)
        self._error: Exception | None = None

    def read_ahead(self, count: int) -> None:
        """Read up to ``count`` more rows. If the source fails, `fill` raises the error."""
        try:
            for _ in islice(self._reading, count):
                pass
        except Exception as error:  # The previous window must still be stored and counted.
            self._error = error

    def fill(self) -> None:
        """Read rows until the window is full or the source ends."""
        if self._error is not None:
            raise self._error
        for _ in self._reading:
            pass

    def _read(
        self, source: Iterator[SourceRow], convert: _Convert, requests: Requests
    ) -> Iterator[None]:
        """Add the rows of ``source`` until the window is full, and yield between two rows."""
        started_s = requests.monotonic()
        for row in source:
            read, entry = convert(row)
            self.rows.append(read)
            self.size_bytes += len(row.text)
            if entry is not None:
                self.size_bytes += entry.memory_bytes
                key = entry.routing_key
                self.by_key[key].append(_Pending(requests.partition_of(key), read, entry))
            # `filled` is 1 when the first limit is reached. If the import could not resume after
            # this row, read on until it can, but at most to twice the limit.
            filled = max(
                len(self.rows) / WINDOW_ROWS,
                self.size_bytes / WINDOW_BYTES,
                (requests.monotonic() - started_s) / WINDOW_S,
            )
            can_resume_here = row.end is not None
            if filled >= (1 if can_resume_here else 2):
                return
            yield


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
        self._uploads = UploadWindow(self._requests, lambda: MESSAGE_S)
        self._ledger = ledger
        self._source = source
        self._columns = columns
        self._bucket = bucket
        self._wait_s = wait_s
        self.has_sent_rows = False
        """Whether this run may have stored rows, even if the ledger has not counted any."""
        self._offset_ms = 0.0
        """The offset to add to the local monotonic clock to get the cluster's time."""

    async def is_in_cluster(self, earlier: ImportProgress, keys: ExpectedKeys) -> bool:
        """Return whether every key that an earlier run stored is still unchanged in the cluster."""
        properties_of = self._requests.properties_of
        # If a bucket's codec has changed, the earlier run has stored its rows in the wrong
        # encoding.
        if any(properties_of(bucket).codec != codec for bucket, codec in earlier.codecs.items()):
            return False
        comparison = Comparison(self._requests, keys, wait_s=self._wait_s)
        # Many keys are compared by a scan. A few keys, or keys that the user may not scan, are
        # looked up individually.
        is_scanned = keys.rows() > LOOKED_UP_MAX
        if is_scanned:
            # In each bucket, scan only the prefix that its lowest and highest imported key share.
            prefixes = prefixes_for([common_prefix(*each) for each in keys.bounds().values()])
            try:
                # The function says that no other key in the cluster counts as a difference.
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
        # Expiry times are judged by the cluster's clock, which may differ from this machine's.
        self._offset_ms = milliseconds(await hybrid_time(requests)) - requests.monotonic() * 1000
        if not done.rows:
            await self._check_rights()
        rows = self._source.rows(done.end, done.line)
        window = _Window(rows, self._convert, requests)
        window.fill()
        while window.rows:
            following = _Window(rows, self._convert, requests)
            await self._store_window(window, following)
            self._ledger.add(window.rows)
            on_progress()
            window = following  # Free the stored rows before reading more.
            window.fill()
        self._ledger.finish()

    async def _check_rights(self) -> None:
        """Raise `PermissionDenied`, before anything is written, if a row names a bucket that the
        user may not write to."""
        # With --bucket, the buckets that the rows name are not used.
        if self._bucket is not None:
            return
        for bucket in sorted(self._source.buckets()):
            try:
                # Any key will do to test the right to write the whole bucket.
                await check_may_write(self._requests, [routing_key(bucket, "key")])
            except InvalidRequest:
                continue  # The bucket name is invalid, so its rows will be rejected.
            except PermissionDenied:  # The user may still be allowed to write a key prefix.
                await check_may_write(self._requests, self._first_key_of(bucket))

    def _first_key_of(self, bucket: str) -> list[bytes]:
        """Return a list with the routing key of the bucket's first valid row, or [] if none is."""
        for row in self._source.rows(end=0, line=1):
            if self._bucket_of(row) == bucket:
                try:
                    return [self._entry(row).routing_key]
                except UNREADABLE_ROW:
                    continue
        return []

    # --- one window -------------------------------------------------------------------------------

    async def _store_window(self, window: _Window, following: _Window) -> None:
        """Store the rows of ``window``, and start to read the ``following`` window."""
        # Two windows with very large rows would need too much memory.
        is_small = window.size_bytes < READ_AHEAD_BYTES_MAX
        read_ahead = following.read_ahead if is_small else lambda count: None
        by_key = window.by_key
        # Each item has the rows of one key. Order the items by partition, and then by key.
        unstored = [by_key[key] for key in sorted(by_key)]
        unstored.sort(key=lambda rows: rows[0].partition)
        # For each key, store its last row. If the nodes reject that row, try the previous row.
        while unstored:
            await self._store_all([rows[-1] for rows in unstored], read_ahead)
            to_retry = []
            for rows in unstored:
                tried = rows.pop()
                if rows and not tried.read.stored:
                    to_retry.append(rows)
            unstored = to_retry

    async def _store_all(self, pending: list[_Pending], on_batch: Callable[[int], None]) -> None:
        """Store the rows, whose keys must all be different, and record the outcome of each row.

        ``on_batch`` is called with the number of rows in each batch that has been stored.
        """
        requests = self._requests
        batches = by_node(requests, pending, lambda each: (each.partition, each.entry.size_bytes))

        async def store_batches() -> None:
            for batch in batches:
                entries = [each.entry for each in batch]
                async with self._uploads.room(sum(each.size_bytes for each in entries)):
                    now_ms = int(requests.monotonic() * 1000 + self._offset_ms)
                    self.has_sent_rows = True
                    outcomes = await store_entries(
                        self._store, entries, now_ms, wait_s=self._wait_s
                    )
                for partition, read, entry in batch:
                    if isinstance(outcome := outcomes[entry.routing_key], DynamoError):
                        read.reason = outcome.message
                    elif outcome == EXPIRED:
                        read.has_expired = True
                    else:
                        read.stored = expected_key(requests, partition, entry)
                on_batch(len(batch))

        await requests.in_parallel(store_batches, IN_FLIGHT_MAX)

    # --- from a row to a key ----------------------------------------------------------------------

    def _convert(self, row: SourceRow) -> tuple[ReadRow, ImportedKey | None]:
        """Return the row's entry for the ledger, and the key to store unless the row is invalid or
        has expired."""
        # The ledger does not need the row's content, which may be large.
        read = ReadRow(row._replace(content=""))
        try:
            entry = self._entry(row)
        except UNREADABLE_ROW as error:
            read.reason = str(error) or "the row cannot be read"
            return read, None
        if isinstance(row.content, Saved):
            loss = UNMERGED if _are_unmerged_states(entry.values) else loss_of(row.content)
            if loss:
                read.row = read.row._replace(loss=loss)
        now_ms = self._requests.monotonic() * 1000 + self._offset_ms
        # An expiry time of 0 means that the value never expires.
        read.has_expired = all(0 < value.expires_ms <= now_ms for value in entry.values)
        return read, None if read.has_expired else entry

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
        # A string is the reason why the reader has rejected the row.
        if isinstance(content, str):
            raise InvalidRequest(content)
        if isinstance(content, ImportedKey):
            entry = content._replace(bucket=bucket)
            for value in content.values:
                # Counters, sets and maps have this field, and do not use the bucket's codec.
                if TYPE_FIELD not in value.fields:
                    check_readable(value.value, codec)
        elif isinstance(content, Saved):
            # `export` names the bucket in every row. Other programs also write a key and a value.
            is_exported = bool(content.bucket)
            entry = ImportedKey(bucket, content.key_bytes, values_of(content, codec), is_exported)
        else:
            key, data = key_and_value(content, self._columns, codec)
            entry = ImportedKey(bucket, key, [SavedValue(data, expires_ms=0, fields={})])
        entry.check()
        return entry


def _are_unmerged_states(values: list[SavedValue]) -> bool:
    """Return whether ``values`` are several concurrent states of one counter, set or map."""
    return len(values) > 1 and len(with_merged_states(values)) == 1

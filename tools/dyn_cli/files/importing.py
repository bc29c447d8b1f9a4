"""Stores the rows of a file or of another store, and goes on where an earlier run has ended."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Protocol

from dyn_cli.files.columns import Columns, key_and_value
from dyn_cli.files.ledger import ImportProgress, Ledger, ReadRow
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, check_readable, values_of
from dyn_cli.files.storing import store_entries
from dyn_cli.key_options import DEFAULT_BUCKET
from dynamo_py.backup.restoring import are_there, check_may_write
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.client.bucket import Store
from dynamo_py.client.bulk import by_node
from dynamo_py.client.requests import Requests
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.wire.client.backups import EXPIRED, SavedValue

IN_FLIGHT_MAX = 8
"""Messages that are stored at once, of up to 128 keys or one large value each."""
BYTES_IN_FLIGHT_MAX = 4 * 1024 * 1024
"""No further message is sent while those in flight have so much."""
PAUSE_S = 0.02
NOTE_S = 0.1
"""How often it is noted what is stored. So much is done again after a kill."""


class RowSource(Protocol):
    """What rows come from."""

    def buckets(self) -> set[str]:
        """The buckets that rows name."""
        ...

    def rows(self, end: Any, line: int) -> Iterator[SourceRow]:
        """The rows from a place on; ``end`` is 0 at the begin."""
        ...


class Importer:
    """One run of an import."""

    def __init__(
        self,
        ledger: Ledger,
        source: RowSource,
        columns: Columns,
        bucket: str | None,
        *,
        wait_s: float,
        on_done: Callable[[ImportProgress], object],
    ) -> None:
        """``bucket`` None: each row has its own. ``wait_s`` is how long nodes are waited for."""
        self._ledger = ledger
        self._source = source
        self._columns = columns
        self._bucket = bucket
        self._wait_s = wait_s
        self._on_done = on_done
        self._note_at_s = 0.0
        self._latest: dict[bytes, ReadRow] = {}
        """For each key that is to be stored the last row that has it."""
        self._in_flight: set[bytes] = set()
        self._bytes_in_flight = 0

    async def run(self, store: Store) -> ImportProgress:
        """Store all rows that are left."""
        requests = store.low_level.requests
        is_there = await are_there(requests, self._ledger.done.samples.values())
        self._ledger.open_run(requests.cluster_id, restart=not is_there)
        done = self._ledger.done
        rows = self._source.rows(done.end, done.line)
        if (row := next(rows, None)) is not None:
            buckets = {self._bucket_of(row)}
            rows = chain([row], rows)
            del row  # It may be large.
            if self._bucket is None and not done.run:
                buckets |= self._source.buckets()
            await check_may_write(requests, sorted(buckets))
            done.run = done.run or requests.write_id()
            self._ledger.save()
            batches = by_node(
                requests,
                self._entries(rows, requests),
                lambda entry: (requests.partition_of(entry.routing_key), entry.size_bytes),
            )

            async def store_in_turn() -> None:
                while (batch := await self._next(batches, requests)) is not None:
                    await self._store(batch, store, requests)
                    self._note_if_due(requests)

            await requests.in_parallel(store_in_turn, IN_FLIGHT_MAX)
        self._ledger.end()
        return done

    def _note_if_due(self, requests: Requests) -> None:
        if requests.monotonic() >= self._note_at_s:
            self._ledger.note()
            self._on_done(self._ledger.done)
            self._note_at_s = requests.monotonic() + NOTE_S

    def _entries(self, rows: Iterator[SourceRow], requests: Requests) -> Iterator[ImportedKey]:
        """What is to be stored of each row that can be."""
        for row in rows:
            read = self._ledger.add(row)
            try:
                entry = read.entry = self._entry(row, requests)
            except UNREADABLE_ROW as error:
                read.reason = str(error)
                self._note_if_due(requests)
                continue
            if (earlier := self._latest.get(entry.routing_key)) is not None:
                self._ledger.done.repeated += 1
                earlier.entry = None
            self._latest[entry.routing_key] = read
            yield entry

    async def _next(
        self, batches: Iterator[list[ImportedKey]], requests: Requests
    ) -> list[ImportedKey] | None:
        """The next batch, once there is memory for it."""
        while self._bytes_in_flight >= BYTES_IN_FLIGHT_MAX:
            await requests.pause(PAUSE_S)
        return next(batches, None)

    async def _store(self, batch: list[ImportedKey], store: Store, requests: Requests) -> None:
        """Store what no later row replaces, once no earlier row with the same key is in flight."""
        keys = {entry.routing_key for entry in batch}
        while not keys.isdisjoint(self._in_flight):
            await requests.pause(PAUSE_S)
        entries = {
            entry.routing_key: entry
            for entry in batch
            if (read := self._latest.get(entry.routing_key)) is not None and read.entry is entry
        }
        reads = {key: self._latest.pop(key) for key in entries}
        size_bytes = sum(entry.size_bytes for entry in entries.values())
        self._in_flight.update(entries)
        self._bytes_in_flight += size_bytes
        run = self._ledger.done.run
        outcomes = await store_entries(store, entries.values(), run, wait_s=self._wait_s)
        self._bytes_in_flight -= size_bytes
        self._in_flight.difference_update(entries)
        samples = self._ledger.done.samples
        for key, read in reads.items():
            if isinstance(outcome := outcomes[key], DynamoError):
                read.reason = outcome.message
            elif outcome == EXPIRED:
                read.has_expired = True
            elif not any(each.expires_ms for each in entries[key].values):
                samples[entries[key].bucket] = key
            read.entry = None
            read.row = read.row._replace(content="")  # It may be large.

    # --- from a row to a key ----------------------------------------------------------------------

    def _bucket_of(self, row: SourceRow) -> str:
        named = row.content.bucket if isinstance(row.content, Saved | ImportedKey) else ""
        return self._bucket or named or DEFAULT_BUCKET

    def _entry(self, row: SourceRow, requests: Requests) -> ImportedKey:
        """What is to be stored; raises one of `UNREADABLE_ROW`."""
        content, bucket = row.content, self._bucket_of(row)
        codec = requests.properties_of(bucket).codec or None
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

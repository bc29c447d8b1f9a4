"""Exports the keys of a bucket to a file, and resumes after an interruption.

Rows are appended to ``FILE.part``. The progress file ``FILE.exporting`` records the length and
checksum of ``FILE.part``, and the position reached in each partition. A later run resumes only if
``FILE.part`` still matches. A Parquet file cannot be appended to, so its rows are collected as JSON
lines and converted at the end.

An export of a snapshot neither loads nor saves progress, because a later run sees another state.
"""

from __future__ import annotations

import gzip
import os
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from dyn_cli.files.csv import export as csv_export
from dyn_cli.files.parquet import file as parquet_file
from dyn_cli.files.plans import Format, delimiter_of
from dyn_cli.files.saved import from_line, saved_key, to_line
from dyn_cli.framework.failures import OutputFailed
from dyn_cli.framework.output import counted, note
from dynamo_py import __version__
from dynamo_py.backup.format import RegionLag
from dynamo_py.backup.jobs import ResumableJob
from dynamo_py.backup.regions import wait_for_regions
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.scans.arcs import Advance, advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk, WalkedRange
from dynamo_py.client.scans.whole_buckets import MAJORITY, RECORDS_PAGE_KEYS, RecordPages
from dynamo_py.client.snapshots.reader import CutReader
from dynamo_py.client.timeouts import Patience
from dynamo_py.config import BY_FIELD, LAST_WRITE_WINS
from dynamo_py.errors import SnapshotLost
from dynamo_py.storage.durable_files import sync_file
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Scan, ScanPage
from dynamo_py.wire.keys import bucket_prefix

READERS = 3
"""Number of partitions that are read concurrently."""
LEVEL = 6
"""The gzip compression level."""
CHECKPOINT_BYTES = 8 * 1024 * 1024
CHECKPOINT_S = 0.5
"""Buffered rows are written, and the progress is saved, once `CHECKPOINT_BYTES` have accumulated or
`CHECKPOINT_S` seconds have passed."""

ReadPage = Callable[[int, bytes, bytes, int], Awaitable[ScanPage]]
"""Has the arguments of `RecordPages.read`."""


class Exported(msgspec.Struct):
    """The progress of an export, accumulated over all runs of the command."""

    cluster: str = ""
    partitions: int = 0
    size_bytes: int = 0
    checksum: int = 0
    """The CRC-32 of the first ``size_bytes`` bytes of the partial file."""
    keys: int = 0
    began: str = ""
    """The start time of the first run. Exported values may be this old, because a resumed run does
    not read them again."""
    read: dict[int, bytes | None] = {}
    """For each range (a prefix in a partition), the last routing key that has been written to the
    file, or None if the range is complete."""
    degraded: bool = False
    """Whether the export may lack acknowledged writes, because too few replicas were up to date."""
    lag: RegionLag | None = None
    """The lag of the first run that was behind another region, or otherwise of the last run."""
    is_damaged: bool = False
    """Whether the export is degraded because an only replica is damaged."""
    prefixes: int = 1

    @property
    def share(self) -> float:
        """The fraction of the ranges that are complete."""
        ranges = self.partitions * self.prefixes
        return sum(key is None for key in self.read.values()) / max(1, ranges)


class Exporter:
    """One run of the `export` command, which writes the keys of a bucket to a file."""

    def __init__(
        self,
        path: Path,
        format: Format,
        bucket: str,
        *prefixes: bytes,
        wait_s: float,
        on_progress: Callable[[Exported], object],
        is_snapshot: bool = False,
    ) -> None:
        """Prepare the export. A partition that cannot be read is retried for up to ``wait_s``
        seconds. None of the ``prefixes`` may start with another."""
        self._path = path
        self._format = format
        self._bucket = bucket
        self._prefixes = [bucket_prefix(bucket) + prefix for prefix in prefixes]
        self._wait_s = wait_s
        self._is_snapshot = is_snapshot
        self._on_progress = on_progress
        self._part = path.with_name(f"{path.name}.part")
        self._delimiter = delimiter_of(path) or ","
        arguments = (__version__, format, self._delimiter, bucket, *map(bytes.hex, prefixes))
        self._job = ResumableJob(path.with_name(f"{path.name}.exporting"), arguments, Exported)
        self._is_compressed = path.suffix == ".gz" and format != "parquet"
        self._done = Exported()
        self._next_checkpoint_s = 0.0
        # Rows and progress that have not been written to disk yet.
        self._rows: list[bytes] = []
        self._rows_bytes = 0
        self._keys = 0
        self._read: dict[int, bytes | None] = {}

    async def run(self, store: Store) -> Exported:
        """Export the remaining keys, and return the totals. The output file appears only when it is
        complete."""
        requests = store.low_level.requests
        cluster = requests.cluster_id, requests.partitions

        async def still_holds(earlier: Exported) -> bool:
            if self._is_snapshot:
                return False
            is_same_cluster = (earlier.cluster, earlier.partitions) == cluster
            return is_same_cluster and self._partial_file_matches(earlier)

        done = await self._job.resume(still_holds)
        if done is None:
            done = Exported(*cluster, began=datetime.now(UTC).isoformat(timespec="seconds"))
        elif done.keys:
            note(f"going on after {counted(done.keys, 'key')}, as of {done.began} or later")
        done.prefixes = len(self._prefixes)
        self._done = done
        # Rows that an earlier run read while its region was behind stay in the file.
        # So if that run recorded a lag, keep it instead of measuring the lag again.
        keeps_earlier_lag = done.read and done.lag and done.lag.gaps
        if not keeps_earlier_lag:
            done.lag = await wait_for_regions(requests, wait_s=self._wait_s)
        if self._is_snapshot:
            await self._export_snapshot(requests)
        else:
            await self._export(requests, RecordPages(requests, wait_s=self._wait_s).read)
        return done

    async def _export_snapshot(self, requests: Requests) -> None:
        """Export one consistent state. A failure leaves no partial file."""
        reader = CutReader(requests, self._prefixes)

        async def read(partition: int, prefix: bytes, start: bytes, further: int) -> ScanPage:
            scan = Scan(
                partition,
                prefix,
                start,
                RECORDS_PAGE_KEYS,
                MAJORITY,
                requests.ring_digest,
                with_records=True,
                further=further,
            )
            return await reader.ask(scan, timeout_s=Patience(self._wait_s))

        try:
            await reader.open(self._wait_s, may_retry=True)
            reader.keep_renewed()
            await self._export(requests, read)
        except SnapshotLost as error:
            text = f"{self._path} was not written, so run the command again ({error.message})"
            raise SnapshotLost(text, outcome="not_applied") from None
        finally:
            with suppress(OSError):
                self._part.unlink()
            await reader.release()  # noqa: ASYNC102 - it shields itself

    async def _export(self, requests: Requests, read: ReadPage) -> None:
        """Write the remaining pages, and complete the file."""
        done = self._done
        properties = requests.properties_of(self._bucket)

        async def export_page(part: WalkedRange, start: bytes) -> Advance:
            page = await read(part.partition, part.prefix, start, part.further)
            done.degraded |= page.degraded
            done.is_damaged |= page.is_damaged
            self._add(part, page, properties)
            if requests.monotonic() >= self._next_checkpoint_s:
                self._write()
                self._next_checkpoint_s = requests.monotonic() + CHECKPOINT_S
            return advance_of(page)

        walk = PartitionWalk(requests, self._prefixes, concurrency=READERS)
        await walk.run(export_page, dict(done.read))
        self._write()
        if done.keys:  # An export without keys neither creates nor replaces the file.
            self._finish()
        self._part.unlink(missing_ok=True)
        self._job.finish()

    # --- the file ---------------------------------------------------------------------------------

    def _add(self, part: WalkedRange, page: ScanPage, properties: BucketProperties) -> None:
        """Buffer the rows of a page and the position after it. Write them if the buffer is full."""
        codec, is_by_field = properties.codec or None, properties.resolver == BY_FIELD
        # In a snapshot, the nodes leave last-write-wins to the client.
        deleted = set(page.deleted_last if properties.resolver == LAST_WRITE_WINS else ())
        for number, (key, record) in enumerate(zip(page.keys, page.records, strict=True)):
            if number in deleted:
                continue
            saved = saved_key(key, record, codec, page.now_ms, is_by_field=is_by_field)
            is_csv = self._format == "csv"
            row = csv_export.row_of(saved, self._delimiter) if is_csv else to_line(saved) + b"\n"
            self._rows.append(row)
            self._rows_bytes += len(row)
        self._keys += len(page.keys) - len(deleted)
        self._read |= part.positions_after(page)
        if self._rows_bytes >= CHECKPOINT_BYTES:
            self._write()

    def _write(self) -> None:
        """Append the buffered rows to the partial file, and save the progress."""
        done = self._done
        if self._rows and not done.size_bytes and self._format == "csv":
            self._rows.insert(0, csv_export.header(self._delimiter))
        data = b"".join(self._rows)
        if data and self._is_compressed:
            data = gzip.compress(data, LEVEL)  # Concatenated gzip members form a valid file.
        try:
            with self._part.open("ab") as file:
                # Drop anything that an interrupted run wrote after its last saved progress.
                file.truncate(done.size_bytes)
                file.write(data)
            done.size_bytes += len(data)
            done.checksum = zlib.crc32(data, done.checksum)
            done.keys += self._keys
            done.read |= self._read
            if not self._is_snapshot:
                self._job.save(done)
        except OSError as error:
            raise self._failed(error) from None
        self._rows = []
        self._rows_bytes = 0
        self._keys = 0
        self._read = {}
        self._on_progress(done)

    def _partial_file_matches(self, done: Exported) -> bool:
        """Return whether the partial file still starts with the bytes that ``done`` describes."""
        checksum, remaining = 0, done.size_bytes
        with suppress(FileNotFoundError), self._part.open("rb") as file:
            while data := file.read(min(remaining, CHECKPOINT_BYTES)):
                checksum = zlib.crc32(data, checksum)
                remaining -= len(data)
        return not remaining and checksum == done.checksum

    def _finish(self) -> None:
        """Check the partial file, convert it if the format is Parquet, and give it its final
        name."""
        if not self._partial_file_matches(self._done):
            raise OutputFailed(f"another program has changed {self._part}: export again")
        new = self._part
        try:
            if self._format == "parquet":
                # A fixed name, so that the next run replaces the file that a killed run left.
                new = self._part.with_name(f"{self._part.name}.converted")
                with self._part.open("rb") as lines:
                    parquet_file.write_rows(new, map(from_line, lines))
            with new.open("rb") as file:
                sync_file(file.fileno())
            os.replace(new, self._path)
        except OSError as error:
            raise self._failed(error) from None
        finally:
            if new != self._part:
                with suppress(OSError):
                    new.unlink()

    def _failed(self, error: OSError) -> OutputFailed:
        why = (error.strerror or str(error)).lower()
        resumes = "" if self._is_snapshot else ", and it goes on"
        return OutputFailed(
            f"{self._path} cannot be written: {why}; give the command again once it can{resumes}"
        )

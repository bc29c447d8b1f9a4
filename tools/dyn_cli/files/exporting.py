"""Writes the keys of a bucket to a file, and goes on where an earlier run has ended.

The rows gather in ``FILE.part``. Beside it ``FILE.exporting`` says how long that is, and what of
the bucket is in it; what comes after that length is cut off by the next run. Parquet cannot be
continued, so its rows gather as JSON lines first.
"""

from __future__ import annotations

import gzip
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from dyn_cli.failures import OutputFailed
from dyn_cli.files import csv_file, parquet_file
from dyn_cli.files.plans import Format
from dyn_cli.files.progress import ProgressFile
from dyn_cli.files.saved import from_line, saved_key, to_line
from dyn_cli.output import counted, note
from dynamo_py.client.bucket import Store
from dynamo_py.client.whole_buckets import RecordPages
from dynamo_py.wire.client.values import ScanPage
from dynamo_py.wire.keys import bucket_prefix

READERS = 3
"""Partitions that are read at once."""
LEVEL = 6
"""Of the compression."""
NOTE_BYTES = 8 * 1024 * 1024
NOTE_S = 0.5
"""What was written is noted after so much, or so long."""


class Exported(msgspec.Struct):
    """How far an export has come, in all runs of the command."""

    cluster: str = ""
    partitions: int = 0
    size_bytes: int = 0
    """The length of the file."""
    keys: int = 0
    began: str = ""
    """When the first run began: what was read then is not read again."""
    read: dict[int, bytes | None] = {}
    """The last routing key of each partition that is in the file; None: the partition is complete.
    """
    degraded: bool = False
    """Whether acknowledged writes may be missing."""


class Exporter:
    """One run of an export."""

    def __init__(
        self,
        path: Path,
        format: Format,
        bucket: str,
        prefix: bytes,
        *,
        wait_s: float,
        on_progress: Callable[[Exported], object],
    ) -> None:
        """Waits for a partition that cannot be read, but no longer than ``wait_s`` seconds."""
        self._path = path
        self._format = format
        self._bucket = bucket
        self._prefix = bucket_prefix(bucket) + prefix
        self._wait_s = wait_s
        self._on_progress = on_progress
        self._part = path.with_name(f"{path.name}.part")
        given = (format, bucket, prefix.hex())
        self._progress = ProgressFile(path.with_name(f"{path.name}.exporting"), given, Exported)
        self._is_compressed = path.suffix == ".gz" and format != "parquet"
        self._done = Exported()
        self._note_at_s = 0.0
        # What is not written yet.
        self._rows: list[bytes] = []
        self._rows_bytes = 0
        self._keys = 0
        self._read: dict[int, bytes | None] = {}

    async def run(self, store: Store) -> Exported:
        """Write all keys that are left; the file is there once it is complete."""
        requests: Any = store._requests
        cluster = requests.cluster_id, requests.partitions
        done = self._progress.read()
        if done is None or (done.cluster, done.partitions) != cluster:
            done = Exported(*cluster, began=datetime.now(UTC).isoformat(timespec="seconds"))
        elif done.keys:
            note(f"going on after {counted(done.keys, 'key')}, as of {done.began} or later")
        self._done = done
        pages = RecordPages(requests, wait_s=self._wait_s)
        codec = requests.properties_of(self._bucket).codec or None
        left = iter([n for n in range(done.partitions) if done.read.get(n, b"") is not None])

        async def read_in_turn() -> None:
            for partition in left:
                start: bytes | None = done.read.get(partition) or b""
                while start is not None:
                    page = await pages.read(partition, self._prefix, start)
                    done.degraded |= page.degraded
                    start = page.next_start
                    self._add(partition, page, codec)
                    if requests.monotonic() >= self._note_at_s:
                        self._write()
                        self._note_at_s = requests.monotonic() + NOTE_S

        await requests.in_parallel(read_in_turn, READERS)
        self._write()
        if done.keys:
            self._finish()
        self._part.unlink(missing_ok=True)
        self._progress.remove()
        return done

    # --- the file ---------------------------------------------------------------------------------

    def _add(self, partition: int, page: ScanPage, codec: str | None) -> None:
        for key, record in zip(page.keys, page.records, strict=True):
            saved = saved_key(key, record, codec)
            row = csv_file.row_of(saved) if self._format == "csv" else to_line(saved) + b"\n"
            self._rows.append(row)
            self._rows_bytes += len(row)
        self._keys += len(page.keys)
        self._read[partition] = page.next_start
        if self._rows_bytes >= NOTE_BYTES:
            self._write()

    def _write(self) -> None:
        """Append what has gathered, and note it."""
        done = self._done
        if self._rows and not done.size_bytes and self._format == "csv":
            self._rows.insert(0, csv_file.header())
        data = b"".join(self._rows)
        if data and self._is_compressed:
            data = gzip.compress(data, LEVEL)  # Several such parts are one file.
        try:
            with self._part.open("ab") as file:
                file.truncate(done.size_bytes)
                file.write(data)
            done.size_bytes += len(data)
            done.keys += self._keys
            done.read |= self._read
            self._progress.write(done)
        except OSError as error:
            raise self._failed(error) from None
        self._rows, self._rows_bytes, self._keys, self._read = [], 0, 0, {}
        self._on_progress(done)

    def _finish(self) -> None:
        try:
            if self._format == "parquet":
                new = self._path.with_name(f"{self._path.name}.new")
                with self._part.open("rb") as lines:
                    parquet_file.write_rows(new, map(from_line, lines))
                os.replace(new, self._path)
            else:
                os.replace(self._part, self._path)
        except OSError as error:
            raise self._failed(error) from None

    def _failed(self, error: OSError) -> OutputFailed:
        why = (error.strerror or str(error)).lower()
        return OutputFailed(
            f"{self._path} cannot be written: {why}; give the command again once it can, and it"
            " goes on"
        )

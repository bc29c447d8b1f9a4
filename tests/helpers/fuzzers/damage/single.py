"""Damages the files of a stopped embedded store at random, and checks what its user is told.

Reads, `scrub`, `backup` and `salvage` each get their own copy of the damaged directory. The store
is treated as too large for a scrub at the start, except in one repetition of wrong reads.
"""

from __future__ import annotations

import io
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import zstandard

from dyn_cli.framework.failures import ExitStatus
from dyn_cli.main import run
from dynamo_py import DynamoError
from dynamo_py.background.scrub import scrubber
from dynamo_py.backup import cuts
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.sync import Store, open_node
from fuzzers.damage.files import (
    BUCKETS,
    KEYS,
    OLD_PAGE,
    PARTITIONS,
    ROUNDS,
    Damage,
    changes,
    checkpoint,
    damage,
    records_in,
)

TIMEOUT_S = 5.0
BACKUP_TIMEOUT_S = 0.3
"""How long a backup retries. It is short, because most backups of a damaged store use it up."""
ROW_HEAD_BYTES, ROW_TAIL_BYTES = 13, 6
"""Maximum numbers of bytes that SQLite stores before a row's key, and after its value."""
BATCH_HEAD_BYTES = 16


class Reads(NamedTuple):
    """The result of reading a whole store."""

    results: dict[tuple[str, str | bytes], object]
    """The result of each read that has not failed."""
    degraded: set[tuple[str, str | bytes]]


class SingleTrials:
    """An intact store, of which each trial damages a copy."""

    def __init__(self, directory: Path) -> None:
        """Fill the store, and record the correct records, reads and backup for later comparison."""
        self._original = directory / "original"
        random = Random(0)
        for share in ROUNDS:
            with open_node(self._original, partitions=PARTITIONS) as node:
                node.store.admin.set_bucket("indexed", index="n", codec="json")
                for name, key, value in changes(share, random):
                    bucket = node.store.bucket(name, codec="json")
                    if value is None:
                        bucket.delete(key)
                    else:
                        bucket.overwrite(key, value)
            # The last round stays in the commit log. The tables from before the last checkpoint are
            # kept, so that a trial can undo the write of a page.
            if share != ROUNDS[-1]:
                self._older_tables = checkpoint(self._original)
        healthy = Path(shutil.copytree(self._original, directory / "healthy"))
        self._records = _records_of(healthy)
        assert status_of("--data", healthy, "backup", directory / "backup") is ExitStatus.DONE
        self._right = reads_of(healthy).results
        self._backup = rows_in(directory / "backup")

    def run(self, seed: int, directory: Path) -> tuple[str, Counter[str]]:
        """Run one trial in an empty directory. Return its damage and its findings."""
        damaged, backup, new = (directory / name for name in ("damaged", "backup", "new"))
        shutil.copytree(self._original, damaged)
        what = damage(damaged, self._older_tables, Random(seed))

        def copy(name: str) -> Path:
            return Path(shutil.copytree(damaged, directory / name))

        with (
            # Disable the scrub at the start, as for a large store, and make backups give up
            # quickly.
            patch.object(scrubber, "STARTUP_ROWS_MAX", 0),
            patch.multiple(cuts, REQUEST_S=BACKUP_TIMEOUT_S, RETRY_PAUSE_S=0),
        ):
            reads = reads_of(copy("read"))
            is_harmful = reads.results != self._right
            scrubbed = status_of("--data", copy("scrubbed"), "scrub") if is_harmful else None
            saved = status_of(
                "--data", copy("saved"), "--timeout", BACKUP_TIMEOUT_S, "backup", backup
            )
        salvaged = status_of("salvage", damaged, new)
        records = _records_of(new)
        is_silent = self._is_silently_wrong(reads)
        silent_finding = "stale" if what.kind == OLD_PAGE else "unnoticed"
        # `LIMITS` and `COUNTS` in `__main__` describe the findings.
        observed = {
            "harmful": is_harmful,
            "saved": saved is ExitStatus.DONE,
            silent_finding: is_silent,
            # Repeat the reads without the patches above, so that the scrub at the start runs.
            "silent": is_silent and self._is_silently_wrong(reads_of(copy("small"))),
            "missed": scrubbed in (ExitStatus.DONE, ExitStatus.NO_QUORUM_OR_TIMED_OUT),
            "backup": saved is ExitStatus.DONE and rows_in(backup) != self._backup,
            "unreported": salvaged is ExitStatus.DONE and records != self._records,
            "bug": ExitStatus.INTERNAL_ERROR in (scrubbed, saved, salvaged),
        }
        found = Counter(name for name, is_true in observed.items() if is_true)
        found += Counter(self._needless_losses(records, damaged, what))
        # These records are intact, but their page no longer lists them. ``--unlisted`` must find
        # them all, and may also bring back outdated records.
        if found["unlisted"]:
            status_of("salvage", "--unlisted", damaged, directory / "searched")
            more = _records_of(directory / "searched")
            found["unfound"] = len(list(self._needless_losses(more, damaged, what)))
            found["revived"] = len(more.items() - records.items() - self._records.items())
        return str(what), +found

    def _is_silently_wrong(self, reads: Reads) -> bool:
        trusted = reads.results.keys() - reads.degraded
        return any(reads.results[read] != self._right[read] for read in trusted)

    def _needless_losses(
        self, salvaged: dict[bytes, bytes], damaged: Path, what: Damage
    ) -> Iterator[str]:
        """Yield a finding for each record that salvage has lost although its bytes are undamaged.

        The finding is "unlisted" if the damage hit the list of rows in the record's SQLite page,
        and otherwise "lost". For a record in the commit log, its whole batch must be undamaged.
        """
        before = (self._original / what.file).read_bytes()
        after = (damaged / what.file).read_bytes()

        def are_unchanged(places: list[slice]) -> bool:
            return all(before[place] == after[place] for place in places)

        for key, record in self._records.items() - salvaged.items():
            if what.file == DATABASE_FILE:
                # Find each copy of the row in the file, and the list of rows in that copy's page.
                places = [found.span() for found in re.finditer(re.escape(key + record), before)]
                rows = [slice(at - ROW_HEAD_BYTES, end + ROW_TAIL_BYTES) for at, end in places]
                lists = [_list_of_rows(before, at - at % PAGE_BYTES) for at, _ in places]
            else:
                rows = [batch for batch in _batches(before) if record in before[batch]]
                lists = []
            if are_unchanged(rows):
                yield "lost" if are_unchanged(lists) else "unlisted"


def _list_of_rows(tables: bytes, page_at: int) -> slice:
    """Return the place of a page's header, and of the offsets of its rows."""
    # In SQLite's format, bytes 3 and 4 of a page hold its number of rows. The header has at most 12
    # bytes, and each row's offset has two.
    rows_count = int.from_bytes(tables[page_at + 3 : page_at + 5])
    return slice(page_at, page_at + 12 + 2 * rows_count)


def _batches(log: bytes) -> Iterator[slice]:
    """Yield the place of each batch in a segment of the commit log."""
    at = 0
    # Bytes 8 to 11 of a batch's header hold the size of its body. The unused rest of a segment is
    # zeros.
    while size_bytes := int.from_bytes(log[at + 8 : at + 12], "little"):
        end = at + BATCH_HEAD_BYTES + size_bytes
        yield slice(at, end)
        at = end


def _records_of(directory: Path) -> dict[bytes, bytes]:
    with closing(LoggedEngine(directory / DATABASE_FILE)) as engine:
        return records_in(engine)


def reads_of(directory: Path) -> Reads:
    """Read everything in a store, which may refuse to open."""
    reads = Reads({}, set())
    # If the store fails, the remaining reads are missing from the result.
    with suppress(DynamoError), open_node(directory) as node:
        for name in BUCKETS:
            _read_bucket(node.store, name, reads)
    return reads


def _read_bucket(store: Store, name: str, reads: Reads) -> None:
    """Add the bucket's successful gets to ``reads``, and its scan or find under the key ""."""
    bucket = store.bucket(name, codec="json")
    for key, found in bucket.get_many(KEYS, timeout=TIMEOUT_S).items():
        if isinstance(found, DynamoError):
            continue
        reads.results[name, key] = found.values
        if found.degraded:
            reads.degraded.add((name, key))
    with suppress(DynamoError):
        listing = (
            bucket.find("n", 1, timeout=TIMEOUT_S)
            if name == "indexed"
            else bucket.scan(values=True, timeout=TIMEOUT_S)
        )
        reads.results[name, ""] = sorted(each.key for each in listing)
        if listing.degraded:
            reads.degraded.add((name, ""))


def status_of(*arguments: object) -> ExitStatus:
    """Run `dyn-cli` in this process, and discard its output."""
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())), redirect_stderr(io.StringIO()):
        return ExitStatus(run([str(each) for each in arguments]))


def rows_in(backup: Path) -> list[bytes]:
    """Return the sorted lines of a backup's records files."""
    readers = (zstandard.open(path, "rb") for path in backup.glob("*.zst"))
    return sorted(line for reader in readers for line in reader.read().splitlines())

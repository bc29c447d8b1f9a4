"""Accounts for every row of an import: rows read = stored + replaced + expired + rejected.

The ledger keeps three files next to the source:

- ``SOURCE.rejected`` lists the rows that were not stored, or were stored incompletely.
- ``SOURCE.importing`` holds the position in the source and the counts.
- ``SOURCE.importing.keys`` holds a fingerprint of each stored row.

The last two only let an interrupted import resume, and are removed when the import completes. If
the folder is read-only, or another import is using these files, the import saves no progress and
lists rejected rows in the user's state folder instead.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from dyn_cli.files.plans import ReadingPlan
from dyn_cli.files.rows import SourceRow
from dynamo_py import __version__
from dynamo_py.backup.jobs import ResumableJob, state_folder
from dynamo_py.backup.restore.expected import ExpectedKey, ExpectedKeys

REASONS_MAX = 20
OTHERS = "other reasons"
"""The label under which all reasons after the first `REASONS_MAX` are counted together."""
_encode = msgspec.json.Encoder().encode


class ImportProgress(msgspec.Struct):
    """The position and row counts of an import, accumulated over all runs of the command."""

    cluster: str = ""
    end: int | str = 0
    line: int = 1
    stored: int = 0
    """The number of stored rows. Until the import ends, this includes rows that were overwritten by
    a row with the same key in a later window."""
    replaced: int = 0
    expired: int = 0
    rejected: int = 0
    incomplete: int = 0
    """The number of rows that were stored with parts missing. They also count as stored or
    replaced."""
    rejected_bytes: int = 0
    """The length of the file of rejected rows."""
    reasons: dict[str, tuple[int, str]] = {}
    """For each reason why rows were rejected or stored incompletely: the number of such rows, and
    the line or key of the first."""
    codecs: dict[str, str] = {}
    """The codec with which the rows were encoded, by bucket."""
    plan: ReadingPlan | None = None

    @property
    def rows(self) -> int:
        """The number of rows that were read."""
        return self.stored + self.replaced + self.expired + self.rejected


class ReadRow(msgspec.Struct):
    """A row that has been read, and its outcome: stored, expired or rejected.

    If no outcome is set, the row was superseded by a later row with the same key.
    """

    row: SourceRow
    """The row without its content, which may be large."""
    stored: ExpectedKey | None = None
    has_expired: bool = False
    reason: str = ""
    """The reason why the row was rejected, or an empty string."""


class Ledger:
    """Keeps the row counts, progress files and rejected rows of one import. Close it afterwards."""

    def __init__(self, path: Path, arguments: object, unit: str) -> None:
        """Keep the ledger's files next to ``path``. The progress of an earlier run is used only if
        that run had the same ``arguments``."""
        self.path = path
        self.rejected_path = path.with_name(f"{path.name}.rejected")
        self.unit = unit
        """The word for a row in messages: "line" or "key"."""
        progress_path = path.with_name(f"{path.name}.importing")
        self._job = ResumableJob(progress_path, (__version__, arguments), ImportProgress)
        self._keys_path: Path | None = progress_path.with_name(f"{progress_path.name}.keys")
        self._keys: ExpectedKeys | None = None
        earlier = self._job.unchecked()
        # Reuse the earlier run's way of reading the file now. Its counts wait for `open`, which
        # checks them against the cluster.
        self.done = ImportProgress(plan=earlier.plan if earlier else None)
        self._is_open = False
        self.was_outdated = False
        """Whether an earlier run's progress had to be discarded."""

    async def open(
        self, cluster: str, is_in_cluster: Callable[[ImportProgress, ExpectedKeys], Awaitable[bool]]
    ) -> None:
        """Open the ledger, resuming an earlier run if possible and starting from zero otherwise.

        To resume, the ledger's files must be intact, and ``is_in_cluster`` must confirm that the
        cluster still has everything that the earlier run stored.
        """
        keys = self._keys = self._open_keys()
        # The files next to the source are unavailable, so no progress is saved.
        if self._keys_path is None:
            with suppress(OSError):
                state_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            self.rejected_path = state_folder() / f"{self.path.name}.{os.getpid()}.rejected"

        async def still_holds(earlier: ImportProgress) -> bool:
            # Forget the keys that the earlier run added after it last saved its progress.
            keys.remove_from(earlier.stored)
            holds = (
                earlier.cluster == cluster
                and _size_of(self.rejected_path) >= earlier.rejected_bytes
                and keys.rows() == earlier.stored
                and await is_in_cluster(earlier, keys)
            )
            self.was_outdated = not holds
            return holds

        earlier = await self._job.resume(still_holds) if self._keys_path else None
        self.done = earlier or ImportProgress(cluster=cluster, plan=self.done.plan)
        keys.remove_from(self.done.stored)
        # Rows after the saved position will be read again, so remove their rejections.
        if self.done.rejected_bytes:
            os.truncate(self.rejected_path, self.done.rejected_bytes)
        elif self.rejected_path.exists():
            self.rejected_path.unlink()
        self._is_open = True
        self._save()

    def _open_keys(self) -> ExpectedKeys:
        """Open the file of fingerprints. If that fails, use a temporary table and save no
        progress."""
        assert self._keys_path is not None
        try:
            return ExpectedKeys.reopened(self._keys_path)
        except OSError, sqlite3.DatabaseError:
            # The folder is read-only, or another import of the same source is running.
            self._keys_path = None
            return ExpectedKeys()

    def add(self, rows: Sequence[ReadRow]) -> None:
        """Record the outcomes of the next rows of the source.

        The progress is saved too, if the source can resume after the last of these rows.
        """
        assert self._keys is not None, "the ledger is open"
        done = self.done
        stored = [read.stored for read in rows if read.stored is not None]
        # The first field of an `ExpectedKey` is the row's number among all stored rows.
        self._keys.add(ExpectedKey(n, *key[1:]) for n, key in enumerate(stored, done.stored))
        rejected = [(read.row, read.reason) for read in rows if read.reason]
        expired = sum(read.has_expired for read in rows)
        done.stored += len(stored)
        done.rejected += len(rejected)
        done.expired += expired
        # The remaining rows were superseded by a later row with the same key.
        done.replaced += len(rows) - len(stored) - len(rejected) - expired
        # These rows were accepted, but some part of them could not be preserved.
        lossy = [r.row for r in rows if r.row.loss and not (r.reason or r.has_expired)]
        done.incomplete += len(lossy)
        self._report(sorted(rejected + [(row, row.loss) for row in lossy], key=_line_of))
        if (last := rows[-1].row).end is not None:
            done.end = last.end
            done.line = last.line + max(1, last.text.count(b"\n"))
            self._save()

    def finish(self) -> None:
        """Finalize the counts, and remove the progress files.

        Rows that were overwritten by a row in a later window now count as replaced instead of
        stored.
        """
        assert self._keys is not None, "the ledger is open"
        distinct = self._keys.distinct()
        self.done.replaced += self.done.stored - distinct
        self.done.stored = distinct
        self._remove_progress_files()

    def close(self) -> None:
        """Close the table of stored keys. If the import failed before it counted any row, also
        remove its progress files."""
        if self._keys is not None:
            if self._is_open and not self.done.rows:
                self._remove_progress_files()
            self._keys.close()

    def _remove_progress_files(self) -> None:
        if self._keys_path is not None:
            self._job.finish()
            with suppress(OSError):
                self._keys_path.unlink()
            self._keys_path = None

    def _save(self) -> None:
        if self._keys_path is not None:
            self._job.save(self.done)

    def _report(self, rows: list[tuple[SourceRow, str]]) -> None:
        """Append rows to the file of rejected rows, and count their reasons."""
        if not rows:
            return
        reasons = self.done.reasons
        with self.rejected_path.open("ab") as file:
            for row, reason in rows:
                text = row.text.decode(errors="backslashreplace").rstrip("\r\n")
                why = reason.encode(errors="backslashreplace").decode()
                file.write(_encode({"line": row.line, "reason": why, "row": text}) + b"\n")
                if why not in reasons and len(reasons) >= REASONS_MAX:
                    why = OTHERS
                times, first = reasons.get(why, (0, ""))
                # A row from another database has no line, and its text is the key's name.
                location = f"line {row.line}" if self.unit == "line" else text
                reasons[why] = times + 1, first or location
            self.done.rejected_bytes = file.tell()


def _line_of(reported: tuple[SourceRow, str]) -> int:
    return reported[0].line


def _size_of(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0

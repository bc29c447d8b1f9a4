"""Accounts for every row of an import: rows read = stored + replaced + expired + rejected.

The ledger keeps three files beside the source. ``SOURCE.rejected`` lists the rows that were not
stored, or not completely. The other two only let an interrupted import resume, and are removed at
its end: ``SOURCE.importing`` has the position and the counts, and ``SOURCE.importing.keys`` has a
fingerprint of each row that was stored. If the folder is read-only, or another import is using
these files, the import keeps no progress, and lists rejected rows in the user's state folder.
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
"""Stands for all but the first `REASONS_MAX` reasons."""
_encode = msgspec.json.Encoder().encode


class ImportProgress(msgspec.Struct):
    """How far an import has come, in all runs of the command."""

    cluster: str = ""
    end: int | str = 0
    line: int = 1
    stored: int = 0
    """Until the import ends, this includes rows that a distant later row has replaced."""
    replaced: int = 0
    expired: int = 0
    rejected: int = 0
    incomplete: int = 0
    """Rows that were stored without some of their parts. They also count as stored or replaced."""
    rejected_bytes: int = 0
    """The length of the file of rejected rows."""
    reasons: dict[str, tuple[int, str]] = {}
    """For each reason of a rejection or a loss: the number of rows, and the first of them."""
    codecs: dict[str, str] = {}
    """The codec for which the rows of each bucket were encoded."""
    plan: ReadingPlan | None = None

    @property
    def rows(self) -> int:
        """The number of rows that were read."""
        return self.stored + self.replaced + self.expired + self.rejected


class ReadRow(msgspec.Struct):
    """A row, and what has become of it. With no outcome set, a later row has replaced it."""

    row: SourceRow
    """Without its content, which may be large."""
    stored: ExpectedKey | None = None
    has_expired: bool = False
    reason: str = ""
    """Why it was rejected."""


class Ledger:
    """The counts and the files of one import. Close it at the end."""

    def __init__(self, path: Path, arguments: object, unit: str) -> None:
        """A later run resumes only if it has the same ``arguments``."""
        self.path = path
        self.rejected_path = path.with_name(f"{path.name}.rejected")
        self.unit = unit
        """The word for a row in messages: "line" or "key"."""
        note_path = path.with_name(f"{path.name}.importing")
        self._job = ResumableJob(note_path, (__version__, arguments), ImportProgress)
        self._keys_path: Path | None = note_path.with_name(f"{note_path.name}.keys")
        self._keys: ExpectedKeys | None = None
        self.done = ImportProgress(plan=(self._job.unchecked() or ImportProgress()).plan)
        self._is_open = False
        self.was_outdated = False
        """Whether an earlier run's progress had to be discarded."""

    async def open(
        self, cluster: str, is_in_cluster: Callable[[ImportProgress, ExpectedKeys], Awaitable[bool]]
    ) -> None:
        """Resume an earlier run if everything that it has stored ``is_in_cluster``, or start."""
        keys = self._keys = self._open_keys()
        if self._keys_path is None:
            with suppress(OSError):
                state_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            self.rejected_path = state_folder() / f"{self.path.name}.{os.getpid()}.rejected"

        async def still_holds(earlier: ImportProgress) -> bool:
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
        if self.done.rejected_bytes:
            os.truncate(self.rejected_path, self.done.rejected_bytes)
        elif self.rejected_path.exists():
            self.rejected_path.unlink()
        self._is_open = True
        self._save()

    def _open_keys(self) -> ExpectedKeys:
        assert self._keys_path is not None
        try:
            return ExpectedKeys.reopened(self._keys_path)
        except (OSError, sqlite3.DatabaseError):
            # The folder is read-only, or another import of the same source is running.
            self._keys_path = None
            return ExpectedKeys()

    def add(self, rows: Sequence[ReadRow]) -> None:
        """Count the next rows of the source, and save the progress if a reader can resume there."""
        assert self._keys is not None, "the ledger is open"
        done = self.done
        stored = [read.stored for read in rows if read.stored is not None]
        self._keys.add(ExpectedKey(n, *key[1:]) for n, key in enumerate(stored, done.stored))
        rejected = [(read.row, read.reason) for read in rows if read.reason]
        expired = sum(read.has_expired for read in rows)
        done.stored += len(stored)
        done.rejected += len(rejected)
        done.expired += expired
        done.replaced += len(rows) - len(stored) - len(rejected) - expired
        lossy = [r.row for r in rows if r.row.loss and not (r.reason or r.has_expired)]
        done.incomplete += len(lossy)
        self._report(sorted(rejected + [(row, row.loss) for row in lossy], key=_line_of))
        if (last := rows[-1].row).end is not None:
            done.end, done.line = last.end, last.line + (last.text.count(b"\n") or 1)
            self._save()

    def finish(self) -> None:
        """Count the rows that distant later rows have replaced, and remove the progress notes."""
        assert self._keys is not None, "the ledger is open"
        distinct = self._keys.distinct()
        self.done.replaced += self.done.stored - distinct
        self.done.stored = distinct
        self._remove_notes()

    def close(self) -> None:
        """Close the table of keys. An import that has failed at its start leaves no notes."""
        if self._keys is not None:
            if self._is_open and not self.done.rows:
                self._remove_notes()
            self._keys.close()

    def _remove_notes(self) -> None:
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
                place = f"line {row.line}" if self.unit == "line" else text
                reasons[why] = times + 1, first or place
            self.done.rejected_bytes = file.tell()


def _line_of(reported: tuple[SourceRow, str]) -> int:
    return reported[0].line


def _size_of(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0

"""What an import has done so far, for the next run of the command and for its user.

Rows are stored many at once, and not in order. What is noted is always a begin of the source: all
rows up to some place.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from pathlib import Path

import msgspec

from dyn_cli.files.plans import ReadingPlan
from dyn_cli.files.progress import ProgressFile
from dyn_cli.files.rows import ImportedKey, SourceRow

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
    expired: int = 0
    rejected: int = 0
    rejected_bytes: int = 0
    """The length of the file of rejected rows."""
    reasons: dict[str, tuple[int, str]] = {}
    """Why rows were rejected: how many for each reason, and the first of them."""
    repeated: int = 0
    """Rows whose key a later one close to them has too."""
    run: bytes = b""
    """Tells this import from others, in all runs of the command."""
    samples: dict[str, bytes] = {}
    """A routing key of each bucket, of those that are stored."""
    plan: ReadingPlan | None = None

    @property
    def rows(self) -> int:
        """How many rows are done, whatever became of them."""
        return self.stored + self.expired + self.rejected


class ReadRow(msgspec.Struct, eq=False):
    """A row from when it is read until it and all before it are done."""

    row: SourceRow
    entry: ImportedKey | None = None
    """What is to be stored of it; None: it is done."""
    reason: str = ""
    """Why it is rejected."""
    has_expired: bool = False


class Ledger:
    """The rows that are read and not done yet, and the files beside the source that tell of others.

    ``SOURCE.importing`` has how far the import has come, ``SOURCE.rejected`` the rows that were not
    stored.
    """

    def __init__(self, path: Path, given: object, unit: str) -> None:
        """``given`` is what must be the same for a run to go on with an earlier one."""
        self.path = path
        self.rejected_path = path.with_name(f"{path.name}.rejected")
        self.unit = unit
        """What a row is: a line, or a key."""
        self._progress = ProgressFile(
            path.with_name(f"{path.name}.importing"), given, ImportProgress
        )
        self.done = self._progress.read() or ImportProgress()
        self._rows: deque[ReadRow] = deque()

    def open_run(self, cluster: str, *, restart: bool) -> None:
        """Begin, or go on where an earlier run for the same cluster ended, unless ``restart``."""
        if restart or self.done.cluster != cluster:
            self.done = ImportProgress(cluster=cluster, plan=self.done.plan)
        if self.done.rejected_bytes:
            os.truncate(self.rejected_path, self.done.rejected_bytes)
        else:
            self.rejected_path.unlink(missing_ok=True)

    def add(self, row: SourceRow) -> ReadRow:
        """The next row of the source."""
        self._rows.append(ReadRow(row))
        return self._rows[-1]

    def save(self) -> None:
        """Write how far the import has come. Where nobody may write, each run begins again."""
        with suppress(OSError):
            self._progress.write(self.done)

    def end(self) -> None:
        """Note all: the import is complete."""
        self.note(is_last=True)
        self._progress.remove()

    def note(self, *, is_last: bool = False) -> None:
        """Note all rows before the first that is not done: no later run stores them again."""
        done, count = self.done, 0
        for number, read in enumerate(self._rows, 1):
            if read.entry is not None:
                break
            if read.row.end is not None or is_last:
                count = number
        if not count:
            return
        rejected: list[tuple[SourceRow, str]] = []
        for _ in range(count):
            row, _, reason, has_expired = msgspec.structs.astuple(self._rows.popleft())
            if reason:
                rejected.append((row, reason))
            elif has_expired:
                done.expired += 1
            else:
                done.stored += 1
        if row.end is not None:
            done.end, done.line = row.end, row.line + (row.text.count(b"\n") or 1)
        done.rejected += len(rejected)
        if rejected:
            done.rejected_bytes = self._add_rejected(rejected)
        for row, reason in rejected:
            if reason not in done.reasons and len(done.reasons) >= REASONS_MAX:
                reason = OTHERS
            times, first = done.reasons.get(reason, (0, ""))
            place = f"line {row.line}" if self.unit == "line" else row.text.decode(errors="replace")
            done.reasons[reason] = times + 1, first or place
        self.save()

    def _add_rejected(self, rows: list[tuple[SourceRow, str]]) -> int:
        """Write rows with their places and the reasons; returns how long the file is."""
        with self.rejected_path.open("ab") as file:
            for row, reason in rows:
                text = row.text.decode(errors="backslashreplace").rstrip("\r\n")
                file.write(_encode({"line": row.line, "reason": reason, "row": text}) + b"\n")
            return file.tell()

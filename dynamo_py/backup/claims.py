"""Decides which of several runs may write a backup, without locks, clocks or deletes.

A run cannot tell whether an earlier run is dead, paused or slow, so the later run always takes
over. Each run stores a *claim* file with a number above all that it has seen, and then
lists the folder. Of two runs, at least one sees the other's claim. A run stops when it finds a
higher claim, a manifest, or that its own claim is gone.

A run that was paused may still complete the write that it was about to make. That is harmless
even if the store ignores conditional writes, because no two runs use the same name for a file
that a manifest lists: only a run that found the folder empty uses plain names, and every other
run adds its own suffix.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from dynamo_py.backup.format import MANIFEST, BackupError
from dynamo_py.backup.places import MADE, BackupPlace, write

CLAIM = re.compile(r"run-(\d{6})[0-9a-f]{8}\.claim")
MARK = b"\n"
"""The content of files that matter only by name. An empty upload can stall botocore with MinIO."""


class RunClaim:
    """The right of one run to write to a folder."""

    def __init__(self, place: BackupPlace, names: Collection[str], run_id: bytes) -> None:
        """Take over from the runs in ``names``, or raise `BackupError`. ``run_id`` is random."""
        number = 1 + max(
            (int(found[1]) for found in map(CLAIM.fullmatch, names) if found), default=0
        )
        self._place = place
        self.run = f"{number:06}{run_id[:4].hex()}"
        self.name = f"run-{self.run}.claim"
        write(place, self.name, MARK)
        try:
            self.names = set(self.check())
            """The files that existed just after the claim."""
        except BackupError:
            with suppress(OSError):
                place.remove(self.name)
            raise
        is_first = all(name == self.name or name.startswith(MADE) for name in self.names)
        self.suffix = "" if is_first else f"-{self.run}"
        """Makes the names of this run's files unique."""

    def is_highest(self, names: Collection[str]) -> bool:
        """Whether the listing has this claim and no higher one."""
        return max(filter(CLAIM.fullmatch, names), default="") == self.name

    def check(self) -> dict[str, int]:
        """Return the sizes of the folder's files; raises `BackupError` if the run must stop."""
        sizes = self._place.sizes()
        if MANIFEST in sizes or not self.is_highest(sizes):
            raise self.lost()
        return sizes

    def lost(self) -> BackupError:
        """The error for a run that must stop."""
        return BackupError(
            f"another command is writing to {self._place}, or has finished or removed this backup"
        )

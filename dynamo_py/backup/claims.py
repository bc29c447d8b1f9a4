"""Decides which of several runs of the backup command may write to a folder, without relying on
locks, clocks or deletes.

A run cannot tell whether an earlier run is dead, paused or slow, so the later run always takes
over. Each run stores a *claim* file, numbered higher than every claim that it has seen, and then
lists the folder. If two runs do this concurrently, at least one of them sees the other's claim. A
run stops when it finds a higher claim, finds a manifest (the backup is finished), or finds that its
own claim has been removed.

A run that was paused may still complete the write that it was about to make. This is harmless even
if the store ignores conditional writes, because two runs never use the same name for a data file:
only a run that found the folder empty uses plain names, and every other run adds its own suffix.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from dynamo_py.backup.format import MANIFEST, BackupError
from dynamo_py.backup.places import TEMP_PREFIX, BackupPlace, write

CLAIM = re.compile(r"run-(\d{6})[0-9a-f]{8}\.claim")
MARK = b"\n"
"""The content of marker files, for which only the name matters. It is not empty, because an empty
upload to MinIO can stall botocore."""


class RunClaim:
    """A claim file that allows one run of the backup command to write to a folder."""

    def __init__(self, place: BackupPlace, names: Collection[str], run_id: bytes) -> None:
        """Store a claim that supersedes all claims in ``names``, the folder's current listing.

        ``run_id`` must be random bytes. Raises `BackupError` if another run has stored a higher
        claim or has finished the backup in the meantime.
        """
        earlier = [int(match[1]) for match in map(CLAIM.fullmatch, names) if match]
        number = max(earlier, default=0) + 1
        self._place = place
        self.run = f"{number:06}{run_id[:4].hex()}"
        self.name = f"run-{self.run}.claim"
        write(place, self.name, MARK)
        try:
            self.names = set(self.check())
            """The names of the files in the folder just after the claim was stored."""
        except BackupError:
            with suppress(OSError):
                place.remove(self.name)
            raise
        # Only a run that finds the folder empty, apart from temporary files, uses plain names.
        is_first = all(name == self.name or name.startswith(TEMP_PREFIX) for name in self.names)
        self.suffix = "" if is_first else f"-{self.run}"
        """The suffix that makes this run's file names unique among all runs."""

    def is_highest(self, names: Collection[str]) -> bool:
        """Return whether the listing ``names`` contains this claim and no higher claim."""
        return max(filter(CLAIM.fullmatch, names), default="") == self.name

    def check(self) -> dict[str, int]:
        """Check that this run may still write, and return the sizes of the folder's files.

        Raises `BackupError` if the claim has been superseded or removed, or if the backup is
        already finished.
        """
        sizes = self._place.sizes()
        if MANIFEST in sizes or not self.is_highest(sizes):
            raise self.lost()
        return sizes

    def lost(self) -> BackupError:
        """Return the error to raise when this run has lost its claim and must stop."""
        return BackupError(
            f"another command is writing to {self._place}, or has finished or removed this backup"
        )

"""Manages the files of a backup in progress. A run of the backup command takes these steps:

1. It claims the folder (see `dynamo_py.backup.claims`), and stores `unfinished.json`.
2. It adopts the files of earlier, interrupted runs. Each `Receipt` contains the checksum of the
   previous receipt, so the receipts form a chain. The run follows the chain for as long as the
   files are intact, and reads the remaining keys from the cluster again.
3. It stores the settings, and then the records files, each followed by its receipt.
4. It stores a *commit marker* file, checks that it still holds the claim, and stores the manifest
   with a conditional write.
5. It removes the files that the manifest does not list, if it has permission to delete.

No stored file is removed before step 5, because a run that was paused could carry out the removal
later, when another run depends on the file.

If the store ignores conditional writes, a run that was paused in step 4 may overwrite its
successor's manifest. The successor sees the paused run's commit marker and therefore keeps all
records and settings files, so either manifest describes a complete backup.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import IO

import msgspec

from dynamo_py.backup.chains.positions import are_of_different_regions
from dynamo_py.backup.claims import CLAIM, MARK, RunClaim
from dynamo_py.backup.format import (
    DATA,
    FINISHED,
    MANIFEST,
    RUN_SUFFIX,
    SETTINGS,
    UNFINISHED,
    BackupError,
    BackupFile,
    Manifest,
    Receipt,
    SavedSettings,
    Unfinished,
    document,
)
from dynamo_py.backup.places import TEMP_PREFIX, BackupPlace, is_intact, read_document, write
from dynamo_py.backup.reading import read_manifest

RECEIPT = re.compile(rf"records-(\d+){RUN_SUFFIX}\.part\.json")
COMMIT_MARKER = re.compile(r"run-\d{6}[0-9a-f]{8}\.commit")
SCRATCH = re.compile(rf"{CLAIM.pattern}|{re.escape(TEMP_PREFIX)}.*|writing\.json")
"""Matches the files that can exist before `unfinished.json` is written. They include
`writing.json`, which release 0.3 used as a lock."""
STATE = re.compile("|".join(each.pattern for each in (RECEIPT, COMMIT_MARKER, SCRATCH)))
"""Matches the files that only an unfinished backup needs, except `unfinished.json`."""
FILES_PER_LISTING = 250
"""A run lists the folder to check that no other run has taken over. It does so before each of its
first 250 files, before every second one of the next 250, and so on. This keeps the total cost of
listing linear in the number of files."""


def recover_finished(place: BackupPlace, wanted: Unfinished) -> Manifest | None:
    """Complete a backup whose last run stored the manifest but was interrupted while cleaning up.

    Returns that backup's manifest, or None if the folder has no manifest. Raises `BackupError` for
    any other finished backup, so that an old backup is never reported as newly taken.
    """
    names = place.names()
    if MANIFEST not in names:
        return None
    # `unfinished.json` beside a manifest means an interrupted cleanup, unless the `FINISHED` marker
    # shows that the run completed, but could not remove the file.
    if UNFINISHED in names and FINISHED not in names:
        _read_description(place, wanted)  # Raises if it is of another cluster or scope.
        manifest = read_manifest(place)
        is_undamaged = all(
            is_intact(place, file) for file in (manifest.settings, *manifest.records)
        )
        if is_undamaged and _clean_up(place, filter(STATE.fullmatch, names)):
            return manifest
    raise BackupError("there is a finished backup here: name another folder")


class UnfinishedBackup:
    """A backup in progress, in a folder that this run has claimed.

    The methods raise `BackupError` if another run has taken over the folder.
    """

    settings: BackupFile
    """The settings file, once `store_settings` has been called."""

    def __init__(self, place: BackupPlace, wanted: Unfinished, run_id: bytes) -> None:
        """Start a backup in an empty folder, or take over an unfinished backup of the same cluster
        and scope."""
        self._place = place
        names = place.names()
        # Validate before claiming, so that a rejected command does not stop a running backup.
        if UNFINISHED in names:
            _read_description(place, wanted)
        elif MANIFEST in names:
            raise BackupError(f"another command has just finished {place}")
        elif others := [name for name in names if not SCRATCH.fullmatch(name)]:
            raise BackupError(f"the folder has other files, such as {others[0]}: name a new one")
        self._claim = RunClaim(place, names, run_id)
        _remove(place, (name for name in names if name.startswith(TEMP_PREFIX)))
        with self._writing():
            if UNFINISHED not in self._claim.names:
                with suppress(FileExistsError):
                    write(place, UNFINISHED, document(wanted))
            self.description = _read_description(place, wanted)
        self.files: list[BackupFile] = []
        """The records files that have been stored or adopted so far."""
        # Each receipt names the checksum of its predecessor. The first names the description.
        self._previous = _checksum(self.description)
        self._successors = _read_receipts(place, self._claim.names, self._previous)

    def store_settings(self, settings: SavedSettings) -> None:
        """Store the settings file, or reuse an earlier run's file that has the same content."""
        content = document(settings)
        file = BackupFile(SETTINGS, len(content), hashlib.sha256(content).hexdigest())
        with self._writing():
            if SETTINGS not in self._claim.names or not is_intact(self._place, file):
                file.name = f"settings{self._claim.suffix}.json"
                write(self._place, file.name, content)
        self.settings = file

    def adopt_next(self) -> Receipt | None:
        """Reuse the next records file that an earlier run wrote, and return its receipt.

        Returns None if there is no further intact file.
        """
        for receipt in self._successors.pop(self._previous, ()):
            if is_intact(self._place, receipt.file):
                self._append(receipt)
                return receipt
        return None

    @property
    def next_name(self) -> str:
        """The name of the next records file."""
        return f"records-{len(self.files) + 1:06}{self._claim.suffix}.jsonl.zst"

    def new_file(self) -> IO[bytes]:
        """Return a temporary file to pass to `add`."""
        with self._writing():
            return self._place.new_file()

    def add(self, temp_file: IO[bytes], receipt: Receipt) -> None:
        """Store a records file under `next_name`, and then store its receipt."""
        # Checking the claim lists the folder, so do it less often as the folder grows.
        files_per_check = 1 + len(self.files) // FILES_PER_LISTING
        if len(self.files) % files_per_check == 0:
            self._claim.check()
        receipt.previous = self._previous
        name = receipt.file.name
        with self._writing():
            self._place.store(temp_file, name)
            write(self._place, name.replace(".jsonl.zst", ".part.json"), document(receipt))
        self._append(receipt)

    def _append(self, receipt: Receipt) -> None:
        self.files.append(receipt.file)
        self._previous = _checksum(receipt)

    def check_claim(self) -> None:
        """Raise `BackupError` if another run has taken over the folder."""
        self._claim.check()

    def finish(self, manifest: Manifest) -> None:
        """Store the manifest, and remove the files that are no longer needed."""
        marker = f"run-{self._claim.run}.commit"
        listed = {file.name: file.bytes for file in (manifest.settings, *manifest.records)}
        with self._writing():
            # Store the marker before the last check of the claim, so that a run that takes over
            # after that check sees that this run may still store its manifest.
            write(self._place, marker, MARK)
            sizes = self._claim.check()
            if changed := [name for name, size in listed.items() if sizes.get(name) != size]:
                raise BackupError(
                    f"{changed[0]} was removed or changed during the backup: give the command again"
                )
            write(self._place, MANIFEST, document(manifest))
        names = self._place.names()
        # Clean up only if no later run has taken over, because that run may need the files.
        if self._claim.is_highest(names):
            unused = list(filter(STATE.fullmatch, names))
            # Another run's marker means that its manifest may still replace this one. The data
            # files that this manifest does not list are then kept.
            if list(filter(COMMIT_MARKER.fullmatch, names)) == [marker]:
                unused += [name for name in filter(DATA.fullmatch, names) if name not in listed]
            # Remove the claim last, because it stops earlier runs from cleaning up.
            _clean_up(self._place, sorted(unused, key=lambda name: name == self._claim.name))
        elif UNFINISHED in names:
            _mark_finished(self._place)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """If a file operation fails because another run has taken over, raise a `BackupError` that
        says so instead of the file error."""
        try:
            yield
        except FileExistsError:
            raise self._claim.lost() from None
        except FileNotFoundError:
            self._claim.check()
            raise


def _read_description(place: BackupPlace, wanted: Unfinished) -> Unfinished:
    """Return the content of `unfinished.json`. Raises `BackupError` unless it has the same format,
    cluster and scope as ``wanted``."""
    try:
        description = read_document(place, UNFINISHED, Unfinished)
    except FileNotFoundError:
        raise BackupError(f"another command has just finished or removed {place}") from None
    except BackupError, msgspec.MsgspecError:
        hint = "" if MANIFEST in place.names() else f", or remove the unfinished backup {place}"
        raise BackupError(f"{UNFINISHED} is damaged: name another folder{hint}") from None
    if description.format != wanted.format:
        difference = f"has format {description.format}"
    elif (description.cluster_id, description.partitions) != (wanted.cluster_id, wanted.partitions):
        difference = f"is of another cluster, {description.cluster}"
    elif are_of_different_regions(description.positions, wanted.positions):
        difference = "was started in another region"
    elif description.scope != wanted.scope:
        difference = "is of other buckets, or another prefix"
    else:
        return description
    raise BackupError(f"the unfinished backup here {difference}: name another folder")


def _read_receipts(
    place: BackupPlace, names: Collection[str], root: str
) -> dict[str, list[Receipt]]:
    """Return the readable receipts, grouped by the checksum of the preceding receipt.

    Within each group, the receipt of the most recent run comes first.

    ``root`` is the checksum of `unfinished.json`, which precedes the first receipt.
    """
    successors = defaultdict(list)
    unlinked = {0: root}  # The receipts of release 0.3 are linked only by their numbers.
    for match in filter(None, map(RECEIPT.fullmatch, sorted(names))):
        name, number, run_suffix = match[0], int(match[1]), match[2] or ""
        try:
            receipt = read_document(place, name, Receipt)
        except BackupError, FileNotFoundError, msgspec.MsgspecError:
            continue
        # Link a receipt of release 0.3 to the receipt with the preceding number.
        if not receipt.previous:
            receipt.previous = unlinked.get(number - 1, "")
            unlinked[number] = _checksum(receipt)
        successors[receipt.previous].append((run_suffix, receipt))
    return {
        previous: [receipt for _, receipt in sorted(found, key=lambda each: each[0], reverse=True)]
        for previous, found in successors.items()
    }


def _checksum(content: Unfinished | Receipt) -> str:
    return hashlib.sha256(document(content)).hexdigest()


def _clean_up(place: BackupPlace, names: Iterable[str]) -> bool:
    """Remove these files and then `unfinished.json`, and return whether that succeeded.

    On failure, store the `FINISHED` marker instead.
    """
    if _remove(place, (*names, UNFINISHED)):
        return True
    _mark_finished(place)
    return False


def _mark_finished(place: BackupPlace) -> None:
    with suppress(OSError):
        write(place, FINISHED, MARK)


def _remove(place: BackupPlace, names: Iterable[str]) -> bool:
    """Remove files, and return whether all of them were removed.

    A failure stops the removal without raising, because backup credentials often lack permission to
    delete.
    """
    try:
        for name in names:
            place.remove(name)
    except OSError:
        return False
    return True

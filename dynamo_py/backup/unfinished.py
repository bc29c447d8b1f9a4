"""The files of a backup while it is being taken: how a run starts, resumes and finishes it.

1. The run claims the folder (`dynamo_py.backup.claims`), and stores `unfinished.json` and the
   settings.
2. It adopts the files of earlier runs. Each `Receipt` has the checksum of the one before it, so
   the receipts form a chain. The run follows the chain as long as the files are intact, and reads
   the remaining keys again.
3. It stores files of records, each followed by its receipt.
4. It stores a *commit marker*, checks its claim, and stores the manifest with a conditional write.
5. It removes the files that the manifest does not list, if it is permitted to.

No stored file is removed before step 5, because a paused run would remove it too late. If the
store ignores conditional writes, a run that was paused in step 4 may replace its successor's
manifest. The successor sees that run's commit marker and keeps all records and settings, so both
manifests describe a complete backup.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import IO

import msgspec

from dynamo_py.backup.claims import CLAIM, MARK, RunClaim
from dynamo_py.backup.format import (
    FORMAT,
    MANIFEST,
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
from dynamo_py.backup.places import MADE, BackupPlace, is_intact, read_document, write
from dynamo_py.backup.reading import read_manifest

FINISHED = "finished"
"""A file that cancels `unfinished.json` if that cannot be removed."""
_SUFFIX = r"(-\d{6}[0-9a-f]{8})?"
DATA = re.compile(rf"records-\d{{6,}}{_SUFFIX}\.jsonl\.zst|settings{_SUFFIX}\.json")
"""The files that a manifest can list."""
RECEIPT = re.compile(rf"records-(\d+){_SUFFIX}\.part\.json")
COMMIT_MARKER = re.compile(r"run-\d{6}[0-9a-f]{8}\.commit")
SCRATCH = re.compile(rf"{CLAIM.pattern}|{re.escape(MADE)}.*|writing\.json")
"""The files that can precede `unfinished.json`. Release 0.3 used `writing.json` as a lock."""
STATE = re.compile("|".join(each.pattern for each in (RECEIPT, COMMIT_MARKER, SCRATCH)))
"""The files that only an unfinished backup needs, other than `unfinished.json`."""
FILES_PER_LISTING = 250
"""With N files, a run checks its claim once per N / 250 files, so listing takes linear time."""


def recover_finished(place: BackupPlace, wanted: Unfinished) -> Manifest | None:
    """Return the manifest if the last run was interrupted in step 5, or None if there is none.

    Raises `BackupError` for any other finished backup, which must not pass for a new one.
    """
    names = place.names()
    if MANIFEST not in names:
        return None
    if UNFINISHED in names and FINISHED not in names:
        _read_begun(place, wanted)
        manifest = read_manifest(place)
        is_sound = all(is_intact(place, file) for file in (manifest.settings, *manifest.records))
        if is_sound and _clean_up(place, filter(STATE.fullmatch, names)):
            return manifest
    raise BackupError("there is a finished backup here: name another folder")


class UnfinishedBackup:
    """A backup that this run has claimed. Methods raise `BackupError` if another run takes over."""

    def __init__(
        self, place: BackupPlace, wanted: Unfinished, settings: SavedSettings, run_id: bytes
    ) -> None:
        """Start in an empty folder, or take over a backup of the same cluster and scope."""
        self._place = place
        names = place.names()
        # A command that is refused must not stop the run that it would have replaced.
        if UNFINISHED in names:
            _read_begun(place, wanted)
        elif others := [name for name in names if not SCRATCH.fullmatch(name)]:
            raise BackupError(f"the folder has other files, such as {others[0]}: name a new one")
        self._claim = RunClaim(place, names, run_id)
        _remove(place, (name for name in names if name.startswith(MADE)))
        with self._writing():
            if UNFINISHED not in self._claim.names:
                with suppress(FileExistsError):
                    write(place, UNFINISHED, document(wanted))
            self.begun = _read_begun(place, wanted)
            self.settings = self._store_settings(document(settings))
        self.files: list[BackupFile] = []
        """The files of records so far."""
        self._previous = _checksum(self.begun)
        self._successors = _read_receipts(place, self._claim.names, self._previous)

    def _store_settings(self, content: bytes) -> BackupFile:
        file = BackupFile(SETTINGS, len(content), hashlib.sha256(content).hexdigest())
        if SETTINGS not in self._claim.names or not is_intact(self._place, file):
            file.name = f"settings{self._claim.suffix}.json"
            write(self._place, file.name, content)
        return file

    def adopt_next(self) -> Receipt | None:
        """Add the next file of an earlier run, if it is intact, and return its receipt."""
        for receipt in self._successors.pop(self._previous, ()):
            if is_intact(self._place, receipt.file):
                self._append(receipt)
                return receipt
        return None

    @property
    def next_name(self) -> str:
        """The name of the next file of records."""
        return f"records-{len(self.files) + 1:06}{self._claim.suffix}.jsonl.zst"

    def new_file(self) -> IO[bytes]:
        """Return a temporary file to pass to `add`."""
        with self._writing():
            return self._place.new_file()

    def add(self, made: IO[bytes], receipt: Receipt) -> None:
        """Store a file of records under `next_name`, and then its receipt."""
        if len(self.files) % (1 + len(self.files) // FILES_PER_LISTING) == 0:
            self._claim.check()
        receipt.previous = self._previous
        name = receipt.file.name
        with self._writing():
            self._place.store(made, name)
            write(self._place, name.replace(".jsonl.zst", ".part.json"), document(receipt))
        self._append(receipt)

    def _append(self, receipt: Receipt) -> None:
        self.files.append(receipt.file)
        self._previous = _checksum(receipt)

    def finish(self, manifest: Manifest) -> None:
        """Store the manifest, and clean up."""
        marker = f"run-{self._claim.run}.commit"
        listed = {file.name: file.bytes for file in (manifest.settings, *manifest.records)}
        with self._writing():
            write(self._place, marker, MARK)
            sizes = self._claim.check()
            if changed := [name for name, size in listed.items() if sizes.get(name) != size]:
                raise BackupError(
                    f"{changed[0]} was removed or changed during the backup: give the command again"
                )
            write(self._place, MANIFEST, document(manifest))
        names = self._place.names()
        if self._claim.is_highest(names):
            unused = list(filter(STATE.fullmatch, names))
            if list(filter(COMMIT_MARKER.fullmatch, names)) == [marker]:
                unused += [name for name in filter(DATA.fullmatch, names) if name not in listed]
            # The claim goes last: until then it tells earlier runs not to clean up.
            _clean_up(self._place, sorted(unused, key=lambda name: name == self._claim.name))
        elif UNFINISHED in names:
            _mark_finished(self._place)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Report a takeover as such, and not as the file error that it has caused."""
        try:
            yield
        except FileExistsError:
            raise self._claim.lost() from None
        except FileNotFoundError:
            self._claim.check()
            raise


def _read_begun(place: BackupPlace, wanted: Unfinished) -> Unfinished:
    """Read `unfinished.json`; raises `BackupError` unless it describes the ``wanted`` backup."""
    try:
        begun = read_document(place, UNFINISHED, Unfinished)
    except FileNotFoundError:
        raise BackupError(f"another command has just finished or removed {place}") from None
    except (BackupError, msgspec.MsgspecError):
        raise BackupError(f"{UNFINISHED} is damaged: name another folder") from None
    if begun.format != FORMAT:
        difference = f"has format {begun.format}"
    elif (begun.cluster_id, begun.partitions) != (wanted.cluster_id, wanted.partitions):
        difference = f"is of another cluster, {begun.cluster}"
    elif begun.scope != wanted.scope:
        difference = "is of other buckets, or another prefix"
    else:
        return begun
    raise BackupError(f"the unfinished backup here {difference}: name another folder")


def _read_receipts(
    place: BackupPlace, names: Collection[str], root: str
) -> dict[str, list[Receipt]]:
    """Return the readable receipts by the checksum of their predecessor, latest run first."""
    successors = defaultdict(list)
    unlinked = {0: root}  # The receipts of release 0.3 are linked only by their numbers.
    for found in filter(None, map(RECEIPT.fullmatch, sorted(names))):
        try:
            receipt = read_document(place, found[0], Receipt)
        except (BackupError, FileNotFoundError, msgspec.MsgspecError):
            continue
        if not receipt.previous:
            receipt.previous = unlinked.get(int(found[1]) - 1, "")
            unlinked[int(found[1])] = _checksum(receipt)
        successors[receipt.previous].append((found[2] or "", receipt))
    return {
        previous: [receipt for _, receipt in sorted(found, key=lambda each: each[0], reverse=True)]
        for previous, found in successors.items()
    }


def _checksum(content: Unfinished | Receipt) -> str:
    return hashlib.sha256(document(content)).hexdigest()


def _clean_up(place: BackupPlace, names: Iterable[str]) -> bool:
    """Remove these files and then `unfinished.json`; return whether that was possible."""
    if _remove(place, (*names, UNFINISHED)):
        return True
    _mark_finished(place)
    return False


def _mark_finished(place: BackupPlace) -> None:
    with suppress(OSError):
        write(place, FINISHED, MARK)


def _remove(place: BackupPlace, names: Iterable[str]) -> bool:
    """Remove files until the first failure, because credentials often lack the right to delete."""
    try:
        for name in names:
            place.remove(name)
    except OSError:
        return False
    return True

"""Keeps a series of dated backups in one parent folder, and deletes the old backups.

A backup's folder has a name such as ``2027-01-31T020000Z-000042-9f3c``: the time in UTC, a serial
number, and random digits that distinguish concurrent runs. Backups are ordered by serial number,
because clocks can go backwards. Serial numbers restart if the backups are moved away, so a backup
never replaces one with a later, plausible time. A full backup and its increments count as one.

Only files that a backup writes are deleted, and only in folders that have such a name and belong to
the same cluster and the same selection of keys (scope). A folder that has changed since this run
started is left alone, because another run is using it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

import msgspec

from dynamo_py.backup.chains.chain import (
    DONE,
    INCREMENT,
    Chain,
    ChainLink,
    is_unfinished,
    read_chain,
)
from dynamo_py.backup.chains.discovery import NAME, NAME_TIME
from dynamo_py.backup.chains.times import is_dated_before
from dynamo_py.backup.claims import CLAIM
from dynamo_py.backup.format import (
    DATA,
    FINISHED,
    MANIFEST,
    UNFINISHED,
    BackupError,
    Scope,
    Unfinished,
)
from dynamo_py.backup.places import BackupPlace, is_intact, read_document
from dynamo_py.backup.reading import read_manifest, settings_of
from dynamo_py.backup.unfinished import COMMIT_MARKER, STATE

OLD_RESTORE_PROGRESS = re.compile(r"restoring-\w+\.json")
"""Matches the progress files that a restore by release 0.3 left in the backup's folder."""
RECENT_UNFINISHED = 2
"""Number of most recent unfinished backups that are kept before a new backup and after an
increment, because they may still be in progress."""

_UNREADABLE = (BackupError, OSError, msgspec.MsgspecError)


@dataclass
class _Finished:
    """A finished backup, which is a backup that has a manifest."""

    place: BackupPlace
    chain: Chain
    warn: Callable[[str], object]

    def lacks(self, old: _Finished) -> set[str]:
        """Return the kinds of content, such as "users", that this backup needs to replace ``old``.

        Each state of ``old`` (its full backup or an increment) needs a state in this backup that is
        at least as good. A *gap* is a kind of content that a state lacks.
        """
        lacking: set[str] = set()
        for old_gaps in old.gaps:
            # Compare with the state of this backup that has the fewest additional gaps.
            lacking |= min((own_gaps - old_gaps for own_gaps in self.gaps), key=len)
        return lacking

    def precedes(self, old: _Finished, latest: ChainLink) -> bool:
        """Return whether this chain starts or ends before ``old``, despite its serial number.

        ``latest`` has just been taken, so any time after it comes from a wrong clock.
        """
        # Compare the first links of the two chains, and their last links.
        pairs = [(self.chain.links[at], old.chain.links[at]) for at in (0, -1)]
        try:
            return any(
                is_dated_before(own, other) and not is_dated_before(latest, other)
                for own, other in pairs
            )
        except BackupError:
            return False

    @cached_property
    def gaps(self) -> set[frozenset[str]]:
        """For each state of this backup, labels for the kinds of content that the state lacks."""
        buckets = set(self.chain.buckets)
        return {frozenset(self._gaps_of(link, buckets)) for link in self.chain.links}

    def _gaps_of(self, link: ChainLink, buckets: set[str]) -> set[str]:
        """Return labels for the kinds of content that one state lacks, such as "users".

        ``buckets`` are the buckets that have keys anywhere in the chain.
        """
        _, folder, manifest = link
        gaps = {f"bucket {name}" for name in manifest.scope.buckets if name not in buckets}
        gaps.update(manifest.lag.gaps if manifest.lag else ())
        try:
            has_users = bool(settings_of(folder, manifest).access)
        except BackupError, FileNotFoundError, msgspec.MsgspecError:
            has_users = False
        # The error may be transient. Add a gap that is unique to this backup, so that it cannot
        # replace any other backup.
        except OSError:
            has_users = True
            gaps.add(f"readable settings ({self.place})")
        has = {
            "keys": bool(buckets),
            "users": has_users,
            "all writes": not manifest.degraded,
            "a consistent cut": bool(manifest.cut),
        }
        return gaps | {name for name, is_there in has.items() if not is_there}

    @cached_property
    def is_undamaged(self) -> bool:
        """Whether every file matches its checksum. Computing this reads the whole backup."""
        try:
            if fault := self.chain.fault:
                raise BackupError(f"{fault.file} is {fault.what}")
            for link, file in self.chain.files():
                if not is_intact(link.place, file):
                    raise BackupError(f"{link.path_of(file.name)} is damaged or missing")
        except _UNREADABLE as error:
            self.warn(f"{self.place} does not count as a backup: {_reason(error)}")
            return False
        return True


class Series:
    """The backups of one cluster and scope in a parent folder, as one run of ``backup --keep``
    found them when it started."""

    def __init__(
        self,
        parent: BackupPlace,
        cluster_id: str,
        scope: Scope,
        now: datetime,
        run_id: bytes,
        warn: Callable[[str], object],
    ) -> None:
        """List the backups in ``parent``, and choose the folder for the new backup.

        Raises `BackupError` if ``parent`` is itself a backup.
        """
        if {MANIFEST, UNFINISHED} & set(parent.names()):
            raise BackupError(f"{parent} is a backup itself: --keep needs a folder for backups")
        self._parent = parent
        self._identity = (cluster_id, scope.identity)
        self._warn = warn
        matches = filter(None, map(NAME.fullmatch, parent.folders()))
        serials = {match.string: int(match[1]) for match in matches}  # By folder name.
        self._found: dict[str, dict[str, int]] = {}
        """The names and sizes of each folder's files when this run started, newest folder first."""
        for name in sorted(serials, key=lambda name: (serials[name], name), reverse=True):
            try:
                self._found[name] = parent.child(name).sizes()
            except OSError as error:
                warn(f"{parent.child(name)} is left alone: {_reason(error)}")
        self._recent = list(self._found)[:RECENT_UNFINISHED]
        # `search` also finds renamed backups, so that their serial numbers are not used again.
        used = [int(each[1]) for each in map(NAME.search, parent.names()) if each]
        serial = 1 + max(used, default=0)
        time = now.astimezone(UTC).strftime(NAME_TIME)
        self.new = parent.child(f"{time}-{serial:06}-{run_id[:2].hex()}")
        self.deleted: list[str] = []
        """The names of the finished backups that this run has deleted."""
        self.not_deleted: list[str] = []
        """The names of the finished backups that this run has failed to delete."""

    def continue_newest(self) -> bool:
        """Make `new` the newest finished backup of this cluster and scope, to add an increment.

        Returns False if there is none. Raises `BackupError` if a manifest is damaged.
        """
        for name in [name for name, files in self._found.items() if MANIFEST in files]:
            place = self._parent.child(name)
            try:
                manifest = read_manifest(place)
            except BackupError as error:
                raise BackupError(f"{place}: {error.message}; take a new full backup") from None
            if manifest.identity == self._identity:
                self.new = place
                del self._found[name]
                return True
        return False

    def delete_unfinished(self, *, spared: int = 0) -> None:
        """Delete the unfinished backups that killed runs left behind, except the newest
        ``spared``."""
        names = [name for name, files in self._found.items() if MANIFEST not in files]
        for name in list(filter(self._is_own_unfinished, names))[spared:]:
            self._delete(name)

    def _is_own_unfinished(self, name: str) -> bool:
        """Return whether a folder holds an unfinished backup that this series may delete."""
        files = self._found[name]
        if not is_unfinished(files):
            # Its manifest is lost, or someone is copying the backup here.
            self._warn(f"{self._parent.child(name)} is left alone: it has no manifest")
            del self._found[name]
            return False
        if UNFINISHED not in files:
            # No file names the cluster, so delete the folder only if it has no foreign files.
            return all(map(_is_backup_file, files))
        try:
            description = read_document(self._parent.child(name), UNFINISHED, Unfinished)
        except _UNREADABLE:
            return False
        return (description.cluster_id, description.scope.identity) == self._identity

    def delete_old(self, checked: Chain, keep: int) -> None:
        """Delete each old backup for which at least ``keep`` newer backups exist that are intact
        and lack none of its kinds of content.

        ``checked`` is the new backup, whose last link the caller has already verified.
        """
        newest = _Finished(self.new, checked, self._warn)
        # The caller has verified the only link, so preset the property instead of reading it again.
        if len(checked.links) == 1:
            newest.is_undamaged = True
        kept = [newest]
        for name in [name for name, files in self._found.items() if MANIFEST in files]:
            if (old := self._finished(name)) is None:
                continue
            # The backups come newest first. `newer` has the kept ones that can replace `old`.
            newer = [
                each for each in kept if not (each.lacks(old) or each.precedes(old, checked.last))
            ]
            # The first condition avoids reading any backup while the series is still short.
            if len(newer) >= keep and sum(each.is_undamaged for each in newer) >= keep:
                if self._delete(name):
                    self.deleted.append(name)
                continue
            # Tell the user why more than ``keep`` backups remain.
            if len(kept) >= keep and (lacking := newest.lacks(old)):
                self._warn(
                    f"{old.place} is kept: the new backup lacks {', '.join(sorted(lacking))}"
                )
            kept.append(old)

    def _finished(self, name: str) -> _Finished | None:
        """Read a finished backup. Warn and return None if it is unreadable or of another series."""
        place = self._parent.child(name)
        try:
            chain = read_chain(place)
        except _UNREADABLE as error:
            self._warn(f"{place} is left alone: {_reason(error)}")
            return None
        manifest = chain.last.manifest
        if manifest.identity != self._identity:
            other = "cluster" if manifest.cluster_id != self._identity[0] else "bucket or prefix"
            self._warn(f"{place} is left alone: it is of another {other}; delete it by hand")
            return None
        return _Finished(place, chain, self._warn)

    def discard_new(self) -> None:
        """Delete the new backup's folder after a failure, because no later run will resume it."""
        try:
            _delete_files(self.new)
        except OSError as error:
            self._warn(f"{self.new} cannot be deleted: {_reason(error)}")

    def _delete(self, name: str) -> bool:
        """Delete a backup unless another run is using it, and return whether it was deleted."""
        place = self._parent.child(name)
        try:
            # If its files have changed since this run started, another run is using it.
            if place.sizes() != self._found[name]:
                return False
            with place.writing():
                lacks_manifest = MANIFEST not in self._found[name]
                if lacks_manifest and not _stop_writers(place, is_recent=name in self._recent):
                    return False
                _delete_files(place)
        except BackupError:  # Another command on this machine is writing to it.
            return False
        except OSError as error:
            self._warn(f"{place} cannot be deleted: {_reason(error)}")
            if MANIFEST in self._found.pop(name):
                self.not_deleted.append(name)
            return False
        del self._found[name]
        return True


def _is_backup_file(name: str) -> bool:
    patterns = (DATA, STATE, DONE, OLD_RESTORE_PROGRESS)
    return name in (MANIFEST, UNFINISHED, FINISHED) or any(p.fullmatch(name) for p in patterns)


def _stop_writers(place: BackupPlace, *, is_recent: bool) -> bool:
    """Stop any run that is writing an unfinished backup, by removing its claim file.

    Returns whether it is now certain that no run can finish the backup.

    A run that is about to finish stores a commit marker, and then checks its claim for the last
    time. So either that run finds its claim gone, or this function sees the marker when it lists
    the folder again. If the folder is not recent, a marker is ignored as the leftover of a killed
    run.
    """
    for name in filter(CLAIM.fullmatch, place.names()):
        place.remove(name)
    names = place.names()
    return MANIFEST not in names and not (is_recent and any(map(COMMIT_MARKER.fullmatch, names)))


def _delete_files(place: BackupPlace) -> None:
    """Delete the files of a backup, in an order that is safe to interrupt.

    Claim files are deleted first, which stops a paused writer. The files that identify the backup
    are deleted last, so that after an interruption the next run recognizes the remains and deletes
    them. The markers of increments outlast the data, so the remains never look like an intact,
    shorter chain.
    """
    for folder in sorted(filter(INCREMENT.fullmatch, place.folders())):
        _delete_files(place.child(folder))

    def order(name: str) -> tuple[bool, ...]:
        is_marker = bool(DONE.fullmatch(name))
        # False sorts first: claims and receipts, data, markers, unfinished.json, the manifest.
        return name == MANIFEST, name == UNFINISHED, is_marker, not STATE.fullmatch(name)

    for name in sorted(filter(_is_backup_file, place.names()), key=order):
        place.remove(name)
    place.remove_if_empty()


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)

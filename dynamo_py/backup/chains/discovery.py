"""Finds the backups in a folder, for ``restore --at``.

Operators rename, move and link backups, so a backup is recognized by its files. If its folder's
name is from ``backup --keep``, that name only adds evidence about the backup's age.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from dynamo_py.backup.chains.chain import INCREMENT, Chain, ChainLink, is_unfinished, read_chain
from dynamo_py.backup.format import DATA, MANIFEST, RUN_SUFFIX, SETTINGS, UNFINISHED, BackupError
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.reading import FileFault, read_manifest

NAME = re.compile(r"\d{4}-\d\d-\d\dT\d{6}Z-(\d{6,})-[0-9a-f]{4}")
"""Matches the name that ``backup --keep`` gives a folder. Its group is the serial number."""
NAME_TIME = "%Y-%m-%dT%H%M%SZ"
BACKUP_FILE = re.compile(
    rf"({re.escape(MANIFEST)}|records-0\d{{5}}{RUN_SUFFIX}\.jsonl|{INCREMENT.pattern})(\D.*)?"
)
"""Matches a backup's files with any suffix. The leading zero excludes names that contain a date."""
DEPTH_MAX = 3
"""Number of folder levels that are searched. This limit also ends cycles of symbolic links."""


class FoundBackup(NamedTuple):
    """A finished backup, which may be damaged."""

    name: str
    place: BackupPlace
    chain: Chain
    """Its usable states. There are none if the full backup's manifest is lost or damaged."""
    detached: Sequence[ChainLink] = ()
    """The increments after a lost manifest. They cannot be restored, but they show revocations."""

    @property
    def links(self) -> list[ChainLink]:
        """All states with a readable manifest, oldest first."""
        return [*self.chain.links, *self.detached]

    @property
    def serial(self) -> int | None:
        """The serial number in the folder's name, if there is one."""
        return int(found[1]) if (found := NAME.search(self.name)) else None

    @property
    def named_time(self) -> datetime | None:
        """The start time in the folder's name, if there is one."""
        if found := NAME.search(self.name):
            with suppress(ValueError):
                return datetime.strptime(found[0].rsplit("-", 2)[0], NAME_TIME).replace(tzinfo=UTC)
        return None


def read_backup(place: BackupPlace, name: str = "") -> FoundBackup:
    """Read the manifests of the backup in ``place``. Raises like `read_chain`."""
    chain = read_chain(place, tolerates_denial=True)
    return FoundBackup(name, place, chain, _detached(place, chain) if chain.fault else ())


def backups_in(place: BackupPlace, warn: Callable[[str], object]) -> list[FoundBackup]:
    """Return the backup in ``place``, or the finished backups in its subfolders.

    The best copy of a backup comes last: a complete copy, and if possible the original. Raises
    `BackupError` if there is no readable backup.
    """
    names = place.names()
    # `found` has the backups in the subfolders, each with its depth.
    found = [] if MANIFEST in names else list(_search(place, 1, warn))
    # If no subfolder has a usable state, ``place`` itself has to be the backup.
    if not any(backup.chain.links for _, backup in found):
        return [read_backup(place)]
    if evidence := _evidence(names):
        warn(f"{place} counts as a backup with a lost manifest, because it contains {evidence}")
        found.append((0, _without_manifest(place, "")))
    found.sort(key=_preference)
    backups = [backup for _, backup in found]
    # Several folders can hold the same state. The sort is stable, so it keeps the order above, but
    # moves the incomplete copies to the front.
    copies = Counter(link.digest for backup in backups for link in backup.chain.links)
    return sorted(backups, key=lambda backup: not _is_partial_copy(backup, copies))


def _preference(found: tuple[int, FoundBackup]) -> tuple[int, bool, int]:
    """Return a sort key that puts the likely original last: least nested, and not renamed."""
    depth, backup = found
    has_original_name = bool(NAME.fullmatch(backup.name))
    return -depth, has_original_name, backup.serial or 0


def _is_partial_copy(backup: FoundBackup, copies: Counter[str]) -> bool:
    """Return whether a file is missing or truncated in a state that another folder also has."""
    for link in backup.chain.links:
        if copies[link.digest] > 1:
            sizes = link.place.sizes()
            if any(sizes.get(file.name) != file.bytes for file in link.files):
                return True
    return False


def _search(
    parent: BackupPlace, depth: int, warn: Callable[[str], object]
) -> Iterator[tuple[int, FoundBackup]]:
    """Yield each backup below ``parent`` with its depth.

    A damaged backup or an unreadable folder is yielded too, without usable states, because it may
    hold a newer state than the one that the user is about to restore.
    """
    links = parent.linked_folders()
    for name in sorted({*parent.folders(), *links}):
        if name == "lost+found" or INCREMENT.fullmatch(name):
            continue
        if depth > DEPTH_MAX:
            warn(f"the subfolders of {parent} are nested too deeply to be searched for backups")
            return
        folder = parent.child(name)
        try:
            names = folder.names()
            problem = "its target is missing or empty" if name in links and not names else ""
        except OSError as error:
            names, problem = [], error.strerror or str(error)
        if problem:
            warn(f"{folder} cannot be used: {problem}")
            yield depth, FoundBackup(name, folder, _lost_chain())
            continue
        # A folder counts as a finished backup if its files or its name say so.
        if _evidence(names) or (NAME.search(name) and not is_unfinished(names)):
            yield depth, _read_or_warn(folder, name, warn)
        elif UNFINISHED in names:
            warn(f"{folder} cannot be used: this backup is unfinished")
        elif NAME.search(name):  # A run that is killed early leaves such a folder too.
            warn(f"{folder} has no data: any state and revocations that it had are ignored")
        yield from _search(folder, depth + 1, warn)


def _evidence(names: Sequence[str]) -> str:
    """Return one of a folder's entries that belongs to a finished backup, or an empty string."""
    if UNFINISHED in names and is_unfinished(names):
        return ""
    return min(filter(_shows_a_backup, names), default="")


def _shows_a_backup(name: str) -> bool:
    """Return whether a backup has such a file, which may since have been compressed or unpacked."""
    if name == SETTINGS:  # Many other programs have such a file.
        return False
    return bool(DATA.fullmatch(name) or BACKUP_FILE.fullmatch(name))


def _read_or_warn(folder: BackupPlace, name: str, warn: Callable[[str], object]) -> FoundBackup:
    try:
        return read_backup(folder, name)
    except (BackupError, PermissionError) as error:  # For example, an archived object.
        warn(f"{folder} cannot be used: {error}")
        return _without_manifest(folder, name)


def _without_manifest(folder: BackupPlace, name: str) -> FoundBackup:
    """Describe a backup whose full backup is unusable, with the increments that are readable."""
    chain = _lost_chain()
    links = _detached(folder, chain)
    with suppress(BackupError, PermissionError):  # The folder may be a copy of one increment.
        links.insert(0, ChainLink(1, folder, read_manifest(folder)))
    return FoundBackup(name, folder, chain, links)


def _lost_chain() -> Chain:
    return Chain([], FileFault(MANIFEST, "missing or unusable", {}))


def _detached(place: BackupPlace, chain: Chain) -> list[ChainLink]:
    """Return the increments in ``place`` that follow ``chain`` and have a readable manifest."""
    links = []
    for found in filter(None, map(INCREMENT.fullmatch, place.names())):
        number, folder = int(found[1]), place.child(found[0])
        if number >= len(chain.links):
            with suppress(BackupError, PermissionError):  # The chain's fault causes a warning.
                links.append(ChainLink(number, folder, read_manifest(folder)))
    return links

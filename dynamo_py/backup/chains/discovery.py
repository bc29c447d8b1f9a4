"""Finds the backups in a folder, for ``restore --at``.

Operators rename, move and link backups, so a backup is recognized by its files. If its folder's
name is from ``backup --keep``, that name only adds evidence about the backup's age.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from dynamo_py.backup.chains.chain import INCREMENT, Chain, ChainLink, read_chain
from dynamo_py.backup.format import MANIFEST, UNFINISHED, BackupError
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.reading import FileFault, read_manifest
from dynamo_py.backup.unfinished import DATA

NAME = re.compile(r"\d{4}-\d\d-\d\dT\d{6}Z-(\d{6,})-[0-9a-f]{4}")
"""Matches the name that ``backup --keep`` gives a folder. Its group is the serial number."""
NAME_TIME = "%Y-%m-%dT%H%M%SZ"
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
    chain = read_chain(place)
    return FoundBackup(name, place, chain, _detached(place, chain) if chain.fault else ())


def backups_in(place: BackupPlace, warn: Callable[[str], object]) -> list[FoundBackup]:
    """Return the backup in ``place``, or the finished backups in its subfolders.

    Originals come after their copies. Raises `BackupError` if there is no readable backup.
    """
    found = [] if MANIFEST in place.names() else list(_search(place, 1, warn))
    if not any(backup.chain.links for _, backup in found):
        return [read_backup(place)]
    found.sort(key=lambda each: (-each[0], bool(NAME.fullmatch(each[1].name)), each[1].serial or 0))
    return [backup for _, backup in found]


def _search(
    parent: BackupPlace, depth: int, warn: Callable[[str], object]
) -> Iterator[tuple[int, FoundBackup]]:
    """Yield each backup below ``parent`` with its depth."""
    links = parent.linked_folders()
    for name in sorted({*parent.folders(), *links} - {"lost+found"}):
        folder = parent.child(name)
        try:
            names = folder.names()
            problem = "its target is missing or empty" if name in links and not names else ""
        except OSError as error:
            names, problem = [], error.strerror or str(error)
        if problem:
            warn(f"{folder} cannot be used: {problem}")
            if NAME.search(name):
                yield depth, FoundBackup(name, folder, _lost_chain())
        elif UNFINISHED in names and MANIFEST not in names:
            warn(f"{folder} cannot be used: this backup is unfinished")
        elif any(
            each == MANIFEST or DATA.fullmatch(each) or INCREMENT.match(each) for each in names
        ):
            yield depth, _read_or_warn(folder, name, warn)
        elif depth < DEPTH_MAX:
            yield from _search(folder, depth + 1, warn)
        elif folder.folders() or folder.linked_folders():
            warn(f"the subfolders of {folder} are nested too deeply to be searched for backups")


def _read_or_warn(folder: BackupPlace, name: str, warn: Callable[[str], object]) -> FoundBackup:
    try:
        return read_backup(folder, name)
    except BackupError as error:
        warn(f"{folder} cannot be used: {error.message}")
        chain = _lost_chain()
        return FoundBackup(name, folder, chain, _detached(folder, chain))


def _lost_chain() -> Chain:
    return Chain([], FileFault(MANIFEST, "missing or unusable", {}))


def _detached(place: BackupPlace, chain: Chain) -> list[ChainLink]:
    links = []
    for found in filter(None, map(INCREMENT.fullmatch, place.names())):
        number, folder = int(found[1]), place.child(found[0])
        if number >= len(chain.links):
            with suppress(BackupError):  # The chain's fault already causes a warning.
                links.append(ChainLink(number, folder, read_manifest(folder)))
    return links

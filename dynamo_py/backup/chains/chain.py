"""Finds the links of a chain. Every backup is a chain, although most have only one link.

    manifest.json, ...        the full backup
    increment-000001/         a folder with the same kinds of files
    increment-000001.done     a marker that reveals the loss of that whole folder

An increment belongs to the chain as soon as its manifest exists. That manifest contains the digest
of the previous link, so an increment cannot be applied to another backup by mistake.

A *link* is the full backup or one of its increments.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from hashlib import sha256
from typing import NamedTuple

from dynamo_py.backup.format import (
    FINISHED,
    MANIFEST,
    UNFINISHED,
    BackupError,
    BackupFile,
    Manifest,
)
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.reading import FileFault, read_manifest
from dynamo_py.runtime.observability.shell import quoted

INCREMENT = re.compile(r"increment-(\d{6})")
DONE = re.compile(rf"{INCREMENT.pattern}\.done")


def folder_of(number: int) -> str:
    """Return the name of an increment's folder."""
    return f"increment-{number:06}"


def marker_of(number: int) -> str:
    """Return the name of the file that shows that an increment was finished."""
    return f"{folder_of(number)}.done"


class ChainLink(NamedTuple):
    """The full backup, which has number 0, or one increment."""

    number: int
    place: BackupPlace
    manifest: Manifest

    @property
    def files(self) -> list[BackupFile]:
        """The settings file and the records files."""
        return [self.manifest.settings, *self.manifest.records]

    @property
    def digest(self) -> str:
        """A hash that identifies this link's content, regardless of its format number."""
        manifest = self.manifest
        parts = [manifest.cluster_id, manifest.time, *(file.sha256 for file in self.files)]
        if manifest.increment is not None:
            parts.append(manifest.increment.previous)
        return sha256("\n".join(parts).encode()).hexdigest()

    def path_of(self, name: str) -> str:
        """Return the path of one of this link's files, relative to the chain's folder."""
        return f"{folder_of(self.number)}/{name}" if self.number else name

    def located(self, fault: FileFault) -> FileFault:
        """Return ``fault`` with a path that is relative to the chain's folder."""
        return fault._replace(file=self.path_of(fault.file))


class Chain(NamedTuple):
    """A full backup and its increments, which together hold the state at the last link's time."""

    links: list[ChainLink]
    fault: FileFault | None = None
    """The reason why the increment after the last link cannot be used, if there is one."""
    has_unfinished: bool = False
    """Whether another increment has been started but not finished."""

    @property
    def last(self) -> ChainLink:
        """The newest link, whose settings apply."""
        return self.links[-1]

    @property
    def buckets(self) -> list[str]:
        """The buckets that have keys in any link. A later link may have deleted those keys."""
        return sorted({bucket for link in self.links for bucket in link.manifest.keys})

    def files(self) -> Iterator[tuple[ChainLink, BackupFile]]:
        """Yield every file that a manifest lists, with its link."""
        return ((link, file) for link in self.links for file in link.files)


def read_chain(place: BackupPlace, *, tolerates_denial: bool = False) -> Chain:
    """Read the manifests of a backup, up to the first increment that is missing or damaged.

    Raises `BackupError` if ``place`` has no finished full backup with a readable manifest. If
    access to an increment is denied, it raises `PermissionError`, unless it ``tolerates_denial``.
    """
    links = [ChainLink(0, place, read_manifest(place))]
    if links[0].manifest.increment is not None:
        raise BackupError(
            f"{place} is only an increment: name the folder above it, and choose a state with"
            f" `restore --at {quoted(links[0].manifest.time)}`"
        )
    try:
        names = place.names()
    except OSError, BackupError:
        if links[0].manifest.is_chained:
            raise
        names = []  # A plain backup can be read without the permission to list its folder.
    # An increment is started once its folder exists, and finished once its `.done` marker does.
    started = _highest_number(INCREMENT, names)
    finished = _highest_number(DONE, names)
    for number in range(1, max(started, finished) + 1):
        folder = place.child(folder_of(number))
        path = f"{folder_of(number)}/{MANIFEST}"
        try:
            # Only the newest increment can be unfinished. Any other without a manifest is damaged.
            is_last_without_marker = number == started and number > finished
            if is_last_without_marker and is_unfinished(folder.names()):
                return Chain(links, has_unfinished=True)
            links.append(_next_link(links[-1], folder))
        except PermissionError as error:
            if not tolerates_denial:
                raise
            return Chain(links, FileFault(path, f"unreadable ({error.strerror or error})", {}))
        except BackupError as error:
            what = f"unusable ({error.message})" if MANIFEST in folder.names() else "missing"
            return Chain(links, FileFault(path, what, {}))
    return Chain(links)


def _highest_number(pattern: re.Pattern[str], names: Collection[str]) -> int:
    """Return the highest increment number in the names that match ``pattern``, or 0."""
    return max((int(match[1]) for match in map(pattern.fullmatch, names) if match), default=0)


def is_unfinished(names: Collection[str]) -> bool:
    """Given a folder's entries, return whether its manifest has yet to be written."""
    # Signs of completion come first, because a store that forbids deleting keeps `unfinished.json`.
    if MANIFEST in names or FINISHED in names or any(map(INCREMENT.match, names)):
        return False
    # Data files without `unfinished.json` mean a finished backup that has lost its manifest.
    has_data = any(name.startswith(("records", "settings")) for name in names)
    return UNFINISHED in names or not has_data


def _next_link(previous: ChainLink, folder: BackupPlace) -> ChainLink:
    """Read the increment in ``folder``. Raises `BackupError` unless it follows ``previous``."""
    manifest = read_manifest(folder)
    if (
        manifest.increment is None
        or manifest.increment.previous != previous.digest
        or manifest.scope != previous.manifest.scope
    ):
        raise BackupError("it continues another backup")
    return ChainLink(previous.number + 1, folder, manifest)

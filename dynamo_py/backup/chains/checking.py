"""Looks for damage in a chain: thoroughly for ``--check``, and quickly before an increment."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random
from typing import NamedTuple

from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.format import BackupFile
from dynamo_py.backup.places import Folder, is_intact
from dynamo_py.backup.reading import DamagedBackupFile, FileFault, settings_of

HASHING_THREADS = 4
"""Number of local files whose checksums are computed concurrently."""
SAMPLE_BYTES, SAMPLE_FILES_MAX = 32 * 1024 * 1024, 32
"""The quick check of a remote chain stops after it has downloaded this many bytes or files."""


class CheckedChain(NamedTuple):
    """The result of `check_chain`."""

    faults: list[FileFault]
    keys: dict[str, int]
    """The number of keys in the last state, by bucket."""


def check_chain(chain: Chain, on_progress: Callable[[int, int], object]) -> CheckedChain:
    """Read every row of every link. ``on_progress`` receives the files done and their total."""
    faults = [chain.fault] if chain.fault else []
    keys: Counter[str] = Counter()
    # `MergedChain` needs the newest link first.
    files = [(link, file) for link in reversed(chain.links) for file in link.files]
    with closing(MergedChain(chain)) as merged:
        for done, (link, file) in enumerate(files, 1):
            try:
                if file is link.manifest.settings:
                    settings_of(link.place, link.manifest)
                else:
                    keys.update(row.bucket for row in merged.rows(link, file))
            except DamagedBackupFile as error:
                faults.append(link.located(error.fault))
            on_progress(done, len(files))
    return CheckedChain(faults, dict(sorted(keys.items())))


def first_fault(chain: Chain) -> FileFault | None:
    """Compare the sizes and checksums of the files with the manifests, without decoding any row.

    At a URL, only a sample of the checksums is verified, because every increment would otherwise
    download the whole backup. Each increment draws another sample.
    """
    if chain.fault:
        return chain.fault
    for link in chain.links:
        sizes = link.place.sizes()
        for file in link.files:
            if file.name not in sizes:
                return FileFault(link.path_of(file.name), "missing", file.keys)
            # A symbolic link is listed with its own size, so a wrong size alone proves no damage.
            if sizes[file.name] != file.bytes and not is_intact(link.place, file):
                return FileFault(link.path_of(file.name), "damaged", file.keys)
    # A remote store allows only one thread at a time.
    is_local = isinstance(chain.last.place, Folder)
    with ThreadPoolExecutor(HASHING_THREADS if is_local else 1) as threads:
        faults = threads.map(_checksum_fault, chain.files() if is_local else _sample(chain))
        return next(filter(None, faults), None)


def _checksum_fault(found: tuple[ChainLink, BackupFile]) -> FileFault | None:
    link, file = found
    if is_intact(link.place, file):
        return None
    return FileFault(link.path_of(file.name), "damaged", file.keys)


def _sample(chain: Chain) -> list[tuple[ChainLink, BackupFile]]:
    """Choose files at random, up to the limits. The last link is the seed, so each increment checks
    other files."""
    files = list(chain.files())
    sample = Random(chain.last.digest).sample(files, min(len(files), SAMPLE_FILES_MAX))
    while sum(file.bytes for _, file in sample[:-1]) >= SAMPLE_BYTES:
        sample.pop()
    return sample

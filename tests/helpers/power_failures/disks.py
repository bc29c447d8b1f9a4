"""Disks with ext4, which are mounted at disk0, disk1, … in the working directory."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from power_failures.recording import Event, VolatileCache, read_events

DISK_SIZE = "512M"
RECORD = Path("record")


def run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


class Disks:
    """Disks that lose their power at the same moment."""

    def __init__(self, count: int) -> None:
        self._numbers = range(count)
        for folder in ("durable", "live", "fuse", "crashed"):
            Path(folder).mkdir()
        for number in self._numbers:
            Path(f"disk{number}").mkdir()
            eager = "-Elazy_itable_init=0,lazy_journal_init=0"
            run("mkfs.ext4", "-qF", "-b4096", eager, f"durable/{number}", DISK_SIZE)
            run("cp", "--sparse=always", f"durable/{number}", "live")

    @contextmanager
    def _mounted(self, folder: str) -> Iterator[None]:
        with ExitStack() as mounts:
            for number in self._numbers:
                # The kernel frees the loop device with the mount. Without noauto_da_alloc, ext4
                # would hide a missing sync before a rename.
                options = "-oloop,noauto_da_alloc"
                run("mount", "-text4", options, f"{folder}/{number}", f"disk{number}")
                mounts.callback(run, "umount", f"disk{number}")
            yield

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Mount the empty disks, and record their writes and flushes."""
        images = [f"live/{number}" for number in self._numbers]
        command = [sys.executable, "-m", "power_failures.fuse", "fuse", RECORD, *images]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout.readline(), "the FUSE server did not start"
                with self._mounted("fuse"):
                    yield
            finally:
                server.kill()

    def position(self) -> int:
        """Return the position of the next event."""
        return RECORD.stat().st_size

    def events(self) -> Iterator[Event]:
        return read_events(RECORD)

    def failures(self, positions: Collection[int], chance: random.Random) -> Iterator[int]:
        """Yield each position, with the disks mounted as after a failure just before its event."""
        with ExitStack() as files:
            images = [files.enter_context(open(f"durable/{n}", "r+b")) for n in self._numbers]
            caches = [VolatileCache(image) for image in images]
            for event in self.events():
                if event.position in positions:
                    for number, cache in enumerate(caches):
                        run("cp", "--remove-destination", f"durable/{number}", "crashed")
                        with open(f"crashed/{number}", "r+b") as image:
                            cache.write_some(image, chance)
                    with self._mounted("crashed"):
                        yield event.position
                caches[event.disk].replay(event)

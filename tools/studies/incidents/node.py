"""Runs `dyn-cli` in a process whose disk and clock the study can disturb at any time.

The first argument is the study's process id. The second is a file with the current `FAULTS`, or is
empty for an ordinary node. The faults replace Python's functions, so they reach the commit log and
the node's clock, but neither SQLite's own syncs nor OpenSSL's clock.
"""

from __future__ import annotations

import mmap
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from struct import Struct

FAULTS = Struct("dd")
"""The delay of each sync, which may be infinite, and the clock's offset, both in seconds."""
POLL_S = 0.05


def _install_faults(path: Path, study: int) -> None:
    """Patch this process's syncs and wall clock to follow the `FAULTS` in the file ``path``.

    The file is mapped into memory, so the study's changes apply immediately. ``study`` is the
    study's process id.
    """
    with path.open("rb") as file:
        faults = mmap.mmap(file.fileno(), FAULTS.size, access=mmap.ACCESS_READ)
    true_time_ns = time.time_ns

    def sync_delay_s() -> float:
        return float(FAULTS.unpack(faults)[0])

    def clock_offset_s() -> float:
        return float(FAULTS.unpack(faults)[1])

    def delayed(sync: Callable[[int], None]) -> Callable[[int], None]:
        def call(file: int) -> None:
            started_s = time.monotonic()
            # The delay ends with the study, because a hung sync would keep the node from stopping.
            while time.monotonic() - started_s < sync_delay_s() and os.getppid() == study:
                time.sleep(POLL_S)
            sync(file)

        return call

    sys.modules["caio"] = None  # type: ignore[assignment]  # io_uring would bypass the delay.
    # Not every platform has both functions.
    for name in {"fsync", "fdatasync"} & vars(os).keys():
        setattr(os, name, delayed(getattr(os, name)))
    time.time_ns = lambda: true_time_ns() + int(clock_offset_s() * 1e9)
    time.time = lambda: time.time_ns() / 1e9


def _run(study: int, faults: str) -> None:
    """Run `dyn-cli`, with the faults in the file ``faults`` if given, until the study exits."""
    if faults:
        _install_faults(Path(faults), study)
    # Imported only now, so that no module keeps a reference to an original function.
    from dyn_cli.__main__ import main
    from dynamo_py.runtime.parent_exit import terminate_with_parent

    if terminate_with_parent(study):
        main()


if __name__ == "__main__":
    _run(int(sys.argv.pop(1)), sys.argv.pop(1))

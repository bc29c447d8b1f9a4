"""Splits a process's memory by allocator, to tell growing data from a fragmented heap.

This needs CPython and glibc.
"""

from __future__ import annotations

import _sqlite3
import ctypes
import json
import os
import re
import time
from pathlib import Path
from typing import NamedTuple

import trio

INTERVAL_S = 3.0
REPORT_BYTES_MAX = 16 * 1024
THREAD_HEAP_ALIGNMENT = 64 * 1024 * 1024
"""glibc gives further threads their own heaps, which start at multiples of this address."""
_MAPPING = re.compile(r"([0-9a-f]+)-[0-9a-f]+ ")
_IN_BLOCKS = re.compile(rb"# bytes in allocated blocks += +([\d,]+)")
_IN_ARENAS = re.compile(rb"bytes/arena += +([\d,]+)")
_RESIDENT_KIB = re.compile(r"RssAnon:\s+(\d+)")


class HeapUse(NamedTuple):
    """A process's memory at one moment, in bytes."""

    at_s: float
    """The system's monotonic time."""
    resident: int
    """Resident anonymous memory."""
    small_objects: int
    """Python objects of up to 512 bytes."""
    arenas: int
    """The memory from which Python allocates small objects."""
    sqlite: int
    other_blocks: int
    """All other blocks from ``malloc``, such as large Python objects and OpenSSL's buffers."""
    heap_blocks: int
    """The blocks in the heaps of ``malloc``. Very large blocks have their own pages instead."""
    main_heap: int
    """The resident memory of the main thread's heap."""
    thread_heaps: int
    """The resident memory of the other threads' heaps."""

    def parts(self) -> dict[str, int]:
        """Return parts that add up to `resident`."""
        known = {
            "small objects": self.small_objects,
            "gaps between them": self.arenas - self.small_objects,
            "SQLite": self.sqlite,
            "other blocks": self.other_blocks,
            "gaps between blocks": self.main_heap + self.thread_heaps - self.heap_blocks,
        }
        return {**known, "rest": self.resident - sum(known.values())}


class _MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            *("arena", "ordblks", "smblks", "hblks", "hblkhd"),
            *("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost"),
        )
    )


class HeapMeter:
    """Asks the allocators of this process for their statistics."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.mallinfo2.restype = _MallocInfo
        self._libc.fmemopen.restype = ctypes.c_void_p
        self._sqlite_bytes = ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_memory_used
        self._sqlite_bytes.restype = ctypes.c_int64
        self._report = ctypes.create_string_buffer(REPORT_BYTES_MAX)

    def measure(self) -> HeapUse:
        """Return the current use of memory."""
        report, blocks, sqlite = self._python_report(), self._libc.mallinfo2(), self._sqlite_bytes()
        small_objects, arenas = (
            int(pattern.findall(report)[0].replace(b",", b""))
            for pattern in (_IN_BLOCKS, _IN_ARENAS)
        )
        (resident_kib,) = _RESIDENT_KIB.findall(Path(f"/proc/{os.getpid()}/status").read_text())
        other = blocks.uordblks + blocks.hblkhd - sqlite
        resident = int(resident_kib) * 1024
        heaps = blocks.uordblks, *_resident_heaps()
        return HeapUse(time.monotonic(), resident, small_objects, arenas, sqlite, other, *heaps)

    def _python_report(self) -> bytes:
        # `sys._debugmallocstats` would print the same report into the node's log.
        file = ctypes.c_void_p(self._libc.fmemopen(self._report, REPORT_BYTES_MAX, b"w"))
        ctypes.pythonapi["_PyObject_DebugMallocStats"](file)
        self._libc.fclose(file)
        return self._report.value


def _resident_heaps() -> tuple[int, int]:
    """Return the resident bytes of the main thread's heap, and of all other heaps."""
    main = threads = 0
    is_main = is_of_thread = False
    with Path("/proc/self/smaps").open() as lines:  # Reading it whole would disturb the heap.
        for line in lines:
            if line.startswith("Anonymous:"):
                size = int(line.split()[1]) * 1024
                main += size * is_main
                threads += size * is_of_thread
            elif mapping := _MAPPING.match(line):
                is_main = line.endswith("[heap]\n")
                is_of_thread = not is_main and int(mapping[1], 16) % THREAD_HEAP_ALIGNMENT == 0
    return main, threads


async def record_heap(path: Path) -> None:
    """Append a `HeapUse` to the file ``path`` every `INTERVAL_S`, until cancelled."""
    meter = HeapMeter()
    while True:
        await trio.sleep(INTERVAL_S)
        _append(path, meter.measure())


def _append(path: Path, use: HeapUse) -> None:
    with path.open("a") as file:
        file.write(json.dumps(use) + "\n")


def read_heap(path: Path) -> list[HeapUse]:
    """Return the complete lines that `record_heap` has written."""
    *lines, _unfinished = path.read_text().split("\n")
    return [HeapUse(*json.loads(line)) for line in lines]

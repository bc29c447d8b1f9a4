"""Keeps garbage collection pauses short, and returns freed memory to the operating system.

Requests create no reference cycles, so an object that survives one collection hardly ever needs the
collector later. Python's default schedule would repeatedly scan caches of millions of objects,
pause for tenths of a second each time, and find nothing. With this module, each object is scanned
only once, while it is new, and preferably when the event loop has little to do.

Free-threaded Python has no generations. There, every collection and every `gc.freeze` walks the
whole heap, so this module leaves Python's own schedule in place.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

HAS_GENERATIONS = "t" not in sys.abiflags
"""Whether the collector can scan new objects alone. This depends on the build, not on whether an
extension module has enabled the GIL again."""
NEW_OBJECTS = 4000
"""Python starts a collection when allocations exceed deallocations by this many objects."""
NEW_S = 0.05
"""Minimum time from the end of one of the event loop's own collections to the next.

`NEW_OBJECTS` alone is not enough, because each overwrite also frees an old object, so Python's
count does not rise. New objects would pile up, and scanning 60,000 of them takes 25 ms.
"""
FEW_OBJECTS = 1000
"""The event loop prefers to collect when there are fewer new objects than this, which means that
few requests are in flight. Scanning the objects of running requests is wasted, because they are
still in use."""
NEW_MAX_S = 0.25
"""Maximum time that the event loop postpones a collection while many requests are in flight."""
FULL_INTERVAL_S = 3600.0
"""Maximum time between two full collections."""
GROWTH_FACTOR_MAX = 1.25
"""A full collection is due earlier if the number of allocated objects has grown by this factor."""

LARGE_BLOCK_BYTES = 1024 * 1024
"""Allocations of at least this size get their own pages, which return to the system when freed."""
KEPT_BYTES = 16 * 1024 * 1024
"""Maximum amount of free memory that the C library keeps at the end of its heap. With a lower
value, it would constantly release memory and request it again."""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # From glibc's malloc.h.


def collect_young_objects_only() -> None:
    """Configure the garbage collector to scan each object only once, while it is new."""
    if not HAS_GENERATIONS:
        return
    # Frozen objects are never scanned again. The two thresholds of 1000 make collections of the
    # older generations rare.
    gc.freeze()
    gc.set_threshold(NEW_OBJECTS, 1000, 1000)
    if _freeze_survivors not in gc.callbacks:
        gc.callbacks.append(_freeze_survivors)


@contextmanager
def collecting_young_objects_only() -> Iterator[None]:
    """Apply `collect_young_objects_only` within the block, and then restore the previous
    settings."""
    was_enabled = _freeze_survivors in gc.callbacks  # True in a node's own process.
    thresholds = gc.get_threshold()
    collect_young_objects_only()
    try:
        yield
    finally:
        if HAS_GENERATIONS and not was_enabled:
            gc.callbacks.remove(_freeze_survivors)
            gc.set_threshold(*thresholds)
            gc.unfreeze()


def _freeze_survivors(phase: str, info: dict[str, int]) -> None:
    """After a collection, exclude the surviving objects from all later collections."""
    if phase == "stop":
        gc.freeze()


class NewObjects:
    """Runs garbage collections of new objects at moments when the event loop has little to do."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._collected_s = 0.0

    def collect_if_due(self) -> None:
        """Collect new objects if `NEW_S` has passed. Under load, postpone it up to `NEW_MAX_S`."""
        elapsed_s = self._monotonic() - self._collected_s
        if elapsed_s < NEW_S:
            return
        # Generation 0 holds the new objects. Many of them mean that many requests are in flight.
        new_objects = gc.get_count()[0]
        if new_objects < FEW_OBJECTS or elapsed_s >= NEW_MAX_S:
            gc.collect(0)
            # Count from the end, so that a slow collection does not make the next one due.
            self._collected_s = self._monotonic()


class OldObjects:
    """Decides when a full collection is due, to free the cycles that outlived their first scan.

    Such garbage comes from connections and errors, at a rate that clients determine. A fixed
    interval alone would therefore not bound it.
    """

    def __init__(self, monotonic: Callable[[], float], count_blocks: Callable[[], int]) -> None:
        self._monotonic = monotonic
        self._count_blocks = count_blocks
        self._collected_s = monotonic()
        self._live_blocks = count_blocks()
        """The number of allocated blocks after the last full collection."""

    def collect_if_due(self) -> None:
        """Collect if the heap has grown by `GROWTH_FACTOR_MAX`, or after `FULL_INTERVAL_S`."""
        blocks = self._count_blocks()
        is_overdue = self._monotonic() >= self._collected_s + FULL_INTERVAL_S
        if is_overdue or blocks > self._live_blocks * GROWTH_FACTOR_MAX:
            collect_all()
            self._collected_s = self._monotonic()
            self._live_blocks = self._count_blocks()


def collect_all() -> None:
    """Run a full garbage collection over all objects. This takes 0.1 s or more."""
    gc.unfreeze()
    gc.collect()


def release_large_blocks() -> None:
    """Make the C library return large blocks to the operating system as soon as they are freed.

    By default, glibc does so only until the first large block is freed. It then allocates blocks of
    that size on the heap, among small blocks. That fragments the heap, because each freed large
    block leaves a gap that a small block soon splits.
    """
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # Only glibc has it.
    if set_option is not None:
        set_option(_M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)
        set_option(_M_TRIM_THRESHOLD, KEPT_BYTES)


def share_one_heap() -> None:
    """Make all threads that start from now on allocate from the main thread's heap.

    By default, glibc gives each thread a heap of its own, whose end `release_free_memory` cannot
    return. Each heap would therefore stay as large as it has ever been, with up to `KEPT_BYTES`
    unused.
    """
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # Only glibc has it.
    if set_option is not None:
        set_option(_M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Return the C library's unused memory to the operating system. This takes 0.2 ms per MB."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # Only glibc has it.
    if trim is not None:
        trim(0)

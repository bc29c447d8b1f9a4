"""Garbage collection in short pauses, and memory that goes back to the system.

Requests make no reference cycles, so an object that survives one collection is hardly ever garbage
later. Python's own schedule would look at caches of millions of objects again and again, for tenths
of a second each, and find nothing. Here each object is looked at once, while it is new, and at a
moment when the event loop has little to do.
"""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager

NEW_OBJECTS = 4000
"""Python collects new objects when this many more were made than freed."""
NEW_S = 0.05
"""How long new objects gather before an event loop collects them itself. The count above does not
rise with overwrites, each of which frees an old object: 60,000 new ones once took 25 ms."""
FEW_OBJECTS = 1000
"""With fewer new objects than this, hardly any request is in flight. Objects of requests in flight
are no garbage yet, and looking at them would be wasted."""
NEW_MAX_S = 0.25
"""How long an event loop waits for such a moment."""

LARGE_BLOCK_BYTES = 1024 * 1024
"""Blocks of this size or more get pages of their own, which return to the system when freed."""
KEPT_BYTES = 16 * 1024 * 1024
"""How much free memory the C library may keep at the end of its heap. With less it would return
memory and ask for it again all the time."""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # Of glibc's malloc.h.


def collect_young_objects_only() -> None:
    """From now on have the collector look at each object once, while it is new."""
    gc.freeze()
    gc.set_threshold(NEW_OBJECTS, 1000, 1000)
    if _freeze_survivors not in gc.callbacks:
        gc.callbacks.append(_freeze_survivors)


@contextmanager
def collecting_young_objects_only() -> Iterator[None]:
    """Collect young objects only. Afterwards the collector works as before."""
    is_lasting = _freeze_survivors in gc.callbacks  # As in a node's own process.
    thresholds = gc.get_threshold()
    collect_young_objects_only()
    try:
        yield
    finally:
        if not is_lasting:
            gc.callbacks.remove(_freeze_survivors)
            gc.set_threshold(*thresholds)
            gc.unfreeze()


def _freeze_survivors(phase: str, info: dict[str, int]) -> None:
    """After a collection take the objects that survived out of all later ones."""
    if phase == "stop":
        gc.freeze()


class NewObjects:
    """Collects new objects at moments at which an event loop has little to do."""

    def __init__(self) -> None:
        self._collected_s = 0.0

    def collect_if_due(self, now_s: float) -> None:
        """Collect them if enough may have gathered, and not while many are in use."""
        gathered_s = now_s - self._collected_s
        if gathered_s >= NEW_S and (gc.get_count()[0] < FEW_OBJECTS or gathered_s >= NEW_MAX_S):
            gc.collect(0)
            self._collected_s = now_s


def collect_all() -> None:
    """Look at all objects, which takes a tenth of a second and more."""
    gc.unfreeze()
    gc.collect()


def give_back_large_blocks() -> None:
    """Have the C library return large blocks to the system as soon as they are freed.

    glibc does so by default, until the first of them is freed. Later ones of that size it places
    among small blocks. Each leaves a gap there, and soon a small block takes a part of it.
    """
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # Only glibc has it.
    if set_option is not None:
        set_option(_M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)
        set_option(_M_TRIM_THRESHOLD, KEPT_BYTES)


def give_back_free_memory() -> None:
    """Return the freed memory that the C library keeps. Takes 0.2 ms for a MB."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # Only glibc has it.
    if trim is not None:
        trim(0)

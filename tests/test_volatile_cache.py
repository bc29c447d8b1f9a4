"""The model of a disk on which the system test of power failures relies."""

from __future__ import annotations

import io
import random

from power_failures.recording import BLOCK_BYTES, Event, VolatileCache


def test_a_failure_keeps_the_flushed_blocks_and_any_subset_of_the_others():
    cache = VolatileCache(durable := io.BytesIO())
    for data in (b"a" * 3 * BLOCK_BYTES, b"", b"b" * 2 * BLOCK_BYTES):
        cache.replay(Event(position=0, time_us=0, disk=0, offset=0, data=data))
    found = set()
    for seed in range(100):
        cache.write_some(image := io.BytesIO(durable.getvalue()), random.Random(seed))
        found.add(image.getvalue()[::BLOCK_BYTES])
    assert found == {b"aaa", b"aba", b"baa", b"bba"}

"""The collector looks at new objects only, once, and after replies. Free memory goes back."""

from __future__ import annotations

import gc
import platform
import subprocess
import sys

import pytest

from dynamo_py.runtime.loop import garbage
from dynamo_py.runtime.loop.event_loop import event_loop, run_alone

pytestmark = pytest.mark.slow

with_generations = pytest.mark.skipif(not garbage.HAS_GENERATIONS, reason="free-threaded Python")


def run(body: str) -> None:
    """Run ``body`` in a process of its own, since the collector's settings last."""
    lines = "\n    ".join(body.splitlines())
    script = f"""
import gc, weakref
import trio
from dynamo_py.runtime.loop.garbage import NEW_MAX_S, NEW_OBJECTS
from dynamo_py.runtime.loop.event_loop import current_phases, event_loop, run_alone

async def main():
    {lines}

run_alone(main)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@with_generations
def test_survivors_are_not_looked_at_again_and_new_cycles_are_freed():
    run("""
kept = [[] for _ in range(3 * NEW_OBJECTS)]
looked_at = {id(one) for one in gc.get_objects()}  # Without frozen objects.
assert gc.get_freeze_count() > NEW_OBJECTS
assert sum(id(one) in looked_at for one in kept) <= NEW_OBJECTS

class Ring:
    pass

ring = Ring()
ring.itself = ring
freed = []
weakref.finalize(ring, freed.append, True)
del ring
more = [[] for _ in range(2 * NEW_OBJECTS)]
assert freed
""")


@with_generations
def test_overwrites_do_not_let_new_objects_pile_up():
    """Each overwrite frees as many objects as it makes, so Python itself would never collect."""
    run("""
rows = {number: [] for number in range(5 * NEW_OBJECTS)}
await trio.sleep(NEW_MAX_S * 1.1)
for number in rows:
    rows[number] = []
    if not number % NEW_OBJECTS:
        await trio.sleep(NEW_MAX_S * 1.1)
assert len(gc.get_objects()) < 2 * NEW_OBJECTS, len(gc.get_objects())
""")


@with_generations
def test_replies_are_sent_before_a_collection():
    run("""
events = []
gc.callbacks.append(lambda phase, info: events.append(phase))
while "start" not in events:
    events.clear()
    current_phases().send_later(lambda: events.append("sent"))
    await trio.sleep(0)
assert events == ["sent", "start", "stop"], events
""")


@with_generations
def test_the_collector_works_as_before_after_a_run():
    script = """
import gc
import platform
import platform
import subprocess
import sys
from dynamo_py.runtime.loop.event_loop import run_alone

async def main(error):
    assert gc.callbacks
    if error:
        raise error

def state():
    return gc.get_threshold(), gc.get_freeze_count(), len(gc.callbacks)

before = state()
run_alone(main, None)
assert state() == before, state()
try:
    run_alone(main, ZeroDivisionError())
except ZeroDivisionError:
    assert state() == before, state()
else:
    raise AssertionError
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_a_collector_without_generations_keeps_the_schedule_of_python(monkeypatch):
    def state():
        return gc.get_threshold(), gc.get_freeze_count(), list(gc.callbacks)

    async def main():
        garbage.collect_young_objects_only()
        return state(), event_loop().new_objects

    monkeypatch.setattr(garbage, "HAS_GENERATIONS", False)
    monkeypatch.setattr("dynamo_py.runtime.loop.event_loop.HAS_GENERATIONS", False)
    before = state()
    assert run_alone(main) == (before, None)
    assert state() == before


def test_a_slow_collection_does_not_make_the_next_one_due(monkeypatch):
    times_s = [100.0]
    monkeypatch.setattr(gc, "collect", lambda generation: times_s.append(times_s[-1] + 1))
    new_objects = garbage.NewObjects(lambda: times_s[-1])
    for _ in range(3):
        new_objects.collect_if_due()
    assert times_s == [100.0, 101.0]


@pytest.mark.parametrize(("garbage_per_minute", "collections"), [(0, 2), (100, 40), (10_000, 120)])
def test_old_garbage_is_bounded_at_any_rate(monkeypatch, garbage_per_minute, collections):
    minute, blocks, collected = 0, 1000, []

    def collect_all():
        nonlocal blocks
        collected.append(minute)
        blocks = 1000

    monkeypatch.setattr(garbage, "collect_all", collect_all)
    old_objects = garbage.OldObjects(lambda: 60 * minute, lambda: blocks)
    while minute < 120:
        minute += 1
        blocks += garbage_per_minute
        old_objects.collect_if_due()
        assert blocks <= 1250
    assert len(collected) == collections


def test_a_heap_that_has_grown_for_good_is_collected_only_once(monkeypatch):
    blocks, collected = [1000], []
    monkeypatch.setattr(garbage, "collect_all", lambda: collected.append(True))
    old_objects = garbage.OldObjects(lambda: 0, lambda: blocks[-1])
    blocks.append(5000)
    for _ in range(3):
        old_objects.collect_if_due()
    assert collected == [True]


MEASURING = """
import dynamo_py.runtime.loop.garbage as garbage

def held_mb():
    lines = open("/proc/self/status").read().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) // 1024
"""

LARGE_VALUES_COME_AND_GO = """
def small_ones(large_bytes):
    both = [(bytes([n]) * large_bytes, bytes([n]) * 200_000) for n in range(100)]
    return [small for _, small in both]

garbage.release_large_blocks()
bytes([1]) * 20_000_000  # Else glibc puts large blocks among the small ones from now on.
before = held_mb()
kept = small_ones(4_000_000)
at_once = held_mb()
kept += small_ones(900_000)
later = held_mb()
garbage.release_free_memory()
print(at_once - before, later - held_mb())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can give it back")
def test_memory_that_large_values_have_used_goes_back_to_the_system():
    command = [sys.executable, "-c", MEASURING + LARGE_VALUES_COME_AND_GO]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    more_mb, given_back_mb = map(int, printed.split())
    assert more_mb < 30, "400 MB of large blocks have come and gone"
    assert given_back_mb > 60


THREADS_COME_AND_GO = """
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

def use_12_mb(_):
    blocks = [bytes([n]) * 50_000 for n in range(240)]
    barrier.wait()

garbage.release_large_blocks()
garbage.share_one_heap()
before, barrier = held_mb(), Barrier(4)
list(ThreadPoolExecutor(4).map(use_12_mb, range(4)))
garbage.release_free_memory()
print(held_mb() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can give it back")
def test_memory_that_other_threads_have_used_goes_back_to_the_system():
    command = [sys.executable, "-c", MEASURING + THREADS_COME_AND_GO]
    assert int(subprocess.check_output(command)) < 5

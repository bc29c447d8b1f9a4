"""The soak test's measurements, and its rules for what counts as growth."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import msgspec
import pytest

from dyn_cli.framework.failures import Failed
from studies.soak import bounds
from studies.soak.census import count_objects
from studies.soak.heap import HeapMeter, HeapUse
from studies.soak.usage import Sample, growth_by_part, growths, objectives


def samples(*, leak_mb=0.0, more_files=0):
    return [
        Sample(step / 100, 100 + leak_mb * step / 100, 40 + more_files * (step > 75), 3)
        for step in range(101)
    ]


def verdicts(*processes, grown=(), disk=1.5):
    named = {str(number): each for number, each in enumerate(processes)}
    return [each.is_met for each in objectives(named, grown, disk_factor=disk)]


def leaks(counts):
    censuses = [{"things": count} if count else {} for count in counts]
    return [each for each in growths("n1", censuses) if each.is_leak]


def test_the_process_that_grows_most_counts():
    assert verdicts(samples(), samples(leak_mb=3)) == [True] * 5
    assert verdicts(samples(), samples(leak_mb=5)) == [False, True, True, True, True]
    assert verdicts(samples(more_files=9), samples()) == [True, False, True, True, True]
    assert verdicts(samples(), grown=leaks(range(0, 400, 10)), disk=2.1) == [True] * 3 + [False] * 2


def test_a_process_that_has_exited_early_gives_no_result():
    with pytest.raises(Failed):
        verdicts(samples()[:60])


def test_a_count_that_keeps_rising_is_a_leak_even_if_it_starts_late():
    assert leaks(range(0, 80, 2))
    assert leaks([0] * 30 + [50] * 10)


def test_a_full_cache_and_work_in_progress_are_no_leaks():
    assert not leaks([min(100 * step, 1000) for step in range(40)])
    assert not leaks([100] * 37 + [5000] * 3)


def test_the_bounds_that_are_shrunk_exist():
    for module, constants in bounds.CONSTANTS.items():
        source = Path(find_spec(module).origin).read_text()
        assert ast.dump(bounds.with_constants(source, constants)) != ast.dump(ast.parse(source))


def test_a_shrunk_bound_reaches_default_arguments():
    source = "SIZE_MAX: int = 100\ndef size(at_most=SIZE_MAX): return at_most"
    names = {}
    exec(compile(bounds.with_constants(source, {"SIZE_MAX": 3}), "module", "exec"), names)
    assert names["size"]() == 3
    with pytest.raises(LookupError, match="OTHER_MAX"):
        bounds.with_constants(source, {"OTHER_MAX": 3})


@pytest.mark.slow
def test_a_census_sees_tables_and_objects_that_the_collector_does_not_track():
    class Untracked(msgspec.Struct, gc=False):
        inner: object = None

    class Owner:
        __module__ = "dynamo_py.example"
        __slots__ = ("table",)

    owner = Owner()
    owner.table = {number: Untracked(Untracked()) for number in range(7)}
    counts = count_objects()
    assert counts["entries: Owner.table"] == 7
    assert counts[f"objects: {__name__}.{Untracked.__qualname__}"] == 14


def test_the_heap_meter_tells_small_objects_from_large_blocks():
    meter = HeapMeter()
    before = meter.measure()
    held = [bytes(400) for _ in range(10_000)], b"x" * 20_000_000
    after = meter.measure()
    assert after.small_objects - before.small_objects == pytest.approx(4.5e6, rel=0.5)
    assert after.other_blocks - before.other_blocks == pytest.approx(len(held[1]), rel=0.5)


HOLES = """
from studies.soak.heap import HeapMeter
from concurrent.futures import ThreadPoolExecutor

def gaps_from_holes():
    before = meter.measure().parts()["gaps between blocks"]
    held.append([b"x" * size for size in [1000] * 20_000][::2])
    return meter.measure().parts()["gaps between blocks"] - before

meter, held = HeapMeter(), []
print(ThreadPoolExecutor().submit(gaps_from_holes).result(), gaps_from_holes())
"""


@pytest.mark.slow
def test_the_heap_meter_finds_the_gaps_between_blocks_in_the_heaps_of_all_threads():
    # A new process has no earlier gaps that the blocks could fill.
    printed = subprocess.check_output([sys.executable, "-c", HOLES], text=True)
    assert [*map(int, printed.split())] == pytest.approx([10.5e6] * 2, rel=0.2)


def test_growth_is_split_at_the_moments_with_the_least_memory():
    def use(at_s):
        passing = 9_000_000 * (at_s % 2 == 0)
        return HeapUse(at_s, 10**7 + 30_000 * at_s + passing, 0, 0, 10_000 * at_s, passing, 0, 0, 0)

    grown = growth_by_part([use(at_s) for at_s in range(1000, 1101)], 1000, 100)
    assert {part: mb for part, mb in grown.items() if mb} == {"SQLite": 0.5, "rest": 1.0}

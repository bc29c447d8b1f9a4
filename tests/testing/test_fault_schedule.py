"""A seed decides when faults happen; several overlap, and all end with the schedule."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dynamo_py.testing import fault_schedule as schedule_module
from dynamo_py.testing.fault_schedule import ACTIVE_MAX, FaultSchedule
from dynamo_py.testing.faults import KINDS, FaultInjector, FaultKind


class Course:
    """Runs a schedule of made-up faults, and records what it does."""

    def __init__(self, monkeypatch, seed, kinds=("made-up",)):
        self.began = []
        self.ended = []
        self.notes = []
        self.copies = 0
        self.at_work = 0
        self.at_once_max = 0
        made_up = (
            FaultKind("made-up", self.begin, "over"),
            FaultKind("impossible", self.refuse),
            FaultKind("endless", self.begin, ended=""),
            FaultKind("ordered", self.begin_task),
            FaultKind("brief", self.begin, lasts_s_max=0.1),
            FaultKind("copy", self.begin),
            FaultKind("split", self.begin, excludes="copy"),
        )
        monkeypatch.setattr(schedule_module, "KINDS", {kind.name: kind for kind in made_up})
        victim = SimpleNamespace(copy_disk=self.copy)
        # Stand-ins for a simulation and its hosts.
        staged: Any = FaultInjector
        injector = staged(SimpleNamespace(), random.Random(seed), (), (victim,))
        self.schedule = FaultSchedule(injector, kinds, note=self.notes.append)

    def begin(self, injector):
        number = len(self.began)
        self.began.append(trio.current_time())
        self.at_once_max = max(self.at_once_max, len(self.began) - len(self.ended))
        yield f"fault {number}"
        self.ended.append((number, trio.current_time()))

    def begin_task(self, injector):
        async def work():
            self.at_work += 1
            try:
                await trio.sleep_forever()
            finally:
                self.at_work -= 1

        injector.start_soon(work)
        yield from self.begin(injector)

    def refuse(self, injector):
        self.refused = True
        yield from ()

    def copy(self):
        self.copies += 1

    @property
    def have_all_ended(self):
        return sorted(number for number, _ in self.ended) == list(range(len(self.began)))


@pytest.fixture
def course(monkeypatch):
    return lambda *arguments: Course(monkeypatch, *arguments)


async def test_a_seed_decides_when_faults_begin(course, autojump_clock):
    async def times(seed):
        here = course(seed)
        offset = trio.current_time()
        await here.schedule.run(60.0)
        return [round(began - offset, 6) for began in here.began]

    first = await times(1)
    assert len(first) > 10
    assert await times(1) == first
    assert await times(2) != first


async def test_faults_overlap_up_to_a_maximum(course, autojump_clock):
    here = course(1)
    await here.schedule.run(500.0)
    assert here.at_once_max == ACTIVE_MAX


async def test_a_fault_does_not_begin_beside_one_that_it_excludes(course, autojump_clock):
    here = course(1, ["copy", "split"])
    together = set()
    active = here.schedule._active
    here.schedule._note = lambda text: together.add(
        frozenset(each.fault.kind.name for each in active)
    )
    await here.schedule.run(500.0)
    assert together == {frozenset(), frozenset({"copy"}), frozenset({"split"})}


def test_every_node_answers_while_a_copy_of_its_directory_runs():
    others = {name for name, kind in KINDS.items() if kind.excludes != "copy"}
    assert others == {
        *("memory", "loss", "delay", "firewall", "slow", "full", "rot", "jump", "drift"),
        *("join", "leave", "copy", "replies", "skew", "reads"),
    }


async def test_all_faults_end_before_the_schedule_returns(course, autojump_clock):
    here = course(1)
    began = trio.current_time()
    await here.schedule.run(60.0)
    assert trio.current_time() - began == pytest.approx(60.0)
    assert here.have_all_ended
    ended = len(here.ended)
    await trio.sleep(100)
    assert len(here.ended) == ended
    assert here.began[-1] < began + 60.0


@pytest.mark.parametrize("after_s", [0.0, 3.3, 10.0, 31.7])
async def test_all_faults_end_when_the_schedule_is_cancelled(course, autojump_clock, after_s):
    here = course(1)
    with trio.move_on_after(after_s) as scope:
        await here.schedule.run(60.0)
    assert scope.cancelled_caught
    assert here.have_all_ended


async def test_faults_have_a_minimum_duration(course, autojump_clock):
    here = course(1)
    await here.schedule.run(200.0)
    lasted = [ended - here.began[number] for number, ended in here.ended]
    assert min(lasted[:-ACTIVE_MAX]) >= 0.2
    assert sum(lasted) / len(lasted) > 1.0


async def test_a_fault_that_is_impossible_now_is_skipped(course, autojump_clock):
    here = course(1, ["impossible"])
    await here.schedule.run(60.0)
    assert here.refused
    assert here.notes == []


async def test_each_beginning_and_end_is_noted(course, autojump_clock):
    here = course(1)
    await here.schedule.run(60.0)
    for number in range(len(here.began)):
        beginning = here.notes.index(f"fault {number}")
        assert here.notes.index(f"over: fault {number}") > beginning
    assert len(here.notes) == 2 * len(here.began)


async def test_no_end_is_noted_for_faults_that_do_not_end(course, autojump_clock):
    here = course(1, ["endless"])
    await here.schedule.run(60.0)
    assert here.have_all_ended
    assert here.notes == [f"fault {number}" for number in range(len(here.began))]


async def test_disks_are_copied_while_the_schedule_runs(course, autojump_clock):
    here = course(1)
    await here.schedule.run(100.0)
    taken = here.copies
    assert taken > 5
    await trio.sleep(100)
    assert here.copies == taken


async def test_an_exception_of_note_ends_all_faults_and_is_raised(course, autojump_clock):
    here = course(1)

    def note(text):
        if text == "fault 3":
            raise ZeroDivisionError

    here.schedule._note = note
    with pytest.raises(ZeroDivisionError):
        await here.schedule.run(60.0)
    assert here.have_all_ended


async def test_tasks_of_faults_run_until_the_schedule_ends(course, autojump_clock):
    here = course(1, ["ordered"])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(here.schedule.run, 60.0)
        await trio.sleep(30.0)
        assert here.ended
        assert here.at_work == len(here.began)
    assert (here.at_work, here.have_all_ended) == (0, True)


async def test_a_kind_can_limit_the_duration_of_its_faults(course, autojump_clock):
    here = course(1, ["brief"])
    await here.schedule.run(50.0)
    assert 0 < max(at_s - here.began[number] for number, at_s in here.ended) <= 0.1

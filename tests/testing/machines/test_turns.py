"""The tasks and phases of a slow host share one processor, which is charged for their work."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py.testing.machines.processor import COSTS_S, Processor
from dynamo_py.testing.machines.turns import LOOP_TASK
from dynamo_py.testing.machines.virtual_time import run_in_virtual_time
from dynamo_py.testing.spikes.calls import KINDS
from dynamo_py.testing.spikes.measurement import callers_of, run_with_http, slowed
from dynamo_py.wire.frames import FrameDecoder


def steps_of(names, meanwhile=None, hosts=("a",)) -> list[tuple[int, str]]:
    """Return the time and the task of each step, if each task takes two steps of a second."""
    steps = []

    async def work(name):
        steps.append((round(trio.current_time()), name))
        await trio.lowlevel.checkpoint()
        steps.append((round(trio.current_time()), name))

    async def main(scheduler):
        async with trio.open_nursery() as nursery:
            for host in hosts:
                processor = Processor()
                processor.slowdowns.append(1 / COSTS_S["step"])
                scheduler.share(host, processor)
                with scheduler.belonging_to(host):
                    for name in names:
                        nursery.start_soon(work, name, name=name)
            if meanwhile:
                await trio.sleep(1.5)
                await meanwhile(scheduler, processor)

    run_in_virtual_time(main, seed=1)
    return steps


def test_the_phases_run_once_after_each_round_of_all_ready_tasks():
    times, names = zip(*steps_of([LOOP_TASK, *"xyz"]), strict=True)
    assert times == tuple(range(8))
    assert sorted(names[:3]) == sorted(names[4:7]) == [*"xyz"]
    assert names[3] == names[7] == LOOP_TASK


def test_hosts_work_in_parallel():
    assert [at_s for at_s, _ in steps_of("x", hosts="ab")] == [0, 0, 1, 1]


def test_a_pause_stops_the_tasks_that_wait_for_their_turn():
    async def pause(scheduler, processor):
        scheduler.pause("a")
        await trio.sleep_until(10)
        scheduler.resume("a")

    assert [at_s for at_s, _ in steps_of("xy", pause)] == [0, 1, 10, 11]


def test_the_tasks_of_a_crashed_process_end_without_cost():
    async def crash(scheduler, processor):
        processor.is_halted = True

    assert [at_s for at_s, _ in steps_of("xyz", crash)] == [0, 1, 2, 2, 2, 2]


def test_a_run_that_ends_with_a_slow_host_restores_the_production_code():
    feed = FrameDecoder.feed
    steps_of("x")
    assert FrameDecoder.feed is feed


@pytest.mark.slow
def test_each_unit_of_work_is_charged_but_only_while_a_host_is_slow():
    """A meter would stop counting if the production code took another path."""
    feed = FrameDecoder.feed

    async def main(sim):
        async with callers_of(sim, 1) as (caller,):
            add = partial(KINDS["hot-counter"].call, caller, 0)
            await add()
            assert not any(host.processor.work for host in sim.hosts)
            with slowed(sim.hosts, 1.0):
                for name in ("put", "hot-counter", "http"):
                    await KINDS[name].call(caller, 0)
                # Records are merged only if replicas differ.
                sim.crash(3)
                await sim.wait_converged()
                await add()
                sim.restart(3)
                await sim.wait_converged()
                await caller.store.bucket("spike").get("hot", r=3)
            await trio.sleep(1)
            assert FrameDecoder.feed is feed
        charged = {unit for host in sim.hosts for unit in host.processor.work}
        assert charged == COSTS_S.keys() - {"http rejection"}  # That one needs a spike.

    run_with_http(main, seed=1, nodes=3)

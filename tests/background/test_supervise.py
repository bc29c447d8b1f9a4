"""The supervisor restarts loops after expected errors, and lets bugs end the node."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.background.supervise import PAUSE_MAX_S, Supervisor
from dynamo_py.errors import NodeUnavailable, StorageError


class Loop:
    """Raises one of the given errors in each run; then waits."""

    def __init__(self, *failures: Exception) -> None:
        self.failures = list(failures)
        self.runs: list[float] = []
        self.is_waiting = trio.Event()

    async def __call__(self) -> None:
        self.runs.append(trio.current_time())
        await trio.lowlevel.checkpoint()
        if self.failures:
            raise self.failures.pop(0)
        self.is_waiting.set()
        await trio.sleep_forever()


async def supervise(supervisor, loop) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.supervise, "loop", loop)
        await loop.is_waiting.wait()
        nursery.cancel_scope.cancel()


async def test_a_failed_loop_is_restarted_and_its_failure_logged(autojump_clock, caplog):
    supervisor = Supervisor(random.Random(1))
    loop = Loop(NodeUnavailable("gone"), StorageError("no room"))
    await supervise(supervisor, loop)
    assert len(loop.runs) == 3
    assert supervisor.metrics() == {"background_failures_total": 2}
    assert "no room" in caplog.text


async def test_all_errors_of_a_nested_group_are_logged(autojump_clock, caplog):
    supervisor = Supervisor(random.Random(1))
    inner = ExceptionGroup("inner", [NodeUnavailable("one")])
    await supervise(supervisor, Loop(ExceptionGroup("outer", [inner, StorageError("two")])))
    assert "one; two" in caplog.text


async def test_pauses_grow_up_to_a_bound_while_a_loop_keeps_failing(autojump_clock):
    loop = Loop(*[StorageError("no")] * 12)
    await supervise(Supervisor(random.Random(1)), loop)
    pauses = [after - before for before, after in zip(loop.runs, loop.runs[1:], strict=False)]
    assert pauses[0] < 0.3
    assert max(pauses) <= PAUSE_MAX_S
    assert min(pauses[-3:]) >= PAUSE_MAX_S / 2


@pytest.mark.parametrize(
    "bug", [KeyError("k"), ExceptionGroup("both", [StorageError("no"), KeyError("k")])]
)
async def test_a_bug_ends_the_loop_and_is_raised(bug):
    with pytest.RaisesGroup(KeyError, allow_unwrapped=True, flatten_subgroups=True):
        await Supervisor(random.Random(1)).supervise("loop", Loop(bug))

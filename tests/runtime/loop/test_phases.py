"""The phases by themselves, with a clock that the test advances and without any I/O."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from dynamo_py.runtime.loop.phases import DEFERRABLE_READS_MIN, LAG_S, PHASE_S, PhaseQueues, Reader


class Process:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.done: list[str] = []
        self.errors: list[Exception | None] = []
        self.phases = PhaseQueues(lambda: self.now_s, self.errors.append)

    def work(self, name: str, cost_s: float = 0.0) -> Callable[[], None]:
        def call() -> None:
            self.done.append(name)
            self.now_s += cost_s

        return call

    def receive(self, read: Callable[[], object]) -> None:
        self.phases.readable[Reader(read, self.errors.append)] = None

    def iterate(self) -> tuple[list[str], bool]:
        self.done.clear()
        has_work_left = self.phases.run_iteration()
        return self.done, has_work_left


@pytest.fixture
def process() -> Process:
    return Process()


def fail() -> None:
    raise ZeroDivisionError


def test_work_runs_in_the_order_of_the_phases(process):
    def read() -> None:
        process.phases.send_later(process.work("send"))
        process.phases.commit_later(process.work("commit"))
        process.phases.begin_later(process.work("begin"))

    process.receive(read)
    process.receive(process.work("read"))
    assert process.iterate() == (["read", "begin", "commit", "send"], False)


def test_all_replies_are_read_before_further_batches_start(process):
    for number in range(2):
        batch = process.work(f"batch {number}", PHASE_S)
        process.receive(partial(process.phases.begin_later, batch))
    assert process.iterate() == (["batch 0"], True)
    for number in range(2):
        process.receive(process.work(f"reply {number}", PHASE_S))
    assert process.iterate() == (["reply 0"], True)
    assert process.iterate() == (["reply 1", "batch 1"], False)


def test_a_failing_send_does_not_stop_the_others(process):
    process.phases.send_later(fail)
    process.phases.send_later(process.work("send"))
    assert process.iterate() == (["send"], False)
    assert [type(error) for error in process.errors] == [ZeroDivisionError]


def test_only_the_first_error_of_a_reader_goes_to_its_callback(process):
    process.receive(lambda: [process.phases.commit_later(fail) for _ in range(2)])
    with pytest.raises(ZeroDivisionError):
        process.iterate()
    assert [type(error) for error in process.errors] == [ZeroDivisionError]
    assert not process.phases.commit_later(fail)


def test_many_deferrable_connections_do_not_delay_a_reply_and_keep_their_order():
    log = []
    phases = PhaseQueues(lambda: len(log) * 0.002, pytest.fail)
    for name in [*range(100), "reply"]:
        reader = Reader(partial(log.append, name), pytest.fail)
        reader.is_deferrable = name != "reply"
        phases.readable[reader] = None
    while phases.run_iteration():
        pass
    assert log.index("reply") == DEFERRABLE_READS_MIN
    assert [each for each in log if each != "reply"] == list(range(100))


@pytest.mark.parametrize(
    ("pass_s", "idle_s", "lags"), [(0.001, 0, False), (0.05, 0.01, True), (0.1, 2, False)]
)
def test_only_frequent_long_passes_are_lag(pass_s, idle_s, lags):
    spans_s = []
    phases = PhaseQueues(lambda: sum(spans_s), pytest.fail)
    for _ in range(50):
        spans_s.append(idle_s)
        phases.readable[Reader(partial(spans_s.append, pass_s), pytest.fail)] = None
        phases.run_iteration()
    assert (phases.lag_s > LAG_S) == lags
    spans_s.append(1.0)
    assert phases.lag_s < LAG_S

"""Work under way, and who may still have something unread."""

from __future__ import annotations

import pytest

from dynamo_py.errors import (
    DeadlineExceeded,
    NodeUnavailable,
    Overloaded,
    StorageError,
)
from dynamo_py.requests.coordinator.replicas import in_flight as module
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.wire.messages import Done

A, B = b"a" * 16, b"b" * 16


@pytest.fixture
def in_flight() -> InFlight:
    return InFlight()


def waits_for(in_flight: InFlight, partition: int) -> list[bool]:
    """Has something in it once the work on ``partition`` of now has ended."""
    finished: list[bool] = []
    in_flight.when_finished([partition], lambda: finished.append(True))
    return finished


def test_a_barrier_without_work_in_flight_passes_at_once(in_flight):
    in_flight.register(4)
    assert waits_for(in_flight, 3) == [True]


def test_a_barrier_waits_for_work_on_its_partition_and_on_any(in_flight):
    here, anywhere = in_flight.register(3), in_flight.register(None)
    finished = waits_for(in_flight, 3)
    in_flight.end(here)
    assert finished == []
    in_flight.end(anywhere)
    assert finished == [True]
    in_flight._check()


def test_a_barrier_does_not_wait_for_work_that_begins_later(in_flight):
    before = in_flight.register(3)
    finished = waits_for(in_flight, 3)
    in_flight.register(3)
    in_flight.end(before)
    assert finished == [True]


def test_failed_work_is_no_longer_in_flight(in_flight):
    finished = []

    def fail() -> None:
        with in_flight.work_on(3):
            finished.append(waits_for(in_flight, 3))
            raise ValueError("broken")

    with pytest.raises(ValueError, match="broken"):
        fail()
    assert finished == [[True]]


def test_too_many_waiting_barriers_are_refused(in_flight, monkeypatch):
    monkeypatch.setattr(module, "WAITERS_MAX", 2)
    in_flight.register(3)
    for _ in range(2):
        waits_for(in_flight, 3)
    with pytest.raises(Overloaded):
        waits_for(in_flight, 3)


def test_at_first_every_node_may_have_something_unread(in_flight):
    assert in_flight.may_have_unread([A, B]) == {A: 0, B: 0}
    in_flight.flushed(A, 0)
    assert in_flight.may_have_unread([A, B]) == {B: 0}


@pytest.mark.parametrize(
    ("answer", "is_doubted"),
    [
        (Done(), False),
        (StorageError("it has answered"), False),
        (NodeUnavailable("never sent", outcome="not_applied"), False),
        (NodeUnavailable("the link was lost"), True),
        (DeadlineExceeded("it was silent"), True),
    ],
)
def test_a_silent_node_may_have_something_unread_until_a_flush(in_flight, answer, is_doubted):
    in_flight.flushed(A, 0)
    in_flight.record_reply(A, answer)
    doubted = in_flight.may_have_unread([A])
    assert bool(doubted) is is_doubted
    for node, doubt in doubted.items():
        in_flight.flushed(node, doubt)
    assert in_flight.may_have_unread([A]) == {}
    in_flight._check()


def test_a_flush_does_not_clear_what_was_sent_after_it(in_flight):
    doubt = in_flight.may_have_unread([A])[A]
    in_flight.record_reply(A, DeadlineExceeded("it was silent"))
    in_flight.flushed(A, doubt)
    assert A in in_flight.may_have_unread([A])

"""A barrier is answered once earlier work has ended, and what it sent was handled."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from dynamo_py.background.purging.tombstones.barrier import Barriers
from dynamo_py.errors import DeadlineExceeded, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.tombstones import BatchBarrier, Flush

ME, A, B = b"m" * 16, b"a" * 16, b"b" * 16


class Home:
    """One of three members. The test answers its flushes."""

    def __init__(self) -> None:
        self.in_flight = InFlight()
        self.view = SimpleNamespace(
            me=ME,
            nodes={ME: 0, A: 0, B: 0},
            name_of=lambda node: node[:1].decode(),
            holders=lambda partition: frozenset((ME, A, B)),
        )
        self.flushes: dict[bytes, Any] = {}
        self.replies: list[Any] = []
        self.barriers = Barriers(cast(Any, self), lambda: cast(Any, self.view))

    def ask(self, view, node, message, *, wait_s, on_reply) -> None:
        assert message == Flush()
        self.flushes[node] = on_reply

    def pass_barrier(self) -> None:
        self.barriers.when_passed(3, self.replies.append)

    def answer(self, node: bytes, answer: object = None) -> None:
        self.flushes.pop(node)(answer or Done())


@pytest.fixture
def home() -> Home:
    return Home()


def test_the_first_barrier_of_a_process_flushes_all_other_members(home):
    home.pass_barrier()
    assert sorted(home.flushes) == [A, B]
    home.answer(A)
    assert home.replies == []
    home.answer(B)
    assert home.replies == [Done()]
    home.pass_barrier()
    assert home.flushes == {}
    assert home.replies == [Done(), Done()]


def test_later_barriers_flush_only_members_that_left_a_record_unanswered(home):
    home.pass_barrier()
    home.answer(A)
    home.answer(B)
    home.in_flight.record_reply(B, DeadlineExceeded("it was silent"))
    home.pass_barrier()
    assert list(home.flushes) == [B]


@pytest.mark.parametrize(("names_processes", "flushed"), [(False, [A, B]), (True, [B])])
def test_a_collector_that_names_the_processes_saves_only_the_flushes_after_a_start(
    home, names_processes, flushed
):
    home.in_flight.record_reply(B, DeadlineExceeded("it was silent"))
    home.barriers.when_batch_passed(BatchBarrier([3], names_processes), home.replies.append)
    assert sorted(home.flushes) == flushed


def test_members_are_flushed_only_after_earlier_work_has_ended(home):
    ticket = home.in_flight.register(3)
    home.pass_barrier()
    assert home.flushes == {}
    home.in_flight.record_reply(A, DeadlineExceeded("it was silent"))
    home.in_flight.end(ticket)
    assert sorted(home.flushes) == [A, B]


def test_a_flush_that_fails_fails_the_barrier_once_and_is_sent_again_by_the_next(home):
    home.pass_barrier()
    home.answer(A, NodeUnavailable("no connection"))
    home.answer(B, NodeUnavailable("no connection"))
    (reply,) = home.replies
    assert isinstance(reply, NodeUnavailable)
    assert reply.message == "does not reach a"
    home.pass_barrier()
    assert sorted(home.flushes) == [A, B]


def test_flushes_may_be_answered_at_once(home):
    home.ask = lambda view, node, message, *, wait_s, on_reply: on_reply(Done())
    home.pass_barrier()
    assert home.replies == [Done()]

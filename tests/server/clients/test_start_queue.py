"""A busy node starts a limited number of requests, and shares the room fairly."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest
import trio

from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.admission import WINDOW_AT_REST
from dynamo_py.server.clients import start_queue
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.failures import to_error
from dynamo_py.wire.messages import NUMBERS, Done
from dynamo_py.wire.peer.transactions import CommitStep

COUNT = 300


def get(key=b"b\0hot"):
    return Get(key, Quorum(), 42)


def put(context=b"", kind=Put, **more):
    return kind(b"b\0hot", b"v", context, bytes(16), 0, Quorum(), 42, **more)


def started(door):
    return [request for batch in door.coordinator.batches for request in batch.requests]


def finish(batch, count=None):
    numbers = range(count or len(batch.requests))
    batch.answer(numbers, [Done()] * len(numbers))


async def flood(door, lag_s=0.1, message=None):
    door.requests.set_requests_max(1000)
    door.coordinator.takes_batches = True
    door.phases.lag_s = lag_s
    door.send_together([message or get()] * COUNT)
    await trio.sleep(0.25)


async def test_the_excess_is_rejected_unstarted_after_half_of_its_timeout(door):
    await flood(door)
    assert not door.link.replies
    await trio.sleep(0.4)
    errors = [to_error(reply) for reply, _ in door.link.replies.values()]
    assert {(type(each).__name__, each.outcome) for each in errors} == {
        ("Overloaded", "not_applied")
    }
    assert len(started(door)) == COUNT - len(errors) == WINDOW_AT_REST
    assert door.in_flight_and_shed() == (WINDOW_AT_REST, len(errors))


async def test_requests_that_wait_for_something_else_do_not_hold_others_back(door):
    await flood(door, lag_s=0.0)
    assert len(started(door)) == COUNT


@pytest.mark.parametrize("other", ["client", "bucket", "key", "second step"])
async def test_other_requests_do_not_wait_behind_a_flood(door, other):
    await flood(door)
    message = {"bucket": get(b"c\0hot"), "key": get(b"b\0k"), "second step": put(b"c")}.get(other)
    if other == "client":
        door.link, message = type(door.link)(), put()
    door.send(message, COUNT)
    first, second = door.coordinator.batches
    finish(first)
    window = door.requests._main_queue._window
    finish(second, int(window.running) - math.ceil(window.size) + 2)
    await trio.sleep(0.01)
    assert len(started(door)) == WINDOW_AT_REST + 2
    assert message in started(door)


async def test_only_the_flooding_link_and_type_are_rejected_undecoded(door):
    await flood(door)
    assert door.requests.refusal(door.link, 0) is None, "one slow batch predicts nothing"
    for number in range(COUNT, COUNT + 10):
        door.send(get(), number)
    await trio.sleep(0.4)
    assert door.requests.refusal(door.link, 0).skipped.numbers == {NUMBERS[Get]}
    assert door.requests.refusal(type(door.link)(), 0) is None


async def test_local_callers_share_no_error_whose_traceback_would_grow(door):
    await flood(door)
    errors = []
    door.requests.start_gets([(get(), errors.append)] * 2, timeout_s=0.1)
    await trio.sleep(0.2)
    assert len({id(each) for each in errors if each.outcome == "not_applied"}) == 2


@pytest.mark.parametrize("coordinates", [True, False])
async def test_changes_of_one_key_share_their_room_only_where_they_share_a_round(
    door, monkeypatch, coordinates
):
    door.coordinator.view = Mock()
    monkeypatch.setattr(start_queue, "may_coordinate", Mock(return_value=coordinates))
    await flood(door, message=put(data_type="counter"))
    for batch in list(door.coordinator.batches):
        finish(batch)
    await trio.sleep(0.01)
    size = door.requests._main_queue._window.size
    assert (len(started(door)) - WINDOW_AT_REST > 2 * size) == coordinates


async def test_the_steps_that_finish_a_commit_never_wait(door):
    await flood(door)
    step = CommitStep(b"b\0k", None, b"", bytes(16), 0, Quorum(), 42, kind="apply")
    for number in range(COUNT, 2 * COUNT):
        door.send(put(kind=CommitStep), number, is_forwarded=True)
    door.send(step, 2 * COUNT, is_forwarded=True)
    await trio.sleep(0.01)
    assert step in started(door)
    assert started(door).count(put(kind=CommitStep)) == WINDOW_AT_REST


async def test_a_purge_waits_until_a_queued_write_has_ended(door):
    await flood(door)
    door.send(put(b"c"), COUNT)
    door.in_flight.when_finished([0], passed := Mock())
    for batch in door.coordinator.batches:
        if batch.requests == [put(b"c")]:
            write = batch
        else:
            finish(batch)
            await trio.sleep(0.001)
    assert door.in_flight_and_shed() == (1, 0)
    passed.assert_not_called()
    finish(write)
    passed.assert_called_once()


async def test_a_waiting_local_caller_learns_that_the_node_has_stopped(closed_door, autojump_clock):
    replies = []
    async with trio.open_nursery() as serving:
        await serving.start(closed_door.requests.run)
        await flood(closed_door)
        closed_door.requests.start_gets([(get(), replies.append)], timeout_s=float("inf"))
        serving.cancel_scope.cancel()
    assert [(type(each), each.outcome) for each in replies] == [(NodeUnavailable, "not_applied")]


@pytest.mark.parametrize("timeout_s", [math.nan, math.inf])
async def test_a_local_request_without_a_deadline_starts_after_its_wait(door, timeout_s):
    await flood(door)
    door.requests.start_gets([(get(b"b\0own"), Mock())], timeout_s=timeout_s)
    door.phases.lag_s = 0.0
    await trio.sleep(2)
    assert get(b"b\0own") in started(door)

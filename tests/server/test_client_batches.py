"""Gets and puts that arrive together are begun together, and each is answered by itself."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from dynamo_py.errors import (
    DeadlineExceeded,
    NodeUnavailable,
    ProtocolError,
    QuorumNotMet,
)
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.server.clients.batches import BATCH_MAX, SMALL_BATCH_MAX
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.client.values import Get, Put, Quorum, Stored
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import NUMBERS, Failure

KEY = b"b\0k"
DIGEST = 42
STORED = Stored(b"", ["n1"], [], False, 1, 1)
REQUESTS_MAX = 2


def get() -> Get:
    return Get(KEY, Quorum(), DIGEST)


def put() -> Put:
    return Put(KEY, b"v", b"", bytes(16), 0, Quorum(), DIGEST)


async def test_requests_of_one_pass_of_the_event_loop_form_a_batch(door, autojump_clock):
    door.coordinator.takes_batches = True
    for number in range(REQUESTS_MAX):
        door.send(put(), number)
    await trio.sleep(0.2)
    (batch,) = door.coordinator.batches
    assert batch.requests == [put(), put()]
    batch.answer([1, 0], [QuorumNotMet("too few", required=2), STORED])
    assert door.link.calls == 1
    assert door.link.replies[0] == (STORED, 0)
    assert isinstance(door.link.replies[1][0], Failure)
    assert door.latencies == [pytest.approx(0.2)] * 2
    assert door.in_flight_and_shed()[0] == 0


async def test_gets_and_puts_form_separate_batches(door):
    begins = door.phases.begins = []
    door.coordinator.takes_batches = True
    door.send(put(), 0)
    door.send(get(), 1)
    for begin in begins:
        begin()
    assert [len(batch.requests) for batch in door.coordinator.batches] == [1, 1]


async def test_local_callers_with_other_timeouts_form_other_batches(door, nursery, autojump_clock):
    door.coordinator.takes_batches = True
    for timeout_s in (0.5, 60):
        nursery.start_soon(partial(door.requests.ask, put(), timeout_s=timeout_s))
    await trio.sleep(0.1)
    assert [len(batch.requests) for batch in door.coordinator.batches] == [1, 1], (
        "each ends by itself"
    )


async def test_a_put_that_meets_another_placement_is_repeated_with_a_task(door, autojump_clock):
    door.coordinator.takes_batches = True
    door.send(put(), 0)
    await trio.sleep(0.25)
    door.coordinator.error = NodeUnavailable("gone", outcome="not_applied")
    door.coordinator.gate.set()
    door.coordinator.batches[0].answer([0], [PlacementChanged()])
    await door.answered(1)
    ((repeated, _, (_, was_started)),) = door.coordinator.calls
    assert (was_started, repeated.age_ms) == (True, 250)


@pytest.mark.parametrize("first", [PlacementChanged(), STORED], ids=["changed", "stored"])
async def test_a_request_is_answered_once_where_an_unexpected_error_follows(
    door, autojump_clock, first
):
    """A batch may have decided some of its requests when one of them meets a bug."""
    unexpected = door.requests._batches._on_unexpected = Mock()
    door.coordinator.takes_batches = True

    def begin(requests, answer, *, wait_s):
        door.coordinator.batches.append(answer)
        answer([0], [first])
        raise ZeroDivisionError

    door.coordinator.begin = begin
    for number in range(2):
        door.send(put(), number)
    await door.answered(1)
    for late in (PlacementChanged(), STORED):  # Other nodes answer after all.
        door.coordinator.batches[0]([0, 1], [late, late])
    door.coordinator.gate.set()
    await door.answered(2)
    await trio.sleep(1)
    assert door.link.replies[0] == (STORED, 0)
    assert "unexpected error" in door.link.replies[1][0].message
    assert door.in_flight_and_shed()[0] == 0
    unexpected.assert_called_once()


async def test_a_local_caller_gets_an_error_when_its_time_is_up(door, autojump_clock):
    door.coordinator.takes_batches = True
    with pytest.raises(DeadlineExceeded):
        await door.requests.ask(put(), timeout_s=0)
    assert door.coordinator.batches == []
    assert door.in_flight_and_shed()[0] == 0


async def test_a_local_caller_gets_an_error_when_the_node_stops(closed_door, autojump_clock):
    door = closed_door
    async with trio.open_nursery() as nursery, trio.open_nursery() as serving:
        await serving.start(door.requests.run)

        async def ask() -> None:
            with pytest.raises(NodeUnavailable, match="has stopped"):
                await door.requests.ask(get(), timeout_s=60)

        nursery.start_soon(ask)
        await trio.sleep(1)
        serving.cancel_scope.cancel()


async def test_what_has_waited_for_half_of_its_time_to_be_read_is_refused_unread(door):
    assert door.requests.refusal(door.link, 0) is None
    assert door.requests.refusal(door.link, 600).skipped.wait_ms == 1200


async def test_beyond_the_bound_requests_about_keys_are_refused_unread(door):
    for number in range(REQUESTS_MAX):
        assert door.requests.refusal(door.link, 0) is None
        door.send(put(), number)
    refusal = door.requests.refusal(door.link, 0)
    assert "2 requests are in flight" in refusal.answer.message
    assert NUMBERS[Get] in refusal.skipped.numbers
    assert NUMBERS[GetStatus] not in refusal.skipped.numbers, "operators pass"


async def test_the_requests_of_one_read_are_admitted_up_to_the_limit(door):
    door.send_together([put(), get(), put(), GetStatus()])
    assert list(door.link.errors) == [2], "operators pass"
    assert door.in_flight_and_shed() == (3, 1)


async def test_a_long_read_fills_several_batches_in_order(door, autojump_clock):
    door.requests.set_requests_max(1000)
    door.coordinator.takes_batches = True
    gets = [Get(b"b\0%d" % number, Quorum(), DIGEST) for number in range(2 * BATCH_MAX + 1)]
    begins = door.phases.begins = []
    door.send_together(gets)
    await trio.sleep(0.1)  # The window grows.
    for begin in begins:
        begin()
    batches = [batch.requests for batch in door.coordinator.batches]
    assert batches == [gets[:BATCH_MAX], gets[BATCH_MAX:-1], gets[-1:]]


async def test_a_few_requests_form_smaller_batches(door):
    door.requests.set_requests_max(1000)
    door.coordinator.takes_batches = True
    begins = door.phases.begins = []
    door.send_together([get()] * BATCH_MAX)
    for begin in begins:
        begin()
    assert [len(batch.requests) for batch in door.coordinator.batches] == [SMALL_BATCH_MAX] * 2


async def test_the_requests_before_a_malformed_frame_are_executed(door, autojump_clock):
    kind, body = encode_body(put())
    frames = [Frame(kind, 0, 1, 1000, 0, body), Frame(kind, 0, 2, 1000, 0, b"garbage")]
    with pytest.raises(ProtocolError):
        door.requests.handle(door.link, frames)
    door.coordinator.gate.set()
    await door.answered(1)
    assert door.link.replies == {1: (STORED, 0)}
    assert door.in_flight_and_shed()[0] == 0


@pytest.mark.parametrize("is_retried", [False, True])
async def test_a_barrier_waits_for_a_put_that_has_left_its_batch(door, autojump_clock, is_retried):
    """Otherwise a tombstone could be collected while an older write is still on its way."""
    door.coordinator.takes_batches = True
    door.coordinator.unbatched = [] if is_retried else [1]
    door.send_together([put(), put()])
    passed = Mock()
    door.in_flight.when_finished([0], passed)
    await trio.sleep(0.1)
    (batch,) = door.coordinator.batches
    if is_retried:
        batch.answer([1], [PlacementChanged()])
    batch.answer([0], [STORED])
    await trio.sleep(0.1)
    passed.assert_not_called()
    door.coordinator.gate.set()
    await door.answered(2)
    passed.assert_called_once()

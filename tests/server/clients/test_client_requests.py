"""The door: what is let in, what is shed, what is dropped, and how answers are marked."""

from __future__ import annotations

from functools import partial
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import (
    ConditionFailed,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    QuorumNotMet,
    WrongState,
)
from dynamo_py.server.clients.upload_quota import QUOTA_BYTES
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import AskRoom, Fetched, Get, GetCopy, Put, Quorum, Scan, Stored
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import STALE_RING, Frame
from dynamo_py.wire.messages import NUMBERS, Done, Failure

KEY = b"b\0k"
DIGEST = 42
FETCHED = Fetched(None, 0, ["n1"], False, 1)
STORED = Stored(b"", ["n1"], [], False, 1, 1)
PAGE_S = 0.02
REQUESTS_MAX = 2


def frame_of(kind: int, body: bytes, number: int, *, wait_ms: int = 1000, delay_ms=0) -> Frame:
    """A frame as it comes from a client."""
    return Frame(kind, 0, number, wait_ms, 0, body, delay_ms=delay_ms)


def get(*, ring=DIGEST) -> Get:
    return Get(KEY, Quorum(), ring)


def put() -> Put:
    return Put(KEY, b"v", b"", bytes(16), 0, Quorum(), DIGEST)


def scan() -> Scan:
    return Scan(0, b"b\0", b"", 10, Quorum(), DIGEST)


async def test_a_request_is_answered_on_its_link(door, autojump_clock):
    door.coordinator.gate.set()
    door.send(get(), 1)
    door.send(put(), 2)
    await door.answered(2)
    assert door.link.replies == {1: (FETCHED, 0), 2: (STORED, 0)}
    assert door.in_flight_and_shed() == (0, 0)


async def test_the_latency_of_each_get_and_put_is_reported_also_if_it_fails(door, autojump_clock):
    door.send(get(), 1)
    await trio.sleep(0.3)
    door.coordinator.gate.set()
    await door.answered(1)
    door.coordinator.error = QuorumNotMet("too few", required=2)
    door.send(put(), 2, is_forwarded=True)
    door.send(GetRing(), 3)
    await door.answered(3)
    assert door.latencies == [pytest.approx(0.3), 0]


async def test_a_scan_pauses_in_favour_of_gets_and_puts(door, autojump_clock):
    door.coordinator.gate.set()
    took_s = []
    for others, timeout_s in enumerate((1.0, 1.0, 2.5 * PAGE_S)):
        began = trio.current_time()
        if others:
            door.send(get(), others)
        await door.requests.ask(scan(), timeout_s=timeout_s)
        took_s.append(trio.current_time() - began)
    assert took_s == pytest.approx([PAGE_S, 2 * PAGE_S, PAGE_S])


async def test_the_deadline_is_what_the_client_waits(door, autojump_clock):
    door.coordinator.gate.set()
    began = trio.current_time()
    door.send(get(), 1, wait_ms=250)
    door.send(get(), 2, wait_ms=0)
    await door.answered(2)
    deadlines = sorted(deadline - began for _, deadline, _ in door.coordinator.calls)
    assert deadlines == pytest.approx([0.25, 5.0])


async def test_an_answer_is_flagged_if_its_client_has_an_old_ring(door, autojump_clock):
    door.coordinator.gate.set()
    door.send(get(ring=DIGEST + 1), 1)
    await door.answered(1)
    assert door.link.replies[1] == (FETCHED, STALE_RING)


async def test_a_copy_says_whether_other_requests_have_arrived_with_it(door, autojump_clock):
    door.phases.iteration = 1
    for number in range(2):
        door.send(GetCopy(KEY, DIGEST, with_record=False), number)
    door.phases.iteration = 2
    door.send(GetCopy(KEY, DIGEST, with_record=True), 2)
    copies = [reply for reply, _ in door.link.replies.values()]
    assert [copy.is_busy for copy in copies] == [False, True, False]
    assert door.requests.latencies[Get].total == 1, "two copies are one get"
    assert len(door.latencies) == 3, "but the throttle protects each read"


async def test_past_its_bound_a_node_sheds_load_before_it_decodes(door, autojump_clock):
    for number in range(REQUESTS_MAX):
        door.send(get(), number)
    kind, _ = encode_body(get())
    garbage = frame_of(kind, b"garbage", 99)
    door.requests.handle(cast(Any, door.link), [garbage])
    door.send(put(), 100, is_forwarded=True)
    assert isinstance(door.link.errors[99], Overloaded)
    assert isinstance(door.link.errors[100], Overloaded)
    assert door.in_flight_and_shed() == (REQUESTS_MAX, 2)
    with pytest.raises(Overloaded):
        await door.requests.ask(get(), timeout_s=1)
    door.coordinator.gate.set()
    await door.answered(REQUESTS_MAX)
    door.send(get(), 101)
    await door.answered(REQUESTS_MAX + 1)


async def test_while_memory_is_short_clients_get_the_reason_for_an_answer(door, autojump_clock):
    door.coordinator.gate.set()
    door.requests.set_memory_shortage("out of memory: ulimit -v is 300000")
    for number, message in enumerate((get(), put(), scan(), AskRoom(QUOTA_BYTES))):
        door.send(message, number)
        assert isinstance(door.link.errors[number], Overloaded)
        assert door.link.errors[number].message == "out of memory: ulimit -v is 300000"
    door.send(GetRing(), 4)
    await door.answered(1)
    door.requests.set_memory_shortage("")
    door.send(get(), 5)
    await door.answered(2)


async def test_room_is_granted_to_a_client_that_does_not_say_how_long_it_waits(door):
    door.send(AskRoom(LARGE_VALUE_BYTES), 1, wait_ms=0)
    assert door.link.replies == {1: (Done(), 0)}


async def test_a_large_put_that_is_refused_gives_its_room_back(door, autojump_clock):
    door.send(AskRoom(QUOTA_BYTES), 1)
    for number in range(2, 2 + REQUESTS_MAX):
        door.send(get(), number)
    door.send(msgspec.structs.replace(put(), value=bytes(LARGE_VALUE_BYTES)), 9)
    assert isinstance(door.link.errors[9], Overloaded)
    door.coordinator.gate.set()
    await door.answered(1 + REQUESTS_MAX)
    door.send(AskRoom(QUOTA_BYTES), 10)
    assert door.link.replies[10] == (Done(), 0)


async def test_a_large_direct_read_does_not_take_upload_quota(door):
    """A direct read is never in flight, so it would never release the quota."""
    overhead_bytes = len(encode_body(GetCopy(bytes(LARGE_VALUE_BYTES), 0, True))[1])
    read = GetCopy(bytes(2 * LARGE_VALUE_BYTES - overhead_bytes), 0, True)
    assert len(encode_body(read)[1]) == LARGE_VALUE_BYTES, "the largest size that is admitted"
    door.send(AskRoom(QUOTA_BYTES), 1)
    door.send(read, 2)
    door.link.lost = NodeUnavailable("closed")
    other = type(door.link)()
    door.requests.handle(other, [frame_of(*encode_body(AskRoom(QUOTA_BYTES)), 1)])
    assert other.replies == {1: (Done(), 0)}


async def test_requests_that_are_never_in_flight_do_not_count_towards_the_limit(door):
    reads = [GetCopy(KEY, DIGEST, True)] * REQUESTS_MAX
    door.send_together([*reads, *[AskRoom(1)] * REQUESTS_MAX, *[put()] * REQUESTS_MAX])
    assert door.link.errors == {}
    assert door.in_flight_and_shed() == (REQUESTS_MAX, 0)


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_request_is_in_flight_from_its_frame_to_its_answer(
    door, autojump_clock, is_forwarded
):
    finished: list[int] = []
    door.send(put(), 1, is_forwarded=is_forwarded)
    door.in_flight.when_finished([3], lambda: finished.append(1))
    assert door.coordinator.calls == [], "no task has begun with it yet"
    assert finished == []
    door.coordinator.gate.set()
    await door.answered(1)
    assert finished == [1]


async def test_a_local_request_is_in_flight_too(door, autojump_clock):
    finished: list[int] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(door.requests.ask, put(), timeout_s=5))
        await trio.sleep(0.1)
        door.in_flight.when_finished([3], lambda: finished.append(1))
        assert finished == []
        door.coordinator.gate.set()
    assert finished == [1]


async def test_a_malformed_body_ends_the_link(door, autojump_clock):
    kind, _ = encode_body(get())
    with pytest.raises(ProtocolError):
        door.requests.handle(cast(Any, door.link), [frame_of(kind, b"garbage", 1)])
    assert door.in_flight_and_shed()[0] == 0


async def test_an_error_of_the_store_is_an_answer(door, autojump_clock):
    door.coordinator.error = QuorumNotMet("no", required=2, acked=("n1",))
    door.coordinator.gate.set()
    door.send(put(), 1)
    await door.answered(1)
    reply, _ = door.link.replies[1]
    assert isinstance(reply, Failure)
    assert (reply.kind, reply.outcome, reply.facts["acked"]) == ("QuorumNotMet", "unknown", ["n1"])


async def test_a_request_past_its_deadline_is_dropped(door, autojump_clock):
    door.send(get(), 1, wait_ms=1000)
    autojump_clock.jump(2)
    await trio.sleep(1)
    assert door.coordinator.calls == []
    assert door.link.replies == {}
    assert door.in_flight_and_shed()[0] == 0


async def test_a_forwarded_request_is_marked_as_forwarded(door, autojump_clock):
    door.coordinator.gate.set()
    door.send(put(), 1, is_forwarded=True)
    door.send(put(), 2)
    await door.answered(2)
    assert sorted(is_forwarded for _, _, (is_forwarded, _) in door.coordinator.calls) == [
        False,
        True,
    ]


async def test_the_age_of_a_repeated_put_includes_its_delays(door, autojump_clock):
    door.coordinator.gate.set()
    first, repeated = put(), msgspec.structs.replace(put(), attempt=1, age_ms=400)
    door.send(first, 1, delay_ms=300)
    door.send(repeated, 2, delay_ms=300)
    await door.answered(2)
    (_, (aged, _, _)) = sorted(door.coordinator.calls, key=lambda call: call[0].attempt)
    assert [call[0] for call in door.coordinator.calls if not call[0].attempt] == [first]
    assert aged == msgspec.structs.replace(repeated, age_ms=700)


async def test_questions_about_the_cluster_go_to_administration(door, autojump_clock):
    door.send(GetRing(), 1)
    await door.answered(1)
    assert door.administration == [GetRing()]


async def test_a_node_that_stops_answers_requests_in_flight_and_refuses_new_ones(
    door, autojump_clock
):
    door.send(get(), 1)
    finished = trio.Event()

    async def finish() -> None:
        await door.requests.finish()
        finished.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(finish)
        await trio.testing.wait_all_tasks_blocked()
        assert not finished.is_set()
        door.send(get(), 2)
        assert "stopping" in str(door.link.errors[2])
        door.coordinator.gate.set()
        await finished.wait()
    assert door.link.replies == {1: (FETCHED, 0)}


async def test_a_node_that_has_not_started_yet_says_so(closed_door, autojump_clock):
    door = closed_door
    door.send(get(), 1)
    assert isinstance(door.link.errors[1], Overloaded)
    with pytest.raises(Overloaded):
        await door.requests.ask(get(), timeout_s=1)


async def test_a_local_request_raises_its_error(door, autojump_clock):
    door.coordinator.gate.set()
    assert await door.requests.ask(get(), timeout_s=1) == FETCHED
    door.coordinator.error = QuorumNotMet("no", required=2)
    with pytest.raises(QuorumNotMet):
        await door.requests.ask(get(), timeout_s=1)
    assert door.in_flight_and_shed()[0] == 0


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_node_that_does_not_serve_yet_refuses_gets_and_puts(door, is_forwarded):
    door.coordinator.gate.set()
    door.is_serving = False
    asked = [get(), put()] if is_forwarded else [get(), put(), scan()]
    for number, message in enumerate(asked):
        door.send(message, number, is_forwarded=is_forwarded)
        await door.answered(number + 1)
        reply, _ = door.link.replies[number]
        assert isinstance(reply, Failure)
        assert (reply.kind, reply.outcome) == ("NodeUnavailable", "not_applied")
    assert door.coordinator.calls == []
    with pytest.raises(NodeUnavailable):
        await door.requests.ask(get(), timeout_s=1)
    door.is_serving = True
    door.send(get(), 9)
    await door.answered(len(asked) + 1)
    assert door.link.replies[9] == (FETCHED, 0)


async def test_a_node_that_does_not_serve_yet_shows_the_clusters_status(door):
    door.is_serving = False
    door.send(GetRing(), 1)
    await door.answered(1)
    assert door.link.replies[1] == (Done(), 0)


def counted(door) -> set[str]:
    metrics = door.requests.metrics()
    kinds = ("failed", "shed", "conflicted", "redirected")
    return {kind for kind in kinds if metrics[f"requests_{kind}_total"]}


@pytest.mark.parametrize("way", ["link", "http", "embedded", "forwarded"])
@pytest.mark.parametrize(
    ("fields", "error", "kind"),
    [
        ({"if_unchanged": True}, ConditionFailed("written since"), "conflicted"),
        ({"if_absent": True}, WrongState("the key exists already"), "conflicted"),
        ({"data_type": "end"}, WrongState("no value"), "conflicted"),
        ({"data_type": "counter"}, WrongState("this key holds a set"), "failed"),
        ({"if_unchanged": True}, QuorumNotMet("too few", required=2), "failed"),
    ],
)
async def test_a_failed_condition_is_not_counted_as_a_failure(door, way, fields, error, kind):
    put = Put(KEY, b"v", b"", b"w" * 16, 0, Quorum(), DIGEST, **fields)
    door.coordinator.error = error
    door.coordinator.gate.set()
    if way == "embedded":
        with pytest.raises(type(error)):
            await door.requests.ask(put, timeout_s=1)
    elif way == "http":
        door.requests.take_request(put, timeout_s=1, user=None, on_reply=lambda reply: None)
    else:
        door.send(put, 1, is_forwarded=way == "forwarded")
    await trio.testing.wait_all_tasks_blocked()
    assert door.coordinator.calls
    assert counted(door) == (set() if way == "forwarded" else {kind})


@pytest.mark.parametrize("reason", ["drained", "stopping", "starting"])
async def test_a_redirect_is_not_counted_as_a_failure(door, reason):
    if reason == "drained":
        await door.requests.close_to_clients("this node is drained")
    elif reason == "stopping":
        await door.requests.finish()
    else:
        door.is_serving = False
    door.send(GetCopy(KEY, DIGEST, True), 1)
    door.send(Get(KEY, Quorum(), DIGEST), 2)
    await trio.testing.wait_all_tasks_blocked()
    assert counted(door) == {"redirected"}


@pytest.mark.parametrize("waited_ms", [80, 600])
async def test_shed_requests_are_a_problem_unless_they_are_direct_reads(door, waited_ms):
    shed = door.requests.refusal(door.link, waited_ms).on_rejected
    shed([NUMBERS[GetCopy]] * 5)
    assert problems_of(door) == []
    shed([NUMBERS[kind] for kind in (Get, GetCopy, Put)])
    assert [(each.kind, sum(each.counts)) for each in problems_of(door)] == [("Overloaded", 2)]


async def test_a_late_get_has_failed_but_a_late_direct_read_has_not(door, autojump_clock):
    own_copy = door.coordinator.own_copy

    def slow_copy(*arguments, **options):
        autojump_clock.jump(0.15)
        return own_copy(*arguments, **options)

    door.coordinator.own_copy = slow_copy
    door.send(GetCopy(KEY, DIGEST, with_record=True), 1, wait_ms=100)
    assert problems_of(door) == []
    door.send(get(), 2, wait_ms=100)
    await trio.sleep(0.15)
    door.coordinator.gate.set()
    await door.answered(2)
    assert [each.kind for each in problems_of(door)] == ["DeadlineExceeded"]


def problems_of(door):
    return door.requests._activity.problems.recent.report(0).problems

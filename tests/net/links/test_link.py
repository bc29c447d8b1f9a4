"""Links: any number of requests over one connection, each answered exactly once."""

from __future__ import annotations

from functools import partial

import pytest
import trio
import trio.testing

from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    WrongState,
)
from dynamo_py.net import admission
from dynamo_py.net.links import link
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    REPLY,
    STALE_RING,
    FrameDecoder,
    Skipped,
)
from dynamo_py.wire.messages import NUMBERS, Done, Message
from dynamo_py.wire.peer.membership import GetTable, Gossip
from dynamo_py.wire.peer.replicas import ReplicaAck, ReplicaPut, ReplicaPuts

# --- requests and replies ----------------------------------------------------------------------


async def test_replies_find_their_requests_in_any_order(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(20):
            ours.ask(answers, name, Gossip(bytes([name])))
        await theirs.wait_requests(20)
        for frame in theirs.requests[::-1]:
            theirs.link.reply(frame, Gossip(frame.body))
        await answers.wait(20)
    expected = {name: Gossip(encode_body(Gossip(bytes([name])))[1]) for name in range(20)}
    assert answers.given == expected


async def test_requests_and_replies_of_one_pass_are_sent_together(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(1000):
            ours.ask(answers, name)
        await theirs.wait_requests(1000)
        assert len(ours.connection.sends) == 1
        for frame in theirs.requests:
            theirs.link.reply(frame, Done())
        await answers.wait(1000)
        assert len(theirs.connection.sends) == 1
    assert set(map(type, answers.given.values())) == {Done}


@pytest.mark.parametrize("state", ["usual", "last ids", "nearly full", "closed"])
async def test_requests_that_are_sent_together_behave_like_separate_requests(
    state, linked, autojump_clock, monkeypatch
):
    messages = [Gossip(bytes(size)) for size in range(5)]
    if state == "nearly full":
        monkeypatch.setattr("dynamo_py.net.links.link.REQUESTS_PER_LINK_MAX", 3)

    async def observe(*, is_together: bool):
        replies = {}
        async with linked() as (ours, theirs):
            if state == "last ids":
                ours.link._next_id = 0xFFFF_FFFE
            elif state == "closed":
                ours.link.close(NodeUnavailable("closed by the test"))
            if is_together:
                ours.link.request_all(messages, wait_s=2, on_reply=replies.__setitem__)
            else:
                for index, message in enumerate(messages):
                    on_reply = partial(replies.__setitem__, index)
                    ours.link.request(message, wait_s=2, on_reply=on_reply)
            await trio.testing.wait_all_tasks_blocked()
            for frame in theirs.requests[1:]:
                theirs.link.reply(frame, Gossip(frame.body))
            await trio.testing.wait_all_tasks_blocked()
            ours.link.sweep(trio.current_time() + 2)
            assert len(replies) == len(messages)
            return list(theirs.requests), {index: repr(each) for index, each in replies.items()}

    assert await observe(is_together=True) == await observe(is_together=False)


async def test_requests_made_during_a_send_are_sent_together_after_it(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.connection.hold()
        ours.ask(answers, "first")
        await trio.testing.wait_all_tasks_blocked()
        for name in range(50):
            ours.ask(answers, name)
        ours.connection.release()
        await theirs.wait_requests(51)
        assert len(ours.connection.sends) == 2


async def test_a_request_that_is_alone_is_sent_at_once(linked, new_answers, monkeypatch):
    answers, sent = new_answers(), []
    async with linked() as (ours, theirs):
        ours.ask(answers, "first")
        await theirs.wait_requests(1)
        theirs.link.reply(theirs.requests[0], Done())
        await answers.wait(1)
        monkeypatch.setattr(
            ours.connection, "send_now", lambda data: sent.append(data) or len(data)
        )
        ours.ask(answers, "alone")
        assert len(sent) == 1
        ours.ask(answers, "not alone")
        assert len(sent) == 1, "others may follow"


async def test_a_failure_arrives_as_the_error_that_was_sent(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.ask(answers, 1)
        await theirs.wait_requests(1)
        theirs.link.fail(theirs.requests[0], WrongState("not today"))
        await answers.wait(1)
    assert isinstance(answers.given[1], WrongState)
    assert answers.given[1].message == "not today"


async def test_equal_replies_in_a_row_are_sent_as_one_frame(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(100):
            ours.ask(answers, name)
        await theirs.wait_requests(100)
        for frame in theirs.requests[:60]:
            theirs.link.reply_batched(frame.request_id, ReplicaAck(True))
        theirs.link.reply(theirs.requests[60], Done())
        for frame in theirs.requests[61:]:
            theirs.link.reply_batched(
                frame.request_id, ReplicaAck(durable=frame.request_id % 2 == 0)
            )
        await answers.wait(100)
        frames = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX).feed(
            b"".join(theirs.connection.sends)
        )
    assert [len(frame.other_ids) + 1 for frame in frames] == [60, 1] + [1] * 39
    ids = [frame.request_id for frame in theirs.requests]
    assert [i for frame in frames for i in (frame.request_id, *frame.other_ids)] == ids
    expected = {name: ReplicaAck(True) for name in range(60)} | {60: Done()}
    expected |= {name: ReplicaAck(ids[name] % 2 == 0) for name in range(61, 100)}
    assert answers.given == expected


async def test_one_of_several_requests_answered_together_may_have_timed_out(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.ask(answers, "impatient", wait_s=1.0)
        ours.ask(answers, "patient", wait_s=1000.0)
        await theirs.wait_requests(2)
        ours.link.sweep(trio.current_time() + 10)
        for frame in theirs.requests:
            theirs.link.reply_batched(frame.request_id, ReplicaAck(True))
        await answers.wait(2)
        assert ours.link.lost is None
    assert isinstance(answers.given["impatient"], DeadlineExceeded)
    assert answers.given["patient"] == ReplicaAck(True)


async def test_a_batched_reply_skips_messages_that_want_none(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.link.tell(Gossip(b"news"))
        ours.ask(answers, "asked")
        await theirs.wait_requests(2)
        for frame in theirs.requests:
            theirs.link.reply_batched(frame.request_id, ReplicaAck(True))
        await answers.wait(1)
        frames = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX).feed(
            b"".join(theirs.connection.sends)
        )
    assert [(frame.request_id, frame.other_ids) for frame in frames] == [(1, ())]


async def test_a_message_without_a_request_id_gets_no_reply(linked):
    async with linked() as (ours, theirs):
        ours.link.tell(Gossip(b"news"))
        await theirs.wait_requests(1)
        assert theirs.requests[0].request_id == 0
        theirs.link.reply(theirs.requests[0], Done())
        await trio.testing.wait_all_tasks_blocked()
        assert theirs.connection.sends == []


async def test_a_request_carries_how_long_it_will_be_waited_for(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name, wait_s in enumerate([2.5, 0.0001, float("inf")]):
            ours.link.request(GetTable(), wait_s=wait_s, on_reply=answers.of(name))
        await theirs.wait_requests(3)
        assert [frame.wait_ms for frame in theirs.requests] == [2500, 1, 2**32 - 1]
        for frame in theirs.requests:
            theirs.link.reply(frame, Done())
        await answers.wait(3)
    (sent,) = theirs.connection.sends
    frames = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX).feed(sent)
    assert [(frame.wait_ms, frame.flags) for frame in frames] == [(0, REPLY)] * 3


async def test_requests_carry_the_hybrid_timestamp_and_news_the_time_itself(linked, new_answers):
    class Ticking:
        def __init__(self) -> None:
            self.given = 100
            self.observed: list[int] = []

        def now(self) -> int:
            self.given += 1
            return self.given

        def own(self) -> int:
            return 7

        def observe(self, timestamp: int) -> None:
            self.observed.append(timestamp)

    ticking = Ticking()
    answers = new_answers()
    async with linked(timestamps=ticking) as (ours, theirs):
        ours.ask(answers, 1)
        ours.link.tell(Gossip(b""))
        await theirs.wait_requests(2)
        theirs.link.reply(theirs.requests[0], Done())
        await answers.wait(1)
    assert ticking.observed == [101, 7, 102]


async def test_a_reply_with_the_stale_ring_flag_calls_on_stale_ring(linked, new_answers):
    stale: list[str] = []
    answers = new_answers()
    async with linked(on_stale_ring=lambda: stale.append("stale")) as (ours, theirs):
        ours.ask(answers, 1)
        ours.ask(answers, 2)
        await theirs.wait_requests(2)
        theirs.link.reply(theirs.requests[0], Done())
        theirs.link.reply_all([(theirs.requests[1].request_id, Done(), STALE_RING)])
        await answers.wait(2)
    assert stale == ["stale"]


async def test_request_ids_wrap_around_to_1(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.link._next_id = 2**32 - 1
        ours.ask(answers, 1)
        ours.ask(answers, 2)
        await theirs.wait_requests(2)
        assert [frame.request_id for frame in theirs.requests] == [2**32 - 1, 1]


# --- deadlines ---------------------------------------------------------------------------------


async def test_the_sweep_ends_requests_whose_time_is_up(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        now = trio.current_time()
        for name, wait_s in [("short", 1), ("long", 50)]:
            ours.ask(answers, name, wait_s=wait_s)
        await theirs.wait_requests(2)
        assert ours.link.sweep(now + 0.5) == pytest.approx(now + 1, abs=0.5)
        assert answers.given == {}
        assert ours.link.sweep(now + 10) == pytest.approx(now + 50, abs=5)
        assert isinstance(answers.given["short"], DeadlineExceeded)
        assert answers.given["short"].outcome == "unknown"
        for frame in theirs.requests:
            theirs.link.reply(frame, Done())
        await answers.wait(2)
        assert answers.given["long"] == Done()
        assert ours.link.sweep(now + 10_000) is None
        assert ours.link.lost is None


async def test_a_callback_may_close_the_link_during_the_sweep(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, _):
        reason = NodeUnavailable("enough")
        record = answers.of("first")

        def close(reply: Message | DynamoError) -> None:
            record(reply)
            ours.link.close(reason)

        ours.link.request(GetTable(), wait_s=1, on_reply=close)
        ours.ask(answers, "second", wait_s=1)
        assert ours.link.sweep(trio.current_time() + 10) is None
    assert isinstance(answers.given["first"], DeadlineExceeded)
    assert answers.given["second"] is reason


async def test_a_request_delayed_beyond_its_deadline_is_not_handled(
    linked, new_answers, autojump_clock
):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.ask(answers, "first")
        await theirs.wait_requests(1)
        ours.connection.hold()
        ours.ask(answers, "late", wait_s=2.0)
        ours.ask(answers, "in time", wait_s=60.0)
        await trio.sleep(10)
        ours.link.sweep(trio.current_time())
        ours.connection.release()
        await theirs.wait_requests(2)
        await trio.testing.wait_all_tasks_blocked()
        (held,) = theirs.requests[1:]
        assert 50_000 <= held.wait_ms < 52_000, "the handler has only the time that is left"
        assert held.delay_ms == 60_000 - held.wait_ms
    assert isinstance(answers.given["late"], DeadlineExceeded)
    assert answers.given["late"].outcome == "unknown", "the asking side cannot know"


@pytest.mark.parametrize("piled_up_bytes", [1, 1_000_000])
async def test_old_requests_are_refused_if_they_piled_up_but_not_those_of_a_slow_line(
    linked, new_answers, autojump_clock, monkeypatch, piled_up_bytes
):
    monkeypatch.setattr(admission, "BACKLOG_BYTES", piled_up_bytes)
    has_piled_up = piled_up_bytes == 1
    answers = new_answers()
    async with linked(sheds_load=True) as (ours, theirs):
        ours.ask(answers, "first")
        await theirs.wait_requests(1)
        ours.connection.hold()
        ours.ask(answers, "old", wait_s=15.0)
        ours.ask(answers, "young", wait_s=60.0)
        await trio.sleep(10)
        ours.connection.release()
        await theirs.wait_requests(2 if has_piled_up else 3)
        await trio.testing.wait_all_tasks_blocked()
        assert theirs.link.shed == has_piled_up
        assert isinstance(answers.given.get("old"), Overloaded) is has_piled_up


async def test_the_first_of_what_has_piled_up_tell_how_long_the_others_have_waited(
    linked, new_answers, autojump_clock
):
    told: list[int] = []
    answers, count = new_answers(), 2 * admission.BACKLOG_BYTES // 1000
    async with linked(sheds_load=True, refusal=lambda _, ms: told.append(ms)) as (ours, theirs):
        ours.ask(answers, "first")
        await theirs.wait_requests(1)
        ours.connection.hold()
        for number in range(count):
            ours.ask(answers, number, Gossip(bytes(900)), wait_s=60.0)
        await trio.sleep(10)
        told.clear()
        ours.connection.release()
        await theirs.wait_requests(1 + count)
    assert max(told) == pytest.approx(9000, abs=1100)
    assert told.count(0) <= 2 < len(told)


async def test_a_large_value_is_sent_in_parts_and_keeps_its_place(linked, new_answers):
    answers = new_answers()
    large = ReplicaPuts([ReplicaPut(1, b"key", 2, bytes(5 * link.SEND_CHUNK_BYTES))])
    async with linked() as (ours, theirs):
        for name, message in enumerate((Done(), large, Done())):
            ours.ask(answers, name, message)
        await theirs.wait_requests(3)
        assert max(map(len, ours.connection.sends)) <= link.SEND_CHUNK_BYTES
        assert ours.link._outbound_bytes == 0
        received = [decode_body(frame.number, frame.body) for frame in theirs.requests]
    assert received == [Done(), large, Done()]


async def test_requests_are_refused_by_their_head_where_too_many_arrive(linked, new_answers):
    refused: list[int] = []
    too_many = to_message(Overloaded("too many"))

    def refusal(_, held_up_ms: int) -> link.Refusal:
        skipped = Skipped(frozenset({NUMBERS[GetTable]}), 10_000, 1000, [])
        return link.Refusal(skipped, too_many, refused.extend)

    answers = new_answers()
    async with linked(refusal=refusal) as (ours, theirs):
        ours.ask(answers, "impatient", wait_s=5.0)
        ours.ask(answers, "impatient too", wait_s=5.0)
        ours.ask(answers, "patient", wait_s=20.0)
        await theirs.wait_requests(1)
        await trio.testing.wait_all_tasks_blocked()
        assert answers.given.keys() == {"impatient", "impatient too"}
        assert {type(answer) for answer in answers.given.values()} == {Overloaded}
    assert refused == [NUMBERS[GetTable]] * 2

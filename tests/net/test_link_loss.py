"""Links that are full, lost or broken: every request ends once, with the right outcome."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio
import trio.testing

from dynamo_py.errors import (
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
)
from dynamo_py.net.links import link as link_module
from dynamo_py.net.links.link import one_by_one
from dynamo_py.net.links.trio_link import Link
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    REPLY,
    Frame,
    encode_frame,
)
from dynamo_py.wire.messages import NUMBERS, Done, Failure
from dynamo_py.wire.peer.membership import GetTable, Gossip
from dynamo_py.wire.peer.replicas import ReplicaAck

# --- bounds ------------------------------------------------------------------------------------


async def test_requests_are_refused_above_the_bound_of_waiting_bytes(
    linked, new_answers, monkeypatch
):
    monkeypatch.setattr(link_module, "OUTBOUND_BYTES_MAX", 10_000)
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.connection.hold()
        for name in range(20):
            ours.ask(answers, name, Gossip(bytes(1000)))
        refused = list(answers.given.values())
        assert [type(error) for error in refused] == [Overloaded] * 10
        assert {error.outcome for error in refused if isinstance(error, DynamoError)} == {
            "not_applied"
        }
        ours.link._check()
        ours.link.tell(Gossip(bytes(1000)))
        ours.connection.release()
        await theirs.wait_requests(10)
        await trio.testing.wait_all_tasks_blocked()
        assert len(theirs.requests) == 10
        assert ours.link._outbound_bytes == 0
        ours.ask(answers, "later")
        await theirs.wait_requests(11)


async def test_requests_are_refused_above_the_bound_of_open_requests(
    linked, new_answers, monkeypatch
):
    monkeypatch.setattr(link_module, "REQUESTS_PER_LINK_MAX", 3)
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(4):
            ours.ask(answers, name)
        assert isinstance(answers.given[3], Overloaded)
        await theirs.wait_requests(3)
        theirs.link.reply(theirs.requests[0], Done())
        await answers.wait(2)
        ours.ask(answers, 4)
        await theirs.wait_requests(4)


async def test_a_side_that_does_not_read_its_replies_loses_the_link(
    linked, new_answers, monkeypatch
):
    monkeypatch.setattr(link_module, "OUTBOUND_BYTES_MAX", 10_000)
    answers = new_answers()
    async with linked() as (ours, theirs):
        theirs.connection.hold()
        for name in range(20):
            ours.ask(answers, name)
        await theirs.wait_requests(20)
        for frame in theirs.requests:
            theirs.link.reply(frame, Gossip(bytes(1000)))
        assert theirs.link.lost is not None
        assert "does not read" in theirs.link.lost.message
        await answers.wait(20)
    assert {type(reply) for reply in answers.given.values()} == {NodeUnavailable}


async def test_large_replies_are_refused_while_many_are_unread(linked, new_answers, monkeypatch):
    monkeypatch.setattr(link_module, "OUTBOUND_BYTES_MAX", 20_000)
    answers = new_answers()
    async with linked() as (ours, theirs):
        theirs.connection.hold()
        for name in range(6):
            ours.ask(answers, name)
        await theirs.wait_requests(6)
        for frame in theirs.requests:
            theirs.link.reply(frame, Gossip(bytes(5000)))
        theirs.connection.release()
        await answers.wait(6)
    refused = [reply for reply in answers.given.values() if isinstance(reply, Overloaded)]
    assert [reply.outcome for reply in refused] == ["unknown"] * 4
    assert list(answers.given.values()).count(Gossip(bytes(5000))) == 2


async def test_unread_batched_replies_close_the_link_too(linked, new_answers, monkeypatch):
    answers = new_answers()
    async with linked() as (ours, theirs):
        theirs.connection.hold()
        for name in range(1000):
            ours.ask(answers, name)
        await theirs.wait_requests(1000)
        monkeypatch.setattr(link_module, "OUTBOUND_BYTES_MAX", 10_000)
        for number, frame in enumerate(theirs.requests):  # Never two equal ones in a row.
            theirs.link.reply_batched(frame.request_id, ReplicaAck(True, complete=number % 2 == 0))
        assert theirs.link.lost is not None
        assert "does not read" in theirs.link.lost.message
        await answers.wait(1000)
    assert {type(reply) for reply in answers.given.values()} == {NodeUnavailable}


@pytest.mark.slow
async def test_a_request_too_large_for_a_frame_fails_alone(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.ask(answers, "large", Gossip(bytes(FRAME_BYTES_MAX)))
        assert isinstance(answers.given["large"], ProtocolError)
        ours.ask(answers, "small")
        await theirs.wait_requests(1)
        theirs.link.reply(theirs.requests[0], Gossip(bytes(FRAME_BYTES_MAX)))
        await answers.wait(2)
        assert isinstance(answers.given["small"], ProtocolError)
        assert ours.link.lost is None


# --- loss --------------------------------------------------------------------------------------


async def test_a_lost_link_ends_every_open_request_once(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(10):
            ours.ask(answers, name)
        await theirs.wait_requests(10)
        theirs.link.reply(theirs.requests[4], Done())
        await answers.wait(1)
        theirs.connection.cut()
        await answers.wait(10)
        ours.link.close(NodeUnavailable("again"))
    lost = [reply for name, reply in answers.given.items() if name != 4]
    assert {type(reply) for reply in lost} == {NodeUnavailable}
    assert {reply.outcome for reply in lost if isinstance(reply, DynamoError)} == {"unknown"}


async def test_a_lost_link_refuses_requests_at_once_as_not_applied(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, _):
        ours.link.close(NodeUnavailable("over"))
        ours.ask(answers, 1)
        ours.link.tell(Gossip(b""))
        assert isinstance(answers.given[1], NodeUnavailable)
        assert answers.given[1].outcome == "not_applied"


async def test_a_cancelled_link_ends_its_open_requests(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, _):
        ours.ask(answers, 1)
    assert isinstance(answers.given[1], NodeUnavailable)


async def test_a_link_closed_by_a_callback_ends_the_other_requests(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        ours.ask(answers, "other")
        ours.link.request(
            GetTable(), wait_s=5, on_reply=lambda _: ours.link.close(NodeUnavailable("done with"))
        )
        await theirs.wait_requests(2)
        theirs.link.reply(theirs.requests[1], Done())
        theirs.link.reply(theirs.requests[0], Done())
        await answers.wait(1)
    assert isinstance(answers.given["other"], NodeUnavailable)


def broken_replies() -> dict[str, bytes]:
    """Replies to request 1 that cannot be decoded, and bytes that are no frames."""

    def reply(number: int, body: bytes) -> bytes:
        return encode_frame(number, body, flags=REPLY, request_id=1)

    wrong_facts = Failure("QuorumNotMet", "line", "unknown", {"required": "two"})
    return {
        "an unknown number": reply(200, b"\x90"),
        "a broken body": reply(NUMBERS[ReplicaAck], b"\x91\xc0"),
        "an empty body": reply(NUMBERS[ReplicaAck], b""),
        "wrong facts": reply(*encode_body(wrong_facts)),
        "text": b"HTTP/1.1 400 Bad Request\r\n\r\n",
        "a huge length": b"\xff\xff\xff\xff",
        "a length of 0": bytes(4),
    }


@pytest.mark.parametrize("garbage", broken_replies().values(), ids=broken_replies().keys())
async def test_a_broken_reply_ends_every_request_once_with_an_unknown_outcome(
    linked, new_answers, garbage
):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in (1, 2, 3):
            ours.ask(answers, name)
        await theirs.wait_requests(3)
        await theirs.connection.send_all(garbage)
        await answers.wait(3)
        assert ours.link.lost is not None
    for error in answers.given.values():
        assert isinstance(error, NodeUnavailable)
        assert (error.outcome, error.retryable) == ("unknown", True)


async def test_a_reply_without_an_open_request_is_not_decoded(linked):
    async with linked() as (ours, theirs):
        await theirs.connection.send_all(encode_frame(200, b"?", flags=REPLY, request_id=9))
        ours.link.tell(Gossip(b""))
        await theirs.wait_requests(1)
        assert ours.link.lost is None


@pytest.mark.parametrize("error", [ProtocolError("no"), InvalidRequest("no")])
async def test_a_request_that_the_handler_cannot_decode_closes_the_link(linked, new_answers, error):
    answers = new_answers()

    def handle(link: Link, frame: Frame) -> None:
        raise error

    async with linked() as (ours, theirs):
        theirs.link._handle = one_by_one(handle)
        ours.ask(answers, 1)
        await answers.wait(1)
        assert theirs.link.lost is not None
    assert isinstance(answers.given[1], NodeUnavailable)


async def test_frames_arrive_in_the_order_of_sending(linked, new_answers):
    answers = new_answers()
    async with linked() as (ours, theirs):
        for name in range(30):
            ours.ask(answers, name, GetRing())
            ours.link.tell(Gossip(b""))
            if name % 7 == 0:
                await trio.testing.wait_all_tasks_blocked()
        await theirs.wait_requests(60)
        asked = [frame.request_id for frame in theirs.requests if frame.request_id]
        assert all(one < next_ for one, next_ in pairwise(asked))

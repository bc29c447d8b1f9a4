"""The handshake over a connection: limited in bytes and time, and refused with a reason."""

from __future__ import annotations

import gc
import weakref

import pytest
import trio
import trio.testing

from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError, WrongState
from dynamo_py.net.links.handshake import Handshake, answer_handshake, shake_hands
from dynamo_py.net.links.transit_delay import DRIFT, moment_ms
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX, REPLY, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import CLIENT, HANDSHAKE_S, hello_from_client
from dynamo_py.wire.messages import NUMBERS, Done, Failure, Hello, Welcome

HELLO = hello_from_client("dynamo", "shop")
OUT_BYTES_MAX = 1024
"""How much a node sends at most to a connection that it has not accepted."""


async def do_handshake(connection, hello, on_welcome=lambda welcome: None, **options):
    """Do the handshake of the connecting side."""
    return await shake_hands(
        connection,
        Handshake(
            hello,
            remote=connection.remote,
            monotonic=trio.current_time,
            on_welcome=on_welcome,
            **options,
        ),
    )


def frame_of(message, *, flags=0) -> bytes:
    number, body = encode_body(message)
    return encode_frame(number, body, flags=flags)


async def refused(connection, identity) -> DynamoError:
    """The error that `answer_handshake` raises."""
    with pytest.raises(DynamoError) as caught:
        await answer_handshake(
            connection,
            identity,
            expected_role=CLIENT,
            monotonic=trio.current_time,
            is_removed=lambda node: False,
            on_hello=lambda hello: None,
        )
    return caught.value


def sent_failure(connection) -> Failure:
    """The failure sent on ``connection``, which must be all that was sent."""
    sent = b"".join(connection.sends)
    assert len(sent) <= OUT_BYTES_MAX
    (frame,) = FrameDecoder(frame_bytes_max=OUT_BYTES_MAX).feed(sent)
    failure = decode_body(frame.number, frame.body)
    assert isinstance(failure, Failure)
    assert frame.flags == REPLY
    return failure


async def test_both_sides_learn_who_the_other_is(new_pair, identity):
    ours, theirs = new_pair()
    results = []

    async def receive() -> None:
        accepted = await answer_handshake(
            theirs,
            identity,
            expected_role=CLIENT,
            monotonic=trio.current_time,
            is_removed=lambda node: False,
            on_hello=lambda hello: None,
        )
        results.append(accepted)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        incoming = await do_handshake(ours, HELLO, expected_node=identity.node)
    assert incoming.node == identity.node
    (caller, other) = results[0]
    assert (caller.role, caller.name) == (CLIENT, "shop")
    # Afterwards larger frames are accepted.
    large = encode_frame(4, bytes(HANDSHAKE_BYTES_MAX))
    assert len(incoming.decoder.feed(large)) == len(other.decoder.feed(large)) == 1


async def test_the_delay_of_later_frames_is_measured_from_the_handshake(
    new_pair, identity, autojump_clock
):
    """Even the first request of a connection may have been delayed."""
    ours, theirs = new_pair()
    results = []

    async def receive() -> None:
        accepted = await answer_handshake(
            theirs,
            identity,
            expected_role=CLIENT,
            monotonic=lambda: trio.current_time() + 1000.0,
            is_removed=lambda node: False,
            on_hello=lambda hello: None,
        )
        results.append(accepted)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        incoming = await do_handshake(ours, HELLO)
    now_s = trio.current_time()
    (_, other) = results[0]
    for transit_delay, its_clock_s in (
        (other.transit_delay, 1000.0),
        (incoming.transit_delay, -1000.0),
    ):
        moment = moment_ms(now_s if its_clock_s > 0 else now_s + 1000.0)
        delay_ms = transit_delay.delay_ms(moment, now_s + 5.0 + max(0.0, its_clock_s))
        assert 5000 * (1 - 2 * DRIFT) <= delay_ms <= 5000


async def test_a_refusal_is_raised_on_both_sides(new_pair, identity):
    ours, theirs = new_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(refused, theirs, identity)
        with pytest.raises(WrongState, match="'dynamo', not 'other'"):
            await do_handshake(ours, hello_from_client("other", "shop"))


GARBAGE = {
    "a huge length": b"\xff" * 64,
    "a length of 0": bytes(64),
    "a frame too large for a handshake": (HANDSHAKE_BYTES_MAX + 1).to_bytes(4, "big"),
    "another message": frame_of(Done()),
    "an unknown message": encode_frame(255, b""),
    "a broken Hello": encode_frame(NUMBERS[Hello], b"\x90"),
    "a Hello and more": frame_of(HELLO) + frame_of(Done()),
    "a Hello and one byte": frame_of(HELLO) + b"\0",
    "long texts": encode_frame(
        1, b"\x97\x01\xda\x30\x00" + b"x" * 0x3000 + b"\xc0\xc0\xc0\xa1x\xc4\0"
    ),
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE.keys())
async def test_garbage_is_refused_with_a_short_answer(new_pair, identity, garbage):
    ours, theirs = new_pair()
    await ours.send_all(garbage)
    error = await refused(theirs, identity)
    assert isinstance(error, ProtocolError)
    assert sent_failure(theirs).kind == "ProtocolError"


@pytest.mark.parametrize(
    ("sent", "answered", "reason"),
    [
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 400 ", "use that of --http"),
        (b"*1\r\n$4\r\nPING\r\n", b"-ERR ", "a Redis client"),
        (b"hello\r\n", b"", "another protocol, which begins with 'hell'"),
        (bytes.fromhex("16030100f8010000f40303") + bytes(64), b"", "without TLS"),
    ],
)
async def test_who_speaks_another_protocol_is_told_so_in_that(
    new_pair, identity, sent, answered, reason
):
    ours, theirs = new_pair()
    await ours.send_all(sent)
    error = await refused(theirs, identity)
    assert reason in error.message
    answer = b"".join(theirs.sends)
    assert answer.startswith(answered)
    assert bool(answer) == bool(answered)
    assert len(answer) <= OUT_BYTES_MAX


@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x15\x03\x01\0\2\2\x0a"])
async def test_who_connects_to_the_port_of_another_protocol_learns_which_one_is_meant(
    new_pair, answer
):
    ours, theirs = new_pair()
    await theirs.send_all(answer)
    with pytest.raises(ProtocolError, match="clients use the port of --listen"):
        await do_handshake(ours, HELLO)


@pytest.mark.parametrize(
    ("name", "value"), [("role", "é" * 64), ("cluster", "\N{OX}" * 64), ("protocol", 2**64 - 1)]
)
async def test_a_refusal_stays_short_whatever_the_handshake_contains(
    new_pair, identity, name, value
):
    ours, theirs = new_pair()
    fields = {field: getattr(HELLO, field) for field in HELLO.__struct_fields__}
    await ours.send_all(frame_of(Hello(**{**fields, name: value})))
    await refused(theirs, identity)
    assert sent_failure(theirs).message


@pytest.mark.parametrize("sent", [b"", frame_of(HELLO)[:-1]])
async def test_a_connection_without_a_handshake_is_given_up_after_ten_seconds(
    new_pair, identity, autojump_clock, sent
):
    ours, theirs = new_pair()
    if sent:
        await ours.send_all(sent)
    began = trio.current_time()
    assert isinstance(await refused(theirs, identity), NodeUnavailable)
    assert trio.current_time() - began == pytest.approx(HANDSHAKE_S)
    assert theirs.sends == []


async def test_a_handshake_that_arrives_byte_by_byte_has_no_more_time(
    new_pair, identity, autojump_clock
):
    ours, theirs = new_pair()

    async def send_slowly() -> None:
        for byte in frame_of(HELLO):
            await ours.send_all(bytes([byte]))
            await trio.sleep(1)

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_slowly)
        assert isinstance(await refused(theirs, identity), NodeUnavailable)
        assert trio.current_time() - began == pytest.approx(HANDSHAKE_S)
        nursery.cancel_scope.cancel()


async def test_a_closed_connection_is_not_waited_for(new_pair, identity):
    ours, theirs = new_pair()
    ours.cut()
    assert isinstance(await refused(theirs, identity), NodeUnavailable)


async def test_a_server_that_does_not_answer_is_given_up_after_ten_seconds(
    new_pair, autojump_clock
):
    ours, _ = new_pair()
    began = trio.current_time()
    with pytest.raises(NodeUnavailable):
        await do_handshake(ours, HELLO)
    assert trio.current_time() - began == pytest.approx(HANDSHAKE_S)


async def test_a_server_of_another_protocol_is_refused(new_pair):
    for answer in (frame_of(Done(), flags=REPLY), b"SSH-2.0-OpenSSH_9.0\r\n"):
        ours, theirs = new_pair()
        await theirs.send_all(answer)
        with pytest.raises(ProtocolError):
            await do_handshake(ours, HELLO)


async def test_another_node_at_the_expected_address_is_refused(new_pair, identity):
    ours, theirs = new_pair()
    welcome = Welcome(1, "dynamo", identity.cluster_id, identity.node, "n1")
    await theirs.send_all(frame_of(welcome, flags=REPLY))
    with pytest.raises(WrongState, match="another node"):
        await do_handshake(ours, HELLO, expected_node=bytes(16))


async def test_a_failure_with_wrong_facts_is_a_protocol_error(new_pair):
    ours, theirs = new_pair()
    failure = Failure("Overloaded", "busy", "not_applied", {"retry_after": "soon"})
    await theirs.send_all(frame_of(failure, flags=REPLY))
    with pytest.raises(ProtocolError):
        await do_handshake(ours, HELLO)


async def test_a_refusal_leaves_no_reference_cycle(new_pair, identity):
    ours, theirs = new_pair()
    await ours.send_all(frame_of(hello_from_client("another cluster", "shop")))
    gc.disable()
    try:
        try:
            await answer_handshake(
                theirs,
                identity,
                expected_role=CLIENT,
                monotonic=trio.current_time,
                is_removed=lambda node: False,
                on_hello=lambda hello: None,
            )
        except WrongState as error:
            reference = weakref.ref(error)
        assert reference() is None
    finally:
        gc.enable()

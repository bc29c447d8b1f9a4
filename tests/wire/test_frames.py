"""Frames: the same ones however the stream is cut, and no impossible length."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.errors import ProtocolError
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    HEAD,
    REPLY,
    Frame,
    FrameDecoder,
    Skipped,
    encode_frame,
)

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "wire.json").read_text())
HEAD_AFTER_LENGTH = HEAD.size - 4

u8, u32, u64 = (st.integers(0, 2**bits - 1) for bits in (8, 32, 64))
flags = u8.map(lambda bits: bits & ~12)
tails = st.one_of(
    st.tuples(u32, st.just(())), st.tuples(st.just(0), st.lists(u32, max_size=5).map(tuple))
)
"""A moment of sending, or the ids of further requests, or neither."""
frames = st.tuples(st.tuples(u8, flags, u32, u32, u64, st.binary(max_size=200)), tails).map(
    lambda both: Frame(*both[0], *both[1])
)


def encoded(frame: Frame) -> bytes:
    return encode_frame(
        frame.number,
        frame.body,
        flags=frame.flags,
        request_id=frame.request_id,
        wait_ms=frame.wait_ms,
        timestamp=frame.timestamp,
        sent_ms=frame.sent_ms,
        other_ids=frame.other_ids,
    )


def decoder() -> FrameDecoder:
    return FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX)


@pytest.mark.slow
@given(st.lists(frames, max_size=6), st.data())
def test_the_frames_are_the_same_however_the_stream_is_cut(sent, data):
    stream = b"".join(map(encoded, sent))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=12)))
    receiving, received = decoder(), []
    for start, stop in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        buffer = bytearray(stream[start:stop])
        received += receiving.feed(memoryview(buffer))
        buffer[:] = bytes(len(buffer))  # A connection uses it again for the next piece.
    assert received == sent
    assert receiving.pending_bytes == 0


@given(st.lists(frames, min_size=1, max_size=3))
def test_a_frame_is_complete_with_its_last_byte(sent):
    receiving = decoder()
    for frame in sent:
        for byte in encoded(frame)[:-1]:
            assert receiving.feed(bytes([byte])) == []
        assert receiving.pending_bytes == len(encoded(frame)) - 1
        assert receiving.feed(encoded(frame)[-1:]) == [frame]


@pytest.mark.parametrize("vector", VECTORS["frames"])
def test_a_frame_has_the_bytes_in_the_vectors(vector):
    not_in_vectors = ("body", "sent_ms", "other_ids", "delay_ms", "overdue_ms")
    fields = {name: vector[name] for name in Frame.__struct_fields__ if name not in not_in_vectors}
    frame = Frame(**fields, body=bytes.fromhex(vector["body"]))
    written = bytes.fromhex(vector["bytes"])
    assert encoded(frame) == written[:14] + bytes(8) + written[22:], (
        "the unused field is 0 when sent"
    )
    assert decoder().feed(written) == [frame]


def test_the_head_has_thirty_bytes():
    assert HEAD.size == 30
    assert len(encode_frame(1, b"")) == 30


@pytest.mark.parametrize("length", [0, 1, HEAD_AFTER_LENGTH - 1, FRAME_BYTES_MAX + 1, 2**32 - 1])
def test_an_impossible_length_is_refused_before_the_rest_arrives(length):
    with pytest.raises(ProtocolError):
        decoder().feed(length.to_bytes(4, "big"))


def test_the_frames_of_a_handshake_may_be_less_long_than_others():
    body = bytes(HANDSHAKE_BYTES_MAX - HEAD_AFTER_LENGTH)
    handshake = FrameDecoder(frame_bytes_max=HANDSHAKE_BYTES_MAX)
    assert handshake.feed(encode_frame(1, body))[0].body == body
    with pytest.raises(ProtocolError):
        handshake.feed(encode_frame(1, body + b"x"))


def test_a_frame_too_large_for_the_other_side_is_not_encoded():
    body = bytes(FRAME_BYTES_MAX - HEAD_AFTER_LENGTH)
    assert len(encode_frame(1, body)) == FRAME_BYTES_MAX + 4
    with pytest.raises(ProtocolError):
        encode_frame(1, body + b"x")


def test_a_flag_says_that_the_moment_of_sending_follows_the_body():
    frame = encode_frame(1, b"body", sent_ms=258)
    assert frame[5] == 4
    assert frame[-8:] == b"body\x00\x00\x01\x02"
    assert decoder().feed(frame) == [Frame(1, 0, 0, 0, 0, b"body", 258)]
    with pytest.raises(ProtocolError):
        decoder().feed(encode_frame(1, b"123", flags=4))


def test_a_flag_says_that_further_request_ids_follow_the_body():
    frame = encode_frame(1, b"body", flags=REPLY, request_id=7, other_ids=[258, 3])
    assert frame[5] == REPLY | 8
    assert frame[-14:] == b"body\x00\x00\x01\x02\x00\x00\x00\x03\x00\x02"
    assert decoder().feed(frame) == [Frame(1, REPLY, 7, 0, 0, b"body", 0, (258, 3))]


@pytest.mark.parametrize("body", [b"", b"1", b"\x00\x01", b"123\x00\x01"])
def test_a_frame_with_fewer_ids_than_it_counts_is_refused(body):
    with pytest.raises(ProtocolError, match="too short"):
        decoder().feed(encode_frame(1, body, flags=REPLY | 8))


def test_after_an_impossible_length_every_further_read_fails():
    receiving = decoder()
    with pytest.raises(ProtocolError):
        receiving.feed(b"GET / HTTP/1.1\r\n\r\n")
    with pytest.raises(ProtocolError):
        receiving.feed(encode_frame(1, b""))


@given(st.lists(st.binary(max_size=80), max_size=5))
def test_random_bytes_are_frames_or_a_protocol_error(chunks):
    receiving = decoder()
    fed = 0
    try:
        for chunk in chunks:
            receiving.feed(chunk)
            fed += len(chunk)
            assert receiving.pending_bytes <= fed
    except ProtocolError:
        pass


def test_requests_that_are_to_be_refused_are_skipped_however_the_stream_is_cut():
    def request(number: int, request_id: int, wait_ms: int, body: bytes = b"key") -> bytes:
        return encode_frame(number, body, request_id=request_id, wait_ms=wait_ms, sent_ms=7)

    sent = [
        request(12, 1, 999),
        request(12, 2, 1000),
        request(13, 3, 999),
        request(12, 4, 999, bytes(200)),
        request(12, 5, 0),
        request(12, 6, 1),
    ]
    stream = b"".join(sent)
    for cut in range(len(stream)):
        skipped = Skipped(frozenset({12}), 1000, 100, [])
        decoder = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX)
        frames = decoder.feed(stream[:cut], skipped) + decoder.feed(stream[cut:], skipped)
        assert [frame.request_id for frame in frames] == [2, 3, 4, 5]
        assert skipped.found == [(1, 12), (6, 12)]

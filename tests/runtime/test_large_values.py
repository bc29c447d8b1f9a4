"""Large values travel and are stored without copies, and with the same bytes as all others."""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise

import mmh3
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.causality import (
    Dot,
    Record,
    Sibling,
    decode_outline,
    decode_record,
    encode_record,
    vector_of,
    with_fields,
)
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import ProtocolError
from dynamo_py.runtime.large_values import Segments, find_large
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.commit_log import CommitLog
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.codec import WITH_VALUE, decode_body, encode_body, encode_request
from dynamo_py.wire.frames import FRAME_BYTES_MAX, LARGE_ITEMS, FrameDecoder, encode_frame
from dynamo_py.wire.messages import NUMBERS
from dynamo_py.wire.peer.replicas import ReplicaPut, ReplicaPuts

LARGE = bytes(range(256)) * (2 * LARGE_VALUE_BYTES // 256)
ID = b"sixteen bytes!!!"

lengths = st.sampled_from([0, 1, 15, 16, 31, 32, 255, 256, 65535, 65536])
items = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    lengths.map(bytes),
    lengths.map(lambda length: "x" * length),
    lengths.map(lambda length: msgspec.msgpack.Ext(1, bytes(length))),
    st.sampled_from([1, 2, 4, 8, 16]).map(lambda length: msgspec.msgpack.Ext(1, bytes(length))),
)


def put(value: bytes = LARGE, **fields) -> Put:
    asked = {"key": b"bucket\0key", "context": b"seen", "ttl_ms": 7} | fields
    return Put(value=value, write_id=ID, attempt=0, quorum=Quorum(), ring=2**63, **asked)


def replica_put(record: bytes = LARGE) -> ReplicaPut:
    return ReplicaPut(5, b"bucket\0key", 2**64 - 1, record, ID, 3)


MESSAGES = {
    "a put": put(),
    "a put with another large field": put(fields={"x": LARGE}),
    "a small put with a large context": put(b"", context=LARGE),
    "a small put with a large key": put(b"", key=LARGE),
    "a record": ReplicaPuts([replica_put()]),
    "several records": ReplicaPuts([replica_put(), replica_put(b"small")]),
}


@given(st.lists(items, max_size=20))
def test_a_large_value_is_found_behind_items_of_any_kind(before):
    encoded = msgspec.msgpack.encode([*before, LARGE, 1])
    begin = len(encoded) - 1 - len(LARGE)
    assert find_large(encoded) == find_large(encoded, 0, len(before) + 1) == (begin, len(LARGE))
    assert find_large(b"?" + encoded, 1) == (begin + 1, len(LARGE))
    assert find_large(encoded, 0, len(before)) is None
    assert find_large(encoded[: begin - 1]) is None


@pytest.mark.parametrize("message", MESSAGES.values(), ids=MESSAGES)
def test_a_message_has_the_same_bytes_in_parts(message):
    number, body = encode_request(message)
    whole = body.joined() if isinstance(body, Segments) else body
    assert (number, whole) == encode_body(message)
    assert len(body) == len(whole)
    assert decode_body(number, whole) == message


def test_a_large_value_is_sent_without_a_copy():
    _, body = encode_request(ReplicaPuts([replica_put()]))
    assert isinstance(body, Segments)
    assert body.value is LARGE
    assert len(body.before) + len(body.after) < 100


@pytest.mark.slow
@settings(max_examples=30)
@given(st.sampled_from(list(MESSAGES.values())), st.lists(st.floats(0, 1), max_size=4), st.data())
def test_a_message_arrives_however_the_stream_is_cut(message, cuts, data):
    number, body = encode_body(message)
    tail = data.draw(st.sampled_from([{}, {"sent_ms": 9}, {"other_ids": (1, 2)}]))
    stream = encode_frame(number, body, request_id=7, **tail) + encode_frame(4, b"\x90")
    near = data.draw(st.lists(st.integers(0, 200), max_size=4))
    places = {0, len(stream), *near, *(len(stream) - each for each in near)}
    places |= {int(cut * len(stream)) for cut in cuts}
    decoder, received = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), []
    for start, stop in pairwise(sorted(places)):
        received += decoder.feed(stream[start:stop])
        assert decoder.pending_bytes <= stop
    first, second = received
    assert decode_body(first.number, first.body) == message
    assert (first.request_id, first.sent_ms, first.other_ids) == (
        7,
        tail.get("sent_ms", 0),
        tail.get("other_ids", ()),
    )
    assert (second.number, second.body) == (4, b"\x90")
    assert decoder.pending_bytes == 0


def test_a_large_value_in_pieces_is_put_together_apart_from_the_rest():
    number, body = encode_body(put())
    stream = encode_frame(number, body)
    decoder = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX)
    assert decoder.feed(stream[:100]) == []
    (frame,) = decoder.feed(stream[100:])
    assert isinstance(frame.body, Segments)
    assert frame.body.value == LARGE


def test_a_value_larger_than_its_frame_is_refused():
    number, body = encode_body(put())
    at = body.index(LARGE) - 4
    forged = body[:at] + (2**32 - 1).to_bytes(4, "big") + body[at + 4 :]
    stream = encode_frame(number, forged)
    decoder = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX)
    (frame,) = decoder.feed(stream[:100]) + decoder.feed(stream[100:])
    with pytest.raises(ProtocolError):
        decode_body(frame.number, frame.body)


def test_frames_know_which_messages_have_a_large_value():
    assert set(LARGE_ITEMS) == {NUMBERS[kind] for kind in WITH_VALUE}


@pytest.mark.parametrize("values", [(LARGE,), (b"small", LARGE), (LARGE, None, LARGE)])
@pytest.mark.parametrize("fields", [{}, {"type": b"text"}, {"type": LARGE}])
def test_a_record_has_the_same_bytes_with_a_large_value(values, fields):
    dots = [Dot(1, 1, number) for number in range(1, 1 + len(values))]
    siblings = [Sibling(dot, value, 5, ID) for dot, value in zip(dots, values, strict=True)]
    siblings[0] = with_fields(siblings[0], fields)
    record = Record(vector_of(dots), tuple(siblings))
    encoded = encode_record(record)
    assert encoded[1:] == msgspec.msgpack.encode(record)
    assert decode_record(encoded) == record
    outline = decode_outline(encoded)
    assert (outline.vector, outline.writes()) == (record.vector, record.writes())
    assert [each.value is None for each in outline.siblings] == [value is None for value in values]


def test_the_digest_of_a_large_record_is_that_of_all_its_bytes():
    whole = (3).to_bytes(4, "big") + b"key" + LARGE
    assert digest_of(b"key", LARGE) == mmh3.hash64(whole, signed=False)[0]


def test_the_log_returns_large_values_among_small_ones(tmp_path):
    changes = [
        RowChange(Space.RECORDS, 3, b"%d" % number, LARGE if number % 3 == 0 else b"small")
        for number in range(10)
    ]
    changes.append(RowChange(Space.RECORDS, 3, b"gone", None))
    with closing(CommitLog(tmp_path / "store", is_synced=True)) as log:
        assert list(log.recover(0)) == []
        log.append(1, changes)
        log.append(2, changes[:1])
    with closing(CommitLog(tmp_path / "store", is_synced=True)) as log:
        assert [found.changes for found in log.recover(0)] == [changes, changes[:1]]

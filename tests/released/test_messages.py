"""Nodes and clients of each release are understood, and are sent only what they know."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from dynamo_py.causality import (
    NOTHING_SEEN,
    Dot,
    Record,
    Sibling,
    decode_record,
    encode_context,
    encode_record,
    vector_of,
    with_fields,
)
from dynamo_py.errors import ProtocolError
from dynamo_py.wire import levels, topics
from dynamo_py.wire.client.values import (
    Fetched,
    Get,
    GetCopy,
    NewValue,
    OverwriteMany,
    Put,
    Quorum,
    Scan,
)
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.levels import LEVEL, common_level, encode_terms
from dynamo_py.wire.messages import DECLARED, Declaration, Done

RELEASED = {"ec85b52": 0, "4aae3d3": 1, "cfbaeca": 2, "d4a6757a": 3, "bc3fa1cd": 4, "cacc56d0": 5}
"""The level of each released commit."""

DOT = Dot(1, 1, 1)
PLAIN = Sibling(DOT, b"apples", 7, b"w" * 16)
FIELDS = {"owner": b"alice", "content-type": b"text/plain"}


def record_of(sibling: Sibling) -> bytes:
    return encode_record(Record(vector_of([DOT]), (sibling,)))


@pytest.mark.parametrize(("commit", "level"), RELEASED.items())
def test_a_message_of_a_release_is_read_and_written_as_it_was(commit, level):
    file = Path(__file__).with_name(f"{commit}-messages.json")
    for vector in json.loads(file.read_text("utf-8"))["messages"].values():
        body = bytes.fromhex(vector["bytes"])
        message = decode_body(vector["number"], body)
        assert type(message) is topics.TABLE[vector["number"]]
        assert encode_body(message, level=level) == (vector["number"], body)


def test_the_lower_level_is_used():
    assert common_level(encode_terms()) == LEVEL
    assert common_level(b"") == 0
    assert common_level(msgspec.msgpack.encode({"level": LEVEL + 5, "new": [1]})) == LEVEL
    assert common_level(b"a password, perhaps") == 0


def test_a_later_field_is_sent_only_to_sides_that_know_it():
    put = Put(b"b\0k", b"v", b"", bytes(16), 0, Quorum(), 0, fields=FIELDS)
    number, body = encode_body(put, level=0)
    assert decode_body(number, body) == msgspec.structs.replace(put, fields={})
    assert decode_body(*encode_body(put)) == put


def test_a_later_message_is_not_sent_to_a_side_that_does_not_know_it(monkeypatch):
    monkeypatch.setitem(DECLARED, Done, Declaration(4, since=1))
    with pytest.raises(ProtocolError, match=r"release 0\.1, which has no Done: upgrade it"):
        encode_body(Done(), level=0)


@pytest.mark.parametrize(
    "message",
    [Put(b"strong/b\0k", b"v", b"", bytes(16), 0, Quorum(), 0), Get(b"strong/b\0k", Quorum(), 0)],
    ids=["put", "get"],
)
def test_a_side_without_strong_buckets_is_not_asked_for_a_strong_key(message):
    with pytest.raises(ProtocolError, match=r"release 0\.2, which has no strong buckets: upgrade"):
        encode_body(message, level=1)
    encode_body(msgspec.structs.replace(message, key=b"b\0k"), level=1)


@pytest.mark.parametrize(
    "message",
    [
        Put(b"sorted/b\0k", b"v", b"", bytes(16), 0, Quorum(), 0),
        Get(b"sorted/b\0k", Quorum(), 0),
        GetCopy(b"sorted/b\0k", 0, True),
        OverwriteMany([NewValue(b"sorted/b\0k", b"v", bytes(16))], 0, 0),
        Scan(0, b"sorted/b\0", b"", 9, Quorum(), 0),
        Scan(0, b"b\0", b"", 9, Quorum(), 0, high=b"b\0k"),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_side_without_sorted_buckets_is_not_asked_for_what_it_places_otherwise(message):
    with pytest.raises(ProtocolError, match=r"release 0\.2, which has no (sorted|scans)"):
        encode_body(message, level=1)


def test_a_record_with_named_fields_survives_encoding():
    encoded = record_of(with_fields(PLAIN, FIELDS))
    assert encoded[:1] == b"\x03"
    (sibling,) = decode_record(encoded).siblings
    assert sibling == with_fields(PLAIN, FIELDS) != PLAIN
    assert encode_record(decode_record(encoded)) == encoded


def test_a_record_without_named_fields_keeps_the_bytes_of_release_0_1():
    assert record_of(with_fields(with_fields(PLAIN, FIELDS), {})) == record_of(PLAIN)
    assert record_of(PLAIN)[:1] == encode_context(NOTHING_SEEN)[:1] == b"\x02"


def test_a_client_of_release_0_1_gets_values_without_their_named_fields():
    fetched = Fetched(record_of(with_fields(PLAIN, FIELDS)), 0, ["n1"], False, 1)
    read = decode_body(*encode_body(fetched, level=0))
    assert isinstance(read, Fetched)
    assert read.record == record_of(PLAIN)


def test_named_fields_in_another_order_are_refused():
    sibling = with_fields(PLAIN, FIELDS)
    swapped = msgspec.structs.replace(sibling, fields=tuple(reversed(sibling.fields)))
    with pytest.raises(ProtocolError, match="not sorted"):
        decode_record(record_of(swapped))


def test_every_level_has_its_release():
    assert len(levels.RELEASES) == LEVEL + 1
    assert all(each.since <= LEVEL for each in DECLARED.values())

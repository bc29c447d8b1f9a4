"""Messages as bytes: each is decoded to what was encoded, and nothing else is accepted."""

from __future__ import annotations

import json
import math
from itertools import product
from pathlib import Path
from random import Random

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec import inspect

from dynamo_py.errors import ProtocolError
from dynamo_py.wire.client.changes import FeedPosition, SweepOffset
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.client.values import Get, Put, Quorum, ScanPage
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import to_error
from dynamo_py.wire.messages import NUMBERS, Failure, Hello, Message
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.region_entries import HomeState
from dynamo_py.wire.topics import TABLE
from mutations import mutated

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "wire.json").read_text())
I64_MIN, U64_MAX = -(2**63), 2**64 - 1

SAMPLES = [
    None,
    True,
    7,
    1.5,
    "text",
    b"bytes",
    b"sixteen bytes!!!",
    [],
    [None],
    {},
    {"a": b"b"},
    msgspec.msgpack.Ext(1, b"extension"),
    msgspec.msgpack.Ext(-1, b"\0\0\0\1"),
]
"""One value of each kind in MessagePack; extension -1 is its own, for times."""


def value_of(kind: inspect.Type, random: Random) -> object:
    """Some value of a type, as msgspec describes it. Bounds and empty values are frequent."""
    match kind:
        case inspect.NoneType():
            return None
        case inspect.BoolType():
            return random.random() < 0.5
        case inspect.IntType():
            low = I64_MIN if kind.ge is None else kind.ge
            high = U64_MAX if kind.le is None else kind.le
            return random.choice([low, high, random.randint(low, high), max(low, 0)])
        case inspect.FloatType():
            return random.choice([0.0, -math.inf, random.uniform(-1e300, 1e300)])
        case inspect.BytesType():
            return random.randbytes(length_of(kind, random))
        case inspect.StrType():
            return "".join(random.choices("a \0\n\x7fäß€😀", k=length_of(kind, random)))
        case inspect.UnionType():
            return value_of(random.choice(kind.types), random)
        case inspect.ListType():
            return [value_of(kind.item_type, random) for _ in range(random.randrange(4))]
        case inspect.VarTupleType():
            return tuple(value_of(kind.item_type, random) for _ in range(random.randrange(4)))
        case inspect.TupleType():
            return tuple(value_of(each, random) for each in kind.item_types)
        case inspect.LiteralType():
            return random.choice(kind.values)
        case inspect.DictType():
            return {
                value_of(kind.key_type, random): value_of(kind.value_type, random)
                for _ in range(random.randrange(4))
            }
        case inspect.StructType() | inspect.NamedTupleType():
            return kind.cls(**{field.name: value_of(field.type, random) for field in kind.fields})
    raise AssertionError(f"a type that no message has had yet: {kind}")


def length_of(kind: inspect.BytesType | inspect.StrType, random: Random) -> int:
    least = kind.min_length or 0
    return random.choice([least, random.randint(least, min(kind.max_length or 40, 40))])


MESSAGES = {kind: inspect.type_info(kind) for kind in TABLE.values()}
any_message = st.builds(
    lambda kind, seed: value_of(MESSAGES[kind], Random(seed)),
    st.sampled_from(list(MESSAGES)),
    st.integers(0, 2**32),
)


def vector_message(name: str) -> Message:
    """The example of a message in `VECTORS`."""
    kind = TABLE[VECTORS["messages"][name]["number"]]
    return msgspec.convert(VECTORS["messages"][name]["fields"], kind)


EXAMPLES = [vector_message(name) for name in VECTORS["messages"]]


def packed(message: Message, /, **changed: object) -> bytes:
    """The body of ``message`` with some fields changed to anything at all."""
    fields = [changed.get(name, getattr(message, name)) for name in message.__struct_fields__]
    return msgspec.msgpack.encode(fields)


def check_refused(message: Message, body: bytes) -> None:
    """Check that ``body`` is not taken for a message of the kind of ``message``."""
    try:
        decoded = decode_body(NUMBERS[type(message)], body)
    except ProtocolError:
        return
    pytest.fail(f"accepted as {decoded}: {body[:100]!r}")


# --- encoding and decoding ---------------------------------------------------------------------


@pytest.mark.slow
def test_a_message_is_decoded_to_what_was_encoded():
    random = Random(1)
    for kind in list(NUMBERS) * 25:
        message = value_of(MESSAGES[kind], random)
        number, body = encode_body(message)
        assert TABLE[number] is kind
        decoded = decode_body(number, body)
        assert type(decoded) is kind
        assert decoded == message
        assert encode_body(decoded) == (number, body)


def test_a_message_has_the_bytes_in_the_vectors():
    for name, vector in VECTORS["messages"].items():
        message = vector_message(name)
        number, body = encode_body(message)
        assert (name, number, body.hex()) == (name, vector["number"], vector["bytes"])
        assert decode_body(number, body) == message


def test_the_vectors_have_every_message():
    assert list(VECTORS["messages"]) == [kind.__name__ for kind in TABLE.values()]


def test_a_message_number_fits_into_a_byte_and_is_used_once():
    assert all(0 < number < 256 for number in TABLE)
    assert len(NUMBERS) == len(TABLE)


def test_fields_missing_at_the_end_have_their_defaults():
    hello = vector_message("Hello")
    body = msgspec.msgpack.encode([getattr(hello, n) for n in hello.__struct_fields__[:-1]])
    assert decode_body(NUMBERS[Hello], body) == msgspec.structs.replace(hello, proof=b"")
    put = vector_message("Put")
    body = msgspec.msgpack.encode([getattr(put, n) for n in put.__struct_fields__[:7]])
    assert decode_body(NUMBERS[Put], body) == msgspec.structs.replace(
        put,
        inherited_expiry=b"",
        if_absent=False,
        ttl_ms=0,
        age_ms=0,
        fields={},
        data_type="",
        if_unchanged=False,
        replaces_all=False,
        expires_ms=None,
        bounds=None,
        expiry_seen=None,
        repeats_delete=False,
    )


def test_an_empty_quorum_is_the_default_one():
    body = packed(vector_message("Get"), quorum=[])
    get = decode_body(NUMBERS[Get], body)
    assert isinstance(get, Get)
    assert get.quorum == Quorum(0, 0, 0)


# --- refusing ----------------------------------------------------------------------------------


@given(st.integers(0, 255).filter(lambda number: number not in TABLE), st.binary(max_size=40))
def test_an_unknown_number_is_refused(number, body):
    with pytest.raises(ProtocolError, match=f"unknown message {number}"):
        decode_body(number, body)


@given(any_message, st.binary(min_size=1, max_size=3))
def test_trailing_bytes_are_refused(message, rest):
    number, body = encode_body(message)
    with pytest.raises(ProtocolError):
        decode_body(number, body + rest)


@given(any_message, st.data())
def test_a_truncated_body_is_refused(message, data):
    number, body = encode_body(message)
    with pytest.raises(ProtocolError):
        decode_body(number, body[: data.draw(st.integers(0, len(body) - 1))])


def test_an_extra_field_is_refused():
    for message in EXAMPLES:
        fields = [getattr(message, name) for name in message.__struct_fields__]
        check_refused(message, msgspec.msgpack.encode([*fields, None]))


def test_a_body_other_than_an_array_is_refused():
    for message in EXAMPLES:
        as_map = {name: getattr(message, name) for name in message.__struct_fields__}
        for body in (as_map, None, 1, "text", b"bytes", msgspec.msgpack.Ext(1, b"")):
            check_refused(message, msgspec.msgpack.encode(body))


def test_a_field_of_another_type_is_refused_not_converted():
    """No field accepts an extension type."""
    for message in EXAMPLES:
        for field, sample in product(message.__struct_fields__, SAMPLES):
            try:
                decoded = decode_body(NUMBERS[type(message)], packed(message, **{field: sample}))
            except ProtocolError:
                continue
            value = getattr(decoded, field)
            assert not isinstance(sample, msgspec.msgpack.Ext)
            if type(value) in (
                tuple,
                Quorum,
                FeedPosition,
                SweepOffset,
                HomeState,
            ):  # May be empty.
                assert (sample, value) == ([], type(value)())
            else:
                assert (field, type(value), value) == (field, type(sample), sample)


def test_deep_nesting_is_refused_in_every_field():
    nested = [msgspec.Raw(opening * 100_000 + b"\xc0") for opening in (b"\x91", b"\x81\xa1a")]
    for message in EXAMPLES:
        for field, deep in product(message.__struct_fields__, nested):
            check_refused(message, packed(message, **{field: deep}))


@pytest.mark.parametrize("length", [0, 1, 15, 17, 32])
def test_a_node_id_has_sixteen_bytes(length):
    wrong = bytes(length)
    for name, field in [
        ("Hello", "node"),
        ("Hello", "cluster_id"),
        ("Welcome", "node"),
        ("Put", "write_id"),
        ("Ring", "cluster_id"),
        ("ReplicaPut", "hinted_for"),
        ("Table", "cluster_id"),
        ("Join", "node"),
        ("Readmission", "node"),
        ("AskProgress", "node"),
    ]:
        message = vector_message(name)
        with pytest.raises(ProtocolError):
            decode_body(NUMBERS[type(message)], packed(message, **{field: wrong}))
    body = packed(vector_message("Ring"), nodes=[[wrong, "a", "127.0.0.1:1", "", "up"]])
    with pytest.raises(ProtocolError):
        decode_body(NUMBERS[Ring], body)


@pytest.mark.parametrize(
    ("name", "field", "value"),
    [
        ("Put", "attempt", -1),
        ("Put", "ttl_ms", -1),
        ("Put", "ttl_ms", 2**53 + 1),
        ("ConfirmBatch", "retry_floor", 2**48),
        ("Scan", "partition", -1),
        ("ReplicaPut", "partition", -1),
        ("Hello", "role", "x" * 65),
        ("Hello", "name", ""),
        ("Hello", "cluster", "x" * 65),
        ("Join", "name", "x" * 65),
        ("Join", "peer_address", "x" * 257),
    ],
)
def test_a_value_out_of_its_bounds_is_refused(name, field, value):
    message = vector_message(name)
    with pytest.raises(ProtocolError):
        decode_body(NUMBERS[type(message)], packed(message, **{field: value}))


def test_a_length_beyond_the_end_of_the_body_is_refused():
    for head in (b"\xdd\xff\xff\xff\xff", b"\x91\xc6\xff\xff\xff\xff", b"\x91\xdf\xff\xff\xff\xff"):
        for number in TABLE:
            with pytest.raises(ProtocolError):
                decode_body(number, head)


def test_text_that_is_not_utf8_is_refused():
    broken = msgspec.Raw(b"\xa2\xff\xfe")
    with pytest.raises(ProtocolError):
        decode_body(NUMBERS[Hello], packed(vector_message("Hello"), name=broken))
    with pytest.raises(ProtocolError):
        decode_body(NUMBERS[Failure], packed(vector_message("Failure"), facts={"x": broken}))


@pytest.mark.slow
@given(any_message, st.data())
@settings(max_examples=300)
def test_a_mutated_body_is_a_message_or_a_protocol_error(message, data):
    """No other exception is raised, and what is accepted is encoded to the same again."""
    number, body = encode_body(message)
    other = data.draw(st.sampled_from([number, *TABLE]))
    _decodes_exactly_or_not_at_all(other, data.draw(mutated(body)))


@pytest.mark.slow
@given(st.sampled_from(list(TABLE)), st.binary(max_size=60))
@settings(max_examples=200)
@example(4, b"\x90")
@example(4, b"")
def test_random_bytes_are_a_message_or_a_protocol_error(number, body):
    _decodes_exactly_or_not_at_all(number, body)


def _decodes_exactly_or_not_at_all(number: int, body: bytes) -> None:
    try:
        message = decode_body(number, body)
    except ProtocolError:
        return
    assert type(message) is TABLE[number]
    again = encode_body(message)
    # Compared as bytes, since a fact may be NaN, which is unequal to itself.
    assert encode_body(decode_body(*again)) == again
    if isinstance(message, Failure):
        try:
            to_error(message)
        except ProtocolError:
            return


def test_large_messages_are_decoded_to_what_was_encoded():
    record = bytes(16 * 1024 * 1024)
    put = ReplicaPut(1, b"bucket\0key", 1, record)
    assert decode_body(*encode_body(put)) == put
    page = ScanPage([b"b\0%d" % i for i in range(10_000)], None)
    assert decode_body(*encode_body(page)) == page

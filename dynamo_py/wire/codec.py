"""The numbers of the messages, and their bodies as bytes.

A body is the message's fields as one MessagePack array, in their order and without names. The
decoder of a number accepts exactly that message: the type and range of every field are checked,
extension types and trailing bytes are refused, and the types bound the depth. (Why not CBOR:
docs/design/wire-format.md.)

The messages declare their numbers (`dynamo_py.wire.messages`).
"""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import Any, cast

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import UNREADABLE, ProtocolError
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.large_values import Segments, decode_around, encode_in_segments
from dynamo_py.runtime.process_limits import msgpack_encode
from dynamo_py.wire.client import (
    activity,
    backups,
    buckets,
    cluster,
    fencing,
    finding,
    members,
    settings,
    users,
    values,
)
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import (
    Copy,
    Fetched,
    Get,
    GetCopy,
    Put,
    Scan,
    Stored,
)
from dynamo_py.wire.levels import (
    LEVEL,
    LEVEL_WITH_SORTED,
    LEVEL_WITH_STRONG,
    RELEASES,
    fields_at,
    flat_fields_at,
)
from dynamo_py.wire.messages import DECLARED, Message, Traced
from dynamo_py.wire.peer import (
    anti_entropy,
    ballots,
    index,
    membership,
    replicas,
    tombstones,
    transfers,
)
from dynamo_py.wire.peer.replicas import ReplicaPuts

PROTOCOL_VERSION = 1

TOPICS = (
    *(values, finding, buckets, cluster, members, settings, activity, users, backups, fencing),
    *(replicas, index, ballots, membership, anti_entropy, tombstones, transfers),
)
"""The modules that declare messages, in the order of the manual."""

NUMBERS: dict[type[Message], int] = {kind: each.number for kind, each in DECLARED.items()}
TABLE = {number: kind for kind, number in sorted(NUMBERS.items(), key=itemgetter(1))}

WITH_VALUE = frozenset((Put, ReplicaPuts))
"""The messages that bring a large value to a node. `frames.LARGE_ITEMS` says where it is."""

_FREQUENT_ANSWERS = frozenset((Stored, Fetched, Copy))
"""Answers that older clients get for each request, and that they know if they have asked."""

_encode = msgpack_encode()
_decoders: dict[int, msgspec.msgpack.Decoder[Any]] = {}
"""Made when their message first arrives: a client needs few of them."""


def encode_request(message: Message, level: int = LEVEL) -> tuple[int, bytes | Segments]:
    """As `encode_body`, but a large value that goes to a node is not copied."""
    if type(message) in WITH_VALUE:
        value = _value_of(message)
        if value is not None and len(value) >= LARGE_VALUE_BYTES and level == LEVEL:
            segments = encode_in_segments(_encode, partial(_with_value, message), value)
            return NUMBERS[type(message)], segments
    return encode_body(message, level)


def encode_body(message: Message, level: int = LEVEL) -> tuple[int, bytes]:
    """The number and the encoded body of ``message``, as a side of ``level`` knows it.

    Raises `ProtocolError` if that side does not know the message.
    """
    kind = type(message)
    if level < LEVEL:
        if kind in _FREQUENT_ANSWERS and (count := flat_fields_at(kind, level)):
            return NUMBERS[kind], _encode(msgspec.structs.astuple(message)[:count])
        if isinstance(message, Traced):
            number, body = encode_body(decode_body(message.number, message.body), level)
            if level < DECLARED[Traced].since:
                return number, body
            message = msgspec.structs.replace(message, number=number, body=body)
        if level < DECLARED[kind].since:
            raise ProtocolError(
                f"the other side is of release {RELEASES[level]}, which has no {kind.__name__}:"
                " upgrade it first"
            )
        if missing := _missing_at(level, message):
            raise ProtocolError(
                f"the other side is of release {RELEASES[level]}, which has no {missing}: upgrade"
                " it first"
            )
        return NUMBERS[kind], _encode(fields_at(message, level))
    return NUMBERS[kind], _encode(message)


def _missing_at(level: int, message: Message) -> str:
    """What a side of ``level`` lacks to carry out a client's request; empty if nothing."""
    match message:
        case Get() | Put() if level < LEVEL_WITH_STRONG and is_strong(message.key):
            return "strong buckets"
        case Get() | Put() | GetCopy():
            key = message.key
        case Scan():
            if level < LEVEL_WITH_SORTED and (message.low or message.high or message.reverse):
                return "scans with a start, a stop or in reverse"
            key = message.prefix
        case _:
            about = DECLARED[type(message)].about_keys
            if about is None or about.scope != "bulk":
                return ""
            key = cast(Any, message).first_key or b""
    return "sorted buckets" if level < LEVEL_WITH_SORTED and is_sorted(key) else ""


def decode_body(number: int, body: bytes | Segments) -> Message:
    """The message in ``body``; raises `ProtocolError` if that is not exactly one message."""
    decoder = _decoders.get(number) or _add_decoder(number)
    try:
        if isinstance(body, Segments):
            envelope = decode_around(decoder.decode, body)
            if _value_of(envelope) is not None:
                return _with_value(envelope, body.value)
            body = body.joined()  # A batch that has more than the one record.
        message: Message = decoder.decode(body)
    except UNREADABLE as error:
        raise ProtocolError(f"a wrong {TABLE[number].__name__} message: {error}") from None
    return message


def _value_of(message: Message) -> bytes | None:
    """The only value of a message of `WITH_VALUE`; None if it has none, or several."""
    if isinstance(message, Put):
        return message.value
    assert isinstance(message, ReplicaPuts)
    return message.puts[0].record if len(message.puts) == 1 else None


def _with_value(message: Message, value: Any) -> Message:
    """``message`` with another value."""
    if isinstance(message, Put):
        return msgspec.structs.replace(message, value=value)
    assert isinstance(message, ReplicaPuts)
    return ReplicaPuts([msgspec.structs.replace(message.puts[0], record=value)])


def _add_decoder(number: int) -> msgspec.msgpack.Decoder[Any]:
    kind = TABLE.get(number)
    if kind is None:
        raise ProtocolError(f"unknown message {number}: the other side may be newer")
    decoder = _decoders[number] = msgspec.msgpack.Decoder(kind)
    return decoder

"""Levels: how sides of different releases talk to each other.

A *level* numbers what was added to messages and formats since release 0.1, which is level 0. Each
side states its level in the handshake, and both use the lower one, so that neither is sent what it
does not know. Messages declare at which level they, and their fields, were added
(`dynamo_py.wire.messages`).

Records with named fields (format 3, `dynamo_py.causality.codec`) are stored only once every member
has level 1; a node that holds some refuses older nodes.
"""

from __future__ import annotations

from functools import cache
from typing import Any, get_args, get_type_hints

import msgspec

from dynamo_py.causality import without_fields
from dynamo_py.errors import UNREADABLE
from dynamo_py.wire.client.values import (
    Fetched,
)
from dynamo_py.wire.messages import FIELDS_BEFORE

LEVEL = 3
"""The level of this release."""
RELEASES = ("0.1", "0.2", "0.3", "0.4")
"""The first release of each level."""
LEVEL_WITH_FIELDS = 1
"""The level since which nodes and clients read records with named fields."""
LEVEL_WITH_LARGE_TABLE = 1
"""The level since which nodes read stores with a table for large values."""
LEVEL_WITH_MACHINES = 1
"""The level since which members place replicas by machines."""
LEVEL_WITH_ACCESS = 1
"""The level since which members know users and rights."""
LEVEL_WITH_FORGETTING = 2
"""The level since which members forget properties and rights that are gone."""
LEVEL_WITH_AUDITED = 2
"""The level since which members take lines for the audit log."""
LEVEL_WITH_STRONG = 2
"""The level since which members promise ballots, and accept proposals in strong buckets."""
LEVEL_WITH_SORTED = 2
"""The level since which members place the keys of sorted buckets by their group."""
LEVEL_WITH_INDEX = 2
"""The level since which members keep indexes, and buckets have properties for them."""
LEVEL_WITH_RANGE_SUMS = 2
"""The level since which nodes compare large copies by ranges of keys."""
LEVEL_WITH_ZONE_SPREAD = 3
"""The level since which members can spread replicas over fewer zones than replicas."""
LEVEL_WITH_LANES = 3
"""The level since which records remember the last write of each lane."""
LEVEL_WITH_ORIGINAL_TIMES = 3
"""The level since which restored values keep their original time, and their exact expiry."""
UNKNOWN_LEVEL = -1
"""The level of a member that has not been up since this node started."""


class Terms(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a side states about itself in the handshake, as a map: unknown names are ignored."""

    level: int = 0
    address: str = ""
    """The address at which the sender sees the other side: of the node that it has connected to, or
    the one from which that has come."""
    member: str = ""
    """The name of the member that the sender knows at that address; empty if it knows none."""
    process: str = ""
    """Differs for each start of a node."""
    peer_address: str = ""
    """Where other nodes reach the side that sends this."""
    standing: str = ""
    """The standing of a node that has removed the other side and was removed by it, see
    `dynamo_py.cluster.joining.removal`."""
    credential: str = ""
    """The credential of a client's user: ``user:password`` or ``token:…``. Only sent over TLS."""

    def __repr__(self) -> str:
        """Without the credential."""
        return f"Terms(level={self.level})"


_decoder = msgspec.msgpack.Decoder(Terms)


def encode_terms(**stated: str) -> bytes:
    """This side's terms, for `Hello.proof` or `Welcome.challenge`, which level 0 ignores."""
    return msgspec.msgpack.encode(Terms(LEVEL, **stated))


def decode_terms(terms: bytes) -> Terms:
    """The terms that the other side sent; those of level 0 if it sent none that can be read."""
    try:
        return _decoder.decode(terms) if terms else Terms()
    except UNREADABLE:
        return Terms()


def terms_at(terms: bytes, level: int) -> bytes:
    """``terms`` as a side of no more than ``level`` states them. Level 0 states none."""
    if not level:
        return b""
    stated = decode_terms(terms)
    return msgspec.msgpack.encode(msgspec.structs.replace(stated, level=min(level, stated.level)))


def common_level(terms: bytes) -> int:
    """The level to use with a side that sent ``terms``. One that sent none has level 0."""
    return max(0, min(LEVEL, decode_terms(terms).level))


def release_of(level: int) -> str:
    """The first release of ``level``; empty if it is unknown. Nodes may be newer than this one."""
    if level < 0:
        return ""
    return RELEASES[level] if level <= LEVEL else f"after {RELEASES[LEVEL]}"


def fields_at(message: object, level: int) -> Any:
    """``message`` as plain data, without the fields that ``level`` does not know."""
    if isinstance(message, Fetched) and message.record and level < LEVEL_WITH_FIELDS:
        message = msgspec.structs.replace(message, record=without_fields(message.record))
    if isinstance(message, msgspec.Struct):
        values = msgspec.structs.astuple(message)
    elif isinstance(message, list | tuple):
        values = tuple(message)
    else:
        return message
    counts = FIELDS_BEFORE.get(type(message), ())
    if level < len(counts):
        values = values[: counts[level]]
    return [fields_at(value, level) for value in values]


@cache
def flat_fields_at(kind: type[msgspec.Struct], level: int) -> int | None:
    """Return how many fields of ``kind`` to send, if leaving out the rest is all that it needs."""
    if _has_later_parts(kind, level) or (kind is Fetched and level < LEVEL_WITH_FIELDS):
        return None
    counts = FIELDS_BEFORE.get(kind, ())
    return counts[level] if level < len(counts) else len(kind.__struct_fields__)


def _has_later_parts(kind: type, level: int) -> bool:
    """Return whether a field of ``kind`` can contain a part that ``level`` knows differently."""
    hints = list(get_type_hints(kind).values())
    while hints:
        hint = hints.pop()
        hints += get_args(hint)
        if hint is Any or hint is Fetched:
            return True
        is_part = isinstance(hint, type) and issubclass(hint, msgspec.Struct | tuple)
        if is_part and (level < len(FIELDS_BEFORE.get(hint, ())) or _has_later_parts(hint, level)):
            return True
    return False

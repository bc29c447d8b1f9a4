"""Converts bucket properties, quorums and TTLs between the public API and the wire format.

This module rejects only values that cannot be sent. The nodes do the remaining validation, because
they know the cluster's number of replicas and the available resolvers and codecs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from typing import Any, Final, Literal

from dynamo_py.client.values.markers import NEVER, Never
from dynamo_py.config import REPLICAS_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties as SentProperties
from dynamo_py.wire.client.buckets import SetBucket, type_of
from dynamo_py.wire.keys import bucket_prefix

QuorumLike = int | Literal["quorum", "all", "everywhere"] | None
"""A number of replicas: an integer, ``"quorum"`` for a majority, or ``"all"``. None selects the
bucket's default. These count the replicas within one region. Only ``w`` can also be
``"everywhere"``, which waits for a majority in every region."""
TtlLike = float | timedelta | Never | None
"""A time to live (TTL), in seconds or as a `datetime.timedelta`, or `NEVER` for no expiry."""
TTL_S_MAX = 10**10
"""The longest allowed TTL, about 300 years."""


class Keep(Enum):
    """The type of `KEEP`, which lets type checkers distinguish it from real values."""

    KEEP = "KEEP"


KEEP: Final = Keep.KEEP
"""The default argument of `Admin.set_bucket`, which leaves a property unchanged."""

QUORUMS = ("r", "w", "dw", "pr", "pw")
NAMES = ("resolver", "codec")
_DEFAULT = wire.Quorum()


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketProperties:
    """The defaults for requests to one bucket. Change them with `Admin.set_bucket`.

    The first five are the quorums of `Bucket.get` and `Bucket.put`. If a property is None, the
    cluster's default applies.
    """

    r: QuorumLike = None
    """The number of replicas that must reply to a read."""
    w: QuorumLike = None
    """The number of replicas that must acknowledge a write."""
    dw: QuorumLike = None
    """The number of replicas that must have completed an fsync of a write."""
    pr: QuorumLike = None
    """The number of primaries that must reply to a read."""
    pw: QuorumLike = None
    """The number of primaries that must acknowledge a write."""
    resolver: str | None = None
    """The resolver with which `Bucket.update` merges siblings: ``last_write_wins``, ``fields``,
    ``union`` or ``cart``. The first two also apply to reads."""
    codec: str | None = None
    """The serialization of values: ``json`` or ``cbor``. None means that values are bytes."""
    ttl: float | None = None
    """The number of seconds after a write at which its value expires. None means never."""
    index: str | None = None
    """The fields that have a secondary index for `Bucket.find`, separated by commas:
    ``city,age``."""


def properties_from(sent: SentProperties) -> BucketProperties:
    """Convert a bucket's properties from the wire format."""
    quorums = {name: _quorum(getattr(sent, name)) for name in QUORUMS}
    ttl_s = sent.ttl_ms / 1000 if sent.ttl_ms else None
    return BucketProperties(
        **quorums,
        resolver=sent.resolver or None,
        codec=sent.codec or None,
        ttl=ttl_s,
        index=sent.indexed or None,
    )


def change_of(bucket: str, properties: dict[str, Any]) -> SetBucket:
    """Return the message that sets ``properties``, skipping any whose value is `KEEP`."""
    change: dict[str, Any] = {}
    for name, value in properties.items():
        if value is KEEP:
            continue
        if name in QUORUMS:
            change[name] = quorum_number(name, value)
        elif name in NAMES:
            change[name] = _name(name, value)
        elif name == "index":
            change["indexed"] = _fields(value)
        else:
            change["ttl_ms"] = ttl_ms(value)
    bucket_prefix(bucket)  # Validates the name.
    return SetBucket(bucket, **change)


def check_inherits_no_ttl(bucket: str, known: Mapping[str, BucketProperties]) -> None:
    """Raise `InvalidRequest` if removing the bucket's TTL would only uncover the TTL of its type.

    ``known`` has the properties of buckets and bucket types, by name.
    """
    bucket_type = type_of(bucket)
    if bucket_type != bucket and bucket_type in known and known[bucket_type].ttl:
        raise InvalidRequest(
            f"ttl: the bucket inherits a TTL from its type {bucket_type}, so its values would still"
            " expire: remove the type's TTL, or make each write permanent"
        )


def quorum_number(name: str, quorum: QuorumLike) -> int:
    """Convert a quorum to its wire format. Raises `InvalidRequest` if it is invalid."""
    match quorum:
        case None:
            return 0
        case "all":
            return wire.ALL
        case "everywhere" if name == "w":
            return wire.EVERYWHERE
        case "everywhere":
            raise InvalidRequest(f'{name}: only w can be "everywhere"')
        case "quorum":
            return wire.MAJORITY
        case int() if 0 < quorum <= REPLICAS_MAX and not isinstance(quorum, bool):
            return quorum
    words = '"quorum", "all" or "everywhere"' if name == "w" else '"quorum" or "all"'
    raise InvalidRequest(
        f"{name}: a number from 1 to {REPLICAS_MAX}, {words}, not {excerpt(quorum)}"
    )


def read_quorum(r: QuorumLike, pr: QuorumLike) -> wire.Quorum:
    """Return the wire quorum for a get. Raises `InvalidRequest` for an invalid argument."""
    if r is None and pr is None:
        return _DEFAULT
    return wire.Quorum(quorum_number("r", r), 0, quorum_number("pr", pr))


def write_quorum(w: QuorumLike, dw: QuorumLike, pw: QuorumLike) -> wire.Quorum:
    """Return the wire quorum for a write. Raises `InvalidRequest` for an invalid argument."""
    if w is None and dw is None and pw is None:
        return _DEFAULT
    return wire.Quorum(quorum_number("w", w), quorum_number("dw", dw), quorum_number("pw", pw))


def ttl_ms(ttl_s: object) -> int:
    """Convert a `TtlLike` to milliseconds. Raises `InvalidRequest` if it is invalid.

    None and `NEVER` both give 0. A write has to tell them apart, so it uses `lifetime_of`.
    """
    if ttl_s is None or ttl_s is NEVER:
        return 0
    if isinstance(ttl_s, timedelta):
        ttl_s = ttl_s.total_seconds()
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s <= TTL_S_MAX:
        advice = ": for no expiry, use the constant dynamo_py.NEVER" if means_never(ttl_s) else ""
        raise InvalidRequest(
            f"ttl: a number of seconds above 0, at most {TTL_S_MAX}, not {excerpt(ttl_s)}{advice}"
        )
    return max(1, round(ttl_s * 1000))


def means_never(ttl: object) -> bool:
    """Return whether ``ttl`` is `NEVER`, or an invalid value that a user may write instead."""
    if isinstance(ttl, str):
        return ttl.lower() == "never"
    return ttl is NEVER or (isinstance(ttl, float) and ttl == math.inf)


def _name(what: str, name: object) -> str:
    if name is not None and not isinstance(name, str):
        raise InvalidRequest(f"{what}: a name, not {excerpt(name)}")
    return name or ""


def _fields(names: object) -> str:
    if names is not None and not isinstance(names, str):
        raise InvalidRequest(
            f'index: one text with commas, such as "city,age", not {excerpt(names)}'
        )
    return ",".join(each.strip() for each in (names or "").split(","))


def _quorum(number: int) -> QuorumLike:
    """Convert a quorum from its wire format, in which 0 means that it is not set."""
    match number:
        case 0:
            return None
        case wire.ALL:
            return "all"
        case wire.EVERYWHERE:
            return "everywhere"
        case wire.MAJORITY:
            return "quorum"
    return number

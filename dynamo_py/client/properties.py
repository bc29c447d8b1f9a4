"""Properties of buckets, quorums and expiry: what users pass, and what is sent to nodes.

Only what cannot be sent is refused here. The nodes compare it with the cluster's replicas, and know
which resolvers and codecs there are.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from typing import Any, Final, Literal

from dynamo_py.config import REPLICAS_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties as SentProperties
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.keys import bucket_prefix

QuorumLike = int | Literal["quorum", "all"] | None
"""How many replicas: a number, a majority or all; None: as the bucket's properties say."""
TtlLike = float | timedelta | None
"""How long a value lives: seconds, or a `datetime.timedelta`."""
TTL_S_MAX = 10**10
"""About 300 years."""


class Keep(Enum):
    """The type of `KEEP`, so that type checkers can tell it from values."""

    KEEP = "KEEP"


KEEP: Final = Keep.KEEP
"""Leave a property as it is."""

QUORUMS = ("r", "w", "dw", "pr", "pw")
NAMES = ("resolver", "codec")
_DEFAULT = wire.Quorum()


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketProperties:
    """Defaults for the requests to a bucket. None: the cluster's default."""

    r: QuorumLike = None
    w: QuorumLike = None
    dw: QuorumLike = None
    pr: QuorumLike = None
    pw: QuorumLike = None
    resolver: str | None = None
    """How `Bucket.update` merges siblings: ``last_write_wins``, ``union`` or ``cart``. With
    ``last_write_wins`` gets show the youngest value alone."""
    codec: str | None = None
    """How values become bytes: ``json`` or ``cbor``. None: they are bytes."""
    ttl: float | None = None
    """How many seconds after its write a value expires. None: never."""
    index: str | None = None
    """The fields by which `Bucket.find` finds values, with commas between them: ``city,age``."""


def properties_from(sent: SentProperties) -> BucketProperties:
    """The properties of a bucket from a node's reply."""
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
    """The message that sets ``properties``, without those that are `KEEP`."""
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
    bucket_prefix(bucket)  # Raises if the name is not allowed.
    return SetBucket(bucket, **change)


def quorum_number(name: str, quorum: QuorumLike) -> int:
    """A quorum as it is sent; raises `InvalidRequest`."""
    match quorum:
        case None:
            return 0
        case "all":
            return wire.ALL
        case "quorum":
            return wire.MAJORITY
        case int() if 0 < quorum <= REPLICAS_MAX and not isinstance(quorum, bool):
            return quorum
    raise InvalidRequest(
        f'{name}: a number from 1 to {REPLICAS_MAX}, "quorum" or "all", not {quorum!r}'
    )


def read_quorum(r: QuorumLike, pr: QuorumLike) -> wire.Quorum:
    """The quorum of a get; raises `InvalidRequest`."""
    if r is None and pr is None:
        return _DEFAULT
    return wire.Quorum(quorum_number("r", r), 0, quorum_number("pr", pr))


def write_quorum(w: QuorumLike, dw: QuorumLike, pw: QuorumLike) -> wire.Quorum:
    """The quorum of a put or a delete; raises `InvalidRequest`."""
    if w is None and dw is None and pw is None:
        return _DEFAULT
    return wire.Quorum(quorum_number("w", w), quorum_number("dw", dw), quorum_number("pw", pw))


def ttl_ms(ttl_s: object) -> int:
    """A `TtlLike` in milliseconds, 0 for None; raises `InvalidRequest`."""
    if ttl_s is None:
        return 0
    if isinstance(ttl_s, timedelta):
        ttl_s = ttl_s.total_seconds()
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s <= TTL_S_MAX:
        raise InvalidRequest(
            f"ttl: a number of seconds above 0, at most {TTL_S_MAX}, not {ttl_s!r}"
        )
    return max(1, round(ttl_s * 1000))


def _name(what: str, name: object) -> str:
    if name is not None and not isinstance(name, str):
        raise InvalidRequest(f"{what}: a name, not {name!r}")
    return name or ""


def _fields(names: object) -> str:
    if names is not None and not isinstance(names, str):
        raise InvalidRequest(f'index: one text with commas, such as "city,age", not {names!r}')
    return ",".join(each.strip() for each in (names or "").split(","))


def _quorum(number: int) -> QuorumLike:
    match number:
        case 0:
            return None
        case wire.ALL:
            return "all"
        case wire.MAJORITY:
            return "quorum"
    return number

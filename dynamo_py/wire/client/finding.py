"""Finding keys by what a field of their values has."""

from __future__ import annotations

from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.messages import AboutKeys, Counter, Message, Request, message, request
from dynamo_py.wire.rights import read_of


@message(126, since=2)
class FoundPage(Message, frozen=True):
    """The answer to `Find`. A page may be short, or empty, and yet not the last."""

    keys: list[bytes]
    """Routing keys, in the order of their terms, then of their own."""
    records: list[bytes]
    """The merged record of each."""
    positions: list[bytes]
    """For each the ``start`` of a page that begins after it. It begins with the term."""
    next_start: bytes | None
    now_ms: Counter
    """The time by which values are expired."""
    degraded: bool = False
    """As in `Fetched`: acknowledged keys may be missing."""


@request(125, needs=read_of("bucket"), about_keys=AboutKeys("range", is_routed=False), since=2)
class Find(Request[FoundPage], frozen=True):
    """Find the keys whose values have a field between two terms, both included.

    The bucket's properties name the fields that have an index; those of HTTP clients, such as
    ``i:age_int``, have one in every bucket.
    """

    bucket: bytes
    """The bucket's name and a byte 0."""
    field: str
    low: bytes
    """A term; empty: from the least one on."""
    high: bytes
    """A term; empty: up to the greatest."""
    start: bytes = b""
    limit: Counter = 20
    """About how many; a node gives at most 128 at once."""
    reverse: bool = False
    each_term: bool = False
    """Whether a key comes once for each term that it has, and not only for the first."""
    quorum: Quorum = Quorum()

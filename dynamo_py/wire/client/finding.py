"""Secondary index queries."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.messages import AboutKeys, Counter, Message, Request, message, request
from dynamo_py.wire.rights import read_of

FILTERS_MAX = 16
"""Maximum number of filters in one query."""
BY_CLIENT = "client"
"""The `Find.resolver` of a client that merges siblings in a way that nodes do not know."""


class Condition(NamedTuple):
    """The bounds of a query for one field of an index.

    A compound index compares its fields like a tuple. The lower bound of a query therefore consists
    of the ``low`` terms of its conditions up to the first empty term, and the upper bound likewise.
    A field that has no condition, because the list ends before it, has the ``reading`` ``parsed``.
    """

    reading: str
    """The values that match, and how JSON texts are read. ``text``, ``number``, ``boolean`` and
    ``bytes`` match only that type. ``decimal`` matches numbers and texts that hold a number.
    ``time`` matches times and ISO 8601 texts. The other three match every type: ``literal`` sorts
    all texts as text, ``times`` sorts ISO 8601 texts by time, and ``parsed`` also sorts texts that
    hold a number as numbers."""
    low: bytes
    """The lowest term to match, or empty for no lower bound. A time is sent as ``w`` and its UTC
    text, such as ``w2027-01-05T12:00:00.000000``, or as ``w`` and a text with an offset. The term
    ``0`` stands for a missing field."""
    high: bytes
    """The highest term to match, in the same form, or empty for no upper bound."""


class FieldFilter(NamedTuple):
    """A further condition of a query, on a field that needs no index."""

    field: str
    """The field or path, in the notation of an index."""
    conditions: list[Condition]
    """The conditions, as in a query of that index. If there are none, the field must be missing,
    null or an empty list."""


@message(126, since=2, fields_before=(6, 6, 6))
class FoundPage(Message, frozen=True):
    """The reply to `Find`. More pages can follow even if this page is short or empty."""

    keys: list[bytes]
    """The routing keys that match, sorted by index term and then by key."""
    records: list[bytes]
    """The record of each key, merged from its replicas."""
    positions: list[bytes]
    """For each key, the ``start`` value that resumes the query after that key. Each position starts
    with the key's index term."""
    next_start: bytes | None
    """The ``start`` to send for the next page, or None if this is the last page."""
    now_ms: Counter
    """The time for deciding which values have expired, in milliseconds since 1970."""
    degraded: bool = False
    """Whether too few in-sync replicas took part, as in `Fetched.degraded`. If so, keys from
    acknowledged writes may be missing."""
    is_building: bool = False
    """Whether the page is empty because the index is still being built. The node has already waited
    for a while, so send the next request immediately."""
    warning: str = ""
    """The reason why the query cannot match any value of the field, or empty."""


@request(
    125,
    changes_state=False,
    needs=read_of("bucket"),
    about_keys=AboutKeys("range", is_routed=False),
    nodes_ask=True,
    since=2,
    fields_before=(9, 9, 9, 10),
)
class Find(Request[FoundPage], frozen=True):
    """Query a secondary index for the keys whose ``field`` is in an inclusive range.

    The bounds are *terms*: field values in an encoding that preserves their order. The bucket's
    properties list the indexed fields. The index fields of HTTP clients, such as ``i:age_int``, are
    indexed in every bucket.
    """

    bucket: bytes
    """The bucket name followed by a NUL byte."""
    field: str
    """The name of the index, such as ``city``, ``address.city`` or ``state+created``."""
    low: bytes
    """The lowest term to match, or empty for no lower bound."""
    high: bytes
    """The highest term to match, or empty for no upper bound."""
    start: bytes = b""
    """The ``next_start`` of the previous page, or one of its ``positions``. Empty for the first
    page."""
    limit: Counter = 20
    """The approximate number of keys to return. A node limits it to 128."""
    reverse: bool = False
    """Whether to return the keys in descending order."""
    each_term: bool = False
    """Whether a key with several matching terms is returned once per term. Otherwise it is returned
    only for the first term."""
    quorum: Quorum = Quorum()
    """The read quorum, as in `Get`."""
    conditions: list[Condition] = []
    """The conditions for the leading fields of the index, which replace ``low`` and ``high``. If
    there are none, ``low`` and ``high`` form a single ``literal`` condition."""
    where: list[FieldFilter] = []
    """Up to 16 filters, all of which the matching sibling must pass."""
    resolver: str = ""
    """How the client merges siblings, or empty to follow the bucket's properties. With ``fields``,
    the node matches the value that is merged by field. With ``client``, the node does not apply
    ``where`` to a key with siblings, because the client checks its resolved value."""

    @property
    def needs_home(self) -> bool:
        """Whether the page has to be read in the home region of strong buckets."""
        return self.bucket.startswith(STRONG_KEYS) and self.quorum.answers != 1

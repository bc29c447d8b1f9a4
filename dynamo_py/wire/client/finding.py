"""Secondary index queries."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.messages import AboutKeys, Counter, Delivery, Message, Request, message, request
from dynamo_py.wire.rights import read_of

FILTERS_MAX = 16
"""Maximum number of filters in one query."""
BY_CLIENT = "client"
"""The `Find.resolver` of a client that merges siblings in a way that nodes do not know."""


class Condition(NamedTuple):
    """The bounds of a query for one field of an index.

    A compound index compares its fields like a tuple, and a query has one condition for each
    leading field. The query's lower bound is the tuple of the conditions' ``low`` terms. If one of
    these terms is empty, the tuple has only the terms before it. The upper bound is built from the
    ``high`` terms in the same way.

    JSON has no type for times or decimals, and stores them as texts. ``reading`` says how the query
    treats such texts, and which types of value it matches:

    - ``text``, ``number``, ``boolean`` and ``bytes`` match only values of that type.
    - ``decimal`` matches numbers, and texts that hold a number.
    - ``time`` matches times, and ISO 8601 texts.
    - ``literal`` matches every type, and sorts all texts as text.
    - ``times`` is like ``literal``, but sorts ISO 8601 texts by time.
    - ``parsed`` is like ``times``, but also sorts texts that hold a number as numbers. A field of
      the index that has no condition is read in this way.
    """

    reading: str
    """The types of value that match, and the interpretation of JSON texts, as listed above."""
    low: bytes
    """The lowest term to match, or empty for no lower bound. To send a time, use the letter ``w``
    followed by the time in UTC, as in ``w2027-01-05T12:00:00.000000``, or by a time with a UTC
    offset. The term ``0`` stands for a missing field."""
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
    delivery=Delivery(is_paced=True, skips_old_nodes=True),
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
    """The bounds for the first, second and further fields of the index, in that order. They are
    used instead of ``low`` and ``high``. If the list is empty, ``low`` and ``high`` count as one
    condition whose ``reading`` is ``literal``."""
    where: list[FieldFilter] = []
    """Up to 16 filters on other fields. A key is returned only if the value that matches the index
    also passes all of these filters."""
    resolver: str = ""
    """The resolver with which the client merges siblings, or empty to use the bucket's resolver.
    With the resolver ``fields``, the node merges the siblings field by field, and matches the
    result. Send the name ``client`` if the resolver is a function in the client. The node then does
    not apply ``where`` to a key with siblings, because the client checks the merged value
    itself."""

    @property
    def needs_home(self) -> bool:
        """Whether the page has to be read in the home region of strong buckets."""
        return self.bucket.startswith(STRONG_KEYS) and self.quorum.answers != 1

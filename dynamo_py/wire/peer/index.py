"""Reading the secondary indexes of other nodes."""

from __future__ import annotations

from dynamo_py.wire.client.finding import Condition
from dynamo_py.wire.messages import Counter, Message, Request, message, node_request


@message(128, since=2, fields_before=(4, 4, 4))
class Entries(Message, frozen=True):
    """The reply to `GetEntries`."""

    entries: list[bytes]
    """The index entries. Each consists of a term (an encoded field value), the bytes 0 and 1, and
    the key. Within the term, each byte 0 is escaped by a following byte 255. In a compound
    index, the bytes 0 and 2 separate the terms. Terms are truncated to 32 KiB, or to 256 bytes in
    release 0.3."""
    next_start: bytes | None
    """The last entry that the node examined, to send as ``start`` for the next page. It is None if
    there are no more entries."""
    built: Counter
    """The progress of the index build. The index is complete for all partitions whose number is
    less than this."""
    voting: list[tuple[Counter, int]] | None
    """The partitions for which this reply counts towards a quorum, because the node's replica is in
    sync, each with its placement digest. None is short for all partitions that the node is a
    primary of, according to the ``placement`` in the request."""
    progress: Counter = 0
    """A counter that increases while the node builds its indexes."""
    shapes: list[str] = []
    """Set only if the first page is empty, so that the client can be warned if it queries the wrong
    type. Each text is a combination of value types that occurs in the index, with one letter for
    each field."""
    records: dict[bytes, bytes] = {}
    """The records of some of the first entries, so that the sender need not fetch them. The map's
    keys omit the bucket name. It is empty unless ``voting`` is None, and covers only partitions
    that the node is a primary of."""


@node_request(127, changes_state=False, since=2, fields_before=(8, 8, 8))
class GetEntries(Request[Entries], frozen=True):
    """Request one page of the receiving node's secondary index for a field, in index order."""

    bucket: bytes
    """The bucket name followed by a NUL byte."""
    field: str
    """The name of the indexed field."""
    low: bytes
    """The lowest term to return, or empty for no lower bound."""
    high: bytes
    """The highest term to return, or empty for no upper bound."""
    start: bytes
    """The entry after which the page starts. Empty for the first page."""
    limit: Counter
    """The maximum number of entries to return. A node limits it to 128."""
    reverse: bool
    """Whether to return the entries in descending order."""
    placement: int
    """One hash of the sender's placement digests for all partitions. It shows whether the two nodes
    agree on all primaries."""
    each_term: bool = True
    """Whether the sender needs every matching entry. A value can have several entries, for example
    if its field is a list. If this is false, the sender needs only the first matching entry of each
    value, although the reply may still have more."""
    conditions: list[Condition] = []
    """The conditions, as in `Find`. Only a sender of level 2 leaves them empty. Such a sender
    truncates terms to 256 bytes, so it would misread longer terms. If the page for such a sender
    involves a longer term, the node leaves `Entries.voting` empty, so that the reply does not count
    towards any quorum."""
    records_max: Counter = 0
    """The maximum number of records to return with the entries."""

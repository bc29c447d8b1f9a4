"""How a coordinator reads the indexes of other nodes."""

from __future__ import annotations

from dynamo_py.wire.messages import Counter, Message, Request, message, node_request


@message(128, since=2)
class Entries(Message, frozen=True):
    """The answer to `GetEntries`."""

    entries: list[bytes]
    """Terms and keys. In a term, NUL is followed by 255; NUL and 1 end it, and the key follows."""
    next_start: bytes | None
    """The last entry that was looked at; None: there are no more."""
    built: Counter
    """The index has all records of the partitions before this one."""
    voting: list[tuple[Counter, int]] | None
    """The partitions whose copies may vote, and the digests of their placements. None: all of which
    the node is a primary by the placement that was named."""


@node_request(127, since=2, fields_before=(8, 8, 8))
class GetEntries(Request[Entries], frozen=True):
    """Ask for the entries that a node has of a bucket's index, in their order."""

    bucket: bytes
    """The bucket's name and a byte 0."""
    field: str
    low: bytes
    """The least term that is wanted, in whole."""
    high: bytes
    """The greatest; empty: there is none."""
    start: bytes
    """The entry after which to go on; empty at first."""
    limit: Counter
    reverse: bool
    placement: int
    """The digest of the placement of all partitions."""
    each_term: bool = True
    """False: of each value, only the first entry in the range is needed. Others may still come."""

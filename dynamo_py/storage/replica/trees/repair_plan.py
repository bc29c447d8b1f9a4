"""Pure functions that decide which records two replicas of a partition must exchange.

For each key that differs, the two version vectors are compared. A replica whose vector descends
from the other vector has seen all its writes, and has nothing to fetch. If neither vector descends
from the other, each replica needs the other's record. The same is true if the vectors are equal but
the records differ, which happens if only one replica has retired a write. A change of an expiry
time does not appear in the vector, so records are also exchanged both ways if the replica that is
behind may have such a change.

Two replicas never hold different values for the same dot, because each dot is issued only once. If
they do, a disk or a program is faulty, and a merge cannot determine which value is right.
`reused_dots` detects such dots.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from dynamo_py.causality import Dot, Record, Sibling, VersionVector, decode_context, decode_record
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.siblings import without_stamp
from dynamo_py.errors import InvalidRequest, ProtocolError
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.peer.anti_entropy import LeafRow


class RepairPlan(msgspec.Struct, frozen=True):
    """The keys whose records this node must fetch from its peer, and push to its peer.

    A key that is in both lists is fetched first, so that the merged record is pushed.
    """

    fetch: tuple[bytes, ...]
    push: tuple[bytes, ...]

    @property
    def keys(self) -> int:
        """The number of keys that differ."""
        return len(set(self.fetch) | set(self.push))


def differing(mine: Sequence[int], theirs: Sequence[int]) -> list[int]:
    """Return the indices at which two lists of hashes differ.

    Raises `ProtocolError` if the lists have different lengths.
    """
    if len(mine) != len(theirs):
        raise ProtocolError(f"expected {len(mine)} hashes, received {len(theirs)}")
    return [index for index, hash_ in enumerate(mine) if hash_ != theirs[index]]


def plan_repair(
    rows: Iterable[LeafRow],
    unknown_there: Iterable[bytes],
    copy_of: Callable[[bytes], bytes | None],
) -> RepairPlan:
    """Decide which records to fetch from the peer and which to push to it.

    ``rows`` describes the peer's records that differ from this node's. ``unknown_there`` lists this
    node's keys whose digests the peer does not have. A key can be in both, if the peer has a
    different record for it. ``copy_of`` reads this node's current record, which may have become
    equal to the peer's in the meantime.

    Raises `ProtocolError` if a row has no valid context.
    """
    fetch: list[bytes] = []
    push: list[bytes] = []
    listed = set()
    for row in rows:
        listed.add(row.key)
        copy = copy_of(row.key)
        if copy is not None and digest_of(row.key, copy) == row.digest:
            continue
        is_behind, is_ahead = _compare(copy, _vector(row))
        if is_behind:
            fetch.append(row.key)
        if is_ahead:
            push.append(row.key)
    push += [key for key in unknown_there if key not in listed and copy_of(key) is not None]
    return RepairPlan(tuple(fetch), tuple(push))


def _compare(copy: bytes | None, theirs: VersionVector) -> tuple[bool, bool]:
    """Return whether this node needs the peer's record, and whether the peer needs this node's."""
    if copy is None:
        return True, False
    record = decode_record(copy)
    has_their_writes = record.vector.descends(theirs)
    peer_has_my_writes = theirs.descends(record.vector)
    if has_their_writes == peer_has_my_writes:  # The vectors are concurrent or equal.
        return True, True
    # One side is behind, but may have a change of an expiry time, which no vector shows.
    if peer_has_my_writes:
        return True, any(each.expiry_stamp.is_change for each in record.siblings)
    return any(_may_have_other_expiry(each, theirs) for each in record.siblings), True


def _may_have_other_expiry(sibling: Sibling, theirs: VersionVector) -> bool:
    """Return whether a peer that has seen fewer writes may know a later expiry of ``sibling``."""
    return sibling.value is not None and (theirs.covers(sibling.dot) or bool(data_type_of(sibling)))


def _vector(row: LeafRow) -> VersionVector:
    try:
        return decode_context(row.context).vector
    except InvalidRequest:
        raise ProtocolError(f"no valid context in the row of key {row.key.hex()}") from None


def reused_dots(mine: Record, theirs: Record) -> list[Dot]:
    """Return the dots for which the records hold different values. Only a fault causes any."""
    held = {sibling.dot: sibling for sibling in mine.siblings}
    return [s.dot for s in theirs.siblings if not _is_same_write(held.get(s.dot, s), s)]


def _is_same_write(one: Sibling, other: Sibling) -> bool:
    if one.expiry_stamp.is_change or other.expiry_stamp.is_change:
        one = msgspec.structs.replace(without_stamp(one), expires_ms=other.expires_ms)
        other = without_stamp(other)
    return one == other


def newest_ms(record: Record) -> int:
    """Return the time of the record's newest write, in ms since 1970, or 0 if it has none."""
    return milliseconds(record.context().timestamp)

"""Decides which records two copies of a partition exchange. Pure.

Of each key that differs there are two version vectors. A copy whose vector descends the other's
has nothing to fetch. If neither does, or both do and the records still differ (one has retired a
write that the other has not), both need the other's record.

Two copies never hold one dot with different values, since a dot is issued once. If they do, a disk
or a program has failed, and merging cannot tell which value is right: `reused_dots` finds them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from dynamo_py.causality import Dot, Record, VersionVector, decode_context, decode_record
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.errors import InvalidRequest, ProtocolError
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.wire.peer.anti_entropy import LeafRow


class RepairPlan(msgspec.Struct, frozen=True):
    """The keys whose records this node fetches from its peer, and those that it pushes there.

    A key in both is fetched first, so that the merged record is pushed.
    """

    fetch: tuple[bytes, ...]
    push: tuple[bytes, ...]

    @property
    def keys(self) -> int:
        """How many keys differ."""
        return len(set(self.fetch) | set(self.push))


def differing(mine: Sequence[int], theirs: Sequence[int]) -> list[int]:
    """The indices at which two lists of hashes differ. `ProtocolError` if their lengths do."""
    if len(mine) != len(theirs):
        raise ProtocolError(f"expected {len(mine)} hashes, received {len(theirs)}")
    return [index for index, hash_ in enumerate(mine) if hash_ != theirs[index]]


def plan_repair(
    rows: Iterable[LeafRow],
    unknown_there: Iterable[bytes],
    copy_of: Callable[[bytes], bytes | None],
) -> RepairPlan:
    """Plan the repair of the keys in the peer's ``rows``, and of those with a digest unknown there.

    A key for which the peer has another record may be in both. ``copy_of`` reads this node's
    current record: it may have become equal meanwhile. Raises `ProtocolError` for a row without a
    valid context.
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
    """Whether this node's record lacks something of the peer's, and the other way round."""
    if copy is None:
        return True, False
    mine = decode_record(copy).vector
    has_theirs, has_mine = mine.descends(theirs), theirs.descends(mine)
    if has_theirs == has_mine:
        return True, True
    return has_mine, has_theirs


def _vector(row: LeafRow) -> VersionVector:
    try:
        return decode_context(row.context).vector
    except InvalidRequest:
        raise ProtocolError(f"no valid context in the row of key {row.key.hex()}") from None


def reused_dots(mine: Record, theirs: Record) -> list[Dot]:
    """The dots under which the two records hold different values: none, unless after a fault."""
    held = {sibling.dot: sibling for sibling in mine.siblings}
    return [s.dot for s in theirs.siblings if held.get(s.dot, s) != s]


def newest_ms(record: Record) -> int:
    """When the record's newest write was made, in milliseconds since 1970; 0 without any."""
    return milliseconds(record.context().timestamp)

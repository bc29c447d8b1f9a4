"""Anti-entropy by push-pull: two nodes compare their member tables and exchange the differences.

    A                             B
      TableSummary         ->                      no reply if B's summary is equal
                           <-    RangeDigests      a fingerprint for each range of node ids
      Digests              ->                      one for each member, in the ranges that differ
                           <-    States(wanted)    ids of A's records that differ or that B lacks
                           <-    States            B's records that differ or that A lacks
      States               ->                      the records that B asked for

If B's table is small, B does not divide it into ranges. It replies with the `Digests` of the whole
table, and the remaining steps run with the roles of A and B reversed. If only a few of n members
differ, using ranges takes about 40 * sqrt(n) bytes instead of 30 * n.

The functions in this module only inspect a table. `gossip.swim` sends the messages.

Sources: Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (PODC 1987),
section 1.3 (checksums before contents). The push-pull of complete states is taken from memberlist.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence

from .messages import (
    DIGESTS_PER_MESSAGE_MAX,
    RANGES_PER_MESSAGE_MAX,
    Digest,
    Digests,
    RangeDigest,
    RangeDigests,
    Update,
)
from .table import MemberTable

RANGE_MEMBERS_MIN = 16


def first_answer(table: MemberTable) -> RangeDigests | Digests:
    """Return the reply to a `TableSummary` that differs from this table's summary.

    The reply has a digest for each range of members, or for each member if the table is small. The
    number of ranges is about equal to the number of members per range, so that both steps of the
    comparison cost the same. O(n).
    """
    # `width` is the number of members per range. Two ranges are not worth the extra round trip.
    width = max(RANGE_MEMBERS_MIN, math.isqrt(len(table)))
    if len(table) <= 2 * width:
        (page,) = digest_pages(table)
        return page
    nodes = table.nodes()
    entries = []
    for start in range(0, len(nodes), width):
        own = nodes[start : start + width]
        # An empty upper bound makes the last range open-ended.
        high = own[-1] if start + width < len(nodes) else b""
        entries.append(RangeDigest(high, _summary(table, own)))
    assert len(entries) <= RANGES_PER_MESSAGE_MAX
    return RangeDigests(tuple(entries))


def differing_ranges(
    table: MemberTable, theirs: Sequence[RangeDigest]
) -> list[tuple[bytes, bytes]]:
    """Return the ranges (low, high) in which ``table`` differs from the peer's digests.

    Adjacent ranges are joined. O(n).
    """
    nodes = table.nodes()
    ranges: list[tuple[bytes, bytes]] = []
    # An empty bound means that the range is open on that side.
    low = b""
    for entry in theirs:
        if _summary(table, _within(nodes, low, entry.high)) != entry.fingerprint:
            start = low
            is_adjacent = ranges and ranges[-1][1] == low
            if is_adjacent:
                start, _ = ranges.pop()
            ranges.append((start, entry.high))
        low = entry.high
    return ranges


def digest_pages(
    table: MemberTable,
    low: bytes = b"",
    high: bytes = b"",
    *,
    page_entries: int = DIGESTS_PER_MESSAGE_MAX,
) -> list[Digests]:
    """Return the digests of the members with ``low < node <= high``, split into messages.

    The messages cover the range without gaps. There is always at least one message, because an
    empty message tells the peer that no member is known in the range. O(n).
    """
    nodes = _within(table.nodes(), low, high)
    pages = []
    for start in range(0, max(1, len(nodes)), page_entries):
        page = nodes[start : start + page_entries]
        page_high = page[-1] if start + page_entries < len(nodes) else high
        entries = tuple(Digest(node, table.fingerprint(node)) for node in page)
        pages.append(Digests(low, page_high, entries))
        low = page_high
    return pages


def differences(table: MemberTable, page: Digests) -> tuple[list[bytes], list[bytes]]:
    """Compare a peer's page of digests with ``table``, and return (nodes to send, nodes to
    request).

    The first list has the nodes in the page's range whose local record the peer lacks or has in a
    different version. The second list is the reverse. Both are ordered by node id. O(n).
    """
    theirs = {entry.node: entry.fingerprint for entry in page.entries}
    ours = {node: table.fingerprint(node) for node in _within(table.nodes(), page.low, page.high)}
    to_send = sorted(node for node in ours if theirs.get(node) != ours[node])
    to_ask = sorted(node for node in theirs if ours.get(node) != theirs[node])
    return to_send, to_ask


def split(updates: Iterable[Update], bytes_max: int) -> list[tuple[Update, ...]]:
    """Split updates into groups of at most ``bytes_max``. A larger update gets its own group."""
    groups: list[list[Update]] = [[]]
    left = bytes_max
    for update in updates:
        size = update.bytes_max()
        if groups[-1] and size > left:
            groups.append([])
            left = bytes_max
        groups[-1].append(update)
        left -= size
    return [tuple(group) for group in groups if group]


def _within(nodes: list[bytes], low: bytes, high: bytes) -> list[bytes]:
    """Return the ids in the sorted list ``nodes`` with ``low < node <= high``."""
    return nodes[bisect_right(nodes, low) : bisect_right(nodes, high) if high else len(nodes)]


def _summary(table: MemberTable, nodes: Iterable[bytes]) -> int:
    summary = 0
    for node in nodes:
        summary ^= table.fingerprint(node)
    return summary

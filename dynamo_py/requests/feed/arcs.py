"""Selects the partitions of a `ListedArc` about which this node may have something to report.

Every other partition is in sync, has a log that covers the whole period without a move or a gap,
and has no key to list. Examining it would add nothing to the reply.

An *arc* is a range of consecutive partitions. Sets of partitions are integer bitmaps.
"""

from __future__ import annotations

from itertools import islice

from dynamo_py.requests.coordinator.raw_records import covers_strong_keys
from dynamo_py.requests.feed.listing import SCAN_WORK, WORK_MAX
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.wire.bitmaps import bitmap_of, members_of
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.change_log import ListChanges, ListedArc

LISTED_MAX = 1024
"""Maximum number of partitions whose keys one reply looks for."""


def with_possible_keys(
    copies: StoredCopies, asked: ListChanges, arc: ListedArc, own: int
) -> tuple[int, int]:
    """Return a bitmap of the ``own`` partitions that may have keys, and the end of the search.

    The search ends before the arc does if one reply cannot list that many partitions.
    """
    # A new feed lists the existing keys of an *unscanned* arc, instead of its changes.
    if arc.is_unscanned:
        candidates = own & copies.replica.occupancy.candidates(asked.prefix)
        count_max = min(LISTED_MAX, WORK_MAX // SCAN_WORK)
    else:
        candidates = own & copies.change_log.entries.changed_since(arc.since)
        count_max = LISTED_MAX
    # Stop at the first candidate beyond `count_max`, if there is one.
    excess = islice(members_of(candidates), count_max, None)
    stop = next(excess, arc.stop)
    return candidates & bitmap_of(range(stop)), stop


def skip_in_future(copies: StoredCopies, asked: ListChanges, empty: list[int]) -> None:
    """Let later feeds and scans skip the ``empty`` partitions, if whole buckets were listed.

    ``empty`` has the partitions in which this listing has found no row with the request's prefix.
    `Occupancy` tracks whole buckets, so the result for a longer prefix is of no use to it.
    """
    # A snapshot may still have a record that the store has purged.
    if not empty or copies.snapshots.by_cut:
        return
    bucket, separator, rest = asked.prefix.partition(SEPARATOR)
    if not asked.prefix:
        copies.replica.occupancy.remove_all(bitmap_of(empty))
    elif separator and not rest:  # The prefix is exactly one bucket.
        for partition in empty:
            copies.replica.occupancy.remove(bucket, partition)


def irregular(copies: StoredCopies, proposals: Proposals, asked: ListChanges, since: int) -> int:
    """Return the partitions that have to be examined even if they are in sync and have no keys.

    These are the partitions whose log has not run steadily since the time ``since``, that are being
    handed over or are damaged, or that have a pending Paxos proposal.
    """
    log, replica = copies.change_log, copies.replica
    # If this node has answered the reader during its own downtime, it has been rolled back.
    is_lost = asked.promised and log.was_down_at(asked.promised)
    # These problems concern all logs of this node: needed entries were deleted, the node was rolled
    # back, or it was down at the end of the sweep's period.
    if log.entries.trimmed > since or is_lost or log.was_down_at(asked.until):
        return -1  # The bitmap of all partitions.
    found = ~log.steady_since(min(since, asked.until))
    found |= bitmap_of((*replica.mirror.partitions, *replica.unreliable))
    if covers_strong_keys(asked.prefix):
        found |= bitmap_of(partition for partition, _ in proposals.undecided())
    return found

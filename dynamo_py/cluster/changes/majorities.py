"""Decides which replicas are in sync immediately after a partition's primaries change. No I/O.

Strong buckets, and quorum reads in other buckets, rely on one invariant: every majority of in-sync
primaries holds each write that an earlier majority acknowledged. Membership changes have no leader,
so several changes can happen concurrently, or on both sides of a network split.

    change                      in sync immediately             must bootstrap first
    one primary is replaced     the successor, if its replica   every other new primary
                                was confirmed as complete
    more primaries than before  the former primaries            the new primaries
    fewer primaries than before                                 the remaining primaries

A replica bootstraps from all nodes that are primaries before or after the change. This gives it
their writes, and also proves that none of them still accepts requests under the old placement.
If one of them fails, majorities can prove the same (`dynamo_py.background.recovery.witness_rules`).

A step down of N is coordinated, and so keeps the remaining primaries in sync (replica_count.py).
"""

from __future__ import annotations

from collections.abc import Collection


def is_replacement(before: Collection[bytes], after: Collection[bytes], giver: bytes) -> bool:
    """Return whether exactly one new primary replaces ``giver``.

    Only such a replacement can count towards quorums immediately, in place of ``giver``. An
    additional primary cannot. Otherwise, the two nodes of a split cluster could each admit a third
    node, and both sides would have a majority of two out of three.
    """
    return len(before) == len(after) and set(before) - set(after) == {giver}


def must_catch_up(count_before: int, count_after: int) -> bool:
    """Return whether the remaining primaries must bootstrap because there are now fewer of them.

    Suppose that a write is on two of three primaries. If both of those leave, the third lacks the
    write. If only one leaves, the write may be left on a single disk. Bootstrapping makes a
    departing primary keep its data until all remaining primaries have it.
    """
    return count_after < count_before

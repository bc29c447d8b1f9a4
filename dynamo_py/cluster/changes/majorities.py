"""Decides which copies may vote immediately after a partition's primaries have changed. Pure.

Strong buckets, and quorum reads of other buckets, rely on one invariant: every majority of voting
primaries contains a copy of each write that an earlier majority has acknowledged. Members change
without a leader, so several changes can happen concurrently, or on both sides of a network split.

    change                      votes immediately               bootstraps first
    one primary is replaced     the successor, if its copy      every other new primary
                                was confirmed
    the primaries grow          the former primaries            the new primaries
    the primaries shrink                                        the remaining primaries

A copy bootstraps from all primaries before and after the change. That gives it their writes, and it
also proves that none of them accepts requests under the old placement any more.
"""

from __future__ import annotations

from collections.abc import Collection


def is_replacement(before: Collection[bytes], after: Collection[bytes], giver: bytes) -> bool:
    """Whether exactly one new primary replaces ``giver``, so that it can inherit the giver's vote.

    An additional primary inherits nothing. If it voted immediately, the two nodes of a split
    cluster could each admit a third one, and both sides would have two votes of three.
    """
    return len(before) == len(after) and set(before) - set(after) == {giver}


def must_catch_up(count_before: int, count_after: int) -> bool:
    """Whether the remaining primaries must bootstrap because their number has decreased.

    A write is on two of three primaries. If both go, the third lacks it. If only one goes, a single
    disk may hold the write. The bootstrap makes the leaving primary keep its data until all
    remaining ones have it.
    """
    return count_after < count_before

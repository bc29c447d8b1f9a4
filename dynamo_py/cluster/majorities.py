"""Decides which copies may vote immediately after a partition's primaries have changed. Pure.

Strong buckets, and quorum reads of other buckets, rely on one invariant: every majority of voting
primaries contains a copy of each write that an earlier majority has acknowledged. Members change
without a leader, so several changes can happen concurrently, or on both sides of a network split.

    change                      votes immediately               bootstraps first
    one primary is replaced     the successor, if its copy      every other new primary
                                was confirmed
    the primaries grow          the former primaries            the new primaries
    one of an odd number goes   the remaining primaries
    any other shrinking                                         the remaining primaries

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

    A write is on two of three primaries. After one has gone, the write is still on one of two, and
    a majority of two includes both. But after the next one has gone, the write may be on none. In
    general a write is on at least half of the primaries, which is a majority if their number is
    odd. So only the step from an odd number to the next lower one is safe without a bootstrap.
    """
    lost = count_before - count_after
    return lost > count_before % 2

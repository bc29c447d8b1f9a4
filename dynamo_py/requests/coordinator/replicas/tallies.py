"""Counts keys on the replicas, so that their records need not travel. This module is pure.

A *tally* stands for one replica's page: its number of keys with a value, and a digest of its rows.
If the digests of a quorum are equal, merging the pages would change nothing, so that number is the
result. The digest covers the records' versions too. Equal keys would not be enough, because two
replicas may each have a value that the other has deleted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
from mmh3 import mmh3_x64_128_digest

from dynamo_py.causality import decode_outline
from dynamo_py.causality.intents import has_pending_write
from dynamo_py.causality.visibility import visible_values
from dynamo_py.wire.peer.replicas import Counting, Page, PageTally

TALLIED_ROWS_MAX = 1500
"""Maximum number of rows that a replica counts for one request, in a few milliseconds."""


def tally_of(partition: int, page: Page, counting: Counting, *, is_strong: bool) -> PageTally:
    """Return the tally of a page from one bucket."""
    now_ms, has_one_winner = counting
    # Only a get can tell whether a strong key exists if it is undecided, held or looks expired.
    keys, needs_gets = 0, bool(page.undecided)
    for _, encoded in page.rows:
        record = decode_outline(encoded)
        if visible_values(record, now_ms, has_one_winner):
            keys += 1
        if is_strong and (has_pending_write(encoded) or record.has_expired_value(now_ms)):
            needs_gets = True
    digest = b"" if needs_gets else mmh3_x64_128_digest(msgspec.msgpack.encode(page.rows))
    return PageTally(partition, len(page.rows), keys, digest, page.next_start)


def agreed_tallies(
    replies: Sequence[tuple[int, Mapping[int, PageTally]]], stop: int
) -> tuple[list[PageTally], int]:
    """Return the tallies before ``stop``, until the first partition whose replicas disagree.

    Each reply has a bitmap of the partitions that it covers, and the tallies of those with rows.
    The second result is the first partition that the tallies do not cover.
    """
    tallied: dict[int, PageTally] = {}
    for _, tallies in replies:
        tallied |= tallies
    for partition, tally in tallied.items():
        for covered, tallies in replies:
            if tallies.get(partition) != tally and covered >> partition & 1:
                stop = min(stop, partition)
        if not tally.digest:
            stop = min(stop, partition)
    return [tally for tally in tallied.values() if tally.partition < stop], stop

"""Discards the records and hints of a store that was rolled back past a purge.

Such a store may hold deleted values whose tombstones have been purged everywhere, and no other node
could distinguish those values from new writes (docs/design/tombstones.md).

`rollback_rules` decides when to discard, and `last_replica_rules` decides which records to keep.
The assertions here check their result against the raw `Evidence`, and deliberately share no code
with them. Their names, D1 to D4, are those of the safety conditions in docs/design/recovery.md.

A node's *progress* counts its store's commits. Its *watermark* is its progress at the last purge in
which it took part, and other nodes store it. A partition's *holders* are the other nodes that may
have its replicas.

A *proposal* is a strong write that Paxos may not have chosen yet. A replica is *established* if it
has been in sync, or has copied such a replica.
"""

from __future__ import annotations

from collections.abc import Collection, Set
from functools import partial
from typing import NamedTuple

import trio

from dynamo_py.background.pages import Pages
from dynamo_py.background.recovery.last_replica_rules import UNREAD_MIN, HolderFacts, Kept
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.stored_copies import StoredCopies

PAGE_ROWS = 500
"""Maximum number of rows that one commit deletes."""

log = get_logger("dynamo_py.recovery.discard")


class Evidence(NamedTuple):
    """The state of the node just before a discard, and the answers that justify the discard."""

    opened: int
    """The progress of the store when it was opened."""
    watermark: int
    """The highest watermark that another node has recorded for this node."""
    is_serving: bool
    established: Set[int]
    """The bootstrapping replicas that this node still counts as established."""
    stored: Set[int]
    """The partitions that had records when their holders were asked."""
    holders: HolderFacts


async def discard_all(
    copies: StoredCopies, proposals: Proposals, partitions: int, kept: Kept, evidence: Evidence
) -> int:
    """Delete all hints, and all records and proposals that are not ``kept``, even damaged ones.

    Return the number of records and hints after the commit. Raises `DynamoError` if the store
    rejects a deletion. In that case some rows are already gone, and the next call deletes the rest.
    """
    _assert_may_discard(kept, evidence)
    whole = frozenset(kept.partitions)
    if whole or kept.keys:
        log.error(
            "not discarded: no other node has a copy", partitions=len(whole), keys=len(kept.keys)
        )
    discarded = 0
    try:
        for space in (Space.RECORDS, Space.HINTS):
            stored = frozenset(copies.store.occupied(space, range(partitions)))
            for partition in sorted({*stored, *proposals.partitions_in_use()}):
                if partition not in whole:  # An acknowledged write may be only a proposal so far.
                    _assert_replaceable(evidence, partition, keys=())
                    proposals.drop(partition)
                if partition not in stored:
                    continue
                if space is Space.HINTS:
                    discarded += await _delete_rows(copies, space, partition, frozenset(), evidence)
                elif partition not in whole:
                    discarded += await _delete_rows(copies, space, partition, kept.keys, evidence)
    finally:
        # The deletions have bypassed everything that is derived from the rows.
        copies.index.parts.mark_stale()
        copies.due.rebuild()
        copies.trees.mark_all_dirty()
        copies.replica.hints.recount()
    return discarded


async def _delete_rows(
    copies: StoredCopies, space: Space, partition: int, kept_keys: Set[bytes], evidence: Evidence
) -> int:
    """Delete a partition's rows, except for the intact rows of ``kept_keys``. Return how many."""
    store = copies.store
    discarded = 0
    read = partial(store.scan, space, partition, limit=PAGE_ROWS)
    async for page in Pages(trio.lowlevel.checkpoint, store.prefetch, read):
        intact_keys = [key for key, _ in page.rows if key not in kept_keys]
        if space is Space.RECORDS:
            _assert_replaceable(evidence, partition, intact_keys)
        keys = [*intact_keys, *page.damaged_keys]
        discarded += len(keys)
        copies.trees.mark_dirty(partition)  # A crash must not leave a saved tree with these keys.
        await commit(store, [RowChange(space, partition, key, None) for key in keys])
    return discarded


# --- the safety conditions ------------------------------------------------------------------------


def _assert_may_discard(kept: Kept, evidence: Evidence) -> None:
    """Check all conditions before the first row is deleted."""
    assert evidence.watermark > evidence.opened, (
        "D1: only a directory older than a purge is discarded"
    )
    assert not evidence.is_serving, "D2: a node discards data only before it serves requests"
    assert not evidence.established, "D3: a discarded replica must not count as established"
    in_use = {*evidence.stored, *evidence.holders.holders}
    for partition in in_use.difference(kept.partitions):
        missing = _missing_elsewhere(evidence.holders, partition) or frozenset()
        _assert_replaceable(evidence, partition, missing - kept.keys)


def _assert_replaceable(evidence: Evidence, partition: int, keys: Collection[bytes]) -> None:
    """Check that another node has a replica of ``partition``, and that it includes ``keys``."""
    if partition not in evidence.stored and partition not in evidence.holders.holders:
        # The holders were not asked, so this node may delete only proposals.
        assert not keys, f"D4: records are never discarded without asking (partition {partition})"
        return
    missing = _missing_elsewhere(evidence.holders, partition)
    assert missing is not None, f"D4: the last replica is never discarded (partition {partition})"
    assert missing.isdisjoint(keys), (
        f"D4: a record's last copy is never discarded (partition {partition})"
    )


def _missing_elsewhere(facts: HolderFacts, partition: int) -> frozenset[bytes] | None:
    """Return the keys that no holder can read, or None if no holder has a usable replica."""
    units_in_sync = set()
    damaged_sets: list[frozenset[bytes]] = []
    for node in facts.answers.keys() & facts.holders.get(partition, frozenset()):
        if partition in facts.answers[node].in_sync:
            units_in_sync.add(facts.units[node])
        damaged = facts.unreadable.get((node, partition))
        if damaged is not None and partition in facts.answers[node].established:
            damaged_sets.append(frozenset(damaged))
    # So many replicas in sync are assumed to have every record between them.
    if len(units_in_sync) >= UNREAD_MIN:
        return frozenset()
    return frozenset.intersection(*damaged_sets) if damaged_sets else None

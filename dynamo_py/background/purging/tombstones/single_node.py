"""Purges and trims without rounds, on a node that has been the only member since it started (P9).

There are no other nodes to ask or to wait for, so even a short-lived process collects its
tombstones. Such a node also trims records and folds CRDTs during writes (`RecordMaker.is_alone`).

A candidate's ``old_digest`` is the digest of its record if that was found old enough, and otherwise
0.

A key's *row* is the `CollectRow` that tells the replica to purge (``is_dropped``) or trim its
record. An *overgrown* record has so much obsolete metadata that it is trimmed at any age.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.background.purging.scheduling.batches import Candidates
from dynamo_py.background.purging.tombstones import safety
from dynamo_py.background.purging.tombstones.eligibility import retry_floor_for
from dynamo_py.causality import Record, decode_outline, decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at, is_overgrown
from dynamo_py.storage.replica.tombstones.inspections import DAMAGED
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import CollectRow


class LocalResult(NamedTuple):
    """The rows that were collected, and the obstacle for each key that is damaged."""

    collected: list[CollectRow]
    blocked_by: dict[bytes, str]


class _LocalKey(NamedTuple):
    record: Record
    digest: int
    has_hint: bool


class SingleNodeCollector:
    """Collects the keys of a node that `RecordMaker.is_alone`."""

    def __init__(
        self,
        replica: Replica,
        floor: RetryFloor,
        view: Callable[[], ClusterView],
        *,
        may_raise_floor: Callable[[int], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._floor = floor
        self._view = view
        self._may_raise_floor = may_raise_floor
        self._wall_ms = wall_ms
        replica.records.before_forgetting.subscribe(lambda: safety.assert_only_member(view()))

    def collect(self, partition: int, candidates: Candidates) -> LocalResult:
        """Purge or trim the ``candidates`` that meet all conditions. Store errors propagate."""
        rows = []
        blocked_by = {}
        for key, old_digest in candidates.items():
            try:
                found = self._read(partition, key)
            except Damaged:
                view = self._view()
                blocked_by[key] = f"{view.name_of(view.me)}, which {DAMAGED}"
                continue
            if found is None or (row := self._prepare(key, found, old_digest)) is None:
                continue
            safety.assert_may_collect_alone(
                row,
                found.record,
                old_digest=old_digest,
                has_hint=found.has_hint,
                retry_floor=self._floor.value,
            )
            rows.append(row)
        if rows:
            self._replica.records.before_forgetting()  # This stores the node's watermark (P6).
        indices = self._replica.collect(partition, rows)
        return LocalResult([rows[index] for index in indices], blocked_by)

    def _read(self, partition: int, key: bytes) -> _LocalKey | None:
        held = self._replica.get(partition, key)
        if held is None:
            return None
        has_hint = self._replica.hints.get_or_nothing(partition, key) is not None
        # Only a strong record is decoded in full, because the retry floor depends on its receipts.
        record = decode_record(held) if is_strong(key) else decode_outline(held)
        return _LocalKey(record, digest_of(key, held), has_hint)

    def _prepare(self, key: bytes, found: _LocalKey, old_digest: int) -> CollectRow | None:
        """Return the key's row, after raising the retry floor for it. None means it has to wait."""
        is_old = found.digest == old_digest
        # A hint may hold an older version, which would come back after the purge (P4).
        if found.has_hint or not (is_old or is_overgrown(found.record)):
            return None
        is_dropped = is_old and is_gone_at(found.record, self._wall_ms())
        row = CollectRow(key, found.digest, is_dropped)
        # A strong record has *receipts*: the results of its writes, which keep a retry from being
        # applied twice. Collecting the record removes them, so the *retry floor* must first rise to
        # reject those retries. The key waits if a client may still be retrying such a write.
        floor = retry_floor_for(row, found.record)
        if not self._may_raise_floor(floor):
            return None
        self._floor.raise_to(floor, ignore)  # The removal that follows cannot commit before this.
        return row

"""Tracks each replica's *origin*, the time from which it has its partition's history.

If all replicas of a partition are lost, the new ones copy only each other, and get in sync without
the earlier records. They cannot replace a directory from before the loss, but they can replace a
later one (`last_replicas`). Origins tell these directories apart:

    replica                                origin
    in a new cluster or a new region       0
    starts without records                 the current time
    receives a transfer                    the giver's origin
    has copied a source                    the earlier of the two origins

All origins thus return to 0 unless a partition has been lost. Replicas that start again together
copy each other, and so agree on one origin. Clocks matter only for ordering two losses.

Only origins other than 0 have a row. The row outlasts the replica, because a former primary keeps
its records for a while, and is still a source.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError, ProtocolError
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.peer_calls import ANSWER_S, ask
from dynamo_py.replica.commits import commit
from dynamo_py.replica.store import RowStore
from dynamo_py.replica.voting import InSyncReplicas
from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.storage.overlay import has_rows
from dynamo_py.wire.peer.membership import GetOrigins, Origins

LOAD_ROWS = 1000
"""Number of rows that are read per page at startup."""
_KEYS = KeyRange(b"origin/", b"origin0")
"""The keys of the rows. All are under partition 0, so that a start needs no read per replica."""


async def origins_on(
    peers: PeerAsking, view: ClusterView, node: bytes, partitions: Collection[int], *, wait_s: float
) -> dict[int, int]:
    """Ask ``node`` for the origins of its replicas. Raises `DynamoError`."""
    origins: dict[int, int] = {}
    if partitions:
        # The link rejects the request if the node's release has no origins. The view cannot tell,
        # because it assumes a low level for a node that has only just started.
        with suppress(ProtocolError):
            reply = await ask(peers, view, node, GetOrigins(sorted(partitions)), wait_s=wait_s)
            origins.update(reply.origins)
    return {partition: origins.get(partition, 0) for partition in partitions}


class ReplicaOrigins:
    """The origins of this node's replicas, in milliseconds of the wall clock."""

    def __init__(
        self, store: RowStore, replicas: InSyncReplicas, anti_entropy: AntiEntropy
    ) -> None:
        self._store, self._replicas, self._anti_entropy = store, replicas, anti_entropy
        self._origins = dict(_stored(store))

    def of(self, partition: int) -> int:
        """Return the origin of the partition's records on this node."""
        return self._origins.get(partition, 0)

    def answer(self, asked: GetOrigins) -> Origins:
        """Report the origins. A former primary that has lost its records has no history."""
        replicas, now_ms = self._replicas, self._now_ms()
        origins = (
            (at, now_ms if at in replicas.lost and not replicas.is_held(at) else self.of(at))
            for at in asked.partitions
        )
        return Origins([(partition, origin) for partition, origin in origins if origin])

    def begin(self, partition: int) -> None:
        """Set the origin of a new replica, unless the store already has records of it."""
        with suppress(DynamoError):  # Unreadable records are still records.
            if not has_rows(partial(self._store.scan, Space.RECORDS, partition)):
                self.reset([partition])

    def reset(self, partitions: Iterable[int]) -> None:
        """Let the history of these replicas start now, until they have copied a source."""
        view = self._anti_entropy.view()
        # A new region gets its records from the other regions without a bootstrap.
        origin = self._now_ms() if view.regions.is_open(view.region) else 0
        changed = {at: origin for at in partitions if self.of(at) != origin}
        if changed:
            self._origins.update(changed)
            with suppress(DynamoError):  # The replicas' status rows are rejected too.
                self._store.submit(_rows(changed), lambda error: None)

    async def adopt(self, giver: bytes, partition: int) -> None:
        """Take the origin of a replica that this node is about to copy. Raises `DynamoError`."""
        origins = await self._origins_on(giver, [partition])
        if origins[partition] != self.of(partition) and not self._replicas.is_held(partition):
            await self._commit(origins)

    async def inherit(self, source: bytes, partitions: Iterable[int]) -> None:
        """Take the earlier origins of replicas that this node has copied. Raises `DynamoError`."""
        origins = await self._origins_on(source, list(filter(self.of, partitions)))
        if earlier := {at: origin for at, origin in origins.items() if origin < self.of(at)}:
            await self._commit(earlier)

    async def _origins_on(self, node: bytes, partitions: Collection[int]) -> dict[int, int]:
        peers, view = self._anti_entropy.peers, self._anti_entropy.view()
        return await origins_on(peers, view, node, partitions, wait_s=ANSWER_S)

    async def _commit(self, origins: Mapping[int, int]) -> None:
        await commit(self._store, _rows(origins))
        self._origins.update(origins)

    def _now_ms(self) -> int:
        return max(1, self._anti_entropy.clock.wall_ms())


def _stored(store: RowStore) -> Iterator[tuple[int, int]]:
    """Yield each partition with its origin. A damaged row counts as origin 0."""
    start: bytes | None = b""
    with suppress(DynamoError):
        while start is not None:
            page = store.scan(Space.META, 0, start, LOAD_ROWS, _KEYS)
            for key, row in page.rows:
                yield int.from_bytes(key.removeprefix(_KEYS.low)), int.from_bytes(row)
            start = page.next_start


def _rows(origins: Mapping[int, int]) -> list[RowChange]:
    return [
        RowChange(Space.META, 0, _KEYS.low + at.to_bytes(4), origin.to_bytes(8) if origin else None)
        for at, origin in sorted(origins.items())
    ]

"""The agreed state of the cluster: ownership table, members, properties of buckets, users.

`ClusterState.merge`    entries from another node, which has them on disk: applied at once
`ClusterState.decide`   entries that this node makes: written to its disk, then applied, and only
                        then announced, so that no crash takes back what others have seen
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from dynamo_py.cluster.maps.access import AccessMap
from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.maps.buckets import stored_entries as stored_buckets
from dynamo_py.cluster.maps.members import MEMBER, REMOVED, MemberMap, stored_entries
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import Placement
from dynamo_py.errors import DynamoError, ProtocolError, StorageError
from dynamo_py.replica.commits import commit
from dynamo_py.replica.store import RowStore
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.wire.client.buckets import BucketEntry
from dynamo_py.wire.peer.membership import AccessEntry, MemberEntry, Table, TableEntry

KEY = b"cluster"
"""The key of the row that holds the state, in partition 0 of `Space.META`."""
_FORMAT = b"\x01"
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(Table)


class ClusterState:
    """The state as this node knows it."""

    def __init__(self, store: RowStore, stored: Table) -> None:
        """``stored`` is the state to start with, as `load` returns it."""
        self._store = store
        self.cluster = stored.cluster
        self.cluster_id = stored.cluster_id
        self.partitions = stored.partitions
        self.replicas = stored.replicas
        self.members = MemberMap(stored.members, spreads_over_zones=stored.spreads_over_zones)
        self.buckets = BucketMap(stored.buckets)
        self.access = AccessMap(stored.access)
        self._deciding: list[Table] = []
        """New entries of this node that are being written to disk, and are not applied yet."""
        table = OwnershipTable.unowned(stored.partitions).merged(stored.entries)
        self.placement = Placement(table, self.members.ring(table.owners, self.replicas))
        self.on_change: Subscribers[[Placement]] = Subscribers()
        """Called after each change, with the placement from before."""
        self.on_decided: Subscribers[[Table]] = Subscribers()
        """Called after each decision with its entries alone, to announce them."""

    @property
    def table(self) -> OwnershipTable:
        """The ownership table."""
        return self.placement.table

    def merge(
        self,
        entries: Iterable[TableEntry],
        members: Iterable[MemberEntry],
        buckets: Iterable[BucketEntry] = (),
        access: Iterable[AccessEntry] = (),
        *,
        spreads_over_zones: bool = False,
    ) -> bool:
        """Apply the entries that are newer than the known ones; return whether any were."""
        table = self.table.merged(entries)
        merged = self.members.merged(members, spreads_over_zones=spreads_over_zones)
        properties = self.buckets.merged(buckets)
        users = self.access.merged(access)
        is_placement_new = table is not self.table or merged is not self.members
        if not is_placement_new and properties is self.buckets and users is self.access:
            return False
        before = self.placement
        self.members = merged
        self.buckets = properties
        self.access = users
        if is_placement_new:
            self.placement = self._placed(table, merged)
        with suppress(DynamoError):
            # Applied even if the store refuses it: the node that made it has it on disk.
            self._store.submit((self._row(self._with_decisions()),), _ignore, durable=True)
        self.on_change(before)
        return True

    def merge_entries(self, entries: Iterable[TableEntry]) -> bool:
        """`merge` for table entries alone."""
        return self.merge(entries, ())

    async def decide(
        self,
        entries: Iterable[TableEntry] = (),
        members: Iterable[MemberEntry] = (),
        buckets: Iterable[BucketEntry] = (),
        access: Iterable[AccessEntry] = (),
    ) -> None:
        """Write entries that this node has made to disk, apply them, and announce them.

        Raises `StorageError` if they cannot be stored; nothing is changed then.
        """
        news = self._message(entries, members, buckets, access)
        self._deciding.append(news)
        try:
            await save(self._store, self._with_decisions())
        finally:
            self._deciding.remove(news)
        self.merge(news.entries, news.members, news.buckets, news.access)
        self.on_decided(news)

    async def spread_over_zones(self) -> None:
        """Switch to the rule that spreads replicas over few zones, and announce it.

        Raises `StorageError`; the rule is switched all the same, and spreads by gossip.
        """
        # Applied before it is stored, unlike a decision: the rule then reaches the disk together
        # with the sources of the copies that this node gains by it.
        self.merge((), (), spreads_over_zones=True)
        await self.decide()

    async def drop_gone(self, *, is_allowed: bool) -> None:
        """Drop the entries of buckets, users and rights that are gone, if they are many.

        All members must have this very state. With ``is_allowed`` False nothing is dropped from now
        on, since a member would not know how. Raises `StorageError`.
        """
        buckets = self.buckets.with_floor(is_raised=is_allowed)
        access = self.access.with_floor(is_raised=is_allowed)
        if buckets is not self.buckets or access is not self.access:
            # A floor goes with its whole map.
            await self.decide(
                buckets=() if buckets is self.buckets else buckets.whole,
                access=() if access is self.access else access.whole,
            )

    def _with_decisions(self) -> Table:
        """The state with all decisions being written, so that no write takes back another one."""
        table, members, buckets, access = self.table, self.members, self.buckets, self.access
        for news in self._deciding:
            table = table.merged(news.entries)
            members = members.merged(news.members)
            buckets = buckets.merged(news.buckets)
            access = access.merged(news.access)
        return self._message(table.entries, members.entries, buckets.whole, access.whole)

    def message(self) -> Table:
        """The whole state, as it is sent to other nodes and stored."""
        return self._message(
            self.table.entries, self.members.entries, self.buckets.whole, self.access.whole
        )

    def _message(
        self,
        entries: Iterable[TableEntry],
        members: Iterable[MemberEntry],
        buckets: Iterable[BucketEntry],
        access: Iterable[AccessEntry],
    ) -> Table:
        return Table(
            self.cluster,
            self.cluster_id,
            self.partitions,
            self.replicas,
            list(entries),
            list(members),
            list(buckets),
            list(access),
            self.members.spreads_over_zones,
        )

    def digest(self) -> tuple[int, int, int, int]:
        """The digests of table, members, buckets and users; equal for equal states."""
        return (self.table.digest, self.members.digest, self.buckets.digest, self.access.digest)

    def removal_of(self, node: bytes) -> MemberEntry:
        """The entry by which ``node``, a member, is removed."""
        entry = self.members.get(node)
        assert entry is not None
        return entry._replace(version=entry.version + 1, state=REMOVED, staged="")

    def placement_with(self, entries: Iterable[TableEntry]) -> Placement:
        """The placement as it would be with these entries."""
        return self._placed(self.table.merged(entries), self.members)

    def _placed(self, table: OwnershipTable, members: MemberMap) -> Placement:
        return self.placement.after(table, members.ring(table.owners, self.replicas))

    @staticmethod
    def _row(table: Table) -> RowChange:
        stored = msgspec.structs.replace(
            table, members=stored_entries(table.members), buckets=stored_buckets(table.buckets)
        )
        # Unused fields are left out, so that earlier releases can read the state: release 0.3
        # while the cluster has the old rule for zones, and release 0.1 if it has no users either.
        row = msgspec.structs.astuple(stored)
        if not table.spreads_over_zones:
            row = row[:-1] if table.access else row[:-2]
        return RowChange(Space.META, 0, KEY, _FORMAT + _encode(row))

    def _check(self) -> None:
        self.table._check()
        self.buckets._check()
        self.access._check()


def load(store: RowStore) -> Table | None:
    """The state on this node's disk; None on a new disk. Raises `StorageError`."""
    row = store.get(Space.META, 0, KEY)
    return None if row is None else decode_row(row)


def decode_row(row: bytes) -> Table:
    """The state that ``row`` holds; raises `StorageError` if it cannot be read."""
    try:
        if row[:1] == _FORMAT:
            return _decoder.decode(memoryview(row)[1:])
    except (msgspec.MsgspecError, ProtocolError):
        pass
    raise StorageError("the stored state of the cluster cannot be read by this version")


async def save(store: RowStore, table: Table) -> None:
    """Write ``table`` to disk, and wait until it is there; raises `StorageError`."""
    await save_row(store, KEY, ClusterState._row(table).value)


async def save_row(store: RowStore, key: bytes, value: bytes | None) -> None:
    """Write a row of `Space.META` to disk, and wait until it is there; raises `StorageError`."""
    await commit(store, (RowChange(Space.META, 0, key, value),), durable=True)


def founding_table(
    *, cluster: str, cluster_id: bytes, partitions: int, replicas: int, founder: MemberEntry
) -> Table:
    """The state of a new cluster, whose founder owns every token."""
    assert founder.state == MEMBER
    table = OwnershipTable.founded(partitions, founder.node)
    return Table(cluster, cluster_id, partitions, replicas, list(table.entries), [founder])


def _ignore(error: object) -> None:
    """The committer reports a failed commit to the node."""

"""The cluster state: the ownership table, the members, the bucket properties and the users.

The state changes in two ways:

- `ClusterState.merge` takes entries from another node. It applies them immediately, because that
  node already has them on disk.
- `ClusterState.decide` takes entries that this node creates. It writes them to disk, then applies
  them, and only then announces them. A crash therefore cannot undo a change that other nodes have
  seen.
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
    """This node's version of the cluster state, kept on disk and merged with other versions."""

    def __init__(self, store: RowStore, stored: Table) -> None:
        """``stored`` is the initial state, as returned by `load`."""
        self._store = store
        self.cluster = stored.cluster
        self.cluster_id = stored.cluster_id
        self.partitions = stored.partitions
        self.replicas = stored.replicas
        self.members = MemberMap(stored.members, spreads_over_zones=stored.spreads_over_zones)
        self.buckets = BucketMap(stored.buckets)
        self.access = AccessMap(stored.access)
        self._deciding: list[Table] = []
        """Entries that this node has created and is still writing to disk. Not yet applied."""
        table = OwnershipTable.unowned(stored.partitions).merged(stored.entries)
        self.placement = Placement(table, self.members.ring(table.owners, self.replicas))
        self.on_change: Subscribers[[Placement]] = Subscribers()
        """Called with the previous placement after each change of the state."""
        self.on_decided: Subscribers[[Table]] = Subscribers()
        """Called with only the new entries after each `decide`, so that they can be announced."""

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
        """Apply the entries that are newer than this node's. Return whether anything changed."""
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
            self.placement = self._placement_for(table, merged)
        with suppress(DynamoError):
            # The change applies even if the store rejects this write, because the node that made
            # the change has it on disk.
            self._store.submit((self._row(self._with_decisions()),), _ignore, durable=True)
        self.on_change(before)
        return True

    def merge_entries(self, entries: Iterable[TableEntry]) -> bool:
        """Merge only entries of the ownership table. See `merge`."""
        return self.merge(entries, ())

    async def decide(
        self,
        entries: Iterable[TableEntry] = (),
        members: Iterable[MemberEntry] = (),
        buckets: Iterable[BucketEntry] = (),
        access: Iterable[AccessEntry] = (),
    ) -> None:
        """Write entries that this node has created to disk, then apply and announce them.

        Raises `StorageError` if they cannot be stored. The state is then unchanged.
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
        """Switch to the placement rule that spreads replicas evenly if there are few zones.

        The switch is stored and announced. Raises `StorageError` if it cannot be stored, but it
        still takes effect, and spreads by gossip.
        """
        # Unlike in `decide`, the change is applied before it is stored. The new rule then reaches
        # the disk together with the bootstrap sources of the replicas that this node gains from it.
        self.merge((), (), spreads_over_zones=True)
        await self.decide()

    async def purge_deleted(self, *, is_allowed: bool) -> None:
        """Purge the entries of deleted users, rights and bucket properties, if there are many.

        All members must have exactly this state. Pass ``is_allowed=False`` if a member's release
        cannot purge; this disables purging from now on. Raises `StorageError`.
        """
        buckets = self.buckets.with_floor(is_raised=is_allowed)
        access = self.access.with_floor(is_raised=is_allowed)
        if buckets is not self.buckets or access is not self.access:
            # A version floor is only valid together with its whole map, so send all entries.
            await self.decide(
                buckets=() if buckets is self.buckets else buckets.whole,
                access=() if access is self.access else access.whole,
            )

    def _with_decisions(self) -> Table:
        """Return the state including all entries that are still being written to disk.

        Every write stores this state, so that concurrent writes cannot undo each other.
        """
        table, members, buckets, access = self.table, self.members, self.buckets, self.access
        for news in self._deciding:
            table = table.merged(news.entries)
            members = members.merged(news.members)
            buckets = buckets.merged(news.buckets)
            access = access.merged(news.access)
        return self._message(table.entries, members.entries, buckets.whole, access.whole)

    def message(self) -> Table:
        """Return the whole state, in the form in which it is stored and sent to other nodes."""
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
        """Return the digests of the ownership table, the members, the buckets and the users.

        Equal states have equal digests.
        """
        return (self.table.digest, self.members.digest, self.buckets.digest, self.access.digest)

    def removal_of(self, node: bytes) -> MemberEntry:
        """Return a new entry that marks the member ``node`` as removed."""
        entry = self.members.get(node)
        assert entry is not None
        return entry._replace(version=entry.version + 1, state=REMOVED, staged="")

    def placement_with(self, entries: Iterable[TableEntry]) -> Placement:
        """Return the placement that would result from merging these ownership entries."""
        return self._placement_for(self.table.merged(entries), self.members)

    def _placement_for(self, table: OwnershipTable, members: MemberMap) -> Placement:
        return self.placement.after(table, members.ring(table.owners, self.replicas))

    @staticmethod
    def _row(table: Table) -> RowChange:
        stored = msgspec.structs.replace(
            table, members=stored_entries(table.members), buckets=stored_buckets(table.buckets)
        )
        # Omit unused trailing fields, so that earlier releases can read the state. Release 0.3 can
        # read it while the cluster uses the old rule for zones. Release 0.1 can read it if the
        # cluster also has no users.
        row = msgspec.structs.astuple(stored)
        if not table.spreads_over_zones:
            row = row[:-1] if table.access else row[:-2]
        return RowChange(Space.META, 0, KEY, _FORMAT + _encode(row))

    def _check(self) -> None:
        self.table._check()
        self.buckets._check()
        self.access._check()


def load(store: RowStore) -> Table | None:
    """Return the cluster state on this node's disk, or None. Raises `StorageError`."""
    row = store.get(Space.META, 0, KEY)
    return None if row is None else decode_row(row)


def decode_row(row: bytes) -> Table:
    """Decode the stored cluster state in ``row``. Raises `StorageError` if it is unreadable."""
    try:
        if row[:1] == _FORMAT:
            return _decoder.decode(memoryview(row)[1:])
    except (msgspec.MsgspecError, ProtocolError):
        pass
    raise StorageError("the stored state of the cluster cannot be read by this version")


async def save(store: RowStore, table: Table) -> None:
    """Write the cluster state to disk, and wait until it is durable. Raises `StorageError`."""
    await save_row(store, KEY, ClusterState._row(table).value)


async def save_row(store: RowStore, key: bytes, value: bytes | None) -> None:
    """Write a row of `Space.META`, and wait until it is durable. Raises `StorageError`."""
    await commit(store, (RowChange(Space.META, 0, key, value),), durable=True)


def founding_table(
    *, cluster: str, cluster_id: bytes, partitions: int, replicas: int, founder: MemberEntry
) -> Table:
    """Return the state of a new cluster, in which the founder owns every token."""
    assert founder.state == MEMBER
    table = OwnershipTable.founded(partitions, founder.node)
    return Table(cluster, cluster_id, partitions, replicas, list(table.entries), [founder])


def _ignore(error: object) -> None:
    """Ignore a commit's result, because the committer itself reports failures to the node."""

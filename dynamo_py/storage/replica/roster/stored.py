"""Keeps the roster and this node's admissions on disk.

The roster in memory changes only after its commit, so no other node ever sees a listing that a
crash could undo. An admission also starts after its commit, but ends before its commit.

The *roster* has one *listing* per node, which names the partitions of which that node may have
records. An *admission* allows this node to store and send a partition's records, and a *withdrawal*
removes partitions from its listing. *Progress* counts the batches of its store.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

import msgspec
import trio

from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.roster.masks import Mask, decode_mask, encode_mask
from dynamo_py.storage.replica.roster.roster import PLACEHOLDER, Roster
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.peer.roster import RosterDelta, RosterListing

_KEY = b"roster"
ROSTER_RESET = RowChange(Space.META, 0, _KEY, None)
"""Makes a node fetch the roster and enter its partitions again at its next start."""
_FINAL = 2**62
"""The version of a removed node's last listing."""


class _RosterRow(msgspec.Struct, frozen=True, array_like=True):
    listings: list[RosterListing] = []
    admitted: bytes = b""
    forgotten_at: int = 0
    is_outdated: bool = False


class StoredRoster:
    """This node's roster. All coroutines raise `StorageError` if their commit fails."""

    def __init__(
        self,
        store: RowStore,
        gate: PartitionGate,
        me: bytes,
        partitions: int,
        wall_ms: Callable[[], int],
        old_members: Callable[[], Iterable[bytes]],
    ) -> None:
        """``old_members`` returns the known nodes that may have run without neighbourhoods."""
        self._store = store
        self.gate = gate
        self._me = me
        self._wall_ms = wall_ms
        self._old_members = old_members
        self._lock = trio.Lock()
        self._received: dict[bytes, RosterListing] = {}
        """The listings from other nodes that the next commit of a merge has to store."""
        self._merged: trio.Event | None = None
        """The end of the running commit of a merge, if there is one."""
        row = _load(store)
        self.roster = Roster(partitions)
        self.roster.apply(row.listings)
        self.admitted_at_start = decode_mask(row.admitted)
        self.forgotten_at = row.forgotten_at
        """The progress at this node's last withdrawal of which its directory knew nothing."""
        # Until `keep_data` is called, no withdrawal counts as later than the kept data.
        self._kept_from: float = math.inf
        """The progress of the directory whose data this node has kept after its rollback check."""
        self._is_outdated = row.is_outdated
        self.outdated = trio.Event()
        """Set if that directory is older than a withdrawal, so that the node must stop."""
        if row.is_outdated:
            self.outdated.set()
        self.forfeits = 0
        """Number of times that this process has given up all admissions."""
        self.on_change: Subscribers[[]] = Subscribers()

    @property
    def has_listing(self) -> bool:
        """Whether the roster has a listing that this node has written."""
        return self.roster.has_listed(self._me)

    @property
    def listed(self) -> Mask:
        """The partitions that this node lists."""
        return self.roster.partitions_of(self._me)

    async def merge(self, delta: RosterDelta) -> bool:
        """Merge another node's roster. Return False if that needs a delta with another base."""
        roster = self.roster
        if roster.includes(delta.digest):
            return True
        if not roster.includes(delta.base):
            return False
        # Concurrent merges share a commit, because all nodes of a large join ask the same sponsors.
        self._received = roster.news([*self._received.values(), *delta.listings])
        while roster.news(delta.listings):
            await (self._save_received() if self._merged is None else self._merged.wait())
        roster.mark_included(delta.digest)
        return True

    async def _save_received(self) -> None:
        self._merged = merged = trio.Event()
        try:
            async with self._lock:
                news = self.roster.news(self._received.values())
                # If this node's own listing is news, its directory is older than that listing.
                own = news.get(self._me)
                if own is not None and own.version != PLACEHOLDER:
                    self._on_forgotten_listing(own)
                await self._save(news)
        finally:
            self._merged = None
            merged.set()

    def _on_forgotten_listing(self, listing: RosterListing) -> None:
        """Give up all admissions, because the directory is older than a listing of this node."""
        self.forgotten_at = max(self.forgotten_at, listing.withdrawn_at)
        held = self.roster.listings.get(self._me)
        remembered_at = held.withdrawn_at if held else 0
        # Compare the listing's withdrawal with the last one that the directory knows, and with the
        # progress of the data that was kept.
        if listing.withdrawn_at > max(remembered_at, self._kept_from):
            self._is_outdated = True  # The rollback check has kept data from before a withdrawal.
        self._close_all()

    async def keep_data(self, progress: int) -> None:
        """Note that the rollback check has kept the data of a directory with this progress."""
        self._kept_from = progress
        if self.forgotten_at > progress:  # The news has arrived after the check's decision.
            self._is_outdated = True
            await self.forfeit()

    async def relist(self, *, added: Mask = 0, removed: Mask = 0, withdrawn_at: int = 0) -> None:
        """Write the next version of this node's listing."""
        async with self._lock:
            assert not removed & self.gate.admitted, "N4: an admission would outlast its listing"
            held = self.roster.listings.get(self._me)
            # With the wall time, the version also exceeds those that a rolled-back directory has
            # forgotten.
            version = max(held.version + 1 if held else 1, self._wall_ms())
            partitions = encode_mask((self.listed | added) & ~removed)
            listing = RosterListing(self._me, version, partitions, withdrawn_at)
            await self._save(self._placeholders() | self.roster.news([listing]))

    async def clear(self, removed: Iterable[bytes]) -> None:
        """Give removed nodes an empty listing, for good."""
        async with self._lock:
            empty = (RosterListing(node, _FINAL, b"", 0) for node in removed)
            await self._save(self._placeholders() | self.roster.news(empty))

    def is_cleared(self, node: bytes) -> bool:
        """Return whether any node has called `clear` for ``node``, as far as this roster knows."""
        listing = self.roster.listings.get(node)
        return listing is not None and listing.version >= _FINAL

    async def add_placeholders(self) -> None:
        """Add a placeholder for each known old member that has no listing."""
        async with self._lock:
            if placeholders := self._placeholders():
                await self._save(placeholders)

    def _placeholders(self) -> dict[bytes, RosterListing]:
        # The cluster state spreads separately, so a listing could overtake the news of a join.
        everything = encode_mask(self.roster.everything)
        unlisted = (node for node in self._old_members() if node not in self.roster.listings)
        return {node: RosterListing(node, PLACEHOLDER, everything, 0) for node in unlisted}

    async def admit(self, partitions: Mask, forfeits: int) -> None:
        """Admit this node, unless `forfeits` has changed since the sponsors were asked."""
        async with self._lock:
            if forfeits == self.forfeits and not self._is_outdated:
                await self._save({}, partitions)
                self.gate.open(partitions)

    async def save_admissions(self) -> None:
        """Store that some admissions have ended, together with all earlier changes."""
        async with self._lock:
            await self._save({})

    async def forfeit(self) -> None:
        """Give up all admissions, because this node may have forgotten a node that it sponsored."""
        async with self._lock:
            self._close_all()
            await self._save({})

    def _close_all(self) -> None:
        self.forfeits += 1
        self.gate.close(self.roster.everything)

    async def _save(self, news: Mapping[bytes, RosterListing], admitted: Mask = 0) -> None:
        """Commit the roster with the changed listings ``news``, and then apply them in memory.

        ``admitted`` has partitions to store as admitted, in addition to those of the gate.
        """
        listings = {**self.roster.listings, **news}.values()
        row = roster_row(
            listings,
            encode_mask(self.gate.admitted | admitted),
            self.forgotten_at,
            is_outdated=self._is_outdated,
        )
        await commit(self._store, (row,), durable=True)
        if self._is_outdated:
            self.outdated.set()
        if news:
            self.roster.apply(news.values())
            self.gate.on_relisted(news)
            self.on_change()

    def _check(self) -> None:
        assert not (self.gate.is_active and self.gate.admitted & ~self.listed)


def roster_row(
    listings: Iterable[RosterListing],
    admitted: bytes,
    forgotten_at: int,
    *,
    is_outdated: bool = False,
) -> RowChange:
    """Return the row that stores a roster and this node's admissions."""
    row = _RosterRow(list(listings), admitted, forgotten_at, is_outdated)
    return RowChange(Space.META, 0, _KEY, msgspec.msgpack.encode(row))


def _load(store: RowStore) -> _RosterRow:
    """Return the stored row. A damaged row counts as missing, so that the node enters again."""
    decode = msgspec.msgpack.Decoder(_RosterRow).decode
    return load_state(store, _KEY, decode, missing=_RosterRow(), damaged=_RosterRow())

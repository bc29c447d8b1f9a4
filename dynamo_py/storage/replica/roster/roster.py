"""Merges rosters, and computes the deltas in which they travel. Does no I/O.

A node must never have part of another node's roster, because a sponsor's withdrawal would then be
known without the listing that it vouched for. So a delta names its *base*, and applies only to a
roster that includes that base. Digests name the rosters, so a restart of either node can make a
delta unusable, but never wrong.

A *roster* has one *listing* per node, which names the partitions of which that node may have
records. A *sponsor* is a node that admits another node to a partition, and a *withdrawal* removes
partitions from a node's own listing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice, takewhile

import mmh3
import msgspec

from dynamo_py.storage.replica.roster.masks import Mask, decode_mask
from dynamo_py.wire.peer.roster import RosterDelta, RosterListing

DIGESTS_MAX = 256
"""Number of digests that are remembered as bases. Without a base, the whole roster is sent."""
PLACEHOLDER = 0
"""The version of the listing that other nodes add for an old member, until it writes its own."""

_encode = msgspec.msgpack.Encoder().encode


class RosterSnapshot:
    """An immutable roster, which finds the nodes that list a partition."""

    def __init__(self, listings: Mapping[bytes, RosterListing], digest: int) -> None:
        self.listings = listings
        self.digest = digest
        self._listing: dict[int, frozenset[bytes]] = {}

    def nodes_listing(self, partition: int) -> frozenset[bytes]:
        """Return the nodes that have a listing with ``partition``, including removed nodes."""
        if partition not in self._listing:
            bit, listings = 1 << partition, self.listings.values()
            nodes = (each.node for each in listings if decode_mask(each.partitions) & bit)
            self._listing[partition] = frozenset(nodes)
        return self._listing[partition]


NO_ROSTER = RosterSnapshot({}, 0)


class Roster:
    """The newest known listing of each member."""

    def __init__(self, partitions: int) -> None:
        self.everything: Mask = (1 << partitions) - 1
        self.listings: dict[bytes, RosterListing] = {}
        """The listings by node, in the order of their last change."""
        self.digest = 0
        self._step = 0
        self._changed_at: dict[bytes, int] = {}
        self._history: dict[int, int] = {}
        """The step at which this roster had each of its recent digests."""
        self._included: dict[int, int] = {}
        """The step at which this roster had merged each recent roster of another node."""

    def partitions_of(self, node: bytes) -> Mask:
        """Return the partitions that ``node`` lists, which is all of them if it has no listing."""
        listing = self.listings.get(node)
        return self.everything if listing is None else decode_mask(listing.partitions)

    def has_listed(self, node: bytes) -> bool:
        """Return whether ``node`` has a listing other than a placeholder."""
        return node in self.listings and self.listings[node].version != PLACEHOLDER

    def snapshot(self) -> RosterSnapshot:
        """Return the roster as it is now."""
        return RosterSnapshot(dict(self.listings), self.digest)

    def includes(self, digest: int) -> bool:
        """Return whether this roster is known to include the roster with this digest."""
        return not digest or digest in self._history or digest in self._included

    def recent(self, count: int) -> list[int]:
        """Return the latest digests of this roster, newest first."""
        return list(islice(reversed(self._history), count))

    def delta(self, bases: Iterable[int]) -> RosterDelta:
        """Return this roster for a node whose roster includes all of ``bases``."""
        known = [(self._history[digest], digest) for digest in bases if digest in self._history]
        step, base = max(known, default=(0, 0))  # The newest base gives the smallest delta.
        changed = takewhile(lambda node: self._changed_at[node] > step, reversed(self.listings))
        return RosterDelta(self.digest, base, [self.listings[node] for node in changed])

    def news(self, listings: Iterable[RosterListing]) -> dict[bytes, RosterListing]:
        """Return the listings that a merge would change. Raises `ProtocolError`."""
        found: dict[bytes, RosterListing] = {}
        for listing in listings:
            held = found.get(listing.node) or self.listings.get(listing.node)
            if held != listing and (merged := _merged(held, listing)) != held:
                decode_mask(merged.partitions)  # Rejects a malformed listing before it is stored.
                found[listing.node] = merged
        return found

    def apply(self, news: Iterable[RosterListing]) -> None:
        """Apply the result of `news`."""
        self._step += 1
        for listing in news:
            # The digest is the XOR of all listings. Popping moves the node to the end of the order.
            if (held := self.listings.pop(listing.node, None)) is not None:
                self.digest ^= _digest_of(held)
            self.digest ^= _digest_of(listing)
            self.listings[listing.node] = listing
            self._changed_at[listing.node] = self._step
        self._remember(self._history, self.digest)

    def mark_included(self, digest: int) -> None:
        """Record that the whole roster with this digest has been merged."""
        self._remember(self._included, digest)

    def _remember(self, digests: dict[int, int], digest: int) -> None:
        digests[digest] = self._step
        if len(digests) > DIGESTS_MAX:
            del digests[next(iter(digests))]


def _merged(held: RosterListing | None, other: RosterListing) -> RosterListing:
    if held is None:
        return other
    older, newer = sorted((held, other))
    return newer._replace(withdrawn_at=max(older.withdrawn_at, newer.withdrawn_at))


def _digest_of(listing: RosterListing) -> int:
    return mmh3.hash64(_encode(listing), signed=False)[0] >> 1

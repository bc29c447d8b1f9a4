"""Copies another replica's Paxos state for strong buckets: its promises and accepted proposals.

A replica needs this state before it may vote. Otherwise, a majority could accept a proposal that an
earlier majority has ruled out.

The state is fetched before the records are compared, so that a proposal that is chosen in between
is found either as a proposal or as a record. The other node must know the same placement as this
node, because that guarantees that it accepts no more proposals under an older placement.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import NodeUnavailable
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.replica.commits import Commits
from dynamo_py.storage.engine import KeyRange
from dynamo_py.strong.ballots import Promise
from dynamo_py.strong.proposals import Proposals
from dynamo_py.wire.levels import LEVEL_WITH_STRONG
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.ballots import AskPromise, GetBallots
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaGets


class ProposalHandover:
    """Takes over Paxos promises and proposals from other nodes."""

    def __init__(
        self, proposals: Proposals, peers: PeerAsking, view: Callable[[], ClusterView]
    ) -> None:
        self._proposals = proposals
        self._peers = peers
        self._view = view
        self._handed_over: dict[int, Promise] = {}
        """For each partition, this node's promise that the primaries are known to have taken
        over."""
        self._leftovers: dict[int, set[tuple[bytes, bytes]]] = {}
        """The keys and records of the proposals that each replica had before its bootstrap."""

    def holds_any(self, partition: int) -> bool:
        """Return whether this node has proposals or a promise that the primaries may lack.

        The promise matters even if nothing is stored, because it keeps fencing tokens rising.
        """
        promise = self._proposals.promised(partition)
        is_handed_over = promise == self._handed_over.get(partition, Promise())
        return self._proposals.holds_any(partition) or not is_handed_over

    def is_empty(self) -> bool:
        """Return whether `holds_any` is False for all partitions."""
        return not any(map(self.holds_any, range(self._view().ring.partitions)))

    async def drop(self, partition: int) -> None:
        """Delete the Paxos proposals of a partition for which this node is not a primary.

        Raises `DynamoError` unless every primary has taken them over, which a primary shows by
        being in sync.
        """
        view, promise = self._view(), self._proposals.promised(partition)
        digest = view.placement.digest(partition)
        for primary in view.preference_list(partition).primaries:
            # No key starts with this byte. Only the reply's `complete` flag is needed.
            last = b"\xff"
            page = await ask(
                self._peers, view, primary, AskPromise(partition, digest, 0, view.me, last)
            )
            if not page.complete:
                raise NodeUnavailable(f"{view.name_of(primary)} has not taken over all proposals")
        if self._view().placement.digest(partition) != digest:
            raise NodeUnavailable("the ring is changing")
        self._proposals.drop(partition)
        self._handed_over[partition] = promise

    async def drop_leftovers(self, giver: bytes, partition: int) -> bool:
        """Call `drop` and return True if this future primary has a proposal that ``giver`` lacks.

        Such a proposal is left from an abandoned transfer, or from an earlier time as a primary. If
        the primaries have lost it, a get may already have shown that it was not applied.
        Raises `DynamoError`, like `drop`.
        """
        view = self._view()
        if view.is_primary(partition, view.me):
            return False
        own = self._held(partition)
        if own:
            own -= (await self._held_by(giver, partition, view))[0]
        if not own & self._held(partition):
            return False
        await self.drop(partition)
        return True

    def mark_leftovers(self, partition: int) -> None:
        """Remember the proposals of a replica that starts to bootstrap, for `check_leftovers`."""
        self._leftovers[partition] = self._held(partition)

    async def check_leftovers(self, partition: int) -> None:
        """Drop the marked proposals that are newer than everything on the other primaries.

        Such a proposal may be left from an earlier time as a primary, and a get may already have
        shown that it was not applied. The other primaries must all be in sync, because only then
        does one of them have each chosen proposal, or a later record. Raises `DynamoError` if a
        primary that is up does not answer.
        """
        view, marked = self._view(), self._leftovers.get(partition)
        if not (marked and view.is_primary(partition, view.me)):
            return
        if is_handing_over(view.regions[view.region].current):
            return  # Only this node and the former primary may have a chosen proposal.
        others = [node for node in view.route(partition).primaries if node != view.me]
        if not (others and all(map(view.is_up, others))):
            return
        unchosen = set(marked)
        for node in others:
            newest = await self._newest_on(node, partition, view, {key for key, _ in unchosen})
            if newest is None:
                return
            unchosen = {(key, own) for key, own in unchosen if number_of(own) > newest[key]}
        if self._view().placement.digest(partition) != view.placement.digest(partition):
            raise NodeUnavailable("the ring is changing")
        self._proposals.drop(partition, sorted(key for key, _ in unchosen & self._held(partition)))
        del self._leftovers[partition]

    async def _newest_on(
        self, node: bytes, partition: int, view: ClusterView, keys: Collection[bytes]
    ) -> dict[bytes, int] | None:
        """Return each key's highest record number on ``node``, or None unless it is in sync."""
        # Proposals come first, because one of them may become a regular record meanwhile.
        held, is_in_sync = await self._held_by(node, partition, view)
        if not is_in_sync:
            return None
        proposed, digest = dict(held), view.placement.digest(partition)
        gets, newest = [ReplicaGet(partition, key, digest) for key in sorted(keys)], {}
        while gets:
            reply = await ask(self._peers, view, node, ReplicaGets(gets))
            for get, found in zip(gets, reply.records, strict=False):
                if found is None or not found.complete:
                    return None
                newest[get.key] = max(number_of(found.record), number_of(proposed.get(get.key)))
            gets = gets[len(reply.records) :]
        return newest

    def _held(self, partition: int) -> set[tuple[bytes, bytes]]:
        return {(key, each.record) for key, each in self._proposals.among(KeyRange(), partition)}

    async def _held_by(
        self, node: bytes, partition: int, view: ClusterView
    ) -> tuple[set[tuple[bytes, bytes]], bool]:
        """Return the keys and records of the proposals on ``node``, and whether it is in sync."""
        held, is_in_sync = set[tuple[bytes, bytes]](), True
        start: bytes | None = b""
        while start is not None:
            request = AskPromise(partition, view.placement.digest(partition), 0, view.me, start)
            page = await ask(self._peers, view, node, request)
            held.update(page.proposals)
            start, is_in_sync = page.next_start, is_in_sync and page.complete
        return held, is_in_sync

    async def take_over(self, source: bytes, partitions: Collection[int]) -> Collection[int]:
        """Copy the promises and proposals of ``partitions`` from ``source``.

        Return the partitions for which that succeeded. For the other partitions, ``source`` knows a
        different placement. Raises `DynamoError`.
        """
        view = self._view()
        seen = view.nodes.get(source)
        if seen is not None and 0 <= seen.level < LEVEL_WITH_STRONG:
            return partitions  # Its release has no strong buckets, so there is nothing to copy.
        if seen is not None and seen.region != view.region:
            return partitions  # Promises are valid only within one region.
        asked = [PartitionPlacement(p, view.placement.digest(p)) for p in partitions]
        held = await ask(self._peers, view, source, GetBallots(asked))
        commits, taken = Commits(), []
        self._proposals.floor.raise_to(held.retry_floor, commits.add())
        for placed, ballot in zip(asked, held.ballots, strict=True):
            if ballot is None:
                continue
            taken.append(placed.partition)
            start: bytes | None = b"" if ballot else None
            while start is not None:
                request = AskPromise(*placed, 0, view.me, start)
                page = await ask(self._peers, view, source, request)
                on_commit = commits.add()
                self._proposals.inherit(placed.partition, page.ballot, page.proposals, on_commit)
                start = page.next_start
        await commits.wait()
        return taken

    def _check(self) -> None:
        for partition, promise in self._handed_over.items():
            assert promise.ballot <= self._proposals.promised(partition).ballot

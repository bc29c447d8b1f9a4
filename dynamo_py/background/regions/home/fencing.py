"""Answers the node that is taking over the home, in the old home as well as in the new one.

A *claim* is a region's entry in the cluster state that starts a takeover. A node that knows of a
claim is *fenced*, which means that it takes no part in Paxos.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import NamedTuple

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.home.recent_changes import RecentChanges
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.home import AdoptReplica, FencedReplica, FenceReplica
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.region_entries import HomeState

PAGE_BYTES_MAX = 128 * 1024
"""A page ends once its records have this size. Hundreds of pages can be in flight."""
REUSE_S = 0.1
"""How long the list of delivered partitions is reused, because it takes a pass over all of them."""


class _Delivered(NamedTuple):
    """The partitions whose records up to ``until_s`` have reached ``region``."""

    region: str
    until_s: float
    partitions: Collection[int]
    expires_s: float


class ReplicaFencing:
    """Hands this node's Paxos state over to a new home, or adopts the state of an old home."""

    def __init__(
        self,
        membership: Membership,
        peers: PeerAsking,
        replica: Replica,
        proposals: Proposals,
        is_voting: Callable[[int], bool],
    ) -> None:
        self._membership = membership
        self._peers = peers
        self._replica = replica
        self._proposals = proposals
        self._is_voting = is_voting
        self._recent = RecentChanges(trio.current_time())
        self._delivered = _Delivered("", -math.inf, (), -math.inf)
        self._stored = HomeState()
        """A state that is known to be on disk."""
        self._storing = trio.Lock()
        replica.on_strong.subscribe(self._on_change)

    def _on_change(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None
    ) -> None:
        if after is not None:
            self._recent.add(partition, key, trio.current_time())

    async def fence(self, asked: FenceReplica) -> FencedReplica:
        """Store the claim, and return a page of the state that its region may be missing."""
        # `age_ms` says how far back the page lists changed records. None asks for no records.
        since_s = math.inf if asked.age_ms is None else trio.current_time() - asked.age_ms / 1000
        await self._store(asked.home)
        view = self._membership.view
        target = asked.home.term.region
        # A request without a claim only checks, before a planned move, that the nodes can write.
        is_target = not asked.home.claims and asked.home.wanted.region == view.region
        if is_target and (refusal := self._proposals.refusal):
            raise NodeUnavailable(refusal.message)  # This node could not adopt any record.
        is_latest_claim = view.regions.home_state.claims[-1:] == (asked.home.term,)
        # If this node knows a different latest claim, or none, it only reports its own state.
        if not is_latest_claim:
            return FencedReplica(view.regions.home_state)
        # The sender has to fence every region that this node knows to have data.
        if view.regions.filled != asked.regions:
            raise NodeUnavailable("knows different regions")
        # The page omits older records, so make sure that they have reached the new home.
        if asked.age_ms is not None and target != view.region:
            since_s = await self._delivered_until_s(target, asked.partition, since_s)
        self._check_vote(asked)
        return self._page(asked, since_s)

    async def _store(self, home: HomeState) -> None:
        """Wait until ``home`` is on disk, so that a restart cannot lift the fence."""
        # Many requests carry the same state, so only the first of them has to write it.
        if self._stored.merged(home) == self._stored:
            return
        async with self._storing:
            if (merged := self._stored.merged(home)) != self._stored:
                state = self._membership.state
                state.merge((), (), regions=state.members.regions.with_home(home))
                await state.decide()
                self._stored = merged

    async def _delivered_until_s(self, target: str, partition: int, since_s: float) -> float:
        """Return the time from which the page has to list the partition's changed records.

        All records from before that time have reached the region ``target``, and `RecentChanges`
        knows all later changes. Raises `NodeUnavailable` if there is no such time yet.
        """
        view = self._membership.view
        now_s = trio.current_time()
        known = self._delivered
        # Ask this node's own replication service, and reuse its answer for `REUSE_S`.
        if known.region != target or known.expires_s < now_s:
            until_s = max(since_s, self._recent.complete_since_s)
            asked = GetDelivered(target, int((now_s - until_s) * 1000))
            partitions = set((await ask(self._peers, view, view.me, asked)).partitions)
            known = self._delivered = _Delivered(target, until_s, partitions, now_s + REUSE_S)
        if partition not in known.partitions or known.until_s < self._recent.complete_since_s:
            raise NodeUnavailable("is still delivering its records")
        return known.until_s

    def _page(self, asked: FenceReplica, since_s: float) -> FencedReplica:
        """Return the next page of the proposals, and of the records changed since ``since_s``."""
        partition, proposals = asked.partition, self._proposals
        pending = dict(proposals.among(KeyRange(), partition))
        changed = self._recent.since(partition, since_s)
        records, proposed = [], []
        size_bytes = 0
        next_start = None
        for key in sorted(key for key in changed.union(pending) if key > asked.start):
            if key in changed and (record := self._replica.read(partition, key)[0]):
                records.append((key, record))
                size_bytes += len(record)
            if key in pending:
                proposed.append((key, pending[key].record))
                size_bytes += len(pending[key].record)
            if size_bytes >= PAGE_BYTES_MAX:
                next_start = key
                break
        ballot, floor = proposals.promised(partition).ballot, proposals.floor.value
        seal = proposals.seal_of(partition)
        return FencedReplica(proposals.home, ballot, floor, records, proposed, next_start, seal)

    async def adopt(self, asked: AdoptReplica) -> Done:
        """Store a page from a fenced replica. Proposals stay proposals, for Paxos to settle."""
        page, partition = asked.page, asked.partition
        commits = Commits()
        await self._store(page.home)
        is_latest_claim = self._proposals.home.claims[-1:] == (page.home.term,)
        if not is_latest_claim:
            raise NodeUnavailable("knows that this takeover has ended")
        self._check_vote(asked)
        puts = [ReplicaPut(partition, key, 0, record) for key, record in page.records]
        self._replica.merge(puts, commits.add(), durable=True)
        self._proposals.floor.raise_to(page.retry_floor, commits.add())
        self._proposals.adopt_seal(partition, page.seal, commits.add())
        self._proposals.inherit(partition, page.ballot, page.proposals, commits.add())
        # The replica may lose its vote during this wait, so it is checked again afterwards.
        await commits.wait()
        self._check_vote(asked)
        return Done()

    def _check_vote(self, asked: FenceReplica | AdoptReplica) -> None:
        """Raise unless this replica counts towards a majority, by the rules for a promise."""
        partition = asked.partition
        is_placed = self._membership.view.placement.digest(partition) == asked.placement_digest
        if not is_placed or self._proposals.is_given_away(partition):
            raise NodeUnavailable("is handing its replica over")
        if not self._is_voting(partition):
            raise NodeUnavailable("is not in sync")

    def _check(self) -> None:
        known = self._membership.state.members.regions.home_state
        assert known.merged(self._stored) == known, "a stored fence is in force"
        assert self._delivered.until_s <= self._delivered.expires_s
        self._recent._check()

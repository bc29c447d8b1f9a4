"""Copies another replica's Paxos state for strong buckets: its promises and accepted proposals.

A replica needs this state before it may vote. Otherwise, a majority could accept a proposal that an
earlier majority has ruled out.

The state is fetched before the records are compared, so that a proposal that is chosen in between
is found either as a proposal or as a record. The other node must know the same placement as this
node, because that guarantees that it accepts no more proposals under an older placement.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from itertools import batched

from dynamo_py.background.peer_calls import ANSWER_S, ask, send, wait_reply
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.wire.levels import LEVEL_WITH_STRONG
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.ballots import AskPromise, GetBallots, Promised

_ONLY_REPORT = 0
"""The ballot with which `AskPromise` only reads a node's promise and proposals."""


class ProposalHandover:
    """Takes over Paxos promises and proposals from other nodes."""

    def __init__(
        self, proposals: Proposals, peers: PeerAsking, view: Callable[[], ClusterView]
    ) -> None:
        self._proposals = proposals
        self._peers = peers
        self._view = view

    def holds_any(self, partition: int) -> bool:
        """Return whether this node has proposals or a promise that the primaries may lack.

        The promise matters even if nothing is stored, because it keeps fencing tokens rising.
        """
        is_handed_over = self._proposals.is_handed_over(partition)
        return self._proposals.holds_any(partition) or not is_handed_over

    def held(self) -> list[int]:
        """Return the partitions for which `holds_any` is true."""
        return list(filter(self.holds_any, self._proposals.partitions_in_use()))

    def is_empty(self) -> bool:
        """Return whether `holds_any` is False for all partitions."""
        return not self.held()

    async def drop(self, partition: int, *, is_needed: Callable[[], bool]) -> None:
        """Delete the Paxos proposals of a partition for which this node is not a primary.

        Raises `DynamoError` unless every primary has taken them over, which a primary shows by
        being in sync. Also raises if ``is_needed`` is true by then, because the partition may
        return while the primaries are being asked.
        """
        view = self._view()
        promise = self._proposals.promised(partition)
        digest = view.placement.digest(partition)
        is_in_sync: dict[bytes, bool] = {}
        for primary in view.preference_list(partition).primaries:
            # Only the reply's `complete` flag is needed, which says whether the primary is in sync.
            # No key starts with this byte, so the reply has no proposals.
            request = AskPromise(partition, digest, _ONLY_REPORT, view.me, start=b"\xff")
            page = await ask(self._peers, view, primary, request)
            is_in_sync[primary] = page.complete
            if not page.complete:
                raise NodeUnavailable(f"{view.name_of(primary)} has not taken over all proposals")
        if self._view().placement.digest(partition) != digest or is_needed():
            raise NodeUnavailable("the ring is changing")
        _assert_handed_over(self._view(), partition, is_in_sync)
        self._proposals.drop(partition)
        self._proposals.mark_handed_over(partition, promise)

    def proposed(self, partition: int) -> set[tuple[bytes, bytes]]:
        """Return the key and the record of each proposal that this node has."""
        return {(key, each.record) for key, each in self._proposals.among(KeyRange(), partition)}

    async def drop_leftovers(
        self, giver: bytes, partition: int, earlier: set[tuple[bytes, bytes]]
    ) -> bool:
        """Call `drop` and return True if this future primary has a proposal that ``giver`` lacks.

        Such a proposal is left from an abandoned transfer, or from an earlier time as a primary. If
        the primaries have lost it, a get may already have shown that it was not applied. Only the
        ``earlier`` proposals count, from before the latest `take_over`, because a giver that keeps
        its vote may already have replaced the others.

        Raises `DynamoError`, like `drop`.
        """
        view = self._view()
        if view.is_primary(partition, view.me):
            return False
        own = earlier & self.proposed(partition)
        start: bytes | None = b""
        # Page through the giver's proposals, so that `own` keeps only those that it lacks.
        while own and start is not None:
            digest = view.placement.digest(partition)
            request = AskPromise(partition, digest, _ONLY_REPORT, view.me, start)
            page = await ask(self._peers, view, giver, request)
            own.difference_update(page.proposals)
            start = page.next_start
        # A proposal that has been chosen meanwhile is no leftover.
        if not any(self._proposals.is_undecided(partition, key) for key, _ in own):
            return False
        await self.drop(partition, is_needed=lambda: self._view().is_primary(partition, view.me))
        return True

    async def take_over(
        self, source: bytes, partitions: Collection[int], *, at_once: int = 1
    ) -> Collection[int]:
        """Copy the promises and proposals of ``partitions`` from ``source``, ``at_once`` at a time.

        Return the partitions for which that succeeded. For the other partitions, ``source`` knows a
        different placement. Raises `DynamoError`.
        """
        view = self._view()
        seen = view.nodes.get(source)
        if seen is not None and seen.is_known_to_lack(LEVEL_WITH_STRONG):
            return partitions  # Its release has no strong buckets, so there is nothing to copy.
        if seen is not None and seen.region != view.region:
            return partitions  # Promises are valid only within one region.
        asked = [PartitionPlacement(p, view.placement.digest(p)) for p in partitions]
        held = await ask(self._peers, view, source, GetBallots(asked))
        commits = Commits()
        # The retry floor rejects the retries of writes whose stored results have been purged.
        self._proposals.floor.raise_to(held.retry_floor, commits.add())
        ballots = list(zip(asked, held.ballots, strict=True))

        def request(placed: PartitionPlacement, start: bytes) -> AwaitedReply:
            message = AskPromise(*placed, _ONLY_REPORT, view.me, start)
            return send(self._peers, view, source, message, wait_s=ANSWER_S)

        # A source that has never promised a ballot has no proposals to fetch.
        promised = [placed for placed, ballot in ballots if ballot]
        for batch in batched(promised, at_once, strict=False):
            pending = deque((placed, request(placed, b"")) for placed in batch)
            while pending:
                placed, reply = pending.popleft()
                page = await wait_reply(reply, Promised)
                self._proposals.adopt_seal(placed.partition, page.seal, commits.add())
                on_commit = commits.add()
                self._proposals.inherit(placed.partition, page.ballot, page.proposals, on_commit)
                if page.next_start is not None:
                    pending.append((placed, request(placed, page.next_start)))
        await commits.wait()
        # The ballot is None if the source knows a different placement.
        return [placed.partition for placed, ballot in ballots if ballot is not None]


def _assert_handed_over(
    view: ClusterView, partition: int, is_in_sync: Mapping[bytes, bool]
) -> None:
    """Assert that this node may delete its proposals, given the replies of the nodes it asked."""
    primaries = view.preference_list(partition).primaries
    assert view.me not in primaries, "a primary keeps its proposals"
    assert all(is_in_sync.get(node) for node in primaries), (
        "proposals stay until every current primary is in sync"
    )

"""Copies what another replica has promised and accepted for strong buckets.

A copy may vote only if it knows that too: a majority could else accept what an earlier majority has
ruled out. It is asked for before the records are compared, so that a proposal that is chosen
meanwhile is found as the one or as the other. The other node has to know the same placement, since
it then accepts nothing any more by an older one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import NodeUnavailable
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.replica.commits import Commits
from dynamo_py.strong.ballots import Promise
from dynamo_py.strong.proposals import Proposals
from dynamo_py.wire.levels import LEVEL_WITH_STRONG
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.ballots import AskPromise, GetBallots


class ProposalCopies:
    """Takes over promises and proposals from other nodes."""

    def __init__(
        self, proposals: Proposals, peers: PeerAsking, view: Callable[[], ClusterView]
    ) -> None:
        self._proposals = proposals
        self._peers = peers
        self._view = view
        self._handed_over: dict[int, Promise] = {}
        """By partition: the promise that its primaries are known to have taken over."""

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
        """Drop the proposals of a partition of which this node is no primary.

        Raises `DynamoError` until each primary has taken them over: its copy may vote then.
        """
        view, promise = self._view(), self._proposals.promised(partition)
        digest = view.placement.digest(partition)
        for primary in view.preference_list(partition).primaries:
            last = b"\xff"  # No key begins so: only the answer itself matters.
            page = await ask(
                self._peers, view, primary, AskPromise(partition, digest, 0, view.me, last)
            )
            if not page.complete:
                raise NodeUnavailable(f"{view.name_of(primary)} has not taken over all proposals")
        if self._view().placement.digest(partition) != digest:
            raise NodeUnavailable("the ring is changing")
        self._proposals.drop(partition)
        self._handed_over[partition] = promise

    async def take_over(self, source: bytes, partitions: Collection[int]) -> Collection[int]:
        """Take over all that ``source`` has; returns the partitions of which that was possible.

        Of the others it knows another placement. Raises `DynamoError`.
        """
        view = self._view()
        seen = view.nodes.get(source)
        if seen is not None and 0 <= seen.level < LEVEL_WITH_STRONG:
            return partitions  # It has none.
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

"""Drops the Paxos proposals that a rollback has brought back after the home region has moved.

When the home moves away, a node drops its proposals, and gets rely on that without writing. If the
home has moved back, nothing else would drop them again after a rollback. So before the node serves,
it takes these steps in each partition:

1. Ask all other primaries for their promises and proposals. They must be in sync.
2. Select the own proposals that are below a promise, and whose keys have no proposal elsewhere.
3. Read the regular records of these keys. A proposal that is newer than all of them was not chosen.
4. Store these records, because such a proposal may have overwritten a chosen one. Then drop it.

The steps need no stored state, so a start that is interrupted repeats them.
docs/design/home-region.md explains why they are safe.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery.refill import replicas_per_write
from dynamo_py.background.recovery.sources import overlap_every_majority
from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.ballots import ballot_of
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.peer.ballots import AskPromise
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaGets, ReplicaPut

WAIT_S = 3.0
"""Maximum delay of the start. A partition that is unfinished by then keeps its proposals."""
RETRY_S = 0.2
"""Pause before a partition's primaries are asked again."""
PARTITIONS_IN_FLIGHT_MAX = 64
"""Maximum number of partitions that are checked concurrently."""


class RevivedProposals:
    """Checks the proposals of a rolled-back node against the other primaries."""

    def __init__(
        self,
        proposals: Proposals,
        replica: Replica,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
    ) -> None:
        """``peers`` must learn of a move of the home from the replies (`FenceInheritingPeers`)."""
        self._proposals = proposals
        self._replica = replica
        self._peers = peers
        self._view = view

    async def drop(self) -> None:
        """Drop the proposals that were never chosen. Call it only before the node serves."""
        unfinished = {partition for partition, _ in self._proposals.undecided()}

        async def check(partition: int) -> None:
            with suppress(DynamoError):
                await self._drop_in(self._view(), partition)
                unfinished.remove(partition)

        with trio.move_on_after(WAIT_S):
            while unfinished:
                await for_each(sorted(unfinished), check, at_once=PARTITIONS_IN_FLIGHT_MAX)
                if not (unfinished and _has_moved_here(self._view())):
                    return
                await trio.sleep(RETRY_S)  # A running primary may not be connected yet.

    async def _drop_in(self, view: ClusterView, partition: int) -> None:
        """Take the steps for one partition. Raises `DynamoError` if they should be repeated."""
        others = [node for node in view.preference_list(partition).primaries if node != view.me]
        if not overlap_every_majority(len(others), replicas_per_write(view)):
            return
        numbers = await self._unshared(view, partition, others)
        if not numbers or not _has_moved_here(self._view()):
            return
        keys = sorted(numbers)
        newest: dict[bytes, bytes | None] = dict.fromkeys(keys)
        # The records are read after the proposals, or a proposal that is chosen could be missed.
        for node in others:
            records = await self._read(view, node, partition, keys)
            for key, record in zip(keys, records, strict=True):
                newest[key] = max(newest[key], record, key=number_of)
        unchosen = [key for key in keys if number_of(newest[key]) < numbers[key]]
        await self._replace(partition, {key: newest[key] for key in unchosen})

    async def _replace(self, partition: int, records: Mapping[bytes, bytes | None]) -> None:
        """Store the records that this replica lacks, and then drop the proposals of their keys."""
        missed = []
        for key, record in records.items():
            own = self._replica.record_or_none(partition, key)
            if record is not None and number_of(record) > number_of(own):
                missed.append(ReplicaPut(partition, key, 0, record))
        if missed:
            stored = Commits()
            self._replica.merge(missed, stored.add(), durable=True)
            await stored.wait()
        dropped = Commits()
        self._proposals.drop_keys(partition, list(records))
        self._proposals.sync(dropped.add())
        await dropped.wait()

    async def _unshared(
        self, view: ClusterView, partition: int, others: Sequence[bytes]
    ) -> dict[bytes, int]:
        """Take steps 1 and 2, and return the number of each selected proposal by its key."""
        # With ballot 0, a node promises nothing and only reports its state.
        asked = AskPromise(partition, view.placement.digest(partition), 0, view.me)
        pages = [await ask(self._peers, view, node, asked) for node in others]
        if not all(page.complete and page.next_start is None for page in pages):
            raise NodeUnavailable("a primary is not in sync, or has too many proposals")
        promised = max(page.ballot for page in pages)
        shared = {key for page in pages for key, _ in page.proposals}
        return {
            key: proposal.number
            for key, proposal in self._proposals.among(KeyRange(), partition)
            if key not in shared and ballot_of(proposal.number) < promised
        }

    async def _read(
        self, view: ClusterView, node: bytes, partition: int, keys: Sequence[bytes]
    ) -> list[bytes | None]:
        """Return the regular record of each key on ``node``, whose replica must be in sync."""
        gets = [ReplicaGet(partition, key, view.placement.digest(partition)) for key in keys]
        records: list[bytes | None] = []
        while rest := gets[len(records) :]:  # A large reply ends early.
            for found in (await ask(self._peers, view, node, ReplicaGets(rest))).records:
                if found is None or not found.complete:
                    raise NodeUnavailable("a primary is damaged, or is not in sync")
                records.append(found.record)
        return records


def _has_moved_here(view: ClusterView) -> bool:
    """Return whether the home has moved to this region, and has handed over all its writes.

    After the loss of a home, a single node may have the last copy of an acknowledged write.
    """
    regions, home = view.regions, view.regions.home_state
    if home.opened.version == 0 or home.opened.region != view.region:
        return False
    return home.loss.term != home.opened and all(map(regions.is_present, regions.possible_homes))

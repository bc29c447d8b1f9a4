"""The order in which a partition's Paxos state, records and change log are copied from a node.

    method        used for                       steps, in order
    copy_ahead    a transfer, a step up of N     records, log entries
    take_over     confirming a transfer          Paxos, records, leftover proposals, log, fsync
    catch_up      a bootstrap, a step down of N  log clock, Paxos, records

These rules determine the order:

- Paxos state comes before records. A proposal that is chosen in between is then found either as a
  proposal or as a record.
- Leftover proposals are dropped after the records have arrived, which show the chosen ones.
- Records come before log entries, so that a log never covers a change that its replica lacks.
- The log's clock comes before the replica can be in sync. A new log then starts after all cursors
  that the source has issued.
- The fsync comes last, because the source may delete its replica afterwards.

The records of `displaced` primaries and the source's `losses` are fetched in the same round trip as
the Paxos state.

All methods raise `DynamoError`, and are safe to repeat.

The *giver* is the node that gives a token away. A *leftover* proposal is a Paxos proposal that this
node still has from an abandoned transfer, or from an earlier time as a primary.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.displaced import DisplacedPrimaries
from dynamo_py.background.copying.log_handover import LogHandover
from dynamo_py.background.copying.losses import ReplicaLosses
from dynamo_py.background.copying.proposal_handover import ProposalHandover
from dynamo_py.background.copying.remote_puller import RemotePuller, is_remote
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.store import RowStore

PARTITIONS_MAX = 3
"""Maximum number of partitions that catch up concurrently."""

log = get_logger("dynamo_py.copying.copier")


class PartitionCopier:
    """Copies all state of partitions from other nodes to this node."""

    def __init__(
        self,
        context: BackgroundContext,
        anti_entropy: AntiEntropy,
        store: RowStore,
        proposals: ProposalHandover,
        logs: LogHandover,
        displaced: DisplacedPrimaries,
        losses: ReplicaLosses,
    ) -> None:
        self._losses = losses
        self._displaced = displaced
        self._context = context
        self._anti_entropy = anti_entropy
        self._store = store
        self._proposals = proposals
        self._logs = logs

    async def copy_ahead(self, partition: int, giver: bytes) -> None:
        """Copy most of a partition of which this node will become a primary."""
        await self._anti_entropy.exchange(partition, giver)
        await self._logs.copy(partition, giver)

    async def take_over(self, partition: int, giver: bytes, *, replaces_giver: bool) -> bool:
        """Copy the rest of a partition, while ``giver`` mirrors its writes to this node.

        ``replaces_giver`` says whether this node takes the giver's place in the quorums. If so, the
        giver does not vote meanwhile.

        Return False if this node had a leftover proposal. It has then dropped all its proposals for
        the partition, including those from other givers, so the copy must be repeated.
        """
        earlier = self._proposals.proposed(partition)
        sharing = self._displaced.share(giver, {partition: ()})
        asking = self._losses.ask(giver, [partition])
        if not await self._proposals.take_over(giver, [partition]):
            raise NodeUnavailable("the ring is changing")
        if not await sharing():
            raise NodeUnavailable("the ring is changing")
        losses = await asking()
        # Bypass the throttle, because writes are waiting on the giver until this finishes.
        if (await self._anti_entropy.exchange(partition, giver, is_urgent=True)).failed:
            raise NodeUnavailable("some records could not be copied")
        if await self._proposals.drop_leftovers(giver, partition, earlier):
            return False
        await self._logs.take_over(partition, giver, replaces_giver=replaces_giver)
        self._losses.on_taken_over(partition, losses)
        await self.sync()
        return True

    def end(self, partition: int) -> None:
        """Drop the state of a transfer that has finished or was abandoned."""
        self._logs.end(partition)

    async def catch_up(
        self,
        source: bytes,
        partitions: Collection[int],
        on_fetched: Callable[[list[int]], Awaitable[None]],
        *,
        is_urgent: bool = False,
        paxos_at_once: int = 1,
    ) -> None:
        """Fetch ``partitions`` from ``source``, after this node has become their primary.

        ``on_fetched`` is called with each group of partitions that has been fetched. A partition
        whose exchange fails is left out, so that the caller tries it again. ``is_urgent`` bypasses
        the throttle, because the partitions cannot serve meanwhile. The Paxos state is requested
        for ``paxos_at_once`` partitions at a time.
        """
        await self._logs.follow_clock(source)
        sharing = self._displaced.share(source, {at: self._displaced.of(at) for at in partitions})
        asking = self._losses.ask(source, partitions)
        # This leaves out the partitions for which the source knows another placement.
        taken = await self._proposals.take_over(source, partitions, at_once=paxos_at_once)
        shared = await sharing()
        losses = await asking()
        self._losses.on_source(losses)
        taken = [partition for partition in taken if partition in shared]
        roots = await self._anti_entropy.compare_roots(source, list(taken))
        # A partition with equal Merkle tree roots has nothing to fetch.
        self._losses.on_copied(roots.equal, losses)
        await on_fetched(list(roots.equal))

        async def exchange(partition: int) -> None:
            try:
                if is_remote(self._context.view(), source):
                    await RemotePuller(self._context, self._anti_entropy).pull(partition, source)
                else:
                    await self._anti_entropy.exchange(partition, source, is_urgent=is_urgent)
                self._losses.on_copied([partition], losses)
                await on_fetched([partition])
            except DynamoError as error:
                log.debug("not exchanged", partition=partition, reason=error.message)

        equal = set(roots.equal)
        await for_each([p for p in taken if p not in equal], exchange, at_once=PARTITIONS_MAX)

    async def sync(self) -> None:
        """Wait until all received state is on disk, regardless of the durability setting."""
        await commit(self._store, (), durable=True)

"""Fetches the records that this node lacks from a replica in another region, at its request.

After an outage, every replica in every other region offers the same partition. All of them ask the
same primary first, which pulls from one at a time. So each record crosses the long link once, and
the later pulls find nothing to do.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.regions.missed_writes import read_digests
from dynamo_py.background.regions.relay import Relay, check_source
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy, ExchangeOutcome
from dynamo_py.cluster.liveness import while_up
from dynamo_py.errors import DynamoError, NodeUnavailable, StorageError
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.regions import PullPartition
from dynamo_py.wire.peer.replicas import ReplicaPut

PULLS_MAX = 6
"""Maximum number of concurrent pulls. Each spends most of its time waiting for the long link."""
ROWS_MIN, ROWS_MAX = 4, 500
"""Bounds on the number of records per request, which adapts to the link."""
SLOW_S = 1.0
"""Time for one request beyond which the link counts as congested."""
SLOW_STORE_S = 0.3
"""Time to store one batch beyond which this region counts as busy, and requests fewer records."""
BUSY_ROWS = 64
"""The number of records per request that a busy region goes down to."""


class Pulls:
    """Answers `PullPartition` requests, one at a time for each partition."""

    def __init__(self, context: BackgroundContext, anti_entropy: AntiEntropy, relay: Relay) -> None:
        self._context = context
        self._anti_entropy = anti_entropy
        self._view = context.view
        self._relay = relay
        self._queued: dict[tuple[int, bytes], tuple[PullPartition, OnReply]] = {}
        """At most one waiting request for each partition and source."""
        self._running: set[int] = set()
        self._work = Signal()
        self.rows_max = ROWS_MIN
        """See `Puller.rows_max`."""
        self._listed_count = 0
        """Number of running pulls of listed keys."""
        self._listed_ended_s = -math.inf

    @property
    def is_busy(self) -> bool:
        """Whether any pull is running."""
        return bool(self._running)

    @property
    def listed_at_s(self) -> float:
        """The last time at which this node was fetching keys that another region had listed."""
        return trio.current_time() if self._listed_count else self._listed_ended_s

    def answer(self, asked: PullPartition, reply: OnReply) -> None:
        """Queue a pull, and reply when it has finished."""
        check_source(self._view(), asked.source)
        if earlier := self._queued.get((asked.partition, asked.source)):
            _, earlier_reply = earlier
            earlier_reply(NodeUnavailable("a newer request has replaced this request"))
        self._queued[asked.partition, asked.source] = asked, reply
        self._work.set()

    async def run(self) -> None:
        """Run the queued pulls, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for partition, source in list(self._queued):
                    if partition not in self._running and len(self._running) < PULLS_MAX:
                        self._running.add(partition)
                        nursery.start_soon(self._serve, *self._queued.pop((partition, source)))
                await self._work.wait()

    async def _serve(self, asked: PullPartition, reply: OnReply) -> None:
        """Run one pull, and reply with `Done` only if all records have arrived.

        The placement is checked before and after, because the sender counts this node as a primary.
        """
        answer: Message | DynamoError = Done()
        try:
            self._check_placement(asked)
            async with while_up(self._view, asked.source):
                outcome = await self._pull(asked)
            self._check_placement(asked)
            if outcome.failed:
                answer = NodeUnavailable("some records could not be read")
        except DynamoError as error:
            answer = NodeUnavailable(error.message)
        finally:
            self._running.remove(asked.partition)
            self._work.set()
        reply(answer)

    async def _pull(self, asked: PullPartition) -> ExchangeOutcome:
        """Fetch all records that differ, or only those that ``asked.only`` lists with digests."""
        anti_entropy, partition = self._anti_entropy, asked.partition
        if not asked.only:
            return await anti_entropy.pull(partition, asked.source, self)
        if await anti_entropy.would_copy_pages(partition):
            return ExchangeOutcome()  # An empty replica copies whole pages, which is cheaper.
        own = set(await read_digests(self._context, partition, (key for key, _ in asked.only)))
        keys = [key for key, digest in asked.only if (key, digest) not in own]
        if not keys:
            return ExchangeOutcome()
        # While this count is positive, this node's own repairs wait (`listed_at_s`).
        self._listed_count += 1
        try:
            return await anti_entropy.pull_keys(partition, asked.source, self, keys)
        finally:
            self._listed_count -= 1
            self._listed_ended_s = trio.current_time()

    def _check_placement(self, asked: PullPartition) -> None:
        if self._view().placement.digest(asked.partition) != asked.placement_digest:
            raise NodeUnavailable("the ring is changing")

    def on_fetched(self, took_s: float) -> None:
        """Request more records at a time while replies are quick, and fewer while they are slow."""
        rows = self.rows_max // 2 if took_s > SLOW_S else self.rows_max * 5 // 4
        self.rows_max = max(ROWS_MIN, min(rows, ROWS_MAX))

    def store(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> None:
        """Store fetched records on this node, and pass them on to the other primaries.

        ``on_commit`` is called only once all live primaries have replied, so they set the pace of
        the pull. Otherwise records would queue in front of the gossip to the slowest primary. It
        would then appear to be down, miss the records, and fetch them over the long link again.
        """
        results: list[StorageError | None] = []
        started_s = trio.current_time()

        def on_result(error: StorageError | None) -> None:
            results.append(error)
            if len(results) > 1:  # Both this node's commit and the other primaries have finished.
                self._on_stored(started_s)
                on_commit(results[0] or results[1])

        self._relay.store(puts, on_result, lambda missed: on_result(None), waits_for_all=True)

    def _on_stored(self, started_s: float) -> None:
        """Request fewer records at a time if storing a batch was slow, down to `BUSY_ROWS`."""
        if trio.current_time() - started_s > SLOW_STORE_S:
            self.rows_max = min(self.rows_max, max(BUSY_ROWS, self.rows_max // 2))

    def _check(self) -> None:
        assert 0 <= self._listed_count <= len(self._running) <= PULLS_MAX
        assert ROWS_MIN <= self.rows_max <= ROWS_MAX
        assert all(at == (each.partition, each.source) for at, (each, _) in self._queued.items())

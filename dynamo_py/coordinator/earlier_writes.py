"""What a put depends on: earlier attempts of it, and the state that its change is made to."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.get import GetCoordinator, GetRequest
from dynamo_py.coordinator.replicas.quorum import read_before_repeating
from dynamo_py.errors import Damaged, NodeUnavailable, QuorumNotMet
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.replica.replica import Replica
from dynamo_py.wire.client.values import Fetched, Put

READ_SHARE = 0.5
"""The part of a repeated put's time that finding out about its earlier attempts may take."""


class EarlierWrites:
    """Looks for what was written to a key before a put."""

    def __init__(
        self, replica: Replica, gets: GetCoordinator, monotonic: Callable[[], float]
    ) -> None:
        self._replica = replica
        self._gets = gets
        self._monotonic = monotonic

    def knows(self, partition: int, put: Put) -> bool:
        """Whether an attempt of ``put`` is in this node's copy or hint."""
        try:
            held, _ = self._replica.read(partition, put.key)
        except Damaged:
            return False
        return held is not None and decode_record(held).has_write(put.write_id)

    async def find(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """What a quorum knows of the key. Half of the time is left to the write itself.

        Raises `QuorumNotMet`: no dot may be issued then, since the earlier attempt may have been
        carried out, and superseded. Raises `PlacementChanged` too.
        """
        quorum = read_before_repeating(put.quorum, len(view.route(partition).primaries))
        now_s = self._monotonic()
        reply = AwaitedReply()
        get = GetRequest(partition, put.key, quorum, reply)
        self._gets.begin(view, [get], wait_s=max(0.0, deadline - now_s) * READ_SHARE)
        try:
            fetched = await reply.wait()
        except QuorumNotMet as error:
            raise QuorumNotMet(
                f"{len(error.acked)} of the {error.required} replicas needed have said whether"
                " they know this write, so it was not repeated; it may still have happened:"
                " read the key before you write again",
                required=error.required,
                down=error.down,
            ) from error
        assert isinstance(fetched, Fetched)
        return fetched.record

    async def find_state(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """What a quorum has of a counter, set or map: its change is made to all that was stored.

        A change is never made twice: a repeated one is looked for, and where it is not found its
        outcome stays unknown, since a node that took it may be cut off. A first one goes on without
        a quorum, from this node's copy.
        """
        try:
            found = await self.find(view, partition, put, deadline)
        except QuorumNotMet:
            if put.attempt:
                raise
            found = None
        is_known = found is not None and decode_record(found).has_write(put.write_id)
        if put.attempt and not (is_known or self.knows(partition, put)):
            raise NodeUnavailable(
                "the node that was asked to make this change has not answered, and the others do"
                " not know of it: read the key to see whether it was made",
                outcome="unknown",
            )
        return found

"""Reads the stored state that a put depends on: its earlier attempts, or the value it changes."""

from __future__ import annotations

from dynamo_py.causality import EMPTY, Record, decode_context, decode_outline, decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.batch import only_outcome
from dynamo_py.coordinator.get import GetCoordinator, GetRequest
from dynamo_py.coordinator.replicas.quorum import because_of, retry_read_quorum
from dynamo_py.errors import Damaged, NodeUnavailable, QuorumNotMet
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.replica.replica import Replica
from dynamo_py.runtime.environment import Clock
from dynamo_py.wire.client.values import Fetched, Put

READ_SHARE = 0.5
"""Fraction of a retried put's remaining time that the search for its earlier attempts may take."""


class EarlierWrites:
    """Looks up the earlier writes to a key, before a put that depends on them."""

    def __init__(self, replica: Replica, gets: GetCoordinator, clock: Clock) -> None:
        self._replica = replica
        self._gets = gets
        self._clock = clock

    def knows(self, partition: int, put: Put) -> bool:
        """Return whether this node's record or hint for the key contains an attempt of ``put``."""
        return self._held(partition, put.key).has_write(put.write_id)

    def _held(self, partition: int, key: bytes) -> Record:
        """Return this node's record of the key, or `EMPTY` if it is missing or damaged."""
        try:
            held, _ = self._replica.read(partition, key)
        except Damaged:
            return EMPTY
        return EMPTY if held is None else decode_outline(held)

    async def _read(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read the record of the put's key from a quorum, in `READ_SHARE` of the time left."""
        quorum = retry_read_quorum(put.quorum, len(view.route(partition).primaries))
        wait_s = max(0.0, deadline - self._clock.monotonic()) * READ_SHARE
        reply = AwaitedReply()
        # The get is a batch of one, so it has the number 0.
        get = GetRequest(0, partition, put.key, quorum)
        self._gets.begin(view, [get], only_outcome(reply), wait_s=wait_s)
        fetched = await reply.wait()
        assert isinstance(fetched, Fetched)
        return fetched.record

    async def find(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read the key's record from a quorum, leaving half of the time for the write itself.

        Raises `QuorumNotMet` if too few replicas answer. The caller must not issue a dot for a
        retry in that case, because an earlier attempt may have been applied and since been
        superseded. May also raise `PlacementChanged`.
        """
        try:
            return await self._read(view, partition, put, deadline)
        except QuorumNotMet as error:
            raise QuorumNotMet(
                f"{len(error.acked)} of the {error.required} replicas needed have said whether"
                " they know this write, so it was not repeated; it may still have happened:"
                " read the key before you write again",
                required=error.required,
                down=error.down,
            ) from error

    async def find_values(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read the values whose expiry time ``put`` changes from a quorum, or raise `QuorumNotMet`.

        Returns None without a read if this node has all values that the client has read. A value
        that has expired here needs the read too, because other replicas may have extended it.
        """
        held, now_ms = self._held(partition, put.key), self._clock.wall_ms()
        is_alive = all(each.value is None or each.is_value_at(now_ms) for each in held.siblings)
        # `descends` is true if the local record includes every write in the client's context.
        if is_alive and held.vector.descends(decode_context(put.context).vector):
            return None
        return await self._read(view, partition, put, deadline)

    async def find_state(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read a counter, set or map from a quorum, so that a change applies to its full state.

        A change must never be applied twice. If ``put`` is a retry and no earlier attempt is found,
        this raises an error with the outcome `unknown`, because the node that applied the change
        may be cut off. If a first attempt finds no quorum, the outcome is `not_applied`.
        """
        try:
            found = await self.find(view, partition, put, deadline)
        except QuorumNotMet as error:
            if put.attempt:
                raise
            # This node may be cut off, even if it sees no node as down yet. If it applied the
            # change, the write would miss its quorum too, and no other node could repeat it.
            raise QuorumNotMet(
                f"the change needs {error.required} replicas, and was not made"
                f"{because_of(error.down)}",
                required=error.required,
                down=error.down,
                outcome="not_applied",
            ) from error
        if self._replica.records.knows_all_attempts(put.age_ms):
            # No other node can have applied it, and the replica itself recognizes a repeated write.
            return found
        is_known = found is not None and decode_record(found).has_write(put.write_id)
        if put.attempt and not (is_known or self.knows(partition, put)):
            raise NodeUnavailable(
                "the node that was asked to make this change has not answered, and the others do"
                " not know of it: read the key to see whether it was made",
                outcome="unknown",
            )
        return found

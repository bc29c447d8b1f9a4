"""Reads the stored state that a put depends on: its earlier attempts, or the value it changes."""

from __future__ import annotations

from dynamo_py.causality import EMPTY, Record, decode_context, decode_outline
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, QuorumNotMet
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.batch import only_outcome
from dynamo_py.requests.coordinator.get import GetCoordinator, GetRequest
from dynamo_py.requests.coordinator.replicas.quorum import retry_read_quorum
from dynamo_py.runtime.environment import Clock
from dynamo_py.storage.replica.replica import Replica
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
        return held_record(self._replica, partition, put.key).has_write(put.write_id)

    async def _read(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read the record of the put's key from a quorum, in `READ_SHARE` of the time left."""
        quorum = retry_read_quorum(
            put.quorum, len(view.route(partition).primaries), view.quorum_max
        )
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
            raise retry_not_repeated(error) from error

    async def find_values(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> bytes | None:
        """Read the values whose expiry time ``put`` changes from a quorum, or raise `QuorumNotMet`.

        Returns None without a read if this node has all values that the client has read. A value
        that has expired here needs the read too, because other replicas may have extended it.
        """
        held, now_ms = held_record(self._replica, partition, put.key), self._clock.wall_ms()
        is_alive = all(each.value is None or each.is_value_at(now_ms) for each in held.siblings)
        # `descends` is true if the local record includes every write in the client's context.
        if is_alive and held.vector.descends(decode_context(put.context).vector):
            return None
        return await self._read(view, partition, put, deadline)


def held_record(replica: Replica, partition: int, key: bytes) -> Record:
    """Return this node's record of the key, or `EMPTY` if it is missing or damaged."""
    try:
        held, _ = replica.read(partition, key)
    except Damaged:
        return EMPTY
    return EMPTY if held is None else decode_outline(held)


def retry_not_repeated(error: QuorumNotMet) -> QuorumNotMet:
    """Return the error for a retry whose search for earlier attempts has failed with ``error``."""
    return QuorumNotMet(
        f"{len(error.acked)} of the {error.required} replicas needed have said whether they know"
        " this write, so it was not repeated; it may still have happened: read the key before you"
        " write again",
        required=error.required,
        down=error.down,
    )

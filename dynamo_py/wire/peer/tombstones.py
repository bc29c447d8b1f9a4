"""Tombstone collection.

The node that collects tombstones (the *collector*) runs four rounds, for the keys of one or more
partitions. The first three involve every member that takes part in those partitions:

1. `InspectBatch`: each member reports what it has on disk for the keys, and starts watching them
   for writes.
2. `BatchBarrier`: each member finishes its work in progress, and ensures that the records that it
   has sent have arrived.
3. `ConfirmBatch`: each member finishes its work in progress again, and reports which of the keys
   were written since the inspection.
4. `CollectBatch`: the members that store the keys delete or trim the records that have not changed.

A member below level 4 gets `InspectKeys`, `Barrier`, `Confirm` and `Collect` instead, which do the
same for one partition.

The design note on tombstones explains why each round is needed. A ``digest`` is a hash of a key and
its record. A node's ``boot`` is a number that changes whenever its process restarts or a commit
fails.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    NodeId,
    Request,
    StrongSequence,
    message,
    node_request,
)


@node_request(62, changes_state=False)
class Flush(Request[Done], frozen=True):
    """Wait until the receiver has handled all earlier messages on this connection.

    Once it has replied, the receiver never handles any remaining message that the sender sent on an
    older connection.
    """


class KeyState(NamedTuple):
    """The state of one key on a member, considering only data that is committed to disk."""

    digest: Counter
    """The Merkle tree digest of the member's record, or 0 if it has no record."""
    is_gone: bool
    """Whether all of the key's values are deleted or, according to the member's clock, expired."""
    obstacle: str
    """The reason why the key cannot be collected now, or empty if this member has no objection."""


@message(64, fields_before=(4, 4, 4, 4))
class Inspection(Message, frozen=True):
    """The reply to `InspectBatch` and `InspectKeys`."""

    boot: Counter
    """A number that changes whenever the member's process restarts or a commit fails."""
    members: Counter
    """A hash of the member's list of cluster members."""
    sequence: Counter
    """The number of batches that the member's store has committed."""
    states: list[KeyState]
    """The state of each key, in request order."""
    process: Counter = 0
    """The id of the member's process. Its handshakes carry the same number as 16 hexadecimal
    digits."""


@node_request(63, changes_state=False)
class InspectKeys(Request[Inspection], frozen=True):
    """Ask a member what it has on disk for some keys, and make it watch them for later writes.

    The member replies after an fsync.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    collector: NodeId
    """The id of the sender, which collects the tombstones. A member watches only the keys of each
    collector's most recent inspection."""
    number: Counter
    """A number that identifies this inspection in the later `Confirm`."""
    keys: list[bytes]
    """The routing keys to inspect. At most 200 are allowed."""


@node_request(65, changes_state=False)
class Barrier(Request[Done], frozen=True):
    """Wait until the member has finished all work that it has started on a partition.

    This includes client requests, anti-entropy, and records that it has sent to other nodes. If
    another node has not acknowledged such a record, the member sends a `Flush` to that node and
    waits for the reply.
    """

    partition: Counter
    """The partition number."""


@message(67)
class Confirmed(Message, frozen=True):
    """The reply to `ConfirmBatch` and `Confirm`."""

    changed: list[Counter]
    """The indices of the inspected keys for which the member has stored a record or a hint since
    the inspection."""


@node_request(66, changes_state=True, fields_before=(7, 7, 7))
class Confirm(Request[Confirmed], frozen=True):
    """Ask a member which of the inspected keys have been written since `InspectKeys`.

    The member first waits again for its work in progress, and replies after an fsync. The request
    fails with `WrongState` if the member's ``boot`` or its list of members has changed.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    collector: NodeId
    """The id of the sender."""
    number: Counter
    """The ``number`` of the `InspectKeys` request that is being confirmed."""
    boot: Counter
    """The ``boot`` that the receiver reported in its `Inspection`."""
    members: Counter
    """The hash of the list of members, which all members reported in their `Inspection`."""
    sequences: list[tuple[NodeId, Counter]]
    """Each member's id and the ``sequence`` from its `Inspection`. The receiver stores these
    numbers before it replies. They are the members' *watermarks*: a data directory with a lower
    sequence number predates this collection, and may hold deleted values."""
    retry_floor: StrongSequence = 0
    """The highest sequence number of any strong write whose receipt is about to be removed. A
    *receipt* is the stored result of a write, which lets nodes recognize a retry. The receiver
    stores this *retry floor* before it replies. From then on, it rejects a write at or below the
    floor unless it finds the receipt, because that write may already have been applied."""


class CollectRow(NamedTuple):
    """One key whose record should be deleted or trimmed."""

    key: bytes
    """The routing key."""
    digest: Counter
    """The digest that the record had when it was inspected."""
    is_dropped: bool
    """True to delete the whole record, or false to trim only its obsolete metadata."""


@message(69)
class Collected(Message, frozen=True):
    """The reply to `CollectBatch` and `Collect`."""

    rows: list[Counter]
    """The indices of the requested rows whose records were deleted or trimmed."""


@node_request(68, changes_state=True)
class Collect(Request[Collected], frozen=True):
    """Delete or trim records, provided that they have not changed since the inspection.

    The request fails with `WrongState` if the member's ``boot`` has changed.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    boot: Counter
    """The ``boot`` that the receiver reported in its `Inspection`."""
    rows: list[CollectRow]
    """The keys to collect. At most 200 are allowed."""


class InspectedKeys(NamedTuple):
    """The keys of one partition in an `InspectBatch`."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    keys: list[bytes]
    """The routing keys to inspect."""


@node_request(240, changes_state=False, since=4)
class InspectBatch(Request[Inspection], frozen=True):
    """Like `InspectKeys`, for several partitions. The reply lists all their keys in order.

    A different placement digest is reported as an obstacle for the keys of that partition.
    """

    partitions: list[InspectedKeys]
    """The keys to inspect. At most 200 are allowed in total."""
    collector: NodeId
    """The id of the sender."""
    watch: Counter
    """A collector can run several inspections concurrently, so a member has 16 slots for each
    collector's watched keys. This number, modulo 16, selects the slot. The inspection replaces the
    keys that were in that slot."""
    number: Counter
    """A number that identifies this inspection in each later `ConfirmBatch`."""

    def addresses(self) -> list[tuple[int, bytes]]:
        """Return the partition and the routing key of each key, in order."""
        return [(each.partition, key) for each in self.partitions for key in each.keys]

    def unbatched(self) -> InspectKeys:
        """Return the request for a node below level 4. There must be exactly one partition."""
        (only,) = self.partitions
        return InspectKeys(
            only.partition, only.placement_digest, self.collector, self.number, only.keys
        )


@message(242, since=4)
class BarrierPassed(Message, frozen=True):
    """The reply to `BatchBarrier`."""

    unflushed: list[tuple[Counter, NodeId]]
    """The partitions for which the barrier has failed, each with the id of a node that did not
    answer the member's `Flush`."""


@node_request(241, changes_state=False, since=4)
class BatchBarrier(Request[BarrierPassed], frozen=True):
    """Like `Barrier`, for several partitions.

    The member sends `Flush` only to the *participants*: the nodes that may have records of these
    partitions.
    """

    partitions: list[Counter]
    """The partition numbers. At most 200 are allowed."""
    names_processes: bool
    """Whether the following `ConfirmBatch` will have a ``processes`` list. That list makes the
    nodes close their connections from a member's earlier processes. The member then need not flush
    the messages that it sent before its last restart."""

    def unbatched(self) -> Barrier:
        """Return the request for a node below level 4. There must be exactly one partition."""
        (only,) = self.partitions
        return Barrier(only)


@node_request(243, changes_state=True, since=4)
class ConfirmBatch(Request[Confirmed], frozen=True):
    """Like `Confirm`, for some or all partitions of an `InspectBatch`.

    If a placement digest differs, all keys of that partition are reported as changed.
    """

    partitions: list[tuple[Counter, int]]
    """Each partition's number, and the sender's placement digest for it."""
    collector: NodeId
    """The id of the sender."""
    number: Counter
    """The ``number`` of the `InspectBatch` request that is being confirmed."""
    boot: Counter
    """The ``boot`` that the receiver reported in its `Inspection`."""
    members: Counter
    """The hash of the list of members, which all participants reported in their `Inspection`."""
    sequences: list[tuple[NodeId, Counter]]
    """The id and the `Inspection.sequence` of each member that takes part in this collection. The
    receiver stores these numbers as the members' watermarks, as in `Confirm`."""
    retry_floor: StrongSequence
    """The highest sequence number of any strong write whose stored result is about to be removed,
    as in `Confirm`."""
    processes: list[Counter]
    """The ``process`` from the `Inspection` of each node in ``sequences``, or empty in a cluster
    without neighbourhoods. The receiver first closes any connection from another process of these
    nodes, so that a message from before a restart cannot deliver an old record later."""

    def unbatched(self) -> Confirm:
        """Return the request for a node below level 4. There must be exactly one partition."""
        (only,) = self.partitions
        return Confirm(
            *only,
            self.collector,
            self.number,
            self.boot,
            self.members,
            self.sequences,
            self.retry_floor,
        )


class CollectRows(NamedTuple):
    """The keys of one partition in a `CollectBatch`."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    rows: list[CollectRow]
    """The keys to collect."""


@node_request(244, changes_state=True, since=4)
class CollectBatch(Request[Collected], frozen=True):
    """Like `Collect`, for several partitions. The reply numbers all their rows in order.

    A partition with a different placement digest is skipped.
    """

    partitions: list[CollectRows]
    """The keys to collect. At most 200 are allowed in total."""
    boot: Counter
    """The ``boot`` that the receiver reported in its `Inspection`."""

    def unbatched(self) -> Collect:
        """Return the request for a node below level 4. There must be exactly one partition."""
        (only,) = self.partitions
        return Collect(only.partition, only.placement_digest, self.boot, only.rows)


BatchRequest: TypeAlias = InspectBatch | BatchBarrier | ConfirmBatch | CollectBatch


@message(71, fields_before=(1, 1, 1, 1))
class Watermark(Message, frozen=True):
    """The reply to `AskWatermark`.

    If the node's store has a lower sequence number than this watermark, it may contain deleted
    values whose tombstones have already been collected.
    """

    sequence: Counter
    """The watermark: the number of batches that the requested node's store had committed at its
    last tombstone collection, as far as the replying node knows. It is 0 if the replying node knows
    of none."""
    has_neighbourhoods: bool = False
    """Whether the cluster uses neighbourhoods. Not every member takes part in a collection then, so
    the replying node may not know the latest watermark."""
    all_nodes: list[tuple[NodeId, Counter]] = []
    """All watermarks that the replying node has recorded, if the request has asked for them."""


@node_request(70, changes_state=False, fields_before=(1, 1, 1, 1))
class AskWatermark(Request[Watermark], frozen=True):
    """Request a node's watermark: its commit sequence number in its last tombstone collection."""

    node: NodeId
    """The id of the node whose watermark is requested."""
    includes_all: bool = False
    """Whether the sender also wants the watermarks of the other nodes, in order to store them."""

"""A participant's side of a purge: handles the four rounds that `rounds` sends.

A purge cannot proceed if this node and the collector disagree about the partition's placement or
the membership, because one of them then does not know all the nodes that must be asked (P2).

Collectors before release 0.5 name one partition per request, which is handled as a batch of one.

The inspection starts a *watch*, which notes whether this node stores the keys again. A node's
*progress* counts its store's commits. Its *watermark* is its progress at the last purge in which it
took part, and other nodes store it. ``boot`` changes at each restart and failed commit.

The *retry floor* makes a strong bucket reject the retries of writes whose stored results have been
purged (`dynamo_py.requests.strong.floor`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_py.background.purging.participants import members_digest
from dynamo_py.background.purging.tombstones import safety
from dynamo_py.background.purging.tombstones.barrier import Barriers
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest, StorageError, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.tombstones.inspections import KEYS_MAX, Inspections
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.tombstones import (
    AskWatermark,
    Barrier,
    BatchBarrier,
    Collect,
    CollectBatch,
    Collected,
    CollectRows,
    Confirm,
    ConfirmBatch,
    Confirmed,
    InspectBatch,
    InspectedKeys,
    Inspection,
    InspectKeys,
    KeyState,
    Watermark,
)

RESTARTED = "restarted, or learned of other members, since its inspection"
"""The error for an inspection that is no longer valid. A failed commit also counts as a restart,
because the inspection may have seen data that was lost with that commit."""
_MISPLACED = KeyState(0, False, "knows other primaries for them")


class TombstoneRequests:
    """Handles the tombstone collection requests that one member receives."""

    def __init__(
        self,
        replica: Replica,
        inspections: Inspections,
        watermarks: Watermarks,
        floor: RetryFloor,
        barriers: Barriers,
        view: Callable[[], ClusterView],
        *,
        process: int,
        sequence: Callable[[], int],
        is_checked: Callable[[], bool],
    ) -> None:
        """``sequence`` returns the sequence number up to which this node's store has committed.

        ``is_checked`` returns whether the other regions' watermarks have been checked.
        """
        self._replica = replica
        self._inspections = inspections
        self._watermarks = watermarks
        self._floor = floor
        self._barriers = barriers
        self._view = view
        self._process = process
        self._sequence = sequence
        self._is_checked = is_checked
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = {
            InspectBatch: self._inspect,
            BatchBarrier: self._pass_barrier,
            ConfirmBatch: self._confirm,
            CollectBatch: self._collect,
            AskWatermark: self._report_watermark,
            InspectKeys: self._inspect_one,
            Barrier: self._pass_barrier_of_one,
            Confirm: self._confirm_one,
            Collect: self._collect_one,
        }

    def _report_watermark(self, asked: AskWatermark, reply: OnReply) -> None:
        all_nodes = list(self._watermarks.items()) if asked.includes_all else []
        has_neighbourhoods = self._view().members.has_neighbourhoods
        reply(Watermark(self._watermarks.of(asked.node), has_neighbourhoods, all_nodes))

    def _validate(self, partitions: Sequence[int], keys: int = 0) -> None:
        if max(len(partitions), keys) > KEYS_MAX:
            raise InvalidRequest(f"an inspection is of {KEYS_MAX} keys at most")
        if (last := max(partitions, default=0)) >= self._view().placement.partitions:
            raise InvalidRequest(f"there is no partition {last}")

    def _agrees(self, partition: int, placement_digest: int) -> bool:
        """Return whether this node and the collector agree on the partition's placement."""
        return placement_digest == self._view().placement.digest(partition)

    # --- 1. the inspection ------------------------------------------------------------------------

    def _inspect(self, asked: InspectBatch, reply: OnReply) -> None:
        """Report this node's state of each key, and start to watch the keys."""
        partitions = [each.partition for each in asked.partitions]
        keys = asked.addresses()
        self._validate(partitions, len(keys))
        # The other regions would store a new watermark for this node, and its pending check would
        # mistake that for evidence of a rollback.
        if not self._is_checked():
            raise WrongState("has just started, and has not heard from another region yet")
        view = self._view()
        # A listed node may have records. Unless it was removed, a purge must not skip it just
        # because this node has not heard of its join yet.
        listed_non_members = view.roster.listings.keys() - view.nodes.keys()
        if not all(map(view.members.is_removed, listed_non_members)):
            raise WrongState("has a member in its roster that is missing from its cluster state")
        boot = self._replica.boot
        members = members_digest(view)
        misplaced = {
            each.partition
            for each in asked.partitions
            if not self._agrees(each.partition, each.placement_digest)
        }

        def on_inspected(states: list[KeyState] | StorageError) -> None:
            if isinstance(states, StorageError):
                reply(states)
                return
            reported = [
                _MISPLACED if partition in misplaced else state
                for (partition, _), state in zip(keys, states, strict=True)
            ]
            reply(Inspection(boot, members, self._sequence(), reported, self._process))

        self._inspections.inspect(
            asked.collector,
            asked.watch,
            asked.number,
            keys,
            primary_of={each for each in partitions if view.is_primary(each, view.me)},
            on_inspected=on_inspected,
        )

    # --- 2. the barrier ---------------------------------------------------------------------------

    def _pass_barrier(self, asked: BatchBarrier, reply: OnReply) -> None:
        self._validate(asked.partitions)
        self._barriers.when_batch_passed(asked, reply)

    # --- 3. the confirmation ----------------------------------------------------------------------

    def _confirm(self, asked: ConfirmBatch, reply: OnReply) -> None:
        """Wait for running work, store the retry floor and the watermarks, and then answer."""
        partitions = [partition for partition, _ in asked.partitions]
        self._validate(partitions)
        self._barriers.when_finished(partitions, partial(self._raise_floor, asked, reply))

    def _raise_floor(self, asked: ConfirmBatch, reply: OnReply) -> None:
        """Store the retry floor of strong buckets, and continue with `_store_watermarks`."""

        def on_commit(error: StorageError | None) -> None:
            if error is None:
                self._store_watermarks(asked, reply)
            else:
                reply(error)

        try:
            self._floor.raise_to(asked.retry_floor, on_commit)
        except DynamoError as error:
            reply(error)

    def _store_watermarks(self, asked: ConfirmBatch, reply: OnReply) -> None:
        """Store the participants' watermarks, and then reply with the confirmation."""

        def on_commit(error: StorageError | None) -> None:
            reply(error or self._confirmed(asked))

        # This includes this node's own watermark, which it passes on to new members.
        is_removed = self._view().members.is_removed
        try:
            self._watermarks.advance(asked.sequences, on_commit, is_removed=is_removed)
        except DynamoError as error:
            reply(error)

    def _confirmed(self, asked: ConfirmBatch) -> Confirmed | WrongState:
        """Return the keys that were stored since the inspection, if that is still valid (P5)."""
        for partition, digest in asked.partitions:
            if not self._agrees(partition, digest):
                # Its primaries have changed, so report all its keys as changed.
                self._inspections.note_partition(partition)
        view = self._view()
        changed = self._inspections.changed_since(asked.collector, asked.number)
        is_same = asked.boot == self._replica.boot and asked.members == members_digest(view)
        if changed is None or not is_same:
            return WrongState(RESTARTED)
        safety.assert_may_confirm(view, asked, self._watermarks, self._floor)
        return Confirmed(changed)

    # --- 4. the collection ------------------------------------------------------------------------

    def _collect(self, asked: CollectBatch, reply: OnReply) -> None:
        """Purge or trim the records that are unchanged, and reply with their indices."""
        keys = sum(len(each.rows) for each in asked.partitions)
        self._validate([each.partition for each in asked.partitions], keys)
        if asked.boot != self._replica.boot:
            raise WrongState(RESTARTED)
        collected = []
        first = 0  # The reply numbers the rows of all partitions consecutively.
        for partition, digest, rows in asked.partitions:
            if self._agrees(partition, digest):
                collected += [first + index for index in self._replica.collect(partition, rows)]
            first += len(rows)
        reply(Collected(collected))

    # --- the requests of older releases -----------------------------------------------------------

    def _inspect_one(self, asked: InspectKeys, reply: OnReply) -> None:
        keys = InspectedKeys(asked.partition, asked.placement_digest, asked.keys)
        batch = InspectBatch([keys], asked.collector, watch=asked.partition, number=asked.number)
        self._inspect(batch, reply)

    def _pass_barrier_of_one(self, asked: Barrier, reply: OnReply) -> None:
        self._barriers.when_passed(asked.partition, reply)

    def _confirm_one(self, asked: Confirm, reply: OnReply) -> None:
        """Handle the request of a collector before release 0.5 as a batch of one partition."""
        batch = ConfirmBatch(
            partitions=[(asked.partition, asked.placement_digest)],
            collector=asked.collector,
            number=asked.number,
            boot=asked.boot,
            members=asked.members,
            sequences=asked.sequences,
            retry_floor=asked.retry_floor,
            processes=[],
        )
        self._confirm(batch, reply)

    def _collect_one(self, asked: Collect, reply: OnReply) -> None:
        rows = CollectRows(asked.partition, asked.placement_digest, asked.rows[:KEYS_MAX])
        self._collect(CollectBatch([rows], asked.boot), reply)

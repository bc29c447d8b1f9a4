"""Handles the four rounds of tombstone collection: inspect, barrier, confirm and collect.

`dynamo_py.maintenance.tombstones.collector` sends these requests. Collection cannot proceed if this
node and the collector disagree about the partition's placement or the membership, because one of
them then does not know all the nodes that must be asked.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest, StorageError, WrongState
from dynamo_py.maintenance.tombstones.barrier import Barriers
from dynamo_py.net.links.link import OnReply
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.tombstones.inspections import KEYS_MAX, Inspections
from dynamo_py.replica.tombstones.watermarks import Watermarks
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.strong.floor import RetryFloor
from dynamo_py.wire.peer.tombstones import (
    AskWatermark,
    Barrier,
    Collect,
    Collected,
    Confirm,
    Confirmed,
    Inspection,
    InspectKeys,
    KeyState,
    Watermark,
)

RESTARTED = "restarted, or learned of other members, since its inspection"
"""The error for an inspection that is no longer valid. A failed commit also counts as a restart,
because the inspection may have seen data that was lost with that commit."""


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
        self._sequence = sequence
        self._is_checked = is_checked
        self.handlers: NodeHandlers = {
            AskWatermark: lambda asked, reply: reply(Watermark(watermarks.of(asked.node))),
            Barrier: lambda asked, reply: barriers.when_passed(asked.partition, reply),
            InspectKeys: self._inspect,
            Confirm: self._wait_and_confirm,
            Collect: lambda asked, reply: reply(self._collect(asked)),
        }

    def _inspect(self, asked: InspectKeys, reply: OnReply) -> None:
        if len(asked.keys) > KEYS_MAX:
            raise InvalidRequest(f"an inspection is of {KEYS_MAX} keys at most")
        if not self._is_checked():  # A new watermark would look like evidence of a rollback.
            raise WrongState("has just started, and has not heard from another region yet")
        view = self._view()
        boot, members = self._replica.boot, view.members.digest

        def on_inspected(states: list[KeyState] | StorageError) -> None:
            if isinstance(states, StorageError):
                reply(states)
            else:
                reply(Inspection(boot, members, self._sequence(), states))

        self._inspections.inspect(
            asked.collector,
            asked.number,
            asked.partition,
            asked.keys,
            is_primary=view.is_primary(asked.partition, view.me),
            on_inspected=on_inspected,
        )

    def _wait_and_confirm(self, asked: Confirm, reply: OnReply) -> None:
        self._barriers.when_finished(asked.partition, partial(self._raise_floor, asked, reply))

    def _raise_floor(self, asked: Confirm, reply: OnReply) -> None:
        def on_commit(error: StorageError | None) -> None:
            if error is None:
                self._confirm(asked, reply)
            else:
                reply(error)

        try:
            self._floor.raise_to(asked.retry_floor, on_commit)
        except DynamoError as error:
            reply(error)

    def _confirm(self, asked: Confirm, reply: OnReply) -> None:
        """Store the other members' watermarks, and only then check for changes since inspection."""

        def on_commit(error: StorageError | None) -> None:
            reply(error or self._confirmed(asked))

        view = self._view()
        others = [(node, seen) for node, seen in asked.sequences if node != view.me]
        try:
            self._watermarks.advance(others, on_commit, is_removed=view.members.is_removed)
        except DynamoError as error:
            reply(error)

    def _confirmed(self, asked: Confirm) -> Confirmed | WrongState:
        changed = self._inspections.changed_since(asked.collector, asked.number)
        is_same = (asked.boot, asked.members) == (self._replica.boot, self._view().members.digest)
        if changed is None or not is_same:
            return WrongState(RESTARTED)
        return Confirmed(changed)

    def _collect(self, asked: Collect) -> Collected:
        if asked.boot != self._replica.boot:
            raise WrongState(RESTARTED)
        return Collected(self._replica.collect(asked.partition, asked.rows[:KEYS_MAX]))

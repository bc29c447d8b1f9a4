"""A put, from its dot to its acknowledgement: the coordinator's state machine.

    store     this node issues the write's dot, and puts the record that it makes into its own copy
    send      the record goes to the other primaries; a fallback takes the place of one that is down
    commit    this node's own disk gets it, while theirs do
    count     acknowledgements come in, that of this node's own disk among them
    replace   a replica that is silent for `replica_budget_s` is replaced by the next fallback
    answer    once W places have the record, or it is certain that they will not

(DeCandia et al. 2007, sections 4.5 and 4.6)

The coordinator is a primary of the key or, where none answered, any node: then its copy is a hint
for one of them. It stores first, since only it may issue this dot; nothing is awaited between
reading its copy and storing the new one. It commits last: should it crash before that, the dot is
not issued again, since its actor lives in memory only. What has been reached is counted in
`quorum.PutTally`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import encode_context
from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.config import CoordinatorConfig
from dynamo_py.coordinator.batch import Batch, CoordinatorDependencies, Group, OnOutcome
from dynamo_py.coordinator.replicas.quorum import (
    Needs,
    PutTally,
    because_of,
    missing_nodes,
    needs_of_put,
)
from dynamo_py.coordinator.retries import PlacementChanged
from dynamo_py.coordinator.slow_requests import Timeline
from dynamo_py.errors import DynamoError, QuorumNotMet, StorageError
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.writes import Write, Written
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.wire.client.values import Hinted, Quorum, Stored
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    OtherPlacement,
    ReplicaAcks,
    ReplicaPut,
    ReplicaPuts,
)

REPLICA_BYTES_PER_S = 10 * 1024 * 1024
"""A replica has a second more for so many bytes, before a fallback takes its place."""


class PutRequest(NamedTuple):
    """A client's write to a key in ``partition``."""

    partition: int
    key: bytes
    write: Write
    quorum: Quorum
    answer: OnOutcome


class PutCoordinator:
    """Coordinates the puts that reach one node."""

    def __init__(
        self,
        replica: Replica,
        dependencies: CoordinatorDependencies,
        config: CoordinatorConfig,
        *,
        is_durable: bool,
        is_voting: Callable[[int], bool],
    ) -> None:
        """``is_durable`` says whether what is committed has been synced to the disk.

        ``is_voting`` says whether this node's copy of a partition may vote.
        """
        self._replica = replica
        self._dependencies = dependencies
        self.config = config
        self._is_durable = is_durable
        self._is_voting = is_voting

    def begin(
        self,
        view: ClusterView,
        puts: Iterable[PutRequest],
        *,
        wait_s: float,
        stands_in_for: bytes | None = None,
    ) -> None:
        """Begin ``puts``; each is answered within ``wait_s`` seconds, perhaps before this returns.

        Outcomes are `Stored`, `QuorumNotMet` (the write may still happen), `PlacementChanged` (it
        is to be begun again by the newer view, with the same write id), and what the store and the
        limits refuse with (the write has not happened then). A node that is no primary of the keys
        ``stands_in_for`` one: its own copies are hints for that.
        """
        accepted = self._accepted(view, puts, is_primary=stands_in_for is None)
        if not accepted:
            return
        batch, began_s = (
            Batch(self._dependencies, view, wait_s),
            self._dependencies.clock.monotonic(),
        )
        groups: list[PutGroup] = []

        def on_commit(error: StorageError | None) -> None:
            for group in groups:
                group.on_own_commit(error)

        writes = [(put.partition, put.key, put.write) for put, _, _ in accepted]
        outcomes: Sequence[Written | DynamoError]
        try:
            outcomes = self._replica.write(writes, on_commit, hinted_for=stands_in_for)
        except (DynamoError, MemoryError) as error:
            outcomes = [refusal_of(error)] * len(writes)
        open_: dict[Hashable, PutGroup] = {}
        for (put, route, needs), written in zip(accepted, outcomes, strict=True):
            if isinstance(written, DynamoError):
                put.answer(written)
                continue
            common = (route.replicas, route.fallbacks_up, needs)
            group = open_.get(common)
            if group is None or group.size_bytes >= BATCH_BYTES_MAX:
                timeline = Timeline("put", self._dependencies.clock.monotonic, began_s)
                own_place = route.replicas.index(stands_in_for or view.me)
                group = PutGroup(batch, timeline, route, needs, own_place, self._is_voting)
                open_[common] = group
                groups.append(group)
            group.add(put, route.placement_digest, written)
        for group in groups:
            group.send()
        size_bytes = max((group.size_bytes for group in groups), default=0)
        budget_s = self.config.replica_budget_s + size_bytes / REPLICA_BYTES_PER_S
        batch.send((budget_s, PutGroup.replace_silent))

    def _accepted(
        self, view: ClusterView, puts: Iterable[PutRequest], *, is_primary: bool
    ) -> list[tuple[PutRequest, Route, Needs]]:
        """Those whose quorum can be met, and for which this node is what it is taken for."""
        accepted: list[tuple[PutRequest, Route, Needs]] = []
        for put in puts:
            route = view.route(put.partition)
            primaries = route.primaries
            if is_primary and view.me not in primaries:
                put.answer(PlacementChanged(outcome="not_applied"))
                continue
            try:
                needs = needs_of_put(put.quorum, len(primaries), is_durable=self._is_durable)
            except DynamoError as error:
                put.answer(error)
            else:
                accepted.append((put, route, needs))
        return accepted


class PutGroup(Group):
    """Puts of one batch whose keys have the same replicas, from their dots to their outcome.

    A *place* is the index of a primary: a hint at a fallback fills the place of its target.
    """

    def __init__(
        self,
        batch: Batch,
        timeline: Timeline,
        route: Route,
        needs: Needs,
        own_place: int,
        is_voting: Callable[[int], bool],
    ) -> None:
        """``own_place`` is the one that this node fills."""
        super().__init__(batch, timeline)
        self._primaries = route.replicas
        self._fallbacks = [node for node in route.fallbacks_up if node != self._view.me]
        self._own_place = own_place
        self._is_voting = is_voting
        self._tally = PutTally(self._primaries, needs)
        self._primaries_asked = {self._view.me}
        self._placement_changed = False
        self._is_sent = False
        self._is_committing = True
        """Whether this node's own commit has not ended yet."""
        self._puts: list[ReplicaPut] = []
        self._written: list[Written] = []
        self._are_retried: list[bool] = []
        self.size_bytes = 0
        """Size of the records."""
        self._non_voting: list[int] = []
        """Indices of puts, once for each primary whose copy of the partition may not vote."""

    # --- the steps, in their order ----------------------------------------------------------------

    def add(self, put: PutRequest, placement_digest: int, written: Written) -> None:
        """One more put, which this node has stored; before `send`."""
        partition, key, write, _, answer = put
        self._puts.append(
            ReplicaPut(partition, key, placement_digest, written.encoded, base=written.base)
        )
        self._are_retried.append(write.retried)
        self._written.append(written)
        self.keys.append(key)
        self.answers.append(answer)
        self.size_bytes += len(written.encoded)

    def send(self) -> None:
        """Send the records to the other replicas."""
        self._tally.asked(self._own_place, self._view.me)
        self.timeline.mark("minted", self._view.me)
        for place, primary in enumerate(self._primaries):
            if place == self._own_place:
                continue
            if self._view.is_up(primary) or not self._ask_fallback(place):
                self._ask(place, primary)
        self._ask_lacking_primaries()
        self._is_sent = True
        self._decide_if_settled()

    def on_own_commit(self, error: StorageError | None) -> None:
        """The records are on this node's own disk, or failed to get there."""
        self._is_committing = False
        is_voting = self._is_voting
        non_voting = [at for at, put in enumerate(self._puts) if not is_voting(put.partition)]
        self._on_reply(self._own_place, self._view.me, error or ReplicaAcks(True, non_voting))

    def _on_reply(self, place: int, node: bytes, reply: Message | DynamoError) -> None:
        if isinstance(reply, ReplicaAcks):
            self._tally.acked(place, node)
            self.timeline.mark("stored", node)
            if node == self._primaries[place]:
                self._non_voting += reply.non_voting
        else:
            self._tally.failed(place, node)
            self.timeline.mark("failed", node)
            if isinstance(reply, OtherPlacement):
                self._placement_changed = True
            elif not self.is_decided:
                if place in self._tally.silent_places():
                    self._ask_fallback(place)
                if self._is_sent:
                    self._ask_lacking_primaries()
        self._decide_if_settled()

    def replace_silent(self) -> None:
        """Ask a fallback for each place that nobody has filled yet."""
        for place in self._tally.silent_places():
            self._ask_fallback(place)

    def _decide_if_settled(self) -> None:
        """Decide once waiting longer changes nothing.

        A quorum that cannot be met any more still waits for this node's own commit, so that the
        error names every node that has the write.
        """
        if self._is_sent and (
            self._tally.is_met
            or self._placement_changed
            or (not self._is_committing and self._tally.is_hopeless)
        ):
            self.decide()

    def outcomes(self) -> list[Message | DynamoError]:
        """The acknowledgement or the error of each put, in the order in which they were added."""
        name_of = self._view.name_of
        tally = self._tally
        acked = [name_of(node) for node in tally.holders()]
        if tally.is_met:
            hinted = [Hinted(name_of(holder), name_of(target)) for holder, target in tally.hinted()]
            return [
                Stored(
                    encode_context(written.context),
                    acked,
                    hinted,
                    tally.is_degraded(self._non_voting.count(at)),
                    written.record.writes(),
                    tally.primaries,
                    written.amount,
                    self._are_retried[at],
                )
                for at, written in enumerate(self._written)
            ]
        if self._placement_changed:
            return [PlacementChanged() for _ in self._puts]
        down = missing_nodes(self._view, self._puts[0].partition, tally.needs)
        return [
            QuorumNotMet(
                f"{tally.shortfall} have taken the write{because_of(down)};"
                " it may still happen: read the key before you write again",
                required=tally.needs.answers,
                acked=tuple(acked),
                down=down,
            )
            for _ in self._puts
        ]

    # --- whom to ask ------------------------------------------------------------------------------

    def _ask(self, place: int, node: bytes) -> None:
        """Send the records to ``node``: to the primary of ``place``, or as hints for it."""
        primary, puts = self._primaries[place], self._puts
        if node == primary:
            self._primaries_asked.add(node)
        else:
            puts = [replace(put, hinted_for=primary) for put in puts]
        self._tally.asked(place, node)
        self._batch.ask(node, ReplicaPuts(puts), partial(self._on_reply, place, node))

    def _ask_fallback(self, place: int) -> bool:
        """Ask the next fallback to fill ``place``; False if none is left."""
        if not self._fallbacks:
            return False
        self._ask(place, self._fallbacks.pop(0))
        return True

    def _ask_lacking_primaries(self) -> None:
        """For PW, which no hint satisfies, ask primaries that are believed down as well."""
        for place, primary in enumerate(self._primaries):
            if self._tally.lacks_primaries and primary not in self._primaries_asked:
                self._ask(place, primary)

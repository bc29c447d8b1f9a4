"""The coordinator's state machine for a put, from issuing its dot to acknowledging it.

    store     issue the write's dot, and put the resulting record into this node's replica
    send      send the record to the other primaries; a fallback stands in for each that is down
    forward   pass the record to the other regions, which only w="everywhere" waits for
    commit    write the record to this node's disk, while the other nodes write it to theirs
    count     count the acknowledgements, including the one from this node's own disk
    replace   if a replica is silent for `replica_budget_s`, send the record to the next fallback
    answer    reply when W replicas have the record, or when it is certain that they will not

(DeCandia et al. 2007, sections 4.5 and 4.6)

The coordinator is normally a primary of the key. If no primary answered, it can be another
neighbour, which stores the record as a hint for one of the primaries. The only node of a cluster
just stores, commits and answers (`SolePuts`).

The coordinator stores the record first, because only it may issue this dot. It awaits nothing
between reading the old record and storing the new record. It is safe for it to commit after
sending: if it crashes before the commit, the dot is still never issued again, because the dot's
actor exists only in memory. `quorum.PutTally` counts the acknowledgements, and `ReplicaMachines`
chooses the fallbacks so that two counted copies do not share a machine.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from dynamo_py.causality import encode_context
from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.config import CoordinatorConfig
from dynamo_py.errors import DynamoError, QuorumNotMet, StorageError, only_replica_damaged
from dynamo_py.requests.coordinator.batch import Batch, CoordinatorDependencies, Group, OnOutcomes
from dynamo_py.requests.coordinator.other_regions import OtherRegions
from dynamo_py.requests.coordinator.replicas.backlogs import Backlogs
from dynamo_py.requests.coordinator.replicas.quorum import (
    Needs,
    PutTally,
    because_of,
    missing_nodes,
    needs_of_put,
    shortfall,
)
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.requests.coordinator.slow_requests import Timeline
from dynamo_py.runtime.loop.timers import Timer
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.storage.engine import DamagedStore
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.writes import Write, Written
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
"""A replica gets one extra second for this many bytes of records, before a fallback replaces it."""
REGIONS_SHARE = 0.8
"""Fraction of a put's time that other regions get, so that the error can still reach the client."""


class PutRequest(msgspec.Struct, frozen=True, gc=False):
    """A client's write to one key."""

    number: int
    """The number under which the put's outcome is reported."""
    partition: int
    key: bytes
    write: Write
    quorum: Quorum
    ttl_ms: int = 0
    """The TTL from which the write's expiry time was derived, if any."""


_Accepted = tuple[PutRequest, Route, Needs]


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
        """``is_durable`` is true if a commit includes syncing to disk.

        ``is_voting`` returns whether this node's replica of a partition is in sync.
        """
        self._replica = replica
        self._dependencies = dependencies
        self.config = config
        self._is_durable = is_durable
        self._is_voting = is_voting
        self.backlogs = Backlogs()

    def begin(
        self,
        view: ClusterView,
        puts: Iterable[PutRequest],
        answer: OnOutcomes,
        *,
        wait_s: float,
        stands_in_for: bytes | None = None,
    ) -> None:
        """Start ``puts``. Each is answered within ``wait_s`` seconds, possibly during this call.

        - `Stored` means success. After `QuorumNotMet`, the write may still be applied.
        - After `PlacementChanged`, restart the put with the newer view and the same write id.
        - After an error from the store or from a limit, the write has not been applied.

        A node that is not a primary of the keys passes the primary that it ``stands_in_for``, and
        stores its records as hints for that primary.
        """
        accepted = self._accepted(view, puts, answer, is_primary=stands_in_for is None)
        if not accepted:
            return
        if view.is_single_node and not view.remote:
            sole = SolePuts(self._dependencies, view, self._is_voting, answer)
            sole.wait(accepted, self._store(accepted, sole.on_commit, None, is_sent=False), wait_s)
            return
        batch = Batch(self._dependencies, view, wait_s)
        groups: list[PutGroup] = []

        def on_commit(error: StorageError | None) -> None:
            for group in groups:
                group.on_own_commit(error)

        outcomes = self._store(accepted, on_commit, stands_in_for, is_sent=True)
        filling: dict[Hashable, PutGroup] = {}  # The groups to which further puts are added.
        for (put, route, needs), written in zip(accepted, outcomes, strict=True):
            if isinstance(written, DynamoError):
                answer([put.number], [written])
                continue
            group_key = (route.replicas, route.fallbacks_up, needs)
            group = filling.get(group_key)
            if group is None or group.size_bytes >= BATCH_BYTES_MAX:
                timeline = Timeline("put", batch.monotonic, batch.began_s)
                # This node stores the record for itself, or for the primary that it stands in for.
                own_slot = route.replicas.index(stands_in_for or view.me)
                group = PutGroup(
                    batch, timeline, route, needs, own_slot, self._is_voting, self.backlogs, answer
                )
                filling[group_key] = group
                groups.append(group)
            group.add(put, route.placement_digest, written)
        for group in groups:
            group.send(self._dependencies.regions)
        size_bytes = max((group.size_bytes for group in groups), default=0)
        # A primary that is silent for this long is replaced by a fallback.
        budget_s = self.config.replica_budget_s + size_bytes / REPLICA_BYTES_PER_S
        batch.send((budget_s, partial(PutGroup.replace_silent, budget_s=budget_s)))

    def _store(
        self,
        accepted: Sequence[_Accepted],
        on_commit: OnCommit,
        hinted_for: bytes | None,
        *,
        is_sent: bool,
    ) -> Sequence[Written | DynamoError]:
        writes = [(put.partition, put.key, put.write) for put, _, _ in accepted]
        try:
            return self._replica.write(
                writes, on_commit, hinted_for=hinted_for, returns_records=is_sent
            )
        except (DynamoError, MemoryError) as error:
            return [refusal_of(error)] * len(writes)

    def _accepted(
        self, view: ClusterView, puts: Iterable[PutRequest], answer: OnOutcomes, *, is_primary: bool
    ) -> list[_Accepted]:
        """Return the puts that can start, and answer the others with an error.

        A put cannot start if its quorum is invalid, or if this node is expected to be its primary
        but is not, or is not admitted to its partition.
        """
        accepted: list[_Accepted] = []
        gate = self._replica.gate
        for put in puts:
            route = view.route(put.partition)
            primaries = route.primaries
            is_misplaced = is_primary and view.me not in primaries
            if is_misplaced or (gate.is_active and not gate.admits(put.partition)):
                answer([put.number], [PlacementChanged(outcome="not_applied")])
                continue
            try:
                needs = needs_of_put(
                    put.quorum,
                    len(primaries),
                    view.quorum_max,
                    is_durable=self._is_durable,
                )
            except DynamoError as error:
                answer([put.number], [error])
            else:
                accepted.append((put, route, needs))
        return accepted


class PutGroup(Group):
    """Replicates the puts of one batch whose keys have the same replicas, and answers them.

    Each primary has a *slot*, which is its index in the list of primaries. A slot is filled when
    its primary stores the record, or when a fallback stores a hint for that primary.
    """

    def __init__(
        self,
        batch: Batch,
        timeline: Timeline,
        route: Route,
        needs: Needs,
        own_slot: int,
        is_voting: Callable[[int], bool],
        backlogs: Backlogs,
        answer: OnOutcomes,
    ) -> None:
        """``own_slot`` is the index of the primary that this node is, or stands in for."""
        super().__init__(batch, timeline)
        self._primaries = route.replicas
        self._route = route
        self._stand_ins = {self._view.me: self._primaries[own_slot]}
        """This node and each fallback that was asked, with the primary for which it counts."""
        self._own_slot = own_slot
        self._backlogs = backlogs
        self._is_voting = is_voting
        self._answer = answer
        self._tally = PutTally(self._primaries, needs, route.machines)
        self._primaries_asked = {self._view.me}
        self._placement_changed = False
        self._is_sent = False
        self._is_overdue = False
        """Whether the replicas have had their time, so that a degraded result is acceptable."""
        self._regions: dict[str, bool] = {}
        """The regions whose majority is still required, each with whether it has failed."""
        self._is_committing = True
        """Whether this node's own commit is still running."""
        self._commit_error: StorageError | None = None
        self._puts: list[ReplicaPut] = []
        self._written: list[Written] = []
        self._numbers: list[int] = []
        self._writes: list[Write] = []
        self._has_no_siblings = True
        """Whether all other nodes that have stored the records have reported no siblings."""
        self.size_bytes = 0
        """Total size of the records."""
        self._non_voting: list[bytes] = []
        """The key of each record, once for every acknowledging primary that is not in sync."""

    # --- the steps, in their order ----------------------------------------------------------------

    def add(self, put: PutRequest, placement_digest: int, written: Written) -> None:
        """Add a put that this node has stored. Call this before `send`."""
        key, record = put.key, written.encoded
        self._puts.append(
            ReplicaPut(put.partition, key, placement_digest, record, None, written.base)
        )
        self._numbers.append(put.number)
        self._writes.append(put.write)
        self._written.append(written)
        self.keys.append(key)
        self.size_bytes += len(record)

    def send(self, regions: OtherRegions) -> None:
        """Send the records to the other replicas."""
        if len(self.keys) > 1 and len(set(self.keys)) < len(self.keys):
            self._puts = _last_of_each_key(self._puts)
        self._tally.asked(self._own_slot, self._view.me)
        # "Minted" means that this node has issued the dots of the writes.
        self.timeline.mark("minted", self._view.me)
        for slot, primary in enumerate(self._primaries):
            if slot == self._own_slot:
                continue
            is_replaced = not self._view.is_up(primary) and self._ask_fallback(slot)
            if not is_replaced:  # Without a fallback, even a primary that seems down is asked.
                self._ask(slot, primary)
        if self._tally.needs.primaries:
            self._ask_primaries_for_pw()
        if self._view.remote:
            self._forward(regions)
        self._is_sent = True
        self._decide_if_settled()

    def _forward(self, regions: OtherRegions) -> None:
        """Pass the records to the other regions. With ``w="everywhere"``, ask for confirmation."""
        if self._tally.needs.is_everywhere:
            self._regions = dict.fromkeys(self._view.remote, False)
            wait_s = REGIONS_SHARE * self._batch.wait_s
            regions.send_and_confirm(self._puts, self._on_region, wait_s=wait_s)
        else:
            regions.send(self._puts)

    def _on_region(self, region: str, is_stored: bool) -> None:
        if is_stored:
            self._regions.pop(region, None)
        elif region in self._regions:
            self._regions[region] = True
        self._decide_if_settled()

    def on_own_commit(self, error: StorageError | None) -> None:
        """Count this node's own commit of the records, which has succeeded or failed."""
        self._is_committing, self._commit_error = False, error
        is_voting = self._is_voting
        non_voting = [at for at, put in enumerate(self._puts) if not is_voting(put.partition)]
        # Treat the commit like another replica's reply, which lists the puts that are not in sync.
        # `outcomes` checks this node's own records for siblings.
        self._on_reply(self._own_slot, self._view.me, error or ReplicaAcks(True, non_voting, True))

    def _on_reply(self, slot: int, node: bytes, reply: Message | DynamoError) -> None:
        """Count the reply of ``node`` for ``slot``. If it has failed, ask another node instead."""
        if isinstance(reply, ReplicaAcks):
            self.timeline.mark("stored", node)
            self._backlogs[node] = self._batch.began_s, self._batch.monotonic()
            if self.is_decided:
                return
            self._tally.acked(slot, node)
            self._has_no_siblings &= reply.has_no_siblings
            if reply.non_voting and node == self._primaries[slot]:
                # The primary reports the puts for whose partition it is not in sync.
                listed = set(reply.non_voting)
                self._non_voting += [put.key for at, put in enumerate(self._puts) if at in listed]
        else:
            self._tally.failed(slot, node)
            self.timeline.mark("failed", node)
            if isinstance(reply, OtherPlacement):
                self._placement_changed = True
            elif not self.is_decided:
                if slot in self._tally.unfilled_slots():
                    self._ask_fallback(slot)
                # While `send` is still running, leave this to its own call.
                if self._is_sent:
                    self._ask_primaries_for_pw()
        self._decide_if_settled()

    def replace_silent(self, budget_s: float, slots: Container[int] | None = None) -> None:
        """Send the records to a fallback for each silent primary, of all or only of ``slots``.

        A primary that is working through a backlog is checked again after ``budget_s`` seconds.
        """
        self._is_overdue = True
        self._decide_if_settled()  # The puts may have been waiting only for a second machine.
        if self.is_decided:
            return
        batch, late = self._batch, []
        since_s = batch.monotonic() - budget_s
        for slot in self._tally.unfilled_slots():
            if slots is not None and slot not in slots:
                continue
            asked = [node for node, its in self._stand_ins.items() if its == self._primaries[slot]]
            node = asked[-1] if asked else self._primaries[slot]
            if self._backlogs.is_advancing(node, batch.began_s, since_s):
                late.append(slot)
            else:
                self._ask_fallback(slot)
        if late:
            batch.postpone(self, budget_s, partial(self.replace_silent, budget_s, late))

    def _decide_if_settled(self) -> None:
        """Answer the puts if waiting longer cannot change the result.

        If the quorum can no longer be met, this still waits for this node's own commit, so that the
        error names every node that has the write.
        """
        if not self._is_sent:
            return
        if self._tally.is_met:
            # `_regions` has True for each region that has failed, and False for each that may still
            # confirm. A region that has confirmed is removed.
            is_settled = all(self._regions.values())
            if self._tally.lacks_second_machine and not self._is_overdue:
                is_settled &= not self._tally.awaits_any(self._view.up)
        elif self._placement_changed:
            is_settled = True
        else:
            is_settled = not self._is_committing and self._tally.is_hopeless
        if is_settled:
            self.decide()

    def outcomes(self) -> list[Message | DynamoError]:
        """Return the acknowledgement or the error of each put, in the order they were added."""
        name_of = self._view.name_of
        tally = self._tally
        acked = [name_of(node) for node in tally.holders()]
        # With w="everywhere", any region that is still listed has not confirmed the records.
        if self._regions and tally.is_met:
            return [self._regions_missing(acked) for _ in self.keys]
        if tally.is_met:
            hinted = [Hinted(name_of(holder), name_of(target)) for holder, target in tally.hinted()]
            # A put is degraded if fewer than W primaries that are in sync have stored it.
            # `non_voting` lists a put once for each primary that has stored it while out of sync.
            non_voting, is_degraded = self._non_voting, tally.is_degraded()
            keys, writes, is_sole = self.keys, self._writes, self._has_no_siblings
            is_substitute = self._route.primaries[0] != self._view.me
            return [
                Stored(
                    encode_context(written.context),
                    acked,
                    hinted,
                    tally.is_degraded(non_voting.count(keys[at])) if non_voting else is_degraded,
                    written.record.writes(),
                    tally.primaries,
                    written.amount,
                    writes[at].retried,
                    writes[at].is_overwrite and is_sole and len(written.record.siblings) == 1,
                    is_substitute and writes[at].if_unchanged,
                )
                for at, written in enumerate(self._written)
            ]
        if self._placement_changed:
            return [PlacementChanged() for _ in self.keys]
        partition = self._puts[0].partition
        if isinstance(self._commit_error, DamagedStore) and self._view.has_one_replica(partition):
            return [only_replica_damaged("this key", outcome="unknown") for _ in self.keys]
        down = missing_nodes(self._view, partition, tally.needs)
        return [_not_met(tally.shortfall, tally.needs, acked, down) for _ in self.keys]

    def _regions_missing(self, acked: list[str]) -> QuorumNotMet:
        """Return the error for a ``w="everywhere"`` put that some region has not confirmed."""
        view = self._view
        names = ", ".join(view.regions[region].name for region in self._regions)
        nodes = [seen for seen in view.nodes.values() if seen.region in self._regions]
        return QuorumNotMet(
            f'w="everywhere": no majority in region {names} has confirmed the write; it is stored'
            f" in {view.regions[view.region].name}, and will reach the other regions later",
            required=self._tally.needs.answers,
            acked=tuple(acked),
            down=tuple(sorted(seen.name for seen in nodes if not view.is_up(seen.node))),
        )

    def deliver(self, outcomes: Sequence[Message | DynamoError]) -> None:
        """See `Group.deliver`."""
        self._answer(self._numbers, outcomes)

    # --- asking replicas --------------------------------------------------------------------------

    def _ask(self, slot: int, node: bytes) -> None:
        """Send the records to ``node``, as hints unless it is the primary of ``slot``."""
        primary, puts = self._primaries[slot], self._puts
        if node == primary:
            self._primaries_asked.add(node)
        else:
            puts = [replace(put, hinted_for=primary) for put in puts]
        self._tally.asked(slot, node)
        self._batch.ask(node, ReplicaPuts(puts), partial(self._on_reply, slot, node))

    def _ask_fallback(self, slot: int) -> bool:
        """Ask the next fallback to fill ``slot``. Return False if none is left that would count."""
        route, primary = self._route, self._primaries[slot]
        fallback = route.machines.next_stand_in(route.fallbacks_up, primary, self._stand_ins)
        if fallback is None:
            return False
        self._stand_ins[fallback] = primary
        self._ask(slot, fallback)
        return True

    def _ask_primaries_for_pw(self) -> None:
        """Also ask primaries that are believed down if PW needs them. Hints do not count for PW."""
        for slot, primary in enumerate(self._primaries):
            if self._tally.lacks_primaries and primary not in self._primaries_asked:
                self._ask(slot, primary)


class SolePuts:
    """Answers the puts of one batch on a cluster's only node, whose commit is the whole quorum."""

    def __init__(
        self,
        dependencies: CoordinatorDependencies,
        view: ClusterView,
        is_voting: Callable[[int], bool],
        answer: OnOutcomes,
    ) -> None:
        self._dependencies = dependencies
        self._view = view
        self._is_voting = is_voting
        self._answer = answer
        self._timeline = Timeline("put", dependencies.clock.monotonic)
        self._unanswered: list[tuple[PutRequest, Needs, Written]] = []
        self._timer: Timer | None = None

    def wait(
        self, puts: Sequence[_Accepted], outcomes: Sequence[Written | DynamoError], wait_s: float
    ) -> None:
        """Answer the rejected puts now, and the others after their commit or after ``wait_s``."""
        for (put, _, needs), written in zip(puts, outcomes, strict=True):
            if isinstance(written, DynamoError):
                self._answer([put.number], [written])
            else:
                self._unanswered.append((put, needs, written))
        if self._unanswered:
            self._timeline.mark("minted", self._view.me)
            self._timer = self._dependencies.timers.set(wait_s, self._fail)

    def on_commit(self, error: StorageError | None) -> None:
        """Answer the puts, unless they have timed out."""
        if self._timer is None:
            return
        self._timeline.mark("stored" if error is None else "failed", self._view.me)
        if error is not None:
            self._fail(error)
            return
        acked = [self._view.name_of(self._view.me)]
        replies = [
            Stored(
                encode_context(written.context),
                acked,
                hinted=[],
                degraded=not self._is_voting(put.partition),
                siblings=(writes := written.dropped_writes or written.record.writes()),
                primaries=1,
                amount=written.amount,
                is_retried=put.write.retried,
                has_replaced_all=put.write.is_overwrite and writes == 1,
            )
            for put, _, written in self._unanswered
        ]
        self._finish(replies)

    def _fail(self, error: StorageError | None = None) -> None:
        """Answer the puts after a failed commit or, without ``error``, after the timeout."""
        errors = [
            only_replica_damaged("this key", outcome="unknown")
            if isinstance(error, DamagedStore)
            else _not_met(shortfall(needs, 0, 0), needs, (), ())
            for _, needs, _ in self._unanswered
        ]
        self._finish(errors)

    def _finish(self, outcomes: Sequence[Message | DynamoError]) -> None:
        assert self._timer is not None, "puts are answered once"
        self._timer.cancel()
        self._timer = None
        self._timeline.mark("answered")
        self._dependencies.slow.record([put.key for put, _, _ in self._unanswered], self._timeline)
        self._answer([put.number for put, _, _ in self._unanswered], outcomes)


def _not_met(
    replicas: str, needs: Needs, acked: Sequence[str], down: tuple[str, ...]
) -> QuorumNotMet:
    """Return the error for a put that too few nodes have stored. ``replicas`` is a `shortfall`."""
    return QuorumNotMet(
        f"{replicas} have taken the write{because_of(down)};"
        " it may still happen: read the key before you write again",
        required=needs.answers,
        acked=tuple(acked),
        down=down,
    )


def _last_of_each_key(puts: Iterable[ReplicaPut]) -> list[ReplicaPut]:
    """Return each key's last record, which includes the earlier ones, with the first ``base``."""
    last: dict[bytes, ReplicaPut] = {}
    for put in puts:
        last[put.key] = replace(put, base=last[put.key].base) if put.key in last else put
    return list(last.values())

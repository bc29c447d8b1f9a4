"""The coordinator's state machine for a get, from the first request to the reply.

    ask       ask R - 1 other primaries, then read this node's replica; slow nodes are asked last
    hedge     if a replica takes longer than usual, also ask the next primary
    follow    after a longer wait, ask all remaining primaries, and later the fallbacks if a
              primary is silent, and not just late (see `backlogs`)
    merge     merge the records of all nodes that answered
    repair    in the background, send the merged record to each primary that was out of date

(DeCandia et al. 2007, section 4.5)

Any node can coordinate a get, because a get issues no dot. A replica that is not in sync also
answers, and so does a fallback with a hint, but they do not count towards R. If the get needs their
answers, its result is *degraded*. A fallback on the machine of a primary cannot replace that
primary even then, so three machines answer like three nodes. `quorum.GetTally` counts the answers,
and `hedging` tracks which nodes are slow.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from functools import partial

import msgspec

from dynamo_py.causality import decode_record, encode_record, merge_all
from dynamo_py.causality.bare_records import bare_record, may_lack_values
from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.config import CoordinatorConfig
from dynamo_py.errors import Damaged, DynamoError, ProtocolError, QuorumNotMet, without_frames
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.batch import (
    Batch,
    CoordinatorDependencies,
    Group,
    OnOutcome,
    OnOutcomes,
)
from dynamo_py.requests.coordinator.replicas.hedging import Hedging
from dynamo_py.requests.coordinator.replicas.quorum import (
    GetTally,
    Needs,
    because_of,
    missing_nodes,
    needs_of_get,
    shortfall,
)
from dynamo_py.requests.coordinator.retries import PlacementChanged, RetryAlone
from dynamo_py.requests.coordinator.slow_requests import Timeline
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.storage.replica.replica import all_replicas_damaged
from dynamo_py.wire.client.values import Fetched, Quorum
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import (
    OtherPlacement,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecord,
    ReplicaRecords,
)

REPAIR_S = 5.0
"""Timeout for a record that read repair sends. No request waits for the reply."""

OwnCopies = Callable[[Sequence[ReplicaGet]], ReplicaRecords]
"""A function that reads this node's own replicas, and returns the same reply as a remote
replica."""


class GetRequest(msgspec.Struct, frozen=True, gc=False):
    """A client's get of one key."""

    number: int
    """The number under which the get's outcome is reported."""
    partition: int
    key: bytes
    quorum: Quorum
    bare: bool = False
    """See `Get.bare`."""


class GetCoordinator:
    """Coordinates the gets that reach one node."""

    def __init__(
        self,
        own_copies: OwnCopies,
        dependencies: CoordinatorDependencies,
        config: CoordinatorConfig,
    ) -> None:
        self._own_copies = own_copies
        self._dependencies = dependencies
        self.config = config
        self.hedging = Hedging(config.hedge_s)
        self._repairing: set[tuple[bytes, bytes]] = set()
        """The node and the key of each read repair in flight."""

    def begin(
        self,
        view: ClusterView,
        gets: Iterable[GetRequest],
        answer: OnOutcomes,
        *,
        wait_s: float,
        repairs: bool = True,
    ) -> None:
        """Start ``gets``. Each is answered within ``wait_s`` seconds, possibly during this call.

        The outcome is `Fetched`, `QuorumNotMet` or a
        `dynamo_py.requests.coordinator.retries.Retry`. ``repairs`` enables read repair.
        """
        batch = Batch(self._dependencies, view, wait_s)
        repairing = self._repairing if repairs else None
        groups: dict[Hashable, GetGroup] = {}
        """The groups, by the replicas, fallbacks and quorum that their gets share."""
        for get in gets:
            route = view.route(get.partition)
            group_key = (route.replicas, route.fallbacks_up, get.quorum)
            group = groups.get(group_key)
            if group is None:
                try:
                    needs = needs_of_get(get.quorum, len(route.primaries), view.quorum_max)
                except DynamoError as error:
                    answer([get.number], [error])
                    continue
                clock = self._dependencies.clock
                group = GetGroup(
                    batch, clock, route, needs, self._own_copies, self.hedging, answer, repairing
                )
                groups[group_key] = group
            group.add(get, route.placement_digest)
        # The batch has one timer, so its steps use the longest waits that any group asks for.
        hedge_s = follow_s = 0.0
        for group in groups.values():
            group.start()
            its_hedge_s, its_follow_s = group.hedge_waits_s()
            hedge_s, follow_s = max(hedge_s, its_hedge_s), max(follow_s, its_follow_s)
        # `budget_s` is how long the primaries get before their fallbacks are asked.
        budget_s = self.config.replica_budget_s
        steps = (hedge_s, GetGroup.hedge), (follow_s, GetGroup.ask_remaining_primaries)
        batch.send(
            *[step for step in steps if step[0] < budget_s],
            (budget_s, partial(GetGroup.replace_silent, budget_s=budget_s)),
        )

    def begin_at(
        self, view: ClusterView, get: GetRequest, node: bytes, answer: OnOutcome, *, wait_s: float
    ) -> None:
        """Read the key from ``node`` alone, and answer with that node's record or its error."""

        def on_reply(reply: Message | DynamoError) -> None:
            name = view.name_of(node)
            match reply:
                case ReplicaRecords(records=[None]):
                    answer(Damaged(f"the copy of {name} is damaged"))
                case ReplicaRecords(records=[ReplicaRecord() as found]):
                    now_ms, is_degraded = self._dependencies.clock.wall_ms(), not found.complete
                    answer(Fetched(found.record, now_ms, [name], is_degraded, 0))
                case DynamoError():
                    answer(reply)
                case _:
                    answer(ProtocolError(f"a get was answered by a {type(reply).__name__}"))

        # The placement digest 0 skips the placement check, so the node need not be a primary.
        message = ReplicaGets([ReplicaGet(get.partition, get.key, 0)])
        self._dependencies.peers.ask(view, node, message, wait_s=wait_s, on_reply=on_reply)


class GetGroup(Group):
    """Runs the gets of one batch whose keys have the same replicas.

    Each replica is asked for all keys in one message. Its reply counts towards R if it is in sync
    for every one of these keys. The first key's preference list decides which replicas are asked
    first. That key is arbitrary, so the load is still spread evenly.
    """

    def __init__(
        self,
        batch: Batch,
        clock: Clock,
        route: Route,
        needs: Needs,
        own_copies: OwnCopies,
        hedging: Hedging,
        answer: OnOutcomes,
        repairing: set[tuple[bytes, bytes]] | None,
    ) -> None:
        """``repairing`` is `GetCoordinator._repairing`, or None for no read repair."""
        super().__init__(batch, Timeline("get", clock.monotonic))
        self._repairing = repairing
        self._asked_s = batch.began_s
        """The time of the latest request to another node."""
        self._answer = answer
        self._numbers: list[int] = []
        self._own_copies = own_copies
        self._hedging = hedging
        self._monotonic = clock.monotonic
        self._wall_ms = clock.wall_ms
        self._primaries = route.primaries
        self._usual_order = route.nearest_first
        self._needs = needs
        self._tally = GetTally(route.machines, needs)
        self._order = hedging.order(
            self._view, route, self._tally.primaries_to_ask, clock.monotonic()
        )
        self._to_ask = list(self._order)
        self._route = route
        self._fallbacks: list[bytes] | None = None
        """The fallbacks that are still to be asked, or None until `ask_fallbacks` chooses them."""
        self._gets: list[ReplicaGet] = []
        self._records: dict[bytes, Sequence[ReplicaRecord | None]] = {}
        """Each node's records, in the order of `_gets`. None marks a damaged record."""
        self._answered_count = 0
        """Number of gets, counted from the first, that are covered by every reply so far."""
        self._is_damaged = False
        """Whether any node has reported a damaged record."""
        self._placement_changed = False

    # --- the steps, in their order ----------------------------------------------------------------

    def add(self, get: GetRequest, placement_digest: int) -> None:
        """Add a key to read. Call this before `start`."""
        self._gets.append(ReplicaGet(get.partition, get.key, placement_digest, 0, get.bare))
        self.keys.append(get.key)
        self._numbers.append(get.number)

    def start(self) -> None:
        """Ask just enough primaries to meet the quorum."""
        self._answered_count = len(self._gets)
        self._ask_for_quorum()
        # `Hedging.order` returns another object only if it has moved a slow primary to the end.
        if self._order is not self._usual_order:
            self._probe_slow()
        self._decide_if_settled()

    def hedge_waits_s(self) -> tuple[float, float]:
        """Return the seconds to wait before `hedge`, and before `ask_remaining_primaries`."""
        asked_count = len(self._order) - len(self._to_ask)
        return self._hedging.waits_s(self._order[:asked_count])

    def hedge(self) -> None:
        """Ask one more primary, if the budget for such extra requests allows it."""
        if not self._to_ask:
            return
        node, now = self._to_ask[0], self._monotonic()
        if self._hedging.may_hedge(self._view, self._usual_order, node, now):
            self.timeline.mark("asked too", node)
            self._ask(self._to_ask.pop(0))
            self._decide_if_settled()

    def ask_remaining_primaries(self) -> None:
        """Ask all remaining primaries, because a primary that was asked may never answer."""
        while self._to_ask:
            self._hedging.count_followed()
            self._ask(self._to_ask.pop(0))
        self._decide_if_settled()

    def replace_silent(self, budget_s: float) -> None:
        """Ask all other nodes, unless each awaited node is working through a backlog."""
        batch, is_advancing = self._batch, self._hedging.backlogs.is_advancing
        since_s, asked_s = self._monotonic() - budget_s, self._asked_s
        if all(is_advancing(node, asked_s, since_s) for node in self._tally.awaited):
            batch.postpone(self, budget_s, partial(self.replace_silent, budget_s))
            return
        self.ask_remaining_primaries()
        if not self.is_decided:
            self.ask_fallbacks()

    def ask_fallbacks(self) -> None:
        """Ask the fallbacks, because too few primaries have answered.

        From now on, the get does not wait for a silent primary if it already has enough answers.
        """
        self._tally.stop_waiting_for_silent()
        if self._fallbacks is None:
            self._fallbacks = self._choose_fallbacks()
        # Remove the fallbacks from the list one at a time. A request can fail during `_ask`, and an
        # empty list would then make `_decide_if_settled` give up before the others are asked.
        while self._fallbacks:
            self._ask(self._fallbacks.pop(0))
        self._decide_if_settled()

    def _choose_fallbacks(self) -> list[bytes]:
        """Return one fallback for each primary. The primaries without an answer choose first."""
        route, chosen = self._route, dict[bytes, bytes]()
        # The answers of other machines count, so those go first. A sister may still have a hint.
        fallbacks = [*route.machines.without_sisters(route.fallbacks_up), *route.fallbacks_up]
        for primary in sorted(route.replicas, key=self._records.__contains__):
            if fallback := route.machines.next_stand_in(fallbacks, primary, chosen):
                chosen[fallback] = primary
        return list(chosen)

    def outcomes(self) -> list[Fetched | DynamoError]:
        """Return the merged record or the error of each get, in the order they were added."""
        tally = self._tally
        # `is_met` counts only primaries that are in sync. `is_enough` counts any node, and allows a
        # degraded result.
        if not tally.is_met and self._placement_changed:
            return [PlacementChanged(outcome="not_applied") for _ in self._gets]
        if not tally.is_enough:
            # A node counts as having answered only if at least one of its records is undamaged.
            undamaged = [node for node, records in self._records.items() if any(records)]
            return [self._not_met(undamaged, at) for at in range(len(self._gets))]
        now_ms, answered = self._wall_ms(), range(self._answered_count)
        # The keys that did not fit into one reply are retried individually.
        left_out = self._gets[self._answered_count :]
        unanswered = [RetryAlone(outcome="not_applied") for _ in left_out]
        nodes = self._records.keys()
        if self._is_damaged or not tally.is_met or self._has_pending_hints(nodes):
            return [*(self._fetched_singly(at, now_ms) for at in answered), *unanswered]
        names = [self._view.name_of(node) for node in nodes]  # The usual case.
        primaries = tally.primaries
        fetched = [Fetched(record, now_ms, names, False, primaries) for record in self._merged()]
        return [*fetched, *unanswered]

    def deliver(self, outcomes: Sequence[Message | DynamoError]) -> None:
        """See `Group.deliver`."""
        self._answer(self._numbers, outcomes)

    def _fetched_singly(self, at: int, now_ms: int) -> Fetched | DynamoError:
        """Return the outcome of the get with the index ``at``, counting its quorum separately.

        This is needed if a node has a damaged record or is missing writes, because its reply may
        then count for only some of the keys.
        """
        answered = {
            node: record for node, records in self._records.items() if (record := records[at])
        }
        primaries = sum(node in self._primaries for node in answered)
        # Only the primaries that are in sync (`complete`) count towards R.
        voters = [n for n in self._primaries if n in answered and answered[n].complete]
        replicas = max(primaries, self._route.machines.count_for_read(answered, voters))
        if replicas < self._needs.answers or primaries < self._needs.primaries:
            return self._not_met(answered, at)  # Some of this key's records are damaged.
        # A key is lost only if no other region can supply its record.
        is_lost = self._is_lost(at) and not self._view.remote
        if is_lost and not any(each.record for each in answered.values()):
            return self._not_met(answered, at)  # A fallback's miss says nothing about the key.
        is_degraded = len(voters) < self._needs.answers or self._has_pending_hints(voters)
        names = [self._view.name_of(node) for node in answered]
        return Fetched(self._merge_and_repair(at), now_ms, names, is_degraded, primaries)

    def _has_pending_hints(self, nodes: Iterable[bytes]) -> bool:
        """Return whether any of ``nodes`` is missing writes that other nodes hold as hints."""
        return not self._view.hinted.isdisjoint(nodes)

    def _is_lost(self, at: int) -> bool:
        """Return whether every primary has reported that its record of a key is damaged."""
        # The slice is empty if the node has not answered, or if its reply ends before this key.
        return all(self._records.get(node, [])[at : at + 1] == [None] for node in self._primaries)

    def _not_met(self, answered: Collection[bytes], at: int) -> DynamoError:
        """Return the error for the get with the index ``at``, which has too few answers."""
        if self._is_lost(at) and self._view.remote:
            return Damaged(
                "every replica of this key in this region is damaged on disk: read it in another"
                " region, and replace it only if no region has it",
                outcome="not_applied",
            )
        if self._is_lost(at):
            return all_replicas_damaged()
        primaries = sum(node in self._primaries for node in answered)
        answered = self._route.machines.without_sisters(answered)
        replicas = max(primaries, self._route.machines.count(answered))
        down = missing_nodes(self._view, self._gets[0].partition, self._needs, is_read=True)
        return QuorumNotMet(
            f"{shortfall(self._needs, replicas, primaries)} have answered{because_of(down)};"
            " try again, or read with a smaller quorum",
            required=self._needs.answers,
            acked=tuple(self._view.name_of(node) for node in answered),
            down=down,
            outcome="not_applied",
        )

    # --- read repair ------------------------------------------------------------------------------

    def _merged(self) -> list[bytes | None]:
        """Return the merged record of each answered get, if no record is damaged.

        Only the keys on which the replicas disagree are merged and repaired individually.
        """
        count = self._answered_count
        merged, *others = [
            [found.record for found in records[:count] if found is not None]
            for records in self._records.values()
        ]
        # Comparing whole lists first skips the replicas that agree on every key.
        differing = {
            at
            for other in others
            if other != merged
            for at in range(count)
            if other[at] != merged[at]
        }
        known: dict[Hashable, bytes | None] = {}  # A batch may have many gets of one busy key.
        for at in sorted(differing):
            answers = self._gets[at], merged[at], *(other[at] for other in others)
            if answers not in known:
                known[answers] = self._merge_and_repair(at)
            merged[at] = known[answers]
        return merged

    def _merge_and_repair(self, at: int) -> bytes | None:
        """Return the merge of all answers, and send it to the primaries that are out of date."""
        # Here, None stands for a missing record as well as for a damaged one.
        answers = [
            None if (found := records[at]) is None else found.record
            for records in self._records.values()
        ]
        if answers.count(answers[0]) == len(answers):  # All nodes agree.
            return answers[0]
        get = self._gets[at]
        if get.bare:  # An older node has sent its values anyway.
            answers = list(map(bare_record, answers))
        # Only the distinct records are merged. If there is just one, nothing has to be decoded.
        merged, *others = dict.fromkeys(record for record in answers if record is not None)
        if others:
            merged = encode_record(merge_all(map(decode_record, (merged, *others))))
        if get.bare and may_lack_values(merged):
            return merged  # A repair would destroy those values.
        for node, record in zip(self._records, answers, strict=True):
            if record != merged and node in self._primaries:
                self._repair(node, get, merged)
        return merged

    def _repair(self, node: bytes, get: ReplicaGet, record: bytes) -> None:
        """Send ``record``, unless ``node`` has yet to acknowledge an earlier repair of the key."""
        repairing, repair = self._repairing, (node, get.key)
        if repairing is None or repair in repairing:
            return
        repairing.add(repair)
        put = ReplicaPut(get.partition, get.key, get.placement_digest, record, is_repair=True)
        # No request waits for a read repair.
        self._batch.ask_alone(
            node, ReplicaPuts([put]), lambda _: repairing.discard(repair), wait_s=REPAIR_S
        )

    # --- asking replicas and handling their replies -----------------------------------------------

    def _probe_slow(self) -> None:
        """Probe the primaries that were skipped as slow, to learn whether they are still slow."""
        now = self._monotonic()
        for node in self._hedging.to_probe(self._usual_order, self._to_ask, now):
            self._ask_measured(node, ignore)

    def _ask_for_quorum(self) -> None:
        while self._to_ask and self._tally.primaries_to_ask:
            self._ask(self._to_ask.pop(0))

    def _ask(self, node: bytes) -> None:
        self._tally.asked(node)
        if node == self._view.me:
            self._batch.run_locally(self._read_here)
        else:
            self._ask_measured(node, partial(self._on_reply, node))

    def _read_here(self) -> None:
        reply: Message | DynamoError
        try:
            reply = self._own_copies(self._gets)
        except (DynamoError, MemoryError) as error:
            reply = refusal_of(without_frames(error))
        self._on_reply(self._view.me, reply)

    def _ask_measured(self, node: bytes, on_reply: OnReply) -> None:
        """Ask ``node``, and record its latency."""
        began = self._asked_s = self._monotonic()
        self._hedging.latencies.sent(node, began)

        def measured(reply: Message | DynamoError) -> None:
            is_answered = not isinstance(reply, DynamoError)
            now = self._monotonic()
            self._hedging.latencies.end(node, began, now, is_answered=is_answered)
            if is_answered:
                self._hedging.backlogs[node] = began, now
            on_reply(reply)

        self._batch.ask(node, ReplicaGets(self._gets), measured)

    def _on_reply(self, node: bytes, reply: Message | DynamoError) -> None:
        """Count a node's reply, and then answer the gets or ask more nodes."""
        if self.is_decided:
            return
        if isinstance(reply, ReplicaRecords):
            records = reply.records
            self._records[node] = records
            # A reply ends early if its records are too large for one message.
            self._answered_count = min(self._answered_count, len(records))
            # None stands for a damaged record, and `complete` means that the replica is in sync.
            are_in_sync = [record.complete for record in records if record is not None]
            damaged_count = len(records) - len(are_in_sync)
            is_voting = not damaged_count and all(are_in_sync)
            self._is_damaged |= damaged_count > 0
            if damaged_count and damaged_count == len(records):
                self._tally.failed(node)
                self.timeline.mark("failed", node)
            else:
                self._tally.answered(node, is_voting=is_voting)
                self.timeline.mark("answered", node)
        else:
            self._tally.failed(node)
            self.timeline.mark("failed", node)
            self._placement_changed |= isinstance(reply, OtherPlacement)
        if self._placement_changed or self._tally.is_met:
            self.decide()
        else:
            self._ask_for_quorum()
            self._decide_if_settled()

    def _decide_if_settled(self) -> None:
        """Answer the gets if waiting longer cannot improve the result."""
        if self._tally.is_met:
            self.decide()
        elif not self._tally.is_waiting and not self._to_ask:
            if self._fallbacks is None or self._fallbacks:
                self.ask_fallbacks()
            else:
                self.decide()

"""Sends reads and proposals to the replicas, and collects their votes (phase 2 of Paxos).

One round handles all keys of a batch that have the same replicas. These keys succeed or fail
together, so if a round fails because of a single key, each key is retried separately.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from dynamo_py.causality import decode_record, encode_record, merge_all
from dynamo_py.cluster.view import Route
from dynamo_py.errors import DynamoError, Outcome, QuorumNotMet, StorageError
from dynamo_py.requests.coordinator.batch import Batch, Group, OnOutcome
from dynamo_py.requests.coordinator.replicas.quorum import Needs, because_of, missing_nodes
from dynamo_py.requests.coordinator.retries import BallotNeeded, PlacementChanged, RetryAlone
from dynamo_py.requests.coordinator.slow_requests import Timeline
from dynamo_py.requests.strong.ballots import Proposal
from dynamo_py.requests.strong.proposer import Proposer, Votes
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.ballots import OtherBallot
from dynamo_py.wire.peer.replicas import (
    OtherPlacement,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecords,
)

SKIPPED_S = 5.0
"""Maximum time for which writes skip the wait for a node after its vote has timed out."""


class RoundContext(NamedTuple):
    """The parts of the coordinator that all rounds use."""

    on_refusal: Callable[[int, Proposer, bytes], None]
    """Called with the partition, the proposer and the node when a replica rejects a ballot."""
    lagging: set[bytes]
    """The nodes that were too slow for their last round. Reads ask them last."""
    skipped_until_s: dict[bytes, float]
    """For each node whose vote has timed out in a `TwoMachineRound`, the time at which later rounds
    wait for that node again. Its next vote removes the entry."""
    wall_ms: Callable[[], int]


class VotingRound(Group):
    """Sends one request to the replicas, and counts votes until the result is certain."""

    outcome_of_failure: Outcome

    def __init__(
        self, batch: Batch, timeline: Timeline, route: Route, votes: Votes, context: RoundContext
    ) -> None:
        super().__init__(batch, timeline)
        self.route = route
        self.votes = votes
        self.answers: list[OnOutcome] = []
        self._context = context
        self._proposers: dict[int, Proposer] = {}
        self._waiting: set[bytes] = set()
        """The other nodes that were asked and have not answered."""
        self._is_refused = False
        self._has_other_placement = False
        self._has_unusable_key = False

    def _add(self, partition: int, key: bytes, proposer: Proposer, answer: OnOutcome) -> None:
        self._proposers[partition] = proposer
        self.keys.append(key)
        self.answers.append(answer)

    def deliver(self, outcomes: Sequence[Message | DynamoError]) -> None:
        """See `Group.deliver`."""
        # A callback may refer to this round, and a node keeps reference cycles for hours.
        answers, self.answers = self.answers, []
        for answer, outcome in zip(answers, outcomes, strict=True):
            answer(outcome)

    def _ask(self, nodes: Sequence[bytes], message: ReplicaGets | ReplicaPuts) -> None:
        self._waiting.update(nodes)
        for node in nodes:
            self._batch.ask(node, message, partial(self._on_reply, node))

    @abstractmethod
    def _is_vote(self, node: bytes, reply: Message | DynamoError) -> bool:
        """Return whether ``reply`` counts as a vote in favour for all keys of the round."""

    def _on_reply(self, node: bytes, reply: Message | DynamoError) -> None:
        """Count a replica's vote. A rejected ballot is reported even after the round has ended."""
        if isinstance(reply, OtherBallot):
            self._is_refused = True
            for partition, proposer in self._proposers.items():
                self._context.on_refusal(partition, proposer, node)
        if self.is_decided:
            return
        self._waiting.discard(node)
        self._has_other_placement |= isinstance(reply, OtherPlacement)
        if self._is_vote(node, reply):
            self.votes.agree(node)
            self._context.lagging.discard(node)
            self.timeline.mark("agreed", node)
        else:
            self.votes.fail(node)
            self._context.lagging.add(node)
            self.timeline.mark("failed", node)
        self._advance()

    def _advance(self) -> None:
        if self.votes.is_won or self.votes.is_lost or self._has_other_placement:
            self._context.lagging.update(self._waiting)
            self.decide()

    def stop_if_refused(self) -> None:
        """Stop waiting for silent replicas if another replica has rejected the ballot.

        The replica that rejected it may agree in a new round, after it has been asked for its
        promise again.
        """
        if self._is_refused:
            self.decide()

    @property
    def agreed(self) -> list[str]:
        """The names of the replicas that have agreed."""
        return [self._view.name_of(node) for node in self.votes.agreed]

    def _failure(self) -> DynamoError:
        """Return the error for a round without a majority. It is a `Retry` if a restart can
        help."""
        outcome = self.outcome_of_failure
        if self._has_other_placement:
            return PlacementChanged(outcome=outcome)
        if self._is_refused:
            return BallotNeeded(outcome=outcome)
        # One key may have cost the round its votes, so retry each key alone.
        if self._has_unusable_key and len(self.keys) > 1:
            return RetryAlone(outcome=outcome)
        needed = self.votes.needed
        # All partitions of a round have the same replicas, so any of them will do.
        down = missing_nodes(self._view, next(iter(self._proposers)), Needs(needed, needed))
        advice = "try again once a majority is up"
        if outcome == "unknown":
            advice = "a write may still be applied, so read the key before you write again"
        return QuorumNotMet(
            f"{needed} of this key's {len(self.route.primaries)} replicas are needed, but only"
            f" {self.votes.count} answered{because_of(down)}: {advice}",
            required=needed,
            acked=tuple(self.agreed),
            down=down,
            outcome=outcome,
        )


class ReadRound(VotingRound):
    """Reads the records of a majority of replicas that still honour the coordinator's ballot.

    On success, each key's outcome is a `Fetched` with its newest record.
    """

    outcome_of_failure = "not_applied"

    def __init__(
        self,
        batch: Batch,
        timeline: Timeline,
        route: Route,
        votes: Votes,
        context: RoundContext,
        *,
        then: Callable[[], None],
    ) -> None:
        """``then`` is called after all keys have received their outcomes."""
        super().__init__(batch, timeline, route, votes, context)
        self._then = then
        self._gets: list[ReplicaGet] = []
        self._records: list[list[bytes | None]] = [[]]
        """This node's records, followed by the records from each node that has answered."""
        others = (node for node in route.nearest_first[1:] if node in votes.open)
        self._to_ask = sorted(others, key=context.lagging.__contains__)

    def add(
        self, partition: int, key: bytes, proposer: Proposer, own: bytes | None, answer: OnOutcome
    ) -> None:
        """Add a key whose record on this node is ``own``. Call this before `start`."""
        self._add(partition, key, proposer, answer)
        self._gets.append(ReplicaGet(partition, key, proposer.placement_digest, proposer.name))
        self._records[0].append(own)

    def start(self) -> None:
        """Count this node's vote, and ask just enough other replicas to reach a majority."""
        self.votes.agree(self._view.me)
        self._advance()

    def ask_remaining(self) -> None:
        """Ask all remaining voters, because a replica that was already asked is slow."""
        nodes, self._to_ask = self._to_ask, []
        self._ask(nodes, ReplicaGets(self._gets))

    def _advance(self) -> None:
        super()._advance()
        missing = self.votes.needed - len(self.votes.agreed) - len(self._waiting)
        if missing > 0 and not self.is_decided:
            nodes, self._to_ask = self._to_ask[:missing], self._to_ask[missing:]
            self._ask(nodes, ReplicaGets(self._gets))

    def _is_vote(self, node: bytes, reply: Message | DynamoError) -> bool:
        """Store a replica's records and return True, if it has a usable record for every key."""
        if not isinstance(reply, ReplicaRecords):
            return False
        usable = [each.record for each in reply.records if each is not None and each.complete]
        # A record is damaged, not in sync, or too large for one message.
        if len(usable) < len(self._gets):
            self._has_unusable_key = True
            return False
        self._records.append(usable)
        return True

    def decide(self) -> None:
        """See `Group.decide`."""
        if not self.is_decided:
            super().decide()
            self._then()

    def outcomes(self) -> Sequence[Message | DynamoError]:
        """See `Group.outcomes`."""
        if not self.votes.is_won:
            return [self._failure() for _ in self.keys]
        now_ms, names = self._context.wall_ms(), self.agreed
        return [
            Fetched(_newest(records), now_ms, names, False, len(names))
            for records in zip(*self._records, strict=True)
        ]


class AcceptRound(VotingRound):
    """Asks the primaries to accept proposals. A key's outcome is `Done` if a majority does."""

    outcome_of_failure = "unknown"
    is_degraded = False
    """Whether a majority has accepted the proposals, but only on one of two machines."""

    def __init__(
        self, batch: Batch, timeline: Timeline, route: Route, votes: Votes, context: RoundContext
    ) -> None:
        super().__init__(batch, timeline, route, votes, context)
        self.puts: list[ReplicaPut] = []
        self.size_bytes = 0

    def add(
        self, partition: int, key: bytes, proposer: Proposer, proposal: Proposal, answer: OnOutcome
    ) -> None:
        """Add the proposal for one key. Call this before `start`."""
        self._add(partition, key, proposer, answer)
        digest, record = proposer.placement_digest, proposal.record
        self.puts.append(ReplicaPut(partition, key, digest, record, ballot=proposer.name))
        self.size_bytes += len(record)

    def start(self) -> None:
        """Send the proposals to the other primaries.

        The caller must already have submitted them to this node's store.
        """
        self.timeline.mark("proposed", self._view.me)
        self._ask(self.route.nearest_first[1:], ReplicaPuts(self.puts))

    def on_own_commit(self, is_voting: Callable[[int], bool], error: StorageError | None) -> None:
        """Count this node's own vote, once its commit of the proposals has succeeded or failed."""
        non_voting = [at for at, put in enumerate(self.puts) if not is_voting(put.partition)]
        self._on_reply(self._view.me, error or ReplicaAcks(True, non_voting))

    def on_budget_spent(self) -> None:
        """Stop waiting for the replicas that the round can do without."""
        self.stop_if_refused()

    def _is_vote(self, node: bytes, reply: Message | DynamoError) -> bool:
        if not isinstance(reply, ReplicaAcks):
            return False
        self._has_unusable_key |= bool(reply.non_voting)
        return not reply.non_voting

    def outcomes(self) -> Sequence[Message | DynamoError]:
        """See `Group.outcomes`."""
        return [_CHOSEN if self.votes.is_won else self._failure() for _ in self.keys]


class TwoMachineRound(AcceptRound):
    """Replaces `AcceptRound` if the primaries share two machines.

    One machine may have a majority, and its disk could then lose a chosen proposal. Like a put, the
    round therefore waits for the other machine too, and is degraded without it. That machine need
    not learn that the proposal was chosen, because any later coordinator adopts its proposals.
    """

    _is_budget_spent = False

    def on_budget_spent(self) -> None:
        """See `AcceptRound.on_budget_spent`."""
        # Later rounds skip these nodes, because gossip never reports a node whose disk hangs.
        until_s = self._batch.monotonic() + SKIPPED_S
        self._context.skipped_until_s.update(dict.fromkeys(self._awaited(), until_s))
        self._is_budget_spent = True
        self._advance()
        self.stop_if_refused()

    def _on_reply(self, node: bytes, reply: Message | DynamoError) -> None:
        if isinstance(reply, ReplicaAcks):
            self._context.skipped_until_s.pop(node, None)
        super()._on_reply(node, reply)

    def _advance(self) -> None:
        self.is_degraded = self.votes.is_won and self._is_one_machine(self.votes.agreed)
        if self._is_budget_spent or not self._awaited():
            super()._advance()

    def _awaited(self) -> list[bytes]:
        """Return the responsive voters that could add a second machine to the majority."""
        if not self.is_degraded:
            return []
        now_s, until_s = self._batch.monotonic(), self._context.skipped_until_s
        voters = [node for node in self.votes.open & self._view.up if until_s.get(node, 0) <= now_s]
        return [node for node in voters if not self._is_one_machine([node, *self.votes.agreed])]

    def _is_one_machine(self, nodes: Sequence[bytes]) -> bool:
        machines = self.route.machines.two_machines or {}
        return len({machines.get(node, node) for node in nodes}) == 1


_CHOSEN = Done()


def _newest(records: tuple[bytes | None, ...]) -> bytes | None:
    """Merge the replicas' records of one key.

    They can conflict only if they were written before the bucket became strong.
    """
    if records.count(records[0]) == len(records):
        return records[0]
    return encode_record(merge_all(decode_record(each) for each in records if each is not None))

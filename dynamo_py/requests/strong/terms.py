"""Obtains and keeps the ballots under which this node coordinates partitions (phase 1 of Paxos).

A *term* is the lifetime of one ballot on this node. It goes through these steps:

    start     this node promises a new ballot to itself, and stores the promise on disk
    ask       it asks the other primaries for promises, and adopts their proposals
    use       requests run under the ballot as soon as a majority has promised
    complete  primaries that are late, or have lost their promise, are asked for the same ballot
    survey    other nodes are searched for proposals, so that gets need not write (`survey`)
    seal      if a node is missing, its proposals are made void (`background.copying.sealing`)
    end       another node has a higher ballot, the placement has changed, or data was lost here

There is no election and no lease. A node starts a term whenever it has to coordinate a request,
unless it yields to another coordinator (`rivals`). Timing affects only progress, never safety.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DeadlineExceeded, DynamoError, QuorumNotMet, StorageError
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.replicas.quorum import Needs, because_of, missing_nodes
from dynamo_py.requests.coordinator.retries import HomeMoved, PlacementChanged
from dynamo_py.requests.strong.ballots import COUNT_BITS, Promise
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.rivals import Rivals
from dynamo_py.requests.strong.survey import Survey
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.pending import copied
from dynamo_py.wire.levels import LEVEL_WITH_SEALS
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import AskPromise, OtherBallot, Promised

PROMISE_S = 1.0
"""How long a request waits for a majority of promises before it fails."""
ASK_S = 5.0
"""Timeout for asking a primary for a promise. A promise that arrives after `PROMISE_S` still counts
for later requests."""
GRACE_S = 0.05
"""How long a request waits for the remaining promises, the survey and the seal once it has a
majority. Gets are cheaper after those."""
ASK_AGAIN_S = 1.0
"""Interval at which a primary that has not promised is asked again, or a survey is repeated."""
ASK_REFUSER_S = 0.1
"""Replaces `ASK_AGAIN_S` for a primary that is rejecting proposals, and so is known to be
reachable."""
BACKOFF_S = 0.02
BACKOFF_S_MAX = 0.5
"""After losing a ballot, requests back off exponentially from `BACKOFF_S` to `BACKOFF_S_MAX`."""
TRANSFER_POLL_S = 0.01
"""Interval at which a waiting request checks whether its partition is still being handed over."""
COUNTS_PER_S = 128
"""Rate at which the initial counter value of a term grows with wall time.

If promises were lost and a ballot is used a second time, the new term starts with a higher counter,
so it does not mistake the old term's records for its own.
"""


class _Term:
    """A proposer, and the state of its requests for promises."""

    def __init__(self, partition: int, proposer: Proposer) -> None:
        self.partition = partition
        self.proposer = proposer
        self.is_stored = False
        """Whether this node's own promise is on disk."""
        self.asking: dict[bytes, int] = {}
        """The nodes whose promise is awaited, each with its ticket from `InFlight`."""
        self.is_surveying = False
        self.failed_survey = frozenset[bytes]()
        """The nodes that made the last survey fail."""
        self.is_sealing = False
        self.seal_from_s = -math.inf
        """The earliest time for the next attempt to seal the ballot."""
        self.asked_s = -math.inf
        self.changed = trio.Event()

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class BallotTerms:
    """Manages the ballot under which this node coordinates each partition."""

    def __init__(
        self,
        proposals: Proposals,
        rivals: Rivals,
        peers: Peers,
        view: Callable[[], ClusterView],
        *,
        is_voting: Callable[[int], bool],
        clock: Clock,
        random_: random.Random,
    ) -> None:
        """``is_voting`` returns whether this node's replica of a partition is in sync."""
        self._proposals = proposals
        self._rivals = rivals
        self._peers = peers
        self._view = view
        self._is_voting = is_voting
        self._clock = clock
        self._random = random_
        self._terms: dict[int, _Term] = {}
        self._to_seal: dict[int, Proposer] = {}
        self._seal_wanted = Signal()

    # --- using a term ---------------------------------------------------------------------------

    def held(self, view: ClusterView, partition: int) -> Proposer | None:
        """Return the partition's proposer if a majority has promised its ballot, otherwise None."""
        term = self._current(view, partition)
        if term is None or not term.proposer.has_majority:
            return None
        # In the background, keep asking for the missing promises and the survey, which make gets
        # cheaper.
        if not term.proposer.knows_all and self._since_asked_s(term) >= ASK_AGAIN_S:
            self._ask_missing(view, term, view.up)
        return term.proposer

    async def hold(self, partition: int, *, deadline: float, unable: Collection[bytes]) -> None:
        """Wait until `held` returns a proposer, starting a new term if necessary.

        ``unable`` lists the earlier primaries that have declined to coordinate. Raises
        `QuorumNotMet` if no majority promises, and `OtherCoordinator` if another primary should
        handle the request.
        """
        backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
        with trio.move_on_after(max(0.0, deadline - self._clock.monotonic())):
            while self.held(view := self._view(), partition) is None:
                if self._current(view, partition) is None:
                    await self._rivals.check(view, partition, unable)
                    view = self._view()
                # This node's region has stopped deciding strong requests.
                if self._proposals.is_fenced:
                    raise HomeMoved(outcome="not_applied")
                # This node is handing its replica over to a new primary, so wait for that to end.
                if self._proposals.is_given_away(partition):
                    await trio.sleep(TRANSFER_POLL_S)
                    continue
                term = self._current(view, partition) or self._start(view, partition)
                self._ask_missing(view, term, term.proposer.primaries)
                await self._wait_for_promises(term)
                if term.proposer.is_over:
                    # The ballot was lost. A random pause keeps two nodes from outbidding each other
                    # again and again.
                    await trio.sleep(self._random.uniform(0, backoff.take_pause_s()))
                elif not term.proposer.has_majority:
                    raise _no_majority(view, term)
            return
        # The deadline has passed. Report a missing majority if that was the cause.
        last = self._current(self._view(), partition)
        if last is not None and not last.proposer.has_majority:
            raise _no_majority(self._view(), last)
        raise DeadlineExceeded(
            "the time was up before this node could coordinate the key: try again",
            outcome="not_applied",
        )

    async def _wait_for_promises(self, term: _Term) -> None:
        """Wait for a majority of promises, and then briefly for the rest and for the survey."""
        proposer = term.proposer
        with trio.move_on_after(PROMISE_S):
            while term.asking and not (proposer.has_majority or proposer.is_over):
                await term.changed.wait()
        with trio.move_on_after(GRACE_S):
            while (term.asking or term.is_surveying or term.is_sealing) and proposer.has_majority:
                await term.changed.wait()

    def on_refusal(self, partition: int, proposer: Proposer, node: bytes) -> None:
        """Ask ``node`` for its promise again, after it rejected a message sent under ``proposer``.

        A message can cover several partitions, and the rejection says neither which partition was
        at fault nor why. The new request for a promise reveals both.
        """
        term = self._terms.get(partition)
        if term is None or term.proposer is not proposer:
            return
        # A node's first rejection is followed up immediately, and further ones after a pause.
        if node in proposer.promised_by or self._since_asked_s(term) >= ASK_REFUSER_S:
            proposer.on_refusal(node)
            self._ask_missing(self._view(), term, (node,))

    def on_record(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None
    ) -> None:
        """Tell the partition's proposer if a strong key's record has been removed."""
        if after is None and partition in self._terms:
            self._terms[partition].proposer.on_purged()

    # --- starting and ending --------------------------------------------------------------------

    def _current(self, view: ClusterView, partition: int) -> _Term | None:
        """Return the partition's current term. If it is no longer valid, end it and return None."""
        term = self._terms.get(partition)
        if term is None:
            return None
        proposer = term.proposer
        if (
            # The term ends if it was given up, if the primaries have changed, if this node no
            # longer honours its ballot, if this replica has fallen out of sync, or if its disk
            # fails.
            proposer.is_over
            or proposer.placement_digest != view.route(partition).placement_digest
            or not self._proposals.accepts(partition, proposer.name)
            or (view.me in proposer.promised_by and not self._is_voting(partition))
            or self._disk_refusal(view, partition) is not None
        ):
            self.end(partition)
            return None
        return term

    def _disk_refusal(self, view: ClusterView, partition: int) -> StorageError | None:
        """Return this node's disk error if it means that a later primary should coordinate.

        The last primary keeps coordinating despite such an error, because it can still answer gets.
        """
        refusal = self._proposals.refusal
        if refusal is None or view.me == view.route(partition).primaries[-1]:
            return None
        return copied(refusal, is_applied=False)

    def _start(self, view: ClusterView, partition: int) -> _Term:
        """Start a term with the next ballot, by storing this node's own promise."""
        route = view.route(partition)
        if view.me not in route.primaries:
            raise PlacementChanged(outcome="not_applied")
        if (refusal := self._disk_refusal(view, partition)) is not None:
            raise refusal
        promise = Promise(self._proposals.promised(partition).ballot + 1, view.me)
        # Start in the lower half of the counter's range, so that the term has numbers to issue.
        half_range = 1 << (COUNT_BITS - 1)
        # The counter follows wall time in case this ballot was used before. See `COUNTS_PER_S`.
        first_count = (self._clock.wall_ms() * COUNTS_PER_S // 1000) % half_range
        proposer = Proposer(
            promise,
            route.primaries,
            placement_digest=route.placement_digest,
            first_count=first_count,
        )
        term = _Term(partition, proposer)
        on_commit = partial(self._on_own_promise, term)
        self._proposals.promise(partition, promise, on_commit, is_established=False)
        self._expect(term, view.me)
        self._terms[partition] = term
        return term

    def _on_own_promise(self, term: _Term, error: StorageError | None) -> None:
        # Ask the other primaries only after this node's promise is on disk. If one of them then
        # loses its disk, it can recover the ballot from this node.
        view = self._view()
        if error is None:
            term.is_stored = True
            self._ask_missing(view, term, term.proposer.primaries)
        else:
            term.proposer.give_up()
        self._stop_expecting(term, view.me)

    def end(self, partition: int) -> None:
        """End the current term of ``partition``, if there is any."""
        term = self._terms.pop(partition, None)
        if term is not None:
            term.proposer.give_up()
            term.notify()

    def end_all(self) -> None:
        """End all terms, because this node may have lost proposals or records."""
        for partition in list(self._terms):
            self.end(partition)

    def on_placement(self, view: ClusterView) -> None:
        """End the terms of partitions whose placement has changed.

        This cannot wait until a term is next used, because the placement may have changed back by
        then.
        """
        for partition, term in list(self._terms.items()):
            if term.proposer.placement_digest != view.placement.digest(partition):
                self.end(partition)

    # --- asking for promises --------------------------------------------------------------------

    def _ask_missing(self, view: ClusterView, term: _Term, nodes: Collection[bytes]) -> None:
        """Ask the primaries in ``nodes`` for a promise, unless they gave one or are being asked."""
        proposer = term.proposer
        if not term.is_stored or proposer.is_over:
            return
        term.asked_s = self._clock.monotonic()
        # This node's own promise counts only while its replica is in sync.
        if self._is_voting(term.partition):
            proposer.on_promise(view.me)
        for node in sorted(proposer.primaries - proposer.promised_by - {view.me}):
            if node in nodes and node not in term.asking:
                self._expect(term, node)
                self._ask(view, term, node, start=b"")
        self._survey_if_complete(view, term)
        self._seal_if_needed(term)

    def _since_asked_s(self, term: _Term) -> float:
        return self._clock.monotonic() - term.asked_s

    def _expect(self, term: _Term, node: bytes) -> None:
        # The reply may contain old proposals, so the tombstone collector has to wait for it.
        term.asking[node] = self._peers.in_flight.register(term.partition)

    def _stop_expecting(self, term: _Term, node: bytes) -> None:
        self._peers.in_flight.end(term.asking.pop(node))
        self._seal_if_needed(term)
        term.notify()

    def _ask(self, view: ClusterView, term: _Term, node: bytes, start: bytes) -> None:
        """Ask ``node`` for its promise, and for its page of proposals after the key ``start``."""
        proposer = term.proposer
        asked = AskPromise(
            term.partition,
            proposer.placement_digest,
            proposer.ballot,
            view.me,
            start,
            proposer.is_established,
            knows_seals=True,
        )
        on_reply = partial(self._on_reply, term, node)
        self._peers.ask(view, node, asked, wait_s=ASK_S, on_reply=on_reply)

    def _on_reply(self, term: _Term, node: bytes, reply: Message | DynamoError) -> None:
        """Handle a primary's reply to `AskPromise`.

        A promise counts only after the proposals that came with it are stored (`_on_adopted`). If
        the store rejects them, the promise is ignored, and the node is asked again later.
        """
        proposals, partition = self._proposals, term.partition
        with suppress(DynamoError):
            if isinstance(reply, OtherBallot):
                term.proposer.give_up()
                # A failed commit ends all terms, and the next term gets the data again.
                proposals.adopt(partition, reply.ballot, (), ignore)
            elif isinstance(reply, Promised) and reply.home.term != proposals.home.term:
                # Ignore the promise, because one of the two nodes has missed a move of the home.
                # When it learns of the move, it may have to withhold locks, or to drop its
                # proposals.
                pass
            # `complete` means that the node's replica is in sync, so that its promise counts.
            elif isinstance(reply, Promised) and reply.complete and not term.proposer.is_over:
                # If the commit fails, the next term gets the floor and the seal again.
                proposals.floor.raise_to(reply.retry_floor, ignore)
                proposals.adopt_seal(partition, reply.seal, ignore)
                on_commit = partial(self._on_adopted, term, node, reply.next_start)
                proposals.adopt(partition, reply.ballot, reply.proposals, on_commit)
                return
        self._stop_expecting(term, node)

    def _on_adopted(
        self, term: _Term, node: bytes, next_start: bytes | None, error: StorageError | None
    ) -> None:
        """After a page of proposals is stored, ask for the next page, or count the promise."""
        if error is None and next_start is not None:
            self._ask(self._view(), term, node, next_start)
            return
        if error is None:
            term.proposer.on_promise(node)
            self._survey_if_complete(self._view(), term)
        self._stop_expecting(term, node)

    def _survey_if_complete(self, view: ClusterView, term: _Term) -> None:
        """Start a survey if all primaries have promised, and none is running or has succeeded."""
        proposer = term.proposer
        needs_survey = not (proposer.is_surveyed or term.is_surveying or proposer.is_over)
        if proposer.is_complete and needs_survey:
            term.is_surveying = True
            on_end = partial(self._on_survey, term)
            survey = Survey(self._proposals, self._peers, view, term.partition, on_end)
            survey.start(term.failed_survey)

    def _on_survey(self, term: _Term, survey: Survey) -> None:
        term.is_surveying, term.failed_survey = False, frozenset(survey.failed)
        if not survey.failed:
            term.proposer.on_survey(covers_all_regions=survey.is_bounded)
        self._seal_if_needed(term)
        term.notify()

    # --- sealing --------------------------------------------------------------------------------

    def _seal_if_needed(self, term: _Term) -> None:
        """Ask for a seal if a node that may hold a proposal is down, or has failed to report."""
        proposer, view = term.proposer, self._view()
        if proposer.excludes_hidden or term.is_sealing or not proposer.has_majority:
            return
        missing = proposer.primaries - proposer.promised_by
        is_hopeless = any(node not in term.asking or not view.is_up(node) for node in missing)
        is_due = (is_hopeless or term.failed_survey) and self._clock.monotonic() >= term.seal_from_s
        # An older coordinator would adopt a void proposal.
        if is_due and not view.members_that_may_lack(LEVEL_WITH_SEALS):
            term.is_sealing = True
            self._to_seal[term.partition] = proposer
            self._seal_wanted.set()

    async def next_to_seal(self) -> tuple[int, Proposer]:
        """Wait until a partition's ballot needs a seal. Call `on_sealing_ended` afterwards."""
        while not self._to_seal:
            await self._seal_wanted.wait()
        return self._to_seal.popitem()

    def on_sealing_ended(self, partition: int, proposer: Proposer) -> None:
        """Wake the waiting requests. If the attempt has failed, a later request starts another."""
        term = self._terms.get(partition)
        if term is not None and term.proposer is proposer:
            term.is_sealing, term.seal_from_s = False, self._clock.monotonic() + ASK_AGAIN_S
            term.notify()

    def _check(self) -> None:
        self._rivals._check()
        view = self._view()
        assert not (self._terms and self._proposals.is_fenced), "only the home coordinates"
        for partition, term in self._terms.items():
            proposer = term.proposer
            proposer._check()
            assert proposer.placement_digest == view.placement.digest(partition), "an old placement"
            assert {view.me, *term.asking} <= proposer.primaries
            assert proposer.ballot <= self._proposals.promised(partition).ballot, "not promised"
            if not term.is_stored:
                assert not proposer.promised_by, "a promise counts only after this node's is stored"
                assert term.asking.keys() <= {view.me}, "this node stores its promise first"


def _no_majority(view: ClusterView, term: _Term) -> QuorumNotMet:
    proposer = term.proposer
    # `down` is empty if enough primaries are up. In that case a primary is bootstrapping, and
    # clients retry.
    down = missing_nodes(view, term.partition, Needs(proposer.needed, proposer.needed))
    return QuorumNotMet(
        f"{proposer.needed} of this key's {len(proposer.primaries)} replicas are needed, but only"
        f" {len(proposer.promised_by)} can vote{because_of(down)}: try again once a majority is up",
        required=proposer.needed,
        acked=tuple(sorted(map(view.name_of, proposer.promised_by))),
        down=down,
        outcome="not_applied",
    )

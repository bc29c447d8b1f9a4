"""The pure parts of consensus, driven by a model of nodes, disks and an unreliable network.

`Acceptor`, `Proposer`, `Votes` and `StrongRegister` are the real ones. The model stands in for the
modules that drive them, and each of its methods names the original. There is one key, and every put
appends one byte to its value, so a value lists the puts that led to it. All terms count from 0, as
if the clocks stood still.

`World.check_result` states the invariants for clients. In addition, a ballot is won only once.
"""

from __future__ import annotations

import pickle
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest

from dynamo_py.causality import HybridClock, decode_record
from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.changes import majorities
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.requests.strong.acceptor import Acceptor, AcceptorUpdate
from dynamo_py.requests.strong.ballots import Promise, Proposal
from dynamo_py.requests.strong.proposer import PlannedStep, Proposer, Votes
from dynamo_py.requests.strong.register import Limits, StrongRegister
from dynamo_py.storage.replica.writes import Write

KEY = b"key"
NODES = A, B, C, D, E = b"A", b"B", b"C", b"D", b"E"


class Message(NamedTuple):
    """``kind`` names the method of `World` that receives it, ``about`` its term or round."""

    kind: str
    sender: bytes
    receiver: bytes
    about: tuple
    body: tuple = ()


class Result(NamedTuple):
    number: int = 0
    value: bytes = b""

    @classmethod
    def of(cls, record: bytes | None) -> Result:
        if record is None:
            return cls()
        decoded = decode_record(record)
        return cls(decoded.vector.number, b"".join(each.value for each in decoded.siblings))


class Request(NamedTuple):
    name: int
    is_put: bool
    earlier: Result
    """The newest result that any client had when this request started."""
    proposed: frozenset[int]
    """The puts that had been proposed by then."""


@dataclass
class Round:
    request: Request
    proposer: Proposer
    step: PlannedStep
    votes: Votes
    record: bytes | None


@dataclass
class Term:
    name: tuple
    proposer: Proposer
    is_stored: bool = False
    asking: set[bytes] = field(default_factory=set)
    sealing: Iterator[bool] | None = None


class Node:
    def __init__(self, name: bytes) -> None:
        self.name = name
        self.placement = 0
        self.is_given_away = False
        self.copy: bytes | None = None
        self.acceptor = Acceptor(self.copy_number)
        self.sources: frozenset[bytes] = frozenset()
        """The nodes from which it has yet to bootstrap. It votes if there are none."""
        self.inherited: frozenset[bytes] = frozenset()
        """The sources whose proposals it has, but not yet their copies."""
        self.disk = self.stored()
        self.after_commit: list[Message] = []
        self.term: Term | None = None
        self.terms_started = 0
        self.sealing = 0
        self.rounds: dict[tuple, Round] = {}

    def copy_number(self, key: bytes) -> int:
        return number_of(self.copy)

    def stored(self) -> tuple:
        return self.acceptor.seal, self.acceptor.promise, self.page(), self.copy, self.sources

    def page(self) -> tuple[tuple[bytes, Proposal], ...]:
        return tuple(self.acceptor.proposals.items())

    def accepts(self, name: int) -> bool:
        return self.acceptor.accepts(name) and not self.is_given_away

    def merge(self, record: bytes | None) -> None:
        if number_of(record) > number_of(self.copy):
            self.copy = record
            self.acceptor.on_copy(KEY, number_of(record))

    def adopt_seal(self, seal: int) -> None:
        before = self.acceptor.newest_number(KEY)
        self.acceptor.apply(self.acceptor.adopt_seal(seal))
        assert self.acceptor.newest_number(KEY) == before, "a scan could miss a chosen write"

    def end_term(self) -> None:
        if self.term is not None:
            self.term.proposer.give_up()
            self.term = None

    def current_term(self) -> Term | None:
        """`BallotTerms._current`."""
        if self.term is not None:
            proposer = self.term.proposer
            has_lost_vote = self.name in proposer.promised_by and self.sources
            if proposer.is_over or not self.accepts(proposer.name) or has_lost_vote:
                self.end_term()
        return self.term

    def held(self) -> Proposer | None:
        term = self.current_term()
        return term.proposer if term is not None and term.proposer.has_majority else None

    def check(self) -> None:
        self.acceptor._check(self.copy_number)
        if self.term:
            self.term.proposer._check()
        for each in self.rounds.values():
            each.votes._check()

    def fingerprint(self) -> tuple:
        term = self.term and (
            self.term.is_stored,
            frozenset(self.term.asking),
            *vars(self.term.proposer).values(),
        )
        rounds = frozenset(
            (each.request, each.step, each.record, *map(frozenset, (votes.open, votes.agreed)))
            for each in self.rounds.values()
            for votes in [each.votes]
        )
        return self.stored(), self.disk, tuple(self.after_commit), term, self.terms_started, rounds


class World:
    """The nodes, the messages in flight, and the results that clients have got."""

    def __init__(self, primaries: tuple[bytes, ...], names: tuple[bytes, ...] = NODES) -> None:
        self.nodes = {name: Node(name) for name in names}
        self.placements = [primaries]
        self.replacement: tuple[bytes, bytes] | None = None
        self.network: list[Message] = []
        self.coordinators: list[bytes] = []
        """The node of each request so far."""
        self.proposed: frozenset[int] = frozenset()
        self.never: frozenset[int] = frozenset()
        """The puts that a later request did not see."""
        self.results: dict[int, bytes] = {0: b""}
        self.winners: dict[int, tuple] = {}

    # --- invariants -----------------------------------------------------------------------------

    def newest_result(self) -> Result:
        return Result(*max(self.results.items()))

    def check_result(self, request: Request, record: bytes | None) -> None:
        number, value = Result.of(record)
        assert value.startswith(request.earlier.value), "an acknowledged write is missing"
        assert number >= request.earlier.number + request.is_put, "a number has not risen"
        assert self.results.setdefault(number, value) == value, "one number has two values"
        for other_number, other in self.results.items():
            older, newer = (other, value) if other_number < number else (value, other)
            assert newer.startswith(older), "the chosen records form no chain"
        self.never |= request.proposed - set(value)
        assert self.never.isdisjoint(self.newest_result().value), "a write has surfaced late"

    # --- network and disks ----------------------------------------------------------------------

    def deliver(self, message: Message) -> None:
        self.network.remove(message)
        getattr(self, message.kind)(self.nodes[message.receiver], message)

    def time_out(self, node: Node, other: bytes) -> None:
        """The request for a promise may still arrive, but its answer no longer counts."""
        if node.term is not None:
            node.term.asking.discard(other)

    def commit(self, node: Node) -> None:
        node.disk = node.stored()
        messages, node.after_commit = node.after_commit, []
        for message in messages:
            self.network.append(message)
            if message.sender == message.receiver:
                self.deliver(message)

    def crash(self, node: Node) -> None:
        """Restart from the disk. Messages that the node has sent still arrive."""
        node.acceptor = Acceptor(node.copy_number)
        node.sealing = 0
        node.acceptor.seal, node.acceptor.promise, proposals, node.copy, node.sources = node.disk
        node.acceptor.proposals.update(proposals)
        node.term, node.rounds, node.after_commit, node.inherited = None, {}, [], frozenset()
        self.network = [each for each in self.network if each.receiver != node.name]
        if self.replacement is not None and node.name in self.replacement:
            self.nodes[self.replacement[0]].is_given_away = False
            self.replacement = None

    def lose_disk(self, node: Node) -> None:
        node.disk = 0, Promise(), (), None, frozenset(self.others(node))
        self.crash(node)

    def damage_copy(self, node: Node) -> None:
        """The node keeps running, and keeps its promise."""
        node.end_term()
        node.copy, node.sources = None, frozenset(self.others(node))
        self.commit(node)

    def others(self, node: Node) -> list[bytes]:
        return [each for each in self.placements[node.placement] if each != node.name]

    # --- terms.py -------------------------------------------------------------------------------

    def hold(self, node: Node) -> None:
        """Start a term, or ask again for the missing promises."""
        primaries = self.placements[node.placement]
        if node.is_given_away or node.name not in primaries:
            return
        if node.current_term() is not None:
            self.ask_missing(node, primaries)
            return
        promise = Promise(node.acceptor.promise.ballot + 1, node.name)
        node.acceptor.apply(node.acceptor.grant(promise, is_established=False))
        node.terms_started += 1
        proposer = Proposer(
            promise,
            primaries,
            placement_digest=node.placement,
            first_count=0,
        )
        proposer.on_survey(covers_all_regions=False)
        node.term = Term((node.name, node.terms_started), proposer)
        node.after_commit.append(Message("on_own_promise", node.name, node.name, node.term.name))

    def term_of(self, node: Node, message: Message) -> Term | None:
        return node.term if node.term is not None and node.term.name == message.about else None

    def on_own_promise(self, node: Node, message: Message) -> None:
        if term := self.term_of(node, message):
            term.is_stored = True
            self.ask_missing(node, self.placements[node.placement])

    def ask_missing(self, node: Node, names: tuple[bytes, ...]) -> None:
        term, proposer = node.term, node.term.proposer
        if not term.is_stored or proposer.is_over:
            return
        if not node.sources:
            self.count_promise(term, node.name)
        for other in sorted({*names} - proposer.promised_by - term.asking - {node.name}):
            term.asking.add(other)
            body = proposer.placement_digest, proposer.ballot, proposer.is_established
            self.network.append(Message("on_ask", node.name, other, term.name, body))

    def count_promise(self, term: Term, name: bytes) -> None:
        term.proposer.on_promise(name)
        if term.proposer.has_majority:
            winner = self.winners.setdefault(term.proposer.ballot, term.name)
            assert winner == term.name, "a ballot was won twice"

    def on_promised(self, node: Node, message: Message) -> None:
        term = self.term_of(node, message)
        if term is None or message.sender not in term.asking:
            return
        answer, ballot, page, *seal = message.body
        if answer == "promised" and not term.proposer.is_over:
            node.adopt_seal(*seal)
            node.acceptor.apply(node.acceptor.adopt(ballot, page))
            adopted = Message("on_adopted", node.name, node.name, term.name, (message.sender,))
            node.after_commit.append(adopted)
            return
        term.asking.remove(message.sender)
        if answer == "refused":
            node.end_term()
            node.acceptor.apply(node.acceptor.adopt(ballot, ()))

    def on_adopted(self, node: Node, message: Message) -> None:
        if term := self.term_of(node, message):
            self.count_promise(term, message.body[0])
            term.asking.discard(message.body[0])

    # --- requests.py ----------------------------------------------------------------------------

    def on_ask(self, node: Node, message: Message) -> None:
        placement, ballot, is_established = message.body
        reply = Message("on_promised", node.name, message.sender, message.about, ("failed", 0, ()))
        is_unable = node.is_given_away or (node.sources and not is_established)
        if placement != node.placement or is_unable:
            self.network.append(reply)
            return
        update = node.acceptor.grant(Promise(ballot, message.sender), is_established=is_established)
        if update is None:
            self.network.append(reply._replace(body=("refused", node.acceptor.promise.ballot, ())))
            return
        node.acceptor.apply(update)
        body = reply, node.page(), node.sources
        node.after_commit.append(Message("on_granted", node.name, node.name, (), body))

    def on_granted(self, node: Node, message: Message) -> None:
        reply, page, sources = message.body
        answer = "failed" if sources or node.sources else "promised"
        body = answer, node.acceptor.promise.ballot, page, node.acceptor.seal
        self.network.append(reply._replace(body=body))

    def on_round(self, node: Node, message: Message) -> None:
        placement, name, proposal = message.body
        vote = "failed" if node.sources else "agreed"
        reply = Message("on_vote", node.name, message.sender, message.about, (vote, None))
        if placement != node.placement:
            self.network.append(reply._replace(body=("failed", None)))
        elif not node.accepts(name):
            self.network.append(reply._replace(body=("refused", None)))
        elif proposal is None:
            self.network.append(reply._replace(body=(vote, node.copy)))
        elif (update := node.acceptor.accept([(KEY, proposal)])) is None:
            self.network.append(reply._replace(body=("refused", None)))
        else:
            node.acceptor.apply(update)
            node.after_commit.append(reply)

    def on_chosen(self, node: Node, message: Message) -> None:
        if proposal := node.acceptor.chosen(KEY, *message.body):
            node.merge(proposal.record)

    # --- coordinator.py and rounds.py -----------------------------------------------------------

    def begin(self, node: Node, is_put: bool) -> None:
        if proposer := node.held():
            self.coordinators.append(node.name)
            request = Request(len(self.coordinators), is_put, self.newest_result(), self.proposed)
            self.advance(node, request, proposer, is_compared=False)

    def advance(self, node: Node, request: Request, proposer: Proposer, *, is_compared: bool):
        undecided = node.acceptor.proposals.get(KEY)
        valid = node.acceptor.valid_proposal(KEY)
        newest = node.copy if valid is None else valid.record
        step = proposer.plan(
            number_of(newest),
            is_get=not (request.is_put or is_compared),
            is_undecided=undecided is not None,
            is_compared=is_compared,
        )
        about = request.name, step.name
        if step is PlannedStep.OUTBID:
            node.end_term()
            return
        if step is PlannedStep.PROPOSE:
            proposal = self.proposal(request, proposer, newest)
            votes = proposer.accept_votes(ReplicaMachines((), {}))
            round_ = Round(request, proposer, step, votes, proposal.record)
            node.acceptor.apply(node.acceptor.accept([(KEY, proposal)]))
            vote = "failed" if node.sources else "agreed"
            node.after_commit.append(Message("on_vote", node.name, node.name, about, (vote, None)))
        else:
            proposal, own = None, None if undecided else node.copy
            round_ = Round(request, proposer, step, proposer.read_votes(), own)
            round_.votes.agree(node.name)
        node.rounds[about] = round_
        body = proposer.placement_digest, proposer.name, proposal
        for other in sorted(round_.votes.open - {node.name}):
            self.network.append(Message("on_round", node.name, other, about, body))
        self.decide(node, about)

    def proposal(self, request: Request, proposer: Proposer, newest: bytes | None) -> Proposal:
        register = StrongRegister(newest, proposer, HybridClock(int), Limits(0, 0, False))
        if request.is_put:
            name = bytes([request.name])
            value = Result.of(newest).value + name
            write = Write(None, value, name * 16, False, 0, is_last_alone=True)
            register.put(write, is_admitted=True)
            self.proposed |= {request.name}
        return register.proposal()

    def on_vote(self, node: Node, message: Message) -> None:
        (vote, record), round_ = message.body, node.rounds.get(message.about)
        if round_ is None:
            return
        if vote == "agreed":
            round_.votes.agree(message.sender)
            round_.record = max(round_.record, record, key=number_of)
        else:
            round_.votes.fail(message.sender)
        if vote == "refused" and node.term and node.term.proposer is round_.proposer:
            round_.proposer.on_refusal(message.sender)
            self.ask_missing(node, (message.sender,))
        self.decide(node, message.about)

    def decide(self, node: Node, about: tuple) -> None:
        round_ = node.rounds[about]
        if round_.votes.is_won or round_.votes.is_lost:
            del node.rounds[about]
        if not round_.votes.is_won:
            return
        if round_.step is PlannedStep.PROPOSE:
            self.check_result(round_.request, round_.record)
            body = (number_of(round_.record),)
            self.on_chosen(node, Message("on_chosen", node.name, node.name, (), body))
            for other in sorted(round_.proposer.primaries - {node.name}):
                self.network.append(Message("on_chosen", node.name, other, (), body))
            return
        node.merge(round_.record)
        if round_.step is PlannedStep.READ and not round_.proposer.is_over:
            self.check_result(round_.request, round_.record)
        elif round_.step is PlannedStep.COMPARE and node.held() is round_.proposer:
            self.advance(node, round_.request, round_.proposer, is_compared=True)

    # --- sealing.py -----------------------------------------------------------------------------

    def seal(self, node: Node) -> None:
        """Take the next step of an attempt to seal. Start again if the step's condition fails."""
        if (proposer := node.held()) and not proposer.is_sealed:
            term = node.term
            term.sealing = term.sealing or self.seal_steps(node, proposer)
            if not next(term.sealing, False):
                term.sealing = None

    def seal_steps(self, node: Node, proposer: Proposer) -> Iterator[bool]:
        others = [self.nodes[name] for name in sorted(proposer.promised_by - {node.name})]
        voters, refusals = [node, *others], proposer.refusals

        def agrees(voter: Node) -> bool:
            is_placed = voter.placement == proposer.placement_digest and not voter.sources
            is_promised = voter.accepts(proposer.name) and proposer.refusals == refusals
            return is_placed and is_promised and voter.sealing == proposer.name

        yield node.name in proposer.promised_by and self.is_decided(node)
        for voter in voters:
            voter.sealing = proposer.name
        yield all(map(agrees, voters))
        for other in (*others, *others[:-1]):
            self.exchange(node, other)
            yield True
        for seal in (0, proposer.ballot):
            for voter in voters:
                if has_agreed := agrees(voter):
                    voter.adopt_seal(seal)
                    self.commit(voter)
                yield has_agreed
        proposer.on_sealed()

    def is_decided(self, node: Node) -> bool:
        return not node.acceptor.proposals

    def exchange(self, node: Node, other: Node) -> None:
        node.merge(other.copy)
        other.merge(node.copy)

    # --- bootstrap and membership ---------------------------------------------------------------

    def inherit(self, node: Node, source: Node) -> None:
        """`ProposalHandover.take_over`. The source commits before it answers."""
        node.adopt_seal(source.acceptor.seal)
        node.acceptor.apply(node.acceptor.inherit(source.acceptor.promise.ballot, source.page()))
        self.commit(source)
        self.commit(node)

    def bootstrap(self, node: Node, source: Node) -> None:
        """Take one of the two steps: first the proposals of ``source``, and later its copy."""
        if source.name not in node.sources or source.placement != node.placement:
            return
        if source.name in node.inherited:
            node.merge(source.copy)
            node.sources -= {source.name}
        else:
            self.inherit(node, source)
        node.inherited ^= {source.name}

    @property
    def is_stable(self) -> bool:
        """Whether the last change or loss is over, so that the next one may happen."""
        last = len(self.placements) - 1
        return self.replacement is None and all(
            node.placement == last and not node.sources and not node.disk[-1]
            for node in self.nodes.values()
        )

    def change(self, after: tuple[bytes, ...]) -> None:
        before = self.placements[-1]
        for name in sorted(self.nodes.keys() - set(before)):  # `ProposalHandover.drop`
            node = self.nodes[name]
            node.copy = None
            node.acceptor.proposals.clear()
            self.commit(node)
        for giver in before:
            if majorities.is_replacement(before, after, giver):
                (successor,) = set(after) - set(before)
                self.replacement = giver, successor
                self.nodes[giver].is_given_away = True
                self.inherit(self.nodes[successor], self.nodes[giver])
                return
        self.placements.append(after)

    def finish_replacement(self) -> None:
        giver, successor = (self.nodes[name] for name in self.replacement)
        successor.merge(giver.copy)
        self.commit(successor)
        self.placements.append((*self.others(giver), successor.name))
        self.replacement = None

    def learn_placement(self, node: Node) -> None:
        if node.placement == len(self.placements) - 1:
            return
        before, after = self.placements[-2:]
        node.placement, node.is_given_away = node.placement + 1, False
        node.end_term()
        if node.name in before:
            must_bootstrap = majorities.must_catch_up(len(before), len(after))
        else:
            must_bootstrap = not any(majorities.is_replacement(before, after, n) for n in before)
        if node.name in after and must_bootstrap:
            node.sources = frozenset({*before, *after} - {node.name})
        self.commit(node)

    # --- scripts --------------------------------------------------------------------------------

    def run(self, *names: bytes, without: str = "") -> None:
        """Deliver and commit until these nodes have nothing left to do among themselves."""
        while True:
            for name in names:
                self.commit(self.nodes[name])
            due = [m for m in self.network if {m.sender, m.receiver} <= {*names}]
            due = [message for message in due if message.kind != without]
            if due:
                self.deliver(due[0])
            elif not any(self.nodes[name].after_commit for name in names):
                return

    def bootstrap_fully(self, node: Node) -> None:
        for name in sorted(node.sources) * 2:
            self.bootstrap(node, self.nodes[name])


# --- all orders of a tiny configuration ---------------------------------------------------------


def explore_duel(ballot_of_b: int) -> set[bytes]:
    """A and B cannot reach each other, and compete for C. Return all values that clients get.

    A asks for ballot 1. Each of the two starts one request: the first a put, the second a get or a
    put. A lost message is one that is never delivered. A commit follows each step immediately.
    """
    world = World((A, B, C), (A, B, C))
    world.nodes[B].acceptor.promise = Promise(ballot_of_b - 1)
    world.hold(world.nodes[A])
    world.hold(world.nodes[B])
    world.run(A)
    world.run(B)
    waiting, seen, values = [pickle.dumps(world)], set(), set()
    while waiting:
        saved = waiting.pop()
        world = pickle.loads(saved)
        steps = [message for message in world.network if C in (message.sender, message.receiver)]
        for name in (A, B):
            if world.nodes[name].held() and name not in world.coordinators:
                steps += [(name, is_put) for is_put in {True, not world.coordinators}]
        for step in steps:
            world = pickle.loads(saved)
            if isinstance(step, Message):
                world.deliver(step)
            else:
                world.begin(world.nodes[step[0]], step[1])
            for node in world.nodes.values():
                world.commit(node)
            world.network = [m for m in world.network if C in (m.sender, m.receiver)]
            state = (
                *(node.fingerprint() for node in world.nodes.values()),
                frozenset(Counter(world.network).items()),
                frozenset(world.results.items()),
                (*world.coordinators, world.proposed, world.never),
            )
            if state not in seen:
                seen.add(state)
                values.add(world.newest_result().value)
                waiting.append(pickle.dumps(world))
    return values


def test_two_proposers_with_one_ballot_are_safe_in_every_order_of_messages() -> None:
    assert explore_duel(1) == {b"", b"\1"}


def test_two_proposers_with_two_ballots_are_safe_in_every_order_of_messages() -> None:
    assert explore_duel(2) == {b"", b"\1", b"\2", b"\1\2"}


# --- random walks -------------------------------------------------------------------------------

STEPS = 400
FAULTS = {
    "network": (),
    "crashes": ("crash",),
    "lost data": ("crash", "lose_disk", "damage_copy"),
    "membership": ("change", "change", "change", "crash", "lose_disk"),
    "seals": ("change", "crash", "crash", "lose_disk", "damage_copy"),
}


def walk(seed: int, faults: tuple[str, ...]) -> World:
    """Take random steps. Some links are slow for a while, which delays their messages."""
    rng = random.Random(seed)
    world = World(NODES[: rng.choice((2, 3, 3, 3, 3, 5))])
    nodes, slow = list(world.nodes.values()), set()
    for _ in range(STEPS):
        draw, primaries = rng.random(), world.placements[-1]
        node = world.nodes[rng.choice(primaries)]
        if faults is FAULTS["seals"]:
            for _ in range(rng.choice((0, 1, 8))):
                world.seal(node)
        if draw < 0.7:
            due = [m for m in world.network if (m.sender, m.receiver) not in slow]
            if due := due + [each for each in nodes if each.after_commit]:
                step = rng.choice(due)
                world.commit(step) if isinstance(step, Node) else world.deliver(step)
                continue
            draw = rng.uniform(0.7, 1)
        if draw < 0.8:
            if holders := [each for each in nodes if each.held()]:
                world.begin(rng.choice(holders), rng.random() < 0.5)
            else:
                world.hold(node)
        elif draw < 0.83:
            world.hold(rng.choice(nodes))
        elif draw < 0.85:
            links = [(one, other) for one in NODES for other in NODES if one < other]
            slow = {way for link in links if rng.random() < 0.35 for way in (link, link[::-1])}
        elif draw < 0.86 and world.network:
            lost = world.network.pop(rng.randrange(len(world.network)))
            world.time_out(world.nodes[lost.sender], lost.receiver)
            world.time_out(world.nodes[lost.receiver], lost.sender)
        elif draw < 0.88 and faults:
            inject(world, rng.choice(faults), node, rng)
        else:
            recover(world, rng)
        node.check()
    return world


def inject(world: World, fault: str, node: Node, rng: random.Random) -> None:
    primaries = world.placements[-1]
    if fault == "crash":
        world.crash(node)
    elif world.is_stable and fault == "change":
        kept = rng.sample(primaries, len(primaries))
        spare = [name for name in NODES if name not in primaries]
        choices = [kept[1:], kept[2:], kept + spare[:1], kept + spare[:2], kept[1:] + spare[:1]]
        world.change(tuple(rng.choice([each for each in choices if each])))
    elif world.is_stable and len(primaries) > 1:
        getattr(world, fault)(node)


def recover(world: World, rng: random.Random) -> None:
    if world.replacement is not None and rng.random() < 0.3:
        world.finish_replacement()
    for node in world.nodes.values():
        if rng.random() < 0.3:
            world.learn_placement(node)
        if node.sources:
            world.bootstrap(node, world.nodes[rng.choice(sorted(node.sources))])
        elif node.disk[-1]:
            world.commit(node)


@pytest.mark.parametrize("faults", FAULTS.values(), ids=FAULTS)
def test_random_histories_are_linearizable(faults: tuple[str, ...]) -> None:
    worlds = [walk(seed, faults) for seed in range(12)]
    assert sum(len(world.newest_result().value) for world in worlds) > 30, "too little progress"
    assert sum(len(world.winners) for world in worlds) > 24, "too little competition"


# --- histories that random walks rarely find ----------------------------------------------------


def compete_after_a_lost_disk() -> None:
    world = World((A, B, C))
    a, b = world.nodes[A], world.nodes[B]
    world.hold(b)
    world.run(A, B)  # B wins ballot 1 with the promise of A.
    world.lose_disk(a)
    world.hold(a)
    world.run(A, C)  # A has forgotten that promise, and gets ballot 1 from C.
    world.bootstrap_fully(a)
    world.hold(a)
    world.run(A, C)
    assert a.held().ballot > b.held().ballot


def read_a_replica_whose_copy_became_a_proposal() -> None:
    world = World((A, B, C))
    a, b = world.nodes[A], world.nodes[B]
    world.hold(b)
    world.run(A, B, C)
    world.begin(b, True)
    world.run(B, C, without="on_chosen")  # The put is a copy on B, and a proposal on C.
    world.network.clear()
    world.hold(a)
    world.run(A, B)  # The promise of B brings no proposal.
    world.damage_copy(b)
    world.bootstrap_fully(b)
    for _ in range(2):
        world.begin(a, True)
        world.run(A, B)
    assert world.newest_result().value == b"\1\3"


def read_with_a_late_promise() -> None:
    world = World((A, B, C))
    a, b = world.nodes[A], world.nodes[B]
    world.hold(b)
    world.run(A, B, C)
    world.begin(b, True)
    world.run(B, C, without="on_chosen")
    world.network.clear()
    world.hold(a)
    world.run(A, B)
    world.begin(a, True)  # It reads B, which is slow. C promises meanwhile.
    world.run(A, C)
    world.run(A, B, C)
    assert world.newest_result().value == b"\1\2"


SCRIPTS = (
    compete_after_a_lost_disk,
    read_a_replica_whose_copy_became_a_proposal,
    read_with_a_late_promise,
)


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_rare_history_is_linearizable(script) -> None:
    script()


@pytest.mark.parametrize("script", SCRIPTS[:2])
def test_a_bootstrap_that_keeps_the_promise_is_caught(script, monkeypatch) -> None:
    monkeypatch.setattr(Acceptor, "inherit", Acceptor.adopt)
    with pytest.raises(AssertionError, match=r"won twice|write is missing"):
        script()


# --- broken variants ----------------------------------------------------------------------------

_grant, _plan = Acceptor.grant, Proposer.plan

BROKEN = {
    "a ballot is promised twice": (
        Acceptor,
        "grant",
        lambda self, promise, is_established: _grant(self, promise, is_established=True),
    ),
    "a promise is not kept": (Acceptor, "accepts", lambda self, name: True),
    "proposals are not adopted": (
        Acceptor,
        "adopt",
        lambda self, ballot, proposals: AcceptorUpdate(
            Promise(ballot) if ballot > self.promise.ballot else None, {}
        ),
    ),
    "a bootstrap inherits nothing": (Acceptor, "inherit", lambda *_: AcceptorUpdate(None, {})),
    "copies are not compared": (
        Proposer,
        "plan",
        lambda self, newest, **facts: _plan(self, newest, **facts | {"is_compared": True}),
    ),
    "a get ignores a proposal": (
        Proposer,
        "plan",
        lambda self, newest, **facts: _plan(self, newest, **facts | {"is_undecided": False}),
    ),
    "a get ignores a silent primary": (Proposer, "is_complete", True),
    "a get keeps an old number": (StrongRegister, "_ensure_own_number", lambda self: None),
    "one vote wins": (Votes, "is_won", property(lambda self: bool(self.agreed))),
    "shrinking needs no bootstrap": (majorities, "must_catch_up", lambda before, after: False),
}


@pytest.mark.parametrize("broken", BROKEN.values(), ids=BROKEN)
def test_a_broken_variant_is_caught(broken: tuple, monkeypatch) -> None:
    monkeypatch.setattr(*broken)
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(2000):
            walk(seed, FAULTS["membership"])


BROKEN_SEALS = {
    "records are not exchanged": (World, "exchange", lambda self, node, other: None),
    "proposals are not decided": (World, "is_decided", lambda self, node: True),
    "a void proposal is used": (Acceptor, "valid_proposal", lambda self, k: self.proposals.get(k)),
    "the seal is not stored": (Node, "adopt_seal", lambda self, seal: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("broken", BROKEN_SEALS.values(), ids=BROKEN_SEALS)
def test_a_broken_seal_is_caught(broken: tuple, monkeypatch) -> None:
    monkeypatch.setattr(*broken)
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(2000):
            walk(seed, FAULTS["seals"])

"""Random histories of one key on three replicas, held against an oracle of causal histories.

The replicas lose copies, fail commits after they have sent a record, crash, restart on an old
snapshot, keep hints and deliver them late. Clients write blindly, use old contexts, and repeat
writes through other replicas. After each step the oracle checks every record.

The oracle is the plain causal history (Schwarz and Mattern 1994). Each attempt of a write that got
a dot is an *event*, with the set of events that its client had seen. Beside each record and context
the test keeps the set of events that led to it. From these sets follows what the record's vector
must cover, which values are left, and which superseded attempts it must remember: the latest few.
The oracle uses dots only as names of events, and never asks a version vector.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import permutations

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Minter,
    Record,
    Sibling,
    decode_context,
    decode_record,
    encode_context,
    encode_record,
    merge_all,
    vector_of,
)
from dynamo_py.causality import attempts as memory

pytestmark = pytest.mark.slow

# --- the oracle ---------------------------------------------------------------------------------

Events = frozenset[int]
"""The numbers of some events."""
NO_EVENTS: Events = frozenset()


@dataclass(frozen=True, slots=True)
class Event:
    """One attempt of a write, and the events that its client had seen."""

    sibling: Sibling
    saw: Events


@dataclass(frozen=True, slots=True)
class Known:
    """A record, the events that led to it, and the write ids that it retired on the way."""

    record: Record = EMPTY
    history: Events = NO_EVENTS
    retired: frozenset[bytes] = frozenset()

    def merge(self, other: Known) -> Known:
        """What a replica knows that has got both records."""
        return Known(
            self.record.merge(other.record),
            self.history | other.history,
            self.retired.union(other.retired, self.record.retired, other.record.retired),
        )


class Oracle:
    """All events, numbered in the order in which they happened, and what follows from them."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.number_of: dict[Dot, int] = {}

    def add(self, event: Event) -> int:
        """Adds an event, whose dot must be new, and returns its number."""
        assert event.sibling.dot not in self.number_of, "two writes share a dot"
        number = len(self.events)
        self.number_of[event.sibling.dot] = number
        self.events.append(event)
        return number

    def numbers(self, record: Record) -> Events:
        """The events whose siblings the record holds."""
        return frozenset(self.number_of[sibling.dot] for sibling in record.siblings)

    def ids(self, numbers: Iterable[int]) -> frozenset[bytes]:
        """The write ids of these events."""
        return frozenset(self.events[number].sibling.write_id for number in numbers)

    def attempts(self, numbers: Iterable[int]) -> list[bytes]:
        """The attempt ids of these events, oldest first, as records remember them."""
        return sorted(self.events[number].sibling.attempt for number in numbers)

    def superseded(self, history: Events) -> Events:
        """The events that some event of ``history`` had seen."""
        return NO_EVENTS.union(*(self.events[number].saw for number in history))

    def of_write(self, numbers: Events, ids: frozenset[bytes]) -> Events:
        """Those of the events that are attempts of the writes with these ids."""
        return frozenset(n for n in numbers if self.events[n].sibling.write_id in ids)

    def left_of(self, history: Events) -> Events:
        """The events whose values must be left: all attempts of writes that were not superseded."""
        return history - self.of_write(history, self.ids(self.superseded(history)))

    def repeated(self, gone: Events, history: Events) -> frozenset[bytes]:
        """The ids of superseded writes that have, or may have, more than one attempt."""
        return frozenset(
            write_id
            for write_id in self.ids(gone)
            for attempts in [self.of_write(history, frozenset({write_id}))]
            if len(attempts) > 1 or any(self.events[n].sibling.retried for n in attempts)
        )

    def nothing_was_forgotten(self, known: Known) -> bool:
        """Whether the record still remembers every superseded attempt."""
        return len(known.history - self.numbers(known.record)) <= memory.ATTEMPTS_MAX

    def check(self, known: Known) -> None:
        """Asserts what must hold of every record at any time."""
        record, history = known.record, known.history
        record._check()
        assert record.vector == vector_of(self.events[n].sibling.dot for n in history)
        held = self.numbers(record)
        assert all(s == self.events[self.number_of[s.dot]].sibling for s in record.siblings), (
            "one dot, two values"
        )
        gone = history - held
        assert list(record.superseded) == self.attempts(gone)[-memory.ATTEMPTS_MAX :]
        assert not held & self.superseded(history), "something covered survives"
        assert self.left_of(history) <= held, "something concurrent was dropped"
        for back in sorted(held - self.left_of(history)):
            self.check_was_forgotten(back, gone)
        assert known.retired <= frozenset(record.retired), "a retired id was forgotten"
        assert frozenset(record.retired) <= self.repeated(gone, history), "retired for no reason"
        if self.nothing_was_forgotten(known):
            assert held == self.left_of(history)

    def check_was_forgotten(self, back: int, gone: Events) -> None:
        """Asserts that a superseded value is back only because its attempt was forgotten.

        A record remembers the latest `ATTEMPTS_MAX` superseded attempts, so as many must be later.
        """
        write_id = self.events[back].sibling.write_id
        known = self.attempts(self.of_write(gone, frozenset({write_id})))[-1]
        since = [attempt for attempt in self.attempts(gone) if attempt > known]
        assert len(since) >= memory.ATTEMPTS_MAX, "a superseded value is back"


# --- the histories ------------------------------------------------------------------------------

KEY = b"cart:alice"
NODES = 3
CLIENTS = 3
REMEMBERED_MIN = 1_000
SKEW = 4
"""The clocks of coordinators differ by less than the time of this many writes."""


@dataclass(frozen=True, slots=True)
class Seen:
    """A client's context, and the events that the client has truly seen."""

    context: Context = NOTHING_SEEN
    history: Events = NO_EVENTS

    def merge(self, other: Seen) -> Seen:
        return Seen(self.context.merge(other.context), self.history | other.history)


@dataclass(frozen=True, slots=True)
class Write:
    """A client's write. All its attempts are the same."""

    client: int
    write_id: bytes
    value: bytes | None
    seen: Seen


@dataclass(frozen=True, slots=True)
class Disk:
    """What a node stores of the key: its copy, and a hint for other nodes."""

    copy: Known = field(default_factory=Known)
    hint: Known = field(default_factory=Known)

    def known(self) -> Known:
        return self.copy.merge(self.hint)


@dataclass(slots=True)
class Node:
    """A replica: what it shows, what is committed, and snapshots of what was committed."""

    minter: Minter
    shown: Disk = field(default_factory=Disk)
    committed: Disk = field(default_factory=Disk)
    snapshots: list[Disk] = field(default_factory=lambda: [Disk()])


nodes = st.integers(0, NODES - 1)
clients = st.integers(0, CLIENTS - 1)
picks = st.integers(0, 10_000)
usually = st.integers(0, 3).map(bool)
seldom = usually.map(lambda yes: not yes)


class Histories(RuleBasedStateMachine):
    """The life of one key. ``left`` has every record that a node has ever sent."""

    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(2007)
        self.oracle = Oracle()
        self.nodes = [Node(self.new_minter()) for _ in range(NODES)]
        self.clients = [Seen() for _ in range(CLIENTS)]
        self.writes: list[Write] = []
        self.left: list[Known] = []
        self.checked: set[Known] = set()

    def new_minter(self) -> Minter:
        return Minter(self.random, remembered_min=REMEMBERED_MIN)

    def show(self, node: Node, known: Known, *, as_hint: bool) -> None:
        if as_hint:
            node.shown = replace(node.shown, hint=node.shown.hint.merge(known))
        else:
            node.shown = replace(node.shown, copy=node.shown.copy.merge(known))

    def attempt(self, write: Write, node: Node, *, retried: bool, as_hint: bool) -> Seen:
        """Makes one attempt of ``write`` at ``node``, and returns what its reply would contain."""
        known = node.shown.known()
        seen = write.seen
        if known.record.has_write(write.write_id):
            sibling = known.record.sibling_of(write.write_id)
        else:
            known, sibling = self.minted(known, write, node, retried=retried)
        self.oracle.check(known)
        if as_hint:
            self.show(node, known, as_hint=True)
        else:
            # Not merged with the copy, which would hide mistakes of the update.
            node.shown = replace(node.shown, copy=known)
        if sibling is None:
            return seen
        number = self.oracle.number_of[sibling.dot]
        return Seen(seen.context.with_write(sibling), seen.history | {number})

    def minted(
        self, known: Known, write: Write, node: Node, *, retried: bool
    ) -> tuple[Known, Sibling]:
        dot = node.minter.mint(KEY, known.record.vector)
        number = len(self.oracle.events)
        timestamp = (number + self.random.randrange(SKEW)) * 1_000 + number
        sibling = Sibling(dot, write.value, timestamp, write.write_id, retried)
        assert self.oracle.add(Event(sibling, write.seen.history)) == number
        context = decode_context(encode_context(write.seen.context))
        record = known.record.update(context, sibling)
        history = known.history | write.seen.history | {number}
        return Known(record, history, known.retired.union(known.record.retired)), sibling

    def answer(self, client: int, at: int, reply: Seen) -> None:
        self.left.append(self.nodes[at].shown.known())
        self.clients[client] = self.clients[client].merge(reply)

    # --- clients -----------------------------------------------------------------------------

    @rule(
        client=clients, at=nodes, is_delete=seldom, blind=seldom, as_hint=seldom, answered=usually
    )
    def put(self, client, at, is_delete, blind, as_hint, answered):
        seen = Seen() if blind else self.clients[client]
        number = len(self.writes)
        value = None if is_delete else b"value %d" % number
        write = Write(client, b"write %03d" % number, value, seen)
        self.writes.append(write)
        reply = self.attempt(write, self.nodes[at], retried=False, as_hint=as_hint)
        if answered:
            self.answer(client, at, reply)

    @precondition(lambda self: self.writes)
    @rule(pick=picks, at=nodes, as_hint=seldom, answered=usually)
    def retry(self, pick, at, as_hint, answered):
        write = self.writes[-1 - pick % min(4, len(self.writes))]
        reply = self.attempt(write, self.nodes[at], retried=True, as_hint=as_hint)
        if answered:
            self.answer(write.client, at, reply)

    @rule(client=clients, at=nodes)
    def get(self, client, at):
        known = self.nodes[at].shown.known()
        self.answer(client, at, Seen(known.record.context(), known.history))

    @rule(client=clients, read_at=nodes, write_at=nodes)
    def read_modify_write(self, client, read_at, write_at):
        self.get(client, read_at)
        self.put(client, write_at, False, False, False, True)

    @rule(client=clients, first_at=nodes, then_at=nodes, next_at=nodes, meet=st.booleans())
    def put_again_and_go_on(self, client, first_at, then_at, next_at, meet):
        """The first reply is lost, and the client goes on from the reply to a second attempt.

        With ``meet``, the next coordinator has got the first attempt's record by then.
        """
        self.put(client, first_at, False, False, False, False)
        self.retry(0, then_at, False, True)
        if meet:
            self.replicate(first_at, next_at)
        self.put(client, next_at, False, False, False, True)

    # --- replicas ----------------------------------------------------------------------------

    @rule(origin=nodes, destination=nodes)
    def replicate(self, origin, destination):
        known = self.nodes[origin].shown.known()
        self.left.append(known)
        self.show(self.nodes[destination], known, as_hint=False)

    @precondition(lambda self: self.left)
    @rule(pick=picks, at=nodes, as_hint=seldom)
    def arrive_late(self, pick, at, as_hint):
        """A record that a node has sent before arrives late, or again, or as a hint."""
        known = self.left[pick % len(self.left)]
        decoded = decode_record(encode_record(known.record))
        self.show(self.nodes[at], replace(known, record=decoded), as_hint=as_hint)

    @rule(origin=nodes, destination=nodes)
    def hand_hint_back(self, origin, destination):
        hint = self.nodes[origin].shown.hint
        self.show(self.nodes[destination], hint, as_hint=False)
        self.nodes[origin].shown = replace(self.nodes[origin].shown, hint=Known())

    @rule(at=nodes, snapshot=st.booleans())
    def commit(self, at, snapshot):
        node = self.nodes[at]
        node.committed = node.shown
        if snapshot:
            node.snapshots.append(node.committed)

    @rule(at=nodes, was_sent=usually)
    def fail_commit(self, at, was_sent):
        node = self.nodes[at]
        if was_sent:
            self.left.append(node.shown.known())
        node.shown = node.committed
        node.minter.draw_boot()

    @rule(at=nodes, pick=picks, from_snapshot=st.booleans())
    def restart(self, at, pick, from_snapshot):
        """Restarts a node after a crash, perhaps on an old snapshot or an empty disk."""
        node = self.nodes[at]
        if from_snapshot:
            node.committed = node.snapshots[pick % len(node.snapshots)]
        node.shown = node.committed
        node.minter = self.new_minter()

    @rule(at=nodes, tell=st.booleans())
    def forget_copy(self, at, tell):
        """The node drops its copy. If the copy was damaged, the minter does not get to know."""
        node = self.nodes[at]
        node.shown = node.committed = replace(node.committed, copy=Known())
        if tell:
            node.minter.forget(KEY)

    # --- invariants --------------------------------------------------------------------------

    def everything(self) -> list[Known]:
        return [*self.left, *(node.shown.known() for node in self.nodes)]

    @invariant()
    def every_record_is_what_its_history_says(self):
        for node in self.nodes:
            node.minter._check()
            for known in (node.shown.copy, node.shown.hint, node.shown.known()):
                if known not in self.checked:
                    self.oracle.check(known)
                    self.checked.add(known)

    def merge_is_a_join(self, records):
        """Merging is commutative and idempotent, and associative unless attempts were forgotten."""
        for _ in range(10):
            a, b, c = (self.random.choice(records) for _ in range(3))
            assert a.merge(b) == b.merge(a)
            assert a.merge(a) == a
            assert a.merge(b).merge(b) == a.merge(b)
            assert a.merge(b).descends(a)
            together = a.merge(b).merge(c)
            if len(together.superseded) < memory.ATTEMPTS_MAX:
                assert together == a.merge(b.merge(c))

    def converged(self, records):
        """Merges the records with each other until they are equal."""
        records = list(records)
        pairs = list(permutations(range(len(records)), 2))
        while not all(records[i].descends(records[j]) for i, j in pairs):
            for i, j in self.random.sample(pairs, len(pairs)):
                records[i] = records[i].merge(records[j])
        assert len({encode_record(record) for record in records}) == 1
        return records[0]

    def teardown(self):
        """Merges all records that exist: exactly the values that nothing superseded are left."""
        known = self.everything()
        records = [k.record for k in known]
        self.merge_is_a_join(records)
        orders = [records, *(self.random.sample(records, len(records)) for _ in range(3))]
        merged = [merge_all(order) for order in orders]
        everything = Known(
            self.converged(merged),
            NO_EVENTS.union(*(k.history for k in known)),
            frozenset().union(*(k.retired for k in known)),
        )
        self.oracle.check(everything)
        record, history = everything.record, everything.history
        values = [s.write_id for s in record.values(now_ms=0)]
        assert len(values) == len(set(values)), "a retry is a second value"
        if self.oracle.nothing_was_forgotten(everything):
            assert len({encode_record(one) for one in merged}) == 1
            left = self.oracle.left_of(history)
            assert frozenset(record.retired) == self.oracle.repeated(history - left, history)
            alive = (self.oracle.events[n].sibling for n in left)
            assert set(values) == {s.write_id for s in alive if s.value is not None}


class ForgetfulHistories(Histories):
    """The same with minters that remember one key, until another key is written."""

    def new_minter(self) -> Minter:
        return Minter(self.random, remembered_min=1)

    @rule(at=nodes)
    def write_another_key(self, at):
        self.nodes[at].minter.mint(b"another key", EMPTY.vector)


class ShortMemories(Histories):
    """The same with records that remember one attempt, so that superseded values may be back."""

    def __init__(self) -> None:
        super().__init__()
        self.attempts_max = memory.ATTEMPTS_MAX
        memory.ATTEMPTS_MAX = 1

    def teardown(self):
        try:
            super().teardown()
        finally:
            memory.ATTEMPTS_MAX = self.attempts_max


# Shrinking a failed history takes minutes, so only HYPOTHESIS_PROFILE=explore does it (with
# -o faulthandler_timeout=0).
EXPLORE = os.environ.get("HYPOTHESIS_PROFILE") == "explore"
PHASES = list(Phase) if EXPLORE else [Phase.explicit, Phase.reuse, Phase.generate]

TestHistories = Histories.TestCase
TestHistories.settings = settings(
    max_examples=2_000 if EXPLORE else 90, stateful_step_count=40, phases=PHASES
)

TestForgetfulHistories = ForgetfulHistories.TestCase
TestForgetfulHistories.settings = settings(
    max_examples=2_000 if EXPLORE else 15, stateful_step_count=40, phases=PHASES
)

TestShortMemories = ShortMemories.TestCase
TestShortMemories.settings = settings(
    max_examples=2_000 if EXPLORE else 25, stateful_step_count=40, phases=PHASES
)

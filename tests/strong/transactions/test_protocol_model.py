"""An exhaustive model of the transaction protocol, with planted bugs.

Each key is a linearizable register, so a step on a key is one transition. A message that could once
be sent can be delivered at any later time and any number of times, which covers retries, several
coordinators and crashes. A sweeper may abort at any time, and a receipt may give way to the floor
at any time. The *ghost* is a store that applies a whole transaction when its anchor decides.

Waiting only delays a step or aborts a transaction, so the model covers it. Expiry is a delete.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import pytest

ANY = "any"
NEW, APPLIED, VOID, FLOOR = range(4)


class Part(NamedTuple):
    key: int
    wants: object  # ANY, None for a missing key, or a value.
    writes: bool = False
    value: object = None


class Key(NamedTuple):
    value: object
    intents: frozenset
    marks: frozenset
    receipts: tuple


class State(NamedTuple):
    keys: tuple
    ghost: tuple
    known: frozenset  # What any node or client has ever learned from a reply.
    committed: frozenset
    puts_left: int
    reads: tuple  # What the read-only transaction has read so far.
    instants: frozenset  # The ghost's states since its first read.


class Violation(Exception):
    pass


def put_at(items, at, item):
    return (*items[:at], item, *items[at + 1 :])


class Model:
    def __init__(self, first, transactions, puts, has_reader, bug=""):
        self.transactions, self.has_reader, self.bug = transactions, has_reader, bug
        keys = tuple(Key(v, frozenset(), frozenset(), (NEW,) * len(transactions)) for v in first)
        self.start = State(keys, tuple(first), frozenset(), frozenset(), puts, (), frozenset())

    def change(self, s, k, **fields):
        return State(put_at(s.keys, k, s.keys[k]._replace(**fields)), *s[1:])

    # Most steps repeat an earlier step. Returning the same state avoids copying and hashing it.
    def receipt(self, s, k, t, what):
        if s.keys[k].receipts[t] == what:
            return s
        return self.change(s, k, receipts=put_at(s.keys[k].receipts, t, what))

    def learn(self, s, *fact):
        return s if fact in s.known else s._replace(known=s.known | {fact})

    def with_ghost(self, s, ghost):
        return s._replace(ghost=ghost, instants=s.instants | {ghost} if s.reads else s.instants)

    def is_written(self, s, k):
        parts = (part for t in s.keys[k].intents for part in self.transactions[t])
        return any(part.key == k and part.writes for part in parts)

    def is_held_against(self, s, part, step):
        if part.writes and self.bug != f"{step} passes readers":
            return bool(s.keys[part.key].intents)
        if not part.writes and self.bug == f"{step} reads past a pending write":
            return False
        return self.is_written(s, part.key)

    def hold(self, s, t, part):
        key = s.keys[part.key]
        if t not in key.intents:
            is_late = key.receipts[t] != NEW and self.bug != "a late hold ignores receipts"
            is_held = self.is_held_against(s, part, "a hold")
            if is_late or is_held or part.wants not in (ANY, key.value):
                return s
            relies = key.intents and self.bug == "a reader relies on another's intent"
            if part.writes or not (relies or self.bug == "keys that are only read are not held"):
                s = self.change(s, part.key, intents=key.intents | {t})
        return self.learn(s, t, "held", part.key)

    def decide(self, s, t, *, aborts):
        anchor, *others = parts = self.transactions[t]
        k, key = anchor.key, s.keys[anchor.key]
        if t in key.marks or key.receipts[t] == APPLIED:
            return self.learn(s, t, "committed")
        if key.receipts[t] == FLOOR and (aborts or self.bug != "the decision ignores the floor"):
            return self.learn(s, t, "refused")
        if key.receipts[t] == VOID:
            return self.learn(self.learn(s, t, "refused"), t, "not applied")
        is_held = self.is_held_against(s, anchor, "a decision")
        if aborts and is_held and self.bug == "an abort waits for a held anchor":
            return s
        is_held &= self.bug != "the decision ignores an intent"
        if aborts or is_held or anchor.wants not in (ANY, key.value):
            if self.bug != ("an abort only reads" if aborts else "a failed decision is not void"):
                s = self.receipt(s, k, t, VOID)
            return self.learn(self.learn(s, t, "refused"), t, "not applied")
        if anchor.writes and t in s.committed:
            raise Violation("committed twice")
        if t not in s.committed and any(p.wants not in (ANY, s.ghost[p.key]) for p in parts):
            raise Violation("committed although a read is outdated")
        ghost = s.ghost
        for part in parts:
            ghost = put_at(ghost, part.key, part.value) if part.writes else ghost
        s = self.with_ghost(s, ghost)._replace(committed=s.committed | {t})
        if anchor.writes:
            s = self.change(self.receipt(s, k, t, APPLIED), k, value=anchor.value)
        else:
            s = self.receipt(s, k, t, VOID)
        if any(part.writes for part in others) and self.bug != "a receipt instead of a mark":
            s = self.change(s, k, marks=key.marks | {t})
        return self.learn(s, t, "committed")

    def release(self, s, t, part, *, applies):
        key = s.keys[part.key]
        if t in key.intents or (key.intents and self.bug == "a release ignores the id"):
            frees = self.bug in ("a release ignores the id", "a release removes all readers")
            s = self.change(s, part.key, intents=frozenset() if frees else key.intents - {t})
            if applies and part.writes and t in key.intents:
                s = self.change(self.receipt(s, part.key, t, APPLIED), part.key, value=part.value)
        return self.learn(s, t, "released", part.key) if applies and part.writes else s

    def forget(self, s, t):
        k = self.transactions[t][0].key
        return self.change(s, k, marks=s.keys[k].marks - {t})

    def successors(self, s):
        yield from self.steps(s)
        yield from self.plain_requests(s)
        yield from self.reader(s)

    def steps(self, s):
        for t, (anchor, *others) in enumerate(self.transactions):
            yield f"abort {t}", self.decide(s, t, aborts=True)
            if all((t, "held", part.key) in s.known for part in others):
                yield f"decide {t}", self.decide(s, t, aborts=False)
            for part in others:
                k = part.key
                yield f"hold {t} on {k}", self.hold(s, t, part)
                if (t, "committed") in s.known:
                    yield f"apply {t} on {k}", self.release(s, t, part, applies=True)
                is_evicted = not part.writes and self.bug == "a reader is evicted without an abort"
                if (t, "refused") in s.known or is_evicted:
                    yield f"drop {t} on {k}", self.release(s, t, part, applies=False)
                if part.writes and not s.keys[k].intents and s.keys[k].receipts[t] == NEW:
                    settled = self.learn(self.receipt(s, k, t, VOID), t, "not applied")
                    yield f"client settles {t} on {k}", settled
            if (t, "committed") in s.known:
                done = all((t, "released", p.key) in s.known for p in others if p.writes)
                if done or self.bug == "the mark is removed early":
                    yield f"forget {t}", self.forget(s, t)
                replies = done or self.bug == "the reply comes before the release"
                if replies and any(p.writes and t in s.keys[p.key].intents for p in others):
                    raise Violation("a scan misses an acknowledged write")
            for part in (anchor, *others):
                yield f"floor passes {t} on {part.key}", self.receipt(s, part.key, t, FLOOR)

    def plain_requests(self, s):
        for k, key in enumerate(s.keys):
            is_readable = not self.is_written(s, k)
            is_free = is_readable if self.bug == "a put passes readers" else not key.intents
            for value in (None, f"put{s.puts_left}") if s.puts_left else ():
                if is_free or self.bug == "a put ignores an intent":
                    after = self.change(s, k, value=value)._replace(puts_left=s.puts_left - 1)
                    yield f"put {value} on {k}", self.with_ghost(after, put_at(s.ghost, k, value))
            if (is_readable or self.bug == "a get ignores an intent") and key.value != s.ghost[k]:
                raise Violation("a get returns a wrong value")
            if self.bug == "the collector purges entries" and key.value is None:
                yield f"purge {k}", self.change(s, k, intents=frozenset(), marks=frozenset())
            if self.bug == "an older node keeps one intent" and len(key.intents) > 1:
                yield f"rewrite {k}", self.change(s, k, intents=frozenset({min(key.intents)}))

    def reader(self, s):
        """Read all keys twice, and accept if nothing has changed and only the first is missing."""
        count = len(s.keys)
        k = len(s.reads) % count
        if not self.has_reader or len(s.reads) == 2 * count or self.is_written(s, k):
            return
        value = s.keys[k].value
        if value is None and k > 0 and self.bug != "a second read validates any missing key":
            return
        if len(s.reads) < count or value == s.reads[k]:
            s = s._replace(reads=(*s.reads, value), instants=s.instants | {s.ghost})
            if len(s.reads) == 2 * count and s.reads[:count] not in s.instants:
                raise Violation("a read-only transaction saw a state that never existed")
            yield f"read {k}", s

    def check(self, s):
        for t, parts in enumerate(self.transactions):
            if parts[0].writes and t in s.committed and (t, "not applied") in s.known:
                raise Violation("committed, but reported as not applied")
        # The sweepers alone must be able to finish everything.
        for t, (_, *others) in enumerate(self.transactions):
            for part in others:
                if t in s.keys[part.key].intents:
                    known = self.decide(s._replace(known=frozenset()), t, aborts=True)
                    if known.known:
                        applies = (t, "committed") in known.known
                        s = self.release(known, t, part, applies=applies)
        if self.bug == "an abort waits for a held anchor":
            if len(s.keys) == sum(bool(key.intents) for key in s.keys):
                raise Violation("deadlock")
        elif any(key.intents for key in s.keys):
            raise Violation("a key stays held")

    def explore(self):
        parents, queue = {self.start: None}, deque([self.start])
        while queue:
            s = queue.popleft()
            try:
                self.check(s)
                for label, following in self.successors(s):
                    if following is not s and following not in parents:
                        parents[following] = s, label
                        queue.append(following)
            except Violation as violation:
                path = []
                while parents[s]:
                    s, label = parents[s]
                    path.append(label)
                return len(parents), f"{violation}, after: {'; '.join(reversed(path))}"
        return len(parents), ""


def write(key, wants, value):
    return Part(key, wants, True, value)


SCENARIOS = {
    "two transfers": (
        ("a", "b"),
        [[write(0, "a", "a0"), write(1, "b", "b0")], [write(0, "a", "a1"), write(1, "b", "b1")]],
        1,
        False,
    ),
    "opposite anchors, blind": (
        ("a", "b"),
        [[write(0, ANY, "a0"), write(1, ANY, "b0")], [write(1, ANY, "b1"), write(0, ANY, "a1")]],
        1,
        False,
    ),
    "write skew on missing keys": (
        (None, None),
        [[write(0, None, "a0"), Part(1, None)], [write(1, None, "b1"), Part(0, None)]],
        2,
        False,
    ),
    "delete and create": (
        ("a", None),
        [[write(0, "a", None), write(1, None, "b0")], [Part(0, None), Part(1, None)]],
        2,
        False,
    ),
    "reader and transfers": (
        ("a", "b"),
        [[write(0, "a", "a0"), write(1, "b", "b0")], [write(1, "b0", "b1"), write(0, "a0", "a1")]],
        0,
        True,
    ),
    "a shared read and a put": (
        ("a", "b"),
        [[write(0, ANY, "a0"), Part(1, "b")], [write(0, ANY, "a1"), Part(1, "b")]],
        1,
        False,
    ),
    "a read of a held key": (
        ("a", "b"),
        [[write(0, ANY, "a0"), write(1, "b", "b0")], [write(0, ANY, "a1"), Part(1, "b")]],
        0,
        True,
    ),
    "a read-only anchor": (
        ("a", "b"),
        [[write(0, ANY, "a0"), write(1, "b", "b0")], [Part(1, "b"), Part(0, "a0")]],
        1,
        False,
    ),
    "reader and puts": ((None, "b"), [], 6, True),
    "three keys": (
        ("a", "b", None),
        [
            [write(0, ANY, "a0"), write(1, "b", "b0"), write(2, None, "c0")],
            [write(2, ANY, None), Part(1, ANY), write(0, ANY, "a1")],
        ],
        0,
        False,
    ),
}
BUGS = {
    "an abort only reads": "two transfers",
    "a failed decision is not void": "write skew on missing keys",
    "the decision ignores the floor": "two transfers",
    "the decision ignores an intent": "write skew on missing keys",
    "a receipt instead of a mark": "two transfers",
    "the mark is removed early": "two transfers",
    "a late hold ignores receipts": "opposite anchors, blind",
    "keys that are only read are not held": "write skew on missing keys",
    "a release ignores the id": "two transfers",
    "a get ignores an intent": "two transfers",
    "a put ignores an intent": "two transfers",
    "the collector purges entries": "delete and create",
    "an abort waits for a held anchor": "opposite anchors, blind",
    "the reply comes before the release": "two transfers",
    "a second read validates any missing key": "reader and puts",
    "a put passes readers": "a shared read and a put",
    "a hold passes readers": "a read of a held key",
    "a decision passes readers": "write skew on missing keys",
    "a hold reads past a pending write": "a read of a held key",
    "a decision reads past a pending write": "a read-only anchor",
    "a reader relies on another's intent": "a shared read and a put",
    "a release removes all readers": "a shared read and a put",
    "a reader is evicted without an abort": "write skew on missing keys",
    "an older node keeps one intent": "a shared read and a put",
}


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_no_interleaving_violates_strict_serializability(scenario):
    states, violation = Model(*SCENARIOS[scenario]).explore()
    assert not violation
    assert states > 500


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_model_finds_a_planted_bug(bug):
    _, violation = Model(*SCENARIOS[BUGS[bug]], bug).explore()
    assert violation

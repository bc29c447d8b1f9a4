"""After calls on two sides of a split, a read gives the result of some order, or it warns.

A history is a list of steps, such as ``["a edit", "wait", "b expire long", "sync"]``. It runs on
real records, and in every possible order on a naive model of one replica.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, HybridClock, Minter, encode_record, later, timestamp_at
from dynamo_py.causality.data_types import Operation, encode_change, merged_state
from dynamo_py.causality.races import has_merge_raced
from dynamo_py.causality.siblings import IF_NOT_EXPIRED
from dynamo_py.causality.visibility import visible_values
from dynamo_py.causality.write_ids import CHANGE
from dynamo_py.client.problems import undone_deletes
from dynamo_py.client.problems.undone_deletes import suspect_kind
from dynamo_py.client.results import fetched
from dynamo_py.storage.replica.data_types import ENDS_EXPIRY
from dynamo_py.storage.replica.expiry import with_new_expiry
from dynamo_py.storage.replica.writes import RecordMaker, Write
from dynamo_py.wire.client import values as wire

KINDS = ("siblings", "last write wins", "set", "counter")
TTLS_MS = {"short": 5000, "usual": 30_000, "long": 50_000, "never": 0}
WAIT_MS = 20_000
READS_MS = (2000, 7000, 12_000, 32_000, 52_000, 500_000)
"""The times of the reads after a history: one in each interval between possible expiry times."""
EDITS = ("edit", "edit", "edit short", "edit long", "edit never")
CALLS = (*EDITS, "expire short", "expire long", "expire never", "delete")
PUTS = ("put", "put short", "put long")


class Call(NamedTuple):
    name: str
    bit: int
    now_ms: int
    ends_ms: int | None
    is_default: bool


class Split:
    """Two replicas of one key. Each write adds its own bit to the contents."""

    def __init__(self, kind, has_bucket_ttl, history):
        self.kind, self.has_bucket_ttl, self.now_ms = kind, has_bucket_ttl, 1_000_000
        self.data_type = kind if kind in ("set", "counter") else ""
        self.random = random.Random(0)
        self.makers = {side: self.maker() for side in "ab"}
        self.records = dict.fromkeys("ab", EMPTY)
        self.calls = dict.fromkeys("ab", ())
        self.states = {(0, 0)}
        """The contents and the expiry time after each order of the calls before the last sync."""
        self.has_warned = False
        """Whether a node, or the read of an update, has logged a warning."""
        self.limits = set()
        """The documented limits that the history touches."""
        for number, step in enumerate((*history, "sync")):
            self.now_ms += 10
            if step == "wait":
                self.now_ms += WAIT_MS
            elif step == "sync":
                self.sync()
            else:
                self.call(1 << number, *step.split())

    def maker(self):
        maker = RecordMaker(
            Minter(self.random),
            HybridClock(lambda: self.now_ms),
            wall_ms=lambda: self.now_ms,
            before_fields=lambda: None,
            may_hold_hints=lambda: False,
        )
        maker.stores_marks = True
        return maker

    def values(self, side, after_ms=0):
        is_last_write_wins = self.kind == "last write wins"
        return visible_values(self.records[side], self.now_ms + after_ms, is_last_write_wins)

    def has_expired(self, side):
        return self.records[side].has_expired_value(self.now_ms) and not self.values(side)

    def contents(self, values):
        if self.data_type:
            state = merged_state(values, self.data_type)
            return state.amount() + sum(map(int, state.members()))
        return sum({1 << n for each in values for n in range(64) if int(each.value) >> n & 1})

    def call(self, bit, side, name, ttl=None):
        held, values = self.records[side], self.values(side)
        is_default = ttl is None and self.has_bucket_ttl
        ttl_ms = TTLS_MS["usual"] if is_default else TTLS_MS.get(ttl)
        ends_ms = ttl_ms and self.now_ms + ttl_ms
        if name == "expire" and not values:
            return  # The call returns False.
        other = "b" if side == "a" else "a"
        if (values and self.has_expired(other)) or (self.has_expired(side) and self.values(other)):
            self.limits.add("expired on one side")
        elif name == "edit" and not values and self.calls[other]:
            self.limits.add("recreated beside another call")
        self.calls[side] += (Call(name, bit, self.now_ms, ends_ms, is_default),)
        if name == "expire":
            at = later(timestamp_at(self.now_ms), max(held.timestamp(), held.expiry_timestamp()))
            self.records[side] = with_new_expiry(held, at, ends_ms, self.now_ms)
            return
        write = Write(held.context(), b"%d" % bit, self.random.randbytes(16), False, ends_ms or 0)
        if name == "delete":
            write = replace(write, value=None, expires_ms=0)
        elif name == "edit" and self.data_type:
            added = Operation(added={"": (write.value,)})
            change = encode_change(added if self.kind == "set" else Operation(amounts={"": bit}))
            write = replace(write, value=change, data_type=self.kind, has_default_ttl=is_default)
            if ttl == "never":
                write = replace(write, expires_ms=ENDS_EXPIRY)
        elif name == "edit":
            self.has_warned |= self.warning(side, 0) == "expiry"
            write = self.update(write, held, values, ttl)
        stored = encode_record(held) if held.siblings else None
        self.records[side] = self.makers[side].after(0, b"k", stored, write, None).record
        self.has_warned |= self.makers[side].expiry_warnings.warned > 0

    def update(self, put, held, values, ttl):
        value = b"%d" % (int(put.value) | self.contents(values))
        write = replace(put, value=value, write_id=put.write_id[:10] + CHANGE)
        if not values:
            return write
        ends_ms = [each.expires_ms for each in values]
        kept_ms = min(ends_ms) and max(ends_ms)
        if ttl or (kept_ms and self.has_bucket_ttl):
            return replace(write, expiry_seen=IF_NOT_EXPIRED, has_default_ttl=not ttl)
        return replace(write, expires_ms=kept_ms, expiry_seen=held.expiry_timestamp())

    def sync(self):
        a, b = ({call.name for call in calls} for calls in self.calls.values())
        replacing = {"delete", "put"} if self.kind == "siblings" else {"delete"}
        if ("edit" in a and b & replacing) or ("edit" in b and a & replacing):
            self.limits.add("survives a replacement")
        held, incoming = self.records.values()
        merged = held.merge(incoming)
        self.has_warned |= has_merge_raced(held, incoming, merged, self.now_ms)
        self.records = dict.fromkeys("ab", merged)
        self.states = self.after_any_order(self.states, *self.calls.values())
        self.calls = dict.fromkeys("ab", ())

    def after_any_order(self, states, mine, theirs):
        results = set() if mine or theirs else states
        for first, second in ((mine, theirs), (theirs, mine)):
            if first:
                after = {self.after(*state, first[0]) for state in states}
                results |= self.after_any_order(after, first[1:], second)
        return results

    def after(self, contents, old_ms, call):
        """Return the contents and the expiry time of the naive model after ``call``."""
        is_alive = contents and not 0 < old_ms <= call.now_ms
        if call.name == "delete" or (call.name == "expire" and not is_alive):
            return 0, 0
        if call.name == "expire":
            return contents, call.ends_ms
        if call.name == "put" or not is_alive:
            return call.bit, call.ends_ms or 0
        is_in_window = self.kind == "counter" and old_ms and call.ends_ms
        keeps = call.ends_ms is None or is_in_window or (call.is_default and not old_ms)
        return contents | call.bit, old_ms if keeps else call.ends_ms

    def is_right(self, after_ms):
        now_ms, values = self.now_ms + after_ms, self.values("a", after_ms)
        results = {0 if 0 < ends_ms <= now_ms else each for each, ends_ms in self.states}
        if self.contents(values) in results:
            return True
        if self.data_type or not values:
            return False
        # Concurrent plain values are not merged: the newest wins, or all remain as siblings.
        hidden = [each for each in self.records["a"].values(0) if each not in values]
        has_lost_update = any(each.write_id.endswith(CHANGE) for each in hidden)
        return any(results) and (self.kind == "last write wins" or not has_lost_update)

    def warning(self, side, after_ms):
        is_last_write_wins = self.kind == "last write wins"
        return suspect_kind(self.records[side], self.now_ms + after_ms, is_last_write_wins)

    def outcome(self):
        """Classify the history by its first wrong read, or by all reads if none is wrong."""
        has_warned = self.has_warned
        for after_ms in READS_MS:
            warning = self.warning("a", after_ms)
            if not self.is_right(after_ms):
                return "wrong, flagged" if warning or self.has_warned else "wrong, silent"
            has_warned |= warning == "expiry"
        return "right, flagged" if has_warned else "right"


def random_history(kind, seed):
    draw = random.Random(seed)
    history = [draw.choice(("a edit usual", "a edit usual", "a edit never")), "sync"]
    for _ in range(draw.choice((2, 3, 3, 4))):
        history += draw.choice(([], [], [], ["wait"], ["wait"], ["sync"]))
        calls = CALLS if kind in ("set", "counter") else CALLS + PUTS
        history.append(f"{draw.choice('ab')} {draw.choice(calls)}")
    return draw.random() < 0.3, history


def after(kind, steps, has_bucket_ttl=False):
    return Split(kind, has_bucket_ttl, ["a edit usual", "sync", *steps.split(", ")])


@pytest.mark.parametrize("kind", KINDS)
def test_a_wrong_read_warns_unless_it_follows_from_a_documented_limit(kind):
    splits = [Split(kind, *random_history(kind, seed)) for seed in range(500)]
    outcomes = [each.outcome() for each in splits]
    silent = [seed for seed, outcome in enumerate(outcomes) if outcome == "wrong, silent"]
    assert [random_history(kind, seed) for seed in silent if not splits[seed].limits] == []
    assert outcomes.count("right, flagged") < len(outcomes) / 20


@pytest.mark.parametrize("kind", KINDS)
def test_sequential_calls_never_warn(kind):
    for seed in range(200):
        has_bucket_ttl, history = random_history(kind, seed)
        steps = [each for step in history for each in (step, "sync")]
        assert Split(kind, has_bucket_ttl, steps).outcome() == "right", history


@pytest.mark.parametrize(
    ("kind", "steps"),
    [
        ("siblings", "a expire never, a edit never, b edit"),
        ("last write wins", "a expire short, a put long, b edit"),
        ("last write wins", "a edit long, b edit, sync, b edit"),
        ("last write wins", "a edit usual, b edit usual, sync, a edit never, b edit"),
        ("set", "b edit, wait, a edit usual, wait, a edit usual"),
        ("set", "b edit, wait, a edit usual, wait, a edit usual, sync, a edit usual, b edit"),
        ("set", "a edit short, b edit"),
        ("set", "a edit short, b edit, sync, a edit"),
        ("counter", "b edit, a edit never, a edit long"),
        ("counter", "b edit, a edit never, a edit long, wait, wait, sync, a edit"),
    ],
)
def test_a_race_that_the_merge_cannot_resolve_is_flagged(kind, steps):
    assert after(kind, steps).outcome() == "wrong, flagged"


@pytest.mark.parametrize(
    ("kind", "steps", "has_bucket_ttl"),
    [
        ("set", "a edit, b edit, wait, a edit, b edit", True),
        ("set", "b edit, wait, a edit, sync, wait, b edit", True),
        ("set", "b edit, wait, wait, a edit", True),
        ("set", "a edit short, b edit, sync, a edit long", False),
        ("counter", "b edit usual, wait, wait, a edit usual, sync, a edit usual", False),
        ("counter", "wait, wait, a edit, wait, b edit, wait, sync, b edit", True),
        ("siblings", "a edit, b edit, a expire long", False),
        ("siblings", "a edit, b edit", True),
        ("last write wins", "a edit usual, wait, b edit usual", False),
    ],
)
def test_ordinary_use_on_both_sides_does_not_warn(kind, steps, has_bucket_ttl):
    split = after(kind, steps, has_bucket_ttl=has_bucket_ttl)
    assert not split.has_warned
    assert not any(split.warning("a", after_ms) for after_ms in READS_MS)


def test_the_change_that_merges_raced_versions_gives_the_last_warning():
    race = "b edit, wait, a edit usual, wait, a edit usual, sync"
    assert after("set", race).warning("a", 0)
    split = after("set", f"{race}, a edit, a edit")
    assert split.makers["a"].expiry_warnings.warned == 1
    assert not split.warning("a", 0)


@pytest.mark.parametrize("kind", ["siblings", "set"])
@pytest.mark.parametrize("ttl_ms", [0, 60_000])
def test_readers_warn_of_an_expire_from_a_clock_that_was_ahead(kind, ttl_ms, caplog):
    def warns(record):
        caplog.clear()
        undone_deletes._logged.clear()
        fetched("k", wire.Fetched(encode_record(record), split.now_ms, [], False, 0), bytes)
        return undone_deletes.STAMP_AHEAD in caplog.text

    split = after(kind, "b expire long")
    ahead_ms = split.now_ms + 3_600_000
    ends_ms = ttl_ms and ahead_ms + ttl_ms
    ahead = with_new_expiry(split.records["a"], timestamp_at(ahead_ms), ends_ms, split.now_ms)
    assert not warns(split.records["b"])
    split.records["a"] = ahead.merge(split.records["b"])
    assert warns(split.records["a"])
    split.call(0, "a", "expire", "long")
    assert not warns(split.records["a"])

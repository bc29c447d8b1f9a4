"""The steps of transactions on real records, delayed, repeated and sent by other users."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dynamo_py.causality import HybridClock, decode_outline, decode_record
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.intents import TAG, CommitMark, is_held, stored_entries, without_entries
from dynamo_py.causality.write_ids import MARKER, TICKS_PER_MS, strong_write_id
from dynamo_py.errors import ConditionFailed, DynamoError, InvalidRequest
from dynamo_py.requests.coordinator.retries import KeyHeld
from dynamo_py.requests.strong.ballots import Promise
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.register import Limits
from dynamo_py.requests.strong.transactions.plan import (
    abort_step,
    forget_step,
    plan_commit,
    releases_of,
)
from dynamo_py.requests.strong.transactions.register import TransactionRegister
from dynamo_py.requests.strong.transactions.sharing import READERS_MAX
from dynamo_py.storage.replica.tombstones.due_entries import UNFINISHED, entries_of
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.transactions import Commit, CommitPart

NOW_MS = 1_700_000_000_000
A, B, C = KEYS = [b"strong/b\0" + name for name in (b"a", b"b", b"c")]
VIEW = SimpleNamespace(
    me=b"n", nodes={}, is_single_node=True, require_support=lambda level, feature, if_unknown: None
)


def write_id(lane):
    return strong_write_id(MARKER + lane.to_bytes(5), NOW_MS * TICKS_PER_MS)


def planned(*parts, lane=1):
    return plan_commit(Commit(list(parts), write_id(lane), 0, 0), VIEW)


def writing(key, value=b"new"):
    return CommitPart(key, None, True, value)


class Keys:
    """Strong keys, of which every proposal is chosen."""

    def __init__(self, may_share=True):
        self.may_share = may_share
        self.records, self.now_ms, self.floor = {}, NOW_MS, 0
        self._proposer = Proposer(Promise(1, b"n"), [b"n"], placement_digest=0, first_count=0)
        self._clock = HybridClock(lambda: self.now_ms)

    def register(self, key):
        limits = Limits(self.now_ms, self.floor, False, self.may_share)
        return TransactionRegister(self.records.get(key), self._proposer, self._clock, limits)

    def put(self, key, write):
        register = self.register(key)
        result = register.put(write, is_admitted=True)
        self.records[key] = register.proposal().record
        register._check()
        return result

    def overwrite(self, key, value, lane):
        return self.put(key, Write(None, value, write_id(lane), False, 0, is_last_alone=True))

    def result(self, step):
        write = Write(step.context, step.value, step.write_id, False, step.expires_ms or 0)
        write = replace(write, is_last_alone=step.replaces_all, fields=step.fields, step=step)
        return self.put(step.key, write)

    def run(self, *steps):
        return not any(isinstance(self.result(step), DynamoError) for step in steps)

    def value(self, key):
        values = decode_record(self.register(key).get()).values(self.now_ms)
        return values[0].value if values else None


@pytest.mark.parametrize("seed", range(40))
def test_any_order_of_repeated_steps_applies_each_transaction_wholly_or_not_at_all(seed):
    rng, keys, expected, outcomes = random.Random(seed), Keys(), dict.fromkeys(KEYS), {}
    plans = [
        planned(*(writing(key, b"%d" % n) for key in rng.sample(KEYS, rng.randint(2, 3))), lane=n)
        for n in range(4)
    ]
    done = set()
    for _ in range(120):
        holds, decision = rng.choice(plans)
        name = decision.write_id
        steps = [*holds, *[abort_step(decision.key, name)] * (rng.random() < 0.2)]
        if all((name, "hold", each.key) in done for each in holds):
            steps.append(decision)
        if name in outcomes:
            steps += releases_of(holds, is_committed=outcomes[name]) * 3
        if all((name, "apply", each.key) in done for each in holds):
            steps.append(forget_step(decision.key, CommitMark(name, decision.related)))
        if is_done := keys.run(step := rng.choice(steps)):
            done.add((name, step.kind, step.key))
        if step.kind in ("decide", "abort"):
            if is_done and name not in outcomes:
                expected |= {each.key: each.value for each in (decision, *holds)}
            assert outcomes.setdefault(name, is_done) == is_done
        for key in KEYS:
            assert is_held(keys.records.get(key)) or keys.value(key) == expected[key]
    assert outcomes


def reading(key, lane, context=None, anchor=A):
    return planned(writing(anchor), CommitPart(key, context), lane=lane).holds


@pytest.mark.parametrize(
    ("may_share", "anchor", "count"),
    [(False, A, 1), (True, A, READERS_MAX), (True, A + bytes(40_000), 2)],
    ids=["exclusive", "shared", "long anchors"],
)
def test_a_key_has_a_bounded_number_of_readers_and_is_free_after_the_last(may_share, anchor, count):
    keys = Keys(may_share)
    *holds, surplus = (reading(B, lane, anchor=anchor)[0] for lane in range(count + 1))
    assert keys.run(*holds, holds[0])
    assert keys.result(surplus).is_held
    *releases, last = releases_of(holds, is_committed=True)
    assert keys.run(*releases)
    assert keys.result(planned(writing(A), writing(B), lane=999).holds[0]).is_held
    assert keys.run(last, planned(writing(B), lane=999).decision)


def test_an_expiry_under_a_read_hold_shows_only_after_the_release():
    keys = Keys()
    assert keys.run(planned(replace(writing(B), expires_ms=NOW_MS + 1)).decision, *reading(B, 2))
    keys.now_ms += 2
    assert keys.result(*reading(B, 3, b"")).is_held
    assert isinstance(keys.register(B).get(), KeyHeld)
    assert keys.run(*releases_of(reading(B, 2), is_committed=True))
    assert keys.value(B) is None


def test_an_expiry_before_a_read_hold_is_final():
    keys = Keys()
    assert keys.run(planned(replace(writing(B), expires_ms=NOW_MS + 1)).decision)
    keys.now_ms += 2
    assert keys.run(*reading(B, 2, b""), *reading(B, 3, b""))
    keys.now_ms -= 2
    assert keys.value(B) is None
    assert entries_of(B, decode_outline(keys.records[B])) == (UNFINISHED + B,)


@pytest.mark.parametrize("part", [CommitPart(B, b""), writing(B)], ids=["read", "written"])
def test_a_held_key_stops_writes_and_a_pending_write_also_stops_gets(part):
    keys, other = Keys(), planned(writing(B), lane=2)
    assert keys.run(*planned(writing(A), part).holds)
    assert isinstance(keys.register(B).get(), KeyHeld) == part.writes
    assert keys.run(*reading(B, 4)) != part.writes
    assert isinstance(keys.overwrite(B, b"v", 3), KeyHeld)
    refusal = keys.result(other.decision)
    assert isinstance(refusal, ConditionFailed)
    assert refusal.is_held


def test_a_mark_outlasts_the_receipt_and_the_expiry_of_its_anchor():
    keys, plan = Keys(), planned(replace(writing(A), expires_ms=NOW_MS + 1), writing(B))
    assert keys.run(*plan.holds, plan.decision)
    keys.now_ms += 3_600_000
    for lane in range(2, 40):
        later = strong_write_id(MARKER + lane.to_bytes(5), keys.now_ms * TICKS_PER_MS)
        keys.put(A, Write(None, None, later, False, 0, is_last_alone=True))
    assert keys.records[A].count(write_id(1)) == 1
    assert keys.run(abort_step(A, write_id(1)))


def test_an_abort_below_one_node_s_floor_also_stops_a_node_with_a_lower_floor():
    keys, plan = Keys(), planned(writing(A), writing(B))
    assert keys.run(*plan.holds)
    keys.floor = NOW_MS * TICKS_PER_MS
    assert not keys.run(abort_step(A, write_id(1)))
    keys.floor = 0
    assert not keys.run(plan.decision)


def test_a_read_only_commit_cannot_succeed_again_after_its_release():
    keys, plan = Keys(), planned(CommitPart(A, b""), CommitPart(B, b""))
    assert keys.run(*plan.holds, plan.decision, *releases_of(plan.holds, is_committed=True))
    assert not keys.run(plan.decision)


@pytest.mark.parametrize("anchor", [writing(A), CommitPart(A, None), writing(C)])
def test_a_reader_who_reuses_the_write_id_cannot_tear_the_transaction(anchor):
    keys, plan = Keys(), planned(writing(A), writing(B))
    assert keys.run(*plan.holds, plan.decision)
    forged = planned(anchor, CommitPart(B, None))
    assert not keys.run(*forged.holds)
    keys.run(*releases_of(forged.holds, is_committed=False))
    keys.run(forget_step(A, CommitMark(write_id(1), (C,))))
    assert is_held(keys.records[B])
    assert stored_entries(keys.records[A])


@pytest.mark.parametrize("value", [b"secret", b"secret" * 100_000], ids=["small", "large"])
def test_a_pending_write_is_hidden_and_kept_from_the_collector_until_it_is_applied(value):
    part = replace(writing(B, value), fields={"note": b"text"}, expires_ms=NOW_MS + 9)
    keys, plan = Keys(), planned(writing(A), part)
    assert keys.run(*plan.holds, plan.decision)
    for key in (A, B):
        assert entries_of(key, decode_outline(keys.records[key])) == (UNFINISHED + key,)
        assert b"strong/" not in without_entries(keys.records[key])
    assert b"secret" not in without_entries(keys.records[B])
    assert keys.run(*releases_of(plan.holds, is_committed=True))
    (stored,) = decode_record(keys.records[B]).siblings
    assert (stored.value, stored.value_fields, stored.expires_ms) == (
        value,
        part.fields,
        NOW_MS + 9,
    )


def test_a_value_that_looks_like_an_intent_holds_nothing():
    keys = Keys()
    assert keys.run(*planned(writing(A), writing(B)).holds)
    keys.overwrite(C, keys.records[B], 2)
    assert TAG in keys.value(C)
    assert not stored_entries(keys.records[C])


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        ([], "1 to 64 keys"),
        ([writing(A + b"%d" % n) for n in range(65)], "1 to 64 keys"),
        ([writing(key + bytes(60_000)) for key in KEYS], "the keys of a transaction"),
        ([writing(key, bytes(400_000)) for key in KEYS], "the new values"),
        ([replace(writing(A), fields={"f": bytes(2**20)})], "the new values"),
        ([writing(A), writing(A)], "only once"),
        ([CommitPart(A, None), writing(B)], "start with a key"),
        ([writing(A), writing(b"plain\0k")], "only strong buckets"),
        ([writing(A), writing(b"strong/locks\0k")], "cannot use locks"),
        ([replace(writing(A), fields={TYPE_FIELD: b"counter"})], "a counter"),
        ([writing(A), CommitPart(B, None, False, b"v")], "must write it"),
        ([writing(A), CommitPart(B, b"junk")], "not a context"),
    ],
)
def test_an_invalid_commit_has_no_steps(parts, text):
    with pytest.raises(InvalidRequest, match=text):
        planned(*parts)


def test_a_commit_needs_a_write_id_with_a_lane():
    with pytest.raises(InvalidRequest, match="lane"):
        plan_commit(Commit([writing(A)], bytes(16), 0, 0), VIEW)

"""The register of a strong key, with its receipts and floors, against a model without limits."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    HybridClock,
    Record,
    Sibling,
    VersionVector,
    decode_record,
    encode_record,
)
from dynamo_py.causality.attempts import ATTEMPTS_MAX
from dynamo_py.causality.data_types import Operation, decode_state, encode_change
from dynamo_py.causality.siblings import unmatchable_context
from dynamo_py.causality.write_ids import MARKER, TICKS_PER_MS, strong_write_id
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    WriteExpired,
    WrongState,
    is_settled,
    with_final_outcome,
)
from dynamo_py.requests.strong import receipts
from dynamo_py.requests.strong.ballots import Promise
from dynamo_py.requests.strong.floor import AHEAD_TICKS, RetryFloor
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.receipts import Receipts, floor_after_collection
from dynamo_py.requests.strong.register import AGE_ERROR_MS, Applied, Limits, StrongRegister
from dynamo_py.storage.replica.data_types import amount_of
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at, trimmed
from dynamo_py.storage.replica.writes import Write

NOW_MS = 1_700_000_000_000
DAY_MS = 86_400_000


class Key:
    """One strong key, of which every proposal is chosen."""

    def __init__(self) -> None:
        self.held: bytes | None = None
        self.now_ms = NOW_MS
        self.floor = 0
        self.has_older_members = False
        self._proposer = Proposer(Promise(1, b"n"), [b"n"], placement_digest=0, first_count=0)
        self._clock = HybridClock(lambda: self.now_ms)
        self._ticks = 0

    @property
    def record(self) -> Record:
        return EMPTY if self.held is None else decode_record(self.held)

    def register(self) -> StrongRegister:
        limits = Limits(self.now_ms, self.floor, self.has_older_members)
        return StrongRegister(self.held, self._proposer, self._clock, limits)

    def put(self, write: Write, *, is_admitted: bool = True) -> Applied | DynamoError:
        register = self.register()
        result = register.put(write, is_admitted=is_admitted)
        self.held = register.proposal().record
        register._check()
        return result

    def get(self) -> Record:
        return decode_record(self.register().get())

    def new_id(self, lane: int = 0) -> bytes:
        self._ticks = max(self._ticks + 1, self.now_ms * TICKS_PER_MS)
        return strong_write_id(MARKER + lane.to_bytes(5, "big"), self._ticks)

    def collect(self) -> None:
        """Trim or drop the record, as the tombstone collector does."""
        record = self.record
        is_dropped = is_gone_at(record, self.now_ms)
        self.floor = max(self.floor, floor_after_collection(record, is_dropped=is_dropped))
        self.held = None if is_dropped else encode_record(trimmed(record))


def overwrite(write_id: bytes, value: bytes | None = b"v", expires_ms: int = 0) -> Write:
    return Write(NOTHING_SEEN, value, write_id, False, expires_ms, is_last_alone=True)


def conditional(write_id: bytes, context: Context, value: bytes | None = b"v") -> Write:
    return Write(context, value, write_id, False, 0)


def change(write_id: bytes, data_type: str, **operation) -> Write:
    value = encode_change(Operation(**operation))
    return Write(NOTHING_SEEN, value, write_id, False, 0, data_type=data_type)


def add_one(write_id: bytes) -> Write:
    return change(write_id, "counter", amounts={"": 1})


def retry(write: Write, first_attempt_ms: int = NOW_MS) -> Write:
    return replace(write, retried=True, first_attempt_ms=first_attempt_ms)


def settling(write_id: bytes) -> Write:
    return retry(conditional(write_id, unmatchable_context(write_id), None))


@pytest.fixture
def key() -> Key:
    return Key()


# --- random histories ---------------------------------------------------------------------------


@dataclass
class Call:
    """Everything that has happened to one write."""

    write: Write
    lane: int
    saw: bytes | None
    """The id of the write whose value the client had read."""
    attempts: int = 1
    applied: Applied | None = None
    is_closed: bool = False
    """Whether its client was told that no attempt will apply it from now on."""


class History:
    """Clients that follow the rules of lanes. The model keeps every call for ever."""

    def __init__(self, seed: int) -> None:
        self.rng, self.key = random.Random(seed), Key()
        self.is_counter = seed % 2 == 0
        self.calls: list[Call] = []
        self.in_flight: list[tuple[Call, Write]] = []
        self.free_lanes: list[int] = []
        self.holder: bytes | None = None
        """The id of the write whose value the key has."""
        self.amount = 0
        self.floors = [0, 0]
        """Of two coordinators. A collection that fails halfway raises only one."""
        self.events: Counter[str] = Counter()

    def step(self) -> None:
        rng, key, draw = self.rng, self.key, self.rng.random()
        if draw < 0.3:
            self.start()
        elif draw < 0.45 and self.calls:
            call = rng.choice(self.calls[-12:])
            if call.lane >= 0:
                call.attempts += 1
                is_settling = rng.random() < 0.4
                write = settling(call.write.write_id) if is_settling else retry(call.write)
                self.in_flight.append((call, write))
        elif draw < 0.88 and self.in_flight:
            at = rng.randrange(len(self.in_flight)) if rng.random() < 0.3 else -1
            self.deliver(*self.in_flight.pop(at))
        elif draw < 0.94:
            key.now_ms += rng.choice((1, 1000, 70_000, -70_000, DAY_MS, -DAY_MS))
        elif draw < 0.95:
            floor = floor_after_collection(key.record, is_dropped=True)
            self.floors[0] = max(self.floors[0], floor)
        elif draw < 0.97:
            key.floor = 0
            key.collect()
            self.floors = [max(floor, key.floor) for floor in self.floors]

    def start(self) -> None:
        rng, key = self.rng, self.key
        lane = self.free_lanes.pop() if self.free_lanes else len(self.calls)
        write_id, value = key.new_id(lane), rng.choice((b"v", b"v", None))
        if self.is_counter:
            write = add_one(write_id) if rng.random() < 0.9 else overwrite(write_id, None)
        elif rng.random() < 0.3:
            write = overwrite(write_id, value)
        else:
            write = conditional(write_id, key.get().context(), value)
        self.calls.append(Call(write, lane, self.holder))
        self.in_flight.append((self.calls[-1], write))

    def deliver(self, call: Call, write: Write) -> None:
        key, before = self.key, self.key.record.siblings
        key.floor = self.rng.choice(self.floors)
        result = key.put(write, is_admitted=self.rng.random() < 0.9)
        is_conditional = not (write.is_last_alone or write.data_type)
        is_settling = write.context == unmatchable_context(write.write_id)
        if key.record.siblings != before:
            assert call.applied is None, "applied twice"
            assert not call.is_closed, "applied after it was settled"
            assert not is_settling, "a settling attempt was applied"
            assert not is_conditional or call.saw == self.holder, "the condition was false"
            self.holder = None if write.value is None else write.write_id
            self.amount = self.amount + 1 if write.data_type else 0
            assert result.amount == self.amount
            call.applied = result
            self.events["applied"] += 1
        elif isinstance(result, Applied):
            assert call.applied is not None, "acknowledged and never applied"
            if not is_settling and result.context != unmatchable_context(write.write_id):
                assert result == call.applied, "a retry got another answer"
                self.events["repeated"] += 1
            elif not is_settling:  # Its receipt was removed, but its attempt is still remembered.
                floor = max(key.floor, Receipts(key.record.retired).floor)
                assert int.from_bytes(write.write_id[-6:], "big") <= floor
        else:
            self.check_refusal(call, write, result, is_settling=is_settling)
        call.is_closed |= is_settling
        if call.attempts == 1 and self.rng.random() < 0.7:  # The answer has reached the client.
            self.free_lanes.append(call.lane)
            call.lane = -1

    def check_refusal(self, call: Call, write: Write, error: DynamoError, *, is_settling: bool):
        if isinstance(error, ConditionFailed) and not is_settling:
            assert call.saw != self.holder, "the condition was true"
        if is_settled(error):
            assert call.applied is None, "applied, and reported as not applied"
            call.is_closed = True
            self.events["void"] += 1
        elif write.retried:
            assert with_final_outcome(error, has_earlier_attempt=True).outcome == "unknown"
            floor = max(self.key.floor, Receipts(self.key.record.retired).floor)
            assert int.from_bytes(write.write_id[-6:], "big") <= floor, "unknown without need"
            self.events["unknown"] += 1


def run_histories(seeds: int) -> Counter[str]:
    events: Counter[str] = Counter()
    for seed in range(seeds):
        history = History(seed)
        for _ in range(250):
            history.step()
        events += history.events
    return events


@pytest.fixture
def few_receipts(monkeypatch) -> None:
    monkeypatch.setattr(receipts, "FEW_RECEIPTS", 2)
    monkeypatch.setattr(receipts, "RECEIPTS_MAX", 6)


@pytest.mark.slow
@pytest.mark.usefixtures("few_receipts")
def test_a_write_is_applied_at_most_once_and_never_after_it_was_settled() -> None:
    events = run_histories(30)
    assert min(events[each] for each in ("applied", "repeated", "void", "unknown")) > 30


@pytest.mark.usefixtures("few_receipts")
@pytest.mark.parametrize(
    "broken",
    [
        (StrongRegister, "_is_below_floor", lambda self, write: False),
        (Receipts, "add", lambda self, receipt: None),
        (Receipts, "highest_sequence", lambda self: 0),
    ],
    ids=lambda broken: broken[1],
)
def test_the_model_catches_a_broken_register(broken: tuple, monkeypatch) -> None:
    monkeypatch.setattr(*broken)
    with pytest.raises(AssertionError):
        run_histories(500)


# --- retries ------------------------------------------------------------------------------------


def test_a_retry_gets_the_original_answer_after_many_writes_of_other_lanes(key: Key) -> None:
    write = add_one(key.new_id())
    first = key.put(write)
    for lane in range(100):
        key.put(add_one(key.new_id(1 + lane)))
    assert key.put(retry(write), is_admitted=False) == first
    assert key.put(add_one(key.new_id(1))).amount == 102


def test_attempts_of_one_write_in_one_batch_are_applied_once(key: Key) -> None:
    register, write = key.register(), add_one(key.new_id())
    writes = [retry(write), add_one(key.new_id(1)), write, add_one(key.new_id(1))]
    assert [register.put(each, is_admitted=True).amount for each in writes] == [1, 2, 1, 3]


def test_a_refused_retry_stays_refused_when_its_condition_becomes_true(key: Key) -> None:
    create = conditional(key.new_id(), NOTHING_SEEN)
    key.put(overwrite(key.new_id(1)))
    assert is_settled(key.put(retry(create)))
    key.put(overwrite(key.new_id(1), None))
    assert is_settled(key.put(create))
    assert not key.get().siblings


def test_a_write_that_was_settled_by_the_floor_is_refused_under_a_lower_floor(key: Key) -> None:
    write = overwrite(key.new_id())
    key.floor = (NOW_MS + 1) * TICKS_PER_MS
    assert isinstance(key.put(settling(write.write_id)), WriteExpired)
    key.floor = 0  # The collection has not reached the next coordinator.
    assert isinstance(key.put(write), WriteExpired)


def test_an_expired_write_names_a_time_above_the_floor(key: Key) -> None:
    key.floor = (NOW_MS + DAY_MS) * TICKS_PER_MS + 5
    error = key.put(overwrite(key.new_id()))
    assert isinstance(error, WriteExpired)
    key.now_ms = error.now_ms
    assert isinstance(key.put(overwrite(key.new_id())), Applied)


def test_an_id_without_a_lane_keeps_its_receipt_if_it_was_retried(key: Key) -> None:
    write = add_one(b"r" * 16)
    first = key.put(retry(write))
    for _ in range(2 * ATTEMPTS_MAX):
        key.put(add_one(key.new_id()))
    assert key.put(write) == first


@pytest.mark.parametrize("later_writes", [1, ATTEMPTS_MAX, 2 * ATTEMPTS_MAX])
def test_an_addition_without_a_lane_is_not_repeated(key: Key, later_writes: int) -> None:
    write = add_one(b"r" * 16)
    key.put(write)
    for _ in range(later_writes):
        key.put(add_one(key.new_id()))
    error = key.put(retry(write))
    assert (type(error), is_settled(error)) == (DeadlineExceeded, False)
    assert key.put(add_one(key.new_id())).amount == later_writes + 2


def test_a_missing_receipt_proves_nothing_beside_members_of_an_earlier_release(key: Key) -> None:
    write = add_one(key.new_id(1))
    for _ in range(2 * ATTEMPTS_MAX):
        key.put(add_one(key.new_id()))
    key.has_older_members = True
    assert isinstance(key.put(retry(write)), DeadlineExceeded)
    key.has_older_members = False
    assert isinstance(key.put(retry(write)), Applied)


@pytest.mark.parametrize("has_older_members", [False, True])
def test_release_03_recognizes_the_late_first_attempt_of_an_applied_retry(
    key: Key, has_older_members: bool
) -> None:
    key.has_older_members = has_older_members
    write = add_one(key.new_id())
    applied = key.put(retry(write))
    for _ in range(2 * ATTEMPTS_MAX):
        key.put(add_one(key.new_id(1)))
    # Release 0.3 looks for the bare write id, and ignores receipts.
    assert (write.write_id in key.record.retired) == has_older_members
    assert key.put(write) == applied
    assert amount_of(key.record) == 1 + 2 * ATTEMPTS_MAX


def put_as_release_03(key: Key, write: Write) -> None:
    """Apply a write without leaving a receipt."""
    key.has_older_members = True
    assert isinstance(key.put(write), Applied)
    key.held = encode_record(replace(key.record, retired=()))


@pytest.mark.parametrize("reason", ["expired value", "wrong type"])
def test_a_retry_does_not_fail_for_good_if_release_03_could_still_apply_it(
    key: Key, reason: str
) -> None:
    for _ in range(20):
        put_as_release_03(key, overwrite(key.new_id(), expires_ms=NOW_MS + 100))
    if reason == "expired value":  # Release 0.3 still accepts the context.
        write = conditional(key.new_id(), key.get().context())
        key.now_ms += 200
    else:  # Release 0.3 accepts the addition once the value is gone.
        write = add_one(key.new_id())
    result = key.put(retry(write))
    assert (type(result), is_settled(result)) == (DeadlineExceeded, False)


@pytest.mark.parametrize("idle_ms", [0, AGE_ERROR_MS - 1, AGE_ERROR_MS + 1])
def test_a_retried_addition_without_a_lane_needs_a_quiet_key(key: Key, idle_ms: int) -> None:
    for _ in range(ATTEMPTS_MAX + 1):
        key.now_ms += 1
        key.put(add_one(key.new_id()))
    key.now_ms = NOW_MS + 1 + idle_ms
    result = key.put(retry(add_one(b"r" * 16), key.now_ms))
    assert type(result) is (Applied if idle_ms > AGE_ERROR_MS else DeadlineExceeded)


def test_a_settled_id_without_a_lane_is_not_applied(key: Key) -> None:
    write = overwrite(b"r" * 16)
    assert is_settled(key.put(settling(write.write_id)))
    assert is_settled(key.put(write))
    assert not key.get().siblings


# --- conditions and data types ------------------------------------------------------------------


@pytest.mark.parametrize("is_collected", [False, True])
@pytest.mark.parametrize("end", ["delete", "expiry"])
def test_a_context_without_a_value_matches_while_there_is_none(key: Key, end, is_collected) -> None:
    contexts = [NOTHING_SEEN, key.put(overwrite(key.new_id(), None)).context, key.get().context()]
    for context in contexts:
        stored = key.put(overwrite(key.new_id(), expires_ms=key.now_ms + 10))
        assert isinstance(key.put(conditional(key.new_id(), context)), ConditionFailed)
        if end == "delete":
            key.put(overwrite(key.new_id(), None))
        else:
            key.now_ms += 10
        if is_collected:
            key.collect()
        assert isinstance(key.put(conditional(key.new_id(), stored.context)), ConditionFailed)
        assert isinstance(key.put(conditional(key.new_id(), context)), Applied)


def test_a_context_with_a_value_matches_until_the_next_write(key: Key) -> None:
    context = key.put(overwrite(key.new_id())).context
    key.put(settling(key.new_id(1)))
    key.collect()
    assert isinstance(key.put(conditional(key.new_id(), context)), Applied)
    assert isinstance(key.put(conditional(key.new_id(), context)), ConditionFailed)


@pytest.mark.parametrize(("data_type", "name"), [("set", ""), ("map", "tags")])
def test_a_retry_does_not_add_a_removed_member_again(key: Key, data_type: str, name: str) -> None:
    add = change(key.new_id(), data_type, added={name: (b"a", b"b")})
    first = key.put(add)
    key.put(change(key.new_id(1), data_type, removed={name: (b"a",)}))
    for _ in range(2 * ATTEMPTS_MAX):
        key.put(change(key.new_id(1), data_type, added={name: (b"c",)}))
    assert key.put(retry(add)) == first
    assert decode_state(key.get().siblings[0].value).members(name) == {b"b", b"c"}


@pytest.mark.parametrize("amount", [1 - 2**63, -129, -128, -1, 0, 127, 128, 2**63 - 1])
def test_a_receipt_keeps_any_amount(key: Key, amount: int) -> None:
    write = change(key.new_id(), "counter", amounts={"": amount})
    key.put(write)
    key.put(overwrite(key.new_id(1), None))
    assert key.put(retry(write)).amount == amount


def test_a_change_of_another_type_changes_nothing(key: Key) -> None:
    key.put(overwrite(key.new_id()))
    before = key.held
    assert isinstance(key.put(add_one(key.new_id())), WrongState)
    assert key.held == before


# --- size ---------------------------------------------------------------------------------------


def size_in_release_03(record: Record) -> int:
    """That release stored the same value and recent attempts, and nothing in ``retired``."""
    assert len(record.siblings) == len(record.vector.entries) == 1
    assert len(record.superseded) <= ATTEMPTS_MAX
    return len(encode_record(replace(record, retired=())))


def test_the_record_of_one_client_is_no_larger_than_in_release_03(key: Key) -> None:
    for _ in range(30):
        key.put(add_one(key.new_id()))
        assert len(key.held) == size_in_release_03(key.record)


def test_a_trimmed_record_is_no_larger_than_in_release_03(key: Key) -> None:
    for lane in range(40):
        key.now_ms += 10_000
        key.put(retry(overwrite(key.new_id(lane))))
        key.put(settling(key.new_id(100 + lane)))
    assert len(key.record.retired) == receipts.FEW_RECEIPTS + 1
    assert key.get().retired == ()
    key.collect()
    assert len(key.held) == size_in_release_03(key.record)


@pytest.mark.usefixtures("few_receipts")
def test_the_number_of_recent_receipts_is_bounded(key: Key) -> None:
    for lane in range(20):
        key.put(overwrite(key.new_id(lane)))
    assert len(key.record.retired) == receipts.RECEIPTS_MAX + 1


# --- the floor of the cluster -------------------------------------------------------------------


@pytest.mark.parametrize("floor_ms", [NOW_MS - DAY_MS, NOW_MS, NOW_MS + DAY_MS])
def test_the_floor_always_leaves_room_for_new_writes(floor_ms: int) -> None:
    floor = RetryFloor(SimpleNamespace(get=lambda *address: None))
    floor.value = floor_ms * TICKS_PER_MS
    sequence = Limits(NOW_MS, floor.value, False).expired().now_ms * TICKS_PER_MS
    assert floor.admits(sequence, NOW_MS)
    assert not floor.admits(floor.value, NOW_MS)
    assert not floor.admits(sequence + AHEAD_TICKS + 1, NOW_MS)
    assert not floor.may_rise_to(sequence + AHEAD_TICKS + 1, now_ms=NOW_MS, age_ms=0)


def test_a_retry_gets_its_sum_after_the_expired_counter_was_deleted(key: Key) -> None:
    addition = replace(add_one(key.new_id()), expires_ms=key.now_ms + 10)
    first = key.put(addition)
    key.now_ms += 10
    key.held = key.register().proposal().record
    key.record._check()
    key.now_ms -= 10
    assert not key.get().siblings
    assert key.put(retry(addition)) == first
    assert not key.get().siblings


def test_only_the_expired_siblings_from_before_the_bucket_was_strong_are_deleted(key: Key) -> None:
    siblings = tuple(
        Sibling(Dot(actor, 0, 1), b"v", actor, bytes([actor]) * 16, expires_ms=expires_ms)
        for actor, expires_ms in ((5, key.now_ms), (6, 0))
    )
    key.held = encode_record(Record(VersionVector(tuple(s.dot for s in siblings)), siblings))
    key.held = key.register().proposal().record
    assert key.record.siblings == siblings[1:]


def test_an_announced_batch_gives_the_same_sets_as_separate_changes():
    def run(seed, is_announced):
        key, rng = Key(), random.Random(seed)
        key.put(change(key.new_id(), "set", added={"": tuple(b"%d" % n for n in range(100))}))
        writes = []
        for lane in range(1, 12):
            members, new_id = {"": (b"%d" % rng.randrange(97, 103),)}, key.new_id(lane)
            usual = [change(new_id, "set", added=members), change(new_id, "set", removed=members)]
            rare = [None, add_one(new_id), overwrite(new_id, None), replace(usual[0], expires_ms=1)]
            writes.append(rng.choice(usual * 4 + rare))
        register = key.register()
        register.expect(writes if is_announced else ())

        def states(record):
            return [decode_state(each.value) for each in decode_record(record).values(NOW_MS)]

        results = [
            type(register.put(write, is_admitted=True)) if write else states(register.get())
            for write in writes
        ]
        return results, states(register.proposal().record)

    for seed in range(25):
        assert run(seed, True) == run(seed, False)

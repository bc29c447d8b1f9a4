"""How a client sends puts: when it abandons a lane, renews an id, and settles an unknown put."""

from __future__ import annotations

import math
import random

import pytest
import trio

from dynamo_py.causality import decode_context
from dynamo_py.causality.siblings import unmatchable_context
from dynamo_py.causality.write_ids import LANE_BYTES, TICKS_PER_MS, strong_sequence_of
from dynamo_py.client.routing import writes as writes_module
from dynamo_py.client.routing.bulk import Attempted, NumberedValue, overwrite_in_bulk
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.client.routing.writes import NEW_IDS_MAX, SETTLED_CONCURRENTLY, Writes
from dynamo_py.errors import (
    ConditionFailed,
    Damaged,
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    ProtocolError,
    WriteExpired,
    settled,
    with_final_outcome,
)
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client.values import Get, OverwriteMany, Put, Quorum, Stored
from dynamo_py.wire.messages import Done, Message

NOW_MS = 1_700_000_000_000
ORDINARY, STRONG = b"carts\0alice", b"strong/seats\x0012A"
STORED = Stored(b"", [], [], False, 1, 2)
RETRIED = Stored(b"", [], [], False, 1, 2, is_retried=True)
SILENCE = None


def unknown() -> DynamoError:
    return DeadlineExceeded("no answer", outcome="unknown")


class Client:
    """Gives ``replies`` in turn, each after one second. Further requests succeed."""

    def __init__(self, *replies: Message | DynamoError | None) -> None:
        rng = random.Random(1)
        self.writes = Writes(lambda: rng.randbytes(16), trio.current_time)
        self.writes.lanes.observe_time(NOW_MS)
        self.replies = list(replies)
        self.sent: list[Message] = []
        self.timeouts_s: list[float] = []

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        if self.writes.must_settle_before(message):
            timeout_s = await self.writes.settle(self.ask, in_parallel, message, timeout_s)
        self.sent.append(message)
        self.timeouts_s.append(timeout_s)
        reply = self.replies.pop(0) if self.replies else STORED
        await trio.sleep(math.inf if reply is SILENCE else 1)
        if isinstance(reply, DynamoError):
            raise reply
        return reply

    async def put(self, key: bytes = STRONG) -> Stored | DynamoError | None:
        """Return the result; None if the call was cancelled after 100 seconds."""
        with trio.move_on_after(100):
            try:
                return await self.writes.put(self.ask, Put(key, b"v", b"", b"", 0, Quorum(), 0), 20)
            except DynamoError as error:
                return error

    async def put_concurrently(self, count: int, key: bytes = STRONG) -> None:
        await in_parallel(lambda: self.put(key), count)

    async def get(self) -> None:
        await self.ask(Get(STRONG, Quorum(), 0), timeout_s=20)

    def lanes(self) -> set[bytes]:
        return {put.write_id[:LANE_BYTES] for put in self.sent if not put.attempt}


@pytest.mark.parametrize("key", [ORDINARY, STRONG])
@pytest.mark.parametrize(
    ("reply", "is_continued"),
    [
        (STORED, True),
        (ConditionFailed("changed"), True),
        (RETRIED, False),
        (unknown(), False),
        (SILENCE, False),
        (Done(), False),
    ],
)
async def test_a_lane_continues_only_after_one_answered_attempt(
    key, reply, is_continued, autojump_clock
):
    client = Client(reply)
    await client.put(key)
    assert await client.put(key) == STORED
    assert len(client.lanes()) == (1 if is_continued else 2)


async def test_a_void_write_ends_its_lane_and_needs_no_settling(autojump_clock):
    client = Client(settled(ConditionFailed("changed")))
    await client.put()
    await client.put()
    assert len(client.sent) == len(client.lanes()) == 2


@pytest.mark.parametrize("key", [ORDINARY, STRONG])
async def test_concurrent_puts_of_one_key_take_one_lane_each_and_reuse_them(
    key: bytes, autojump_clock
):
    client = Client()
    for _ in range(2):
        await client.put_concurrently(5, key)
        assert len(client.lanes()) == 5


# --- expiry -------------------------------------------------------------------------------------


@pytest.mark.parametrize("now_ms", [NOW_MS - 3_600_000, NOW_MS + 3_600_000])
async def test_an_expired_put_is_sent_again_with_the_time_of_the_node(now_ms: int, autojump_clock):
    client = Client(WriteExpired("too old", now_ms=now_ms))
    assert await client.put() == STORED
    assert strong_sequence_of(client.sent[1].write_id) == now_ms * TICKS_PER_MS
    assert client.timeouts_s == [20, 19]


async def test_an_expired_put_that_may_have_been_applied_is_not_sent_again(autojump_clock):
    client = Client(WriteExpired("too old", now_ms=NOW_MS, outcome="unknown"))
    assert (await client.put()).outcome == "unknown"
    assert len(client.sent) == 1


async def test_a_put_gets_a_bounded_number_of_new_ids(autojump_clock):
    client = Client(*(WriteExpired("too old", now_ms=NOW_MS) for _ in range(2 * NEW_IDS_MAX)))
    assert isinstance(await client.put(), WriteExpired)
    assert len(client.sent) == NEW_IDS_MAX + 1


# --- settling -----------------------------------------------------------------------------------


@pytest.mark.parametrize("reply", [unknown(), SILENCE], ids=["unknown", "cancelled"])
@pytest.mark.parametrize("call", [Client.get, Client.put])
async def test_the_next_call_first_settles_an_unknown_put(reply, call, autojump_clock):
    client = Client(reply, settled(ConditionFailed("void")))
    await client.put()
    await call(client)
    first, last, _ = client.sent
    assert (last.write_id, last.attempt, last.replaces_all) == (first.write_id, 1, False)
    assert decode_context(last.context) == unmatchable_context(first.write_id)
    assert client.timeouts_s[1:] == [20, 19]
    assert client.writes.unsettled == {}


async def test_other_keys_and_reads_of_one_copy_settle_nothing(autojump_clock):
    client = Client(unknown(), unknown())
    await client.put()
    await client.put(ORDINARY)
    await client.put(STRONG + b"2")
    await client.ask(Get(STRONG, Quorum(), 0, only="n1"), timeout_s=20)
    assert len(client.sent) == 4
    assert list(client.writes.unsettled) == [STRONG]


@pytest.mark.parametrize("reply", [RETRIED, WriteExpired("too old", outcome="unknown")])
async def test_a_final_answer_ends_the_settling(reply, autojump_clock):
    client = Client(unknown(), reply)
    await client.put()
    await client.get()
    assert client.writes.unsettled == {}


@pytest.mark.parametrize(
    "reply",
    [unknown(), NodeUnavailable("down"), ProtocolError("garbled"), Damaged("damaged"), SILENCE],
)
async def test_a_put_is_not_sent_or_remembered_while_an_earlier_one_is_unsettled(
    reply, autojump_clock
):
    client = Client(unknown(), reply, reply)
    await client.put()
    for _ in range(2):
        error = await client.put()
        assert error is None or error.outcome == "not_applied"
    write_id = client.sent[0].write_id
    assert {put.write_id for put in client.sent} == {write_id}
    assert client.writes.unsettled == {STRONG: {write_id: None}}


async def test_a_put_that_is_cancelled_after_the_settling_is_remembered(autojump_clock):
    client = Client(unknown(), RETRIED, SILENCE)
    await client.put()
    await client.put()
    assert client.writes.unsettled == {STRONG: {client.sent[2].write_id: None}}


async def test_many_puts_are_all_settled_and_a_bounded_number_at_a_time(autojump_clock):
    count = SETTLED_CONCURRENTLY + 1
    client = Client(*(unknown() for _ in range(count)))
    await client.put_concurrently(count)
    await client.get()
    ids = [put.write_id for put in client.sent[:-1]]
    assert set(ids[:count]) == set(ids[count:])
    assert client.timeouts_s[-1] <= 18, "the settling takes more than one round trip"


async def test_a_concurrent_get_waits_for_the_settling_too(autojump_clock):
    client = Client(unknown(), SILENCE, SILENCE)
    await client.put()
    with trio.move_on_after(10):
        await in_parallel(client.get, 2)
    assert not any(isinstance(message, Get) for message in client.sent)


async def test_an_unsent_call_does_not_warn_of_the_settling_attempts(autojump_clock):
    busy = NodeUnavailable("busy", outcome="not_applied")
    client = Client(unknown(), with_final_outcome(busy, has_earlier_attempt=True))
    await client.put()
    error = await client.put()
    assert (error.outcome, error.message) == ("not_applied", "busy")


async def test_the_oldest_unsettled_key_is_evicted(monkeypatch, autojump_clock):
    monkeypatch.setattr(writes_module, "UNSETTLED_KEYS_MAX", 3)
    client, keys = Client(*(unknown() for _ in range(5))), [STRONG + b"%d" % n for n in range(5)]
    for key in keys:
        await client.put(key)
    assert list(client.writes.unsettled) == keys[2:]


# --- bulk writes --------------------------------------------------------------------------------


async def overwrite(memory, *keys: bytes) -> tuple[dict, list[bytes]]:
    """Return the outcomes, and the lane of each value."""
    values = [NumberedValue(number, 0, key, b"v") for number, key in enumerate(keys)]
    outcomes = await overwrite_in_bulk(memory, values, ttl_ms=0, left=Countdown(memory, 5))
    return outcomes, [value.write_id[:LANE_BYTES] for value in memory.asked[-1].values]


async def test_bulk_writes_share_a_lane_unless_a_key_is_repeated(memory, autojump_clock):
    _, lanes = await overwrite(memory, b"a", b"b", b"a")
    assert lanes[0] == lanes[1] != lanes[2]
    assert (await overwrite(memory, b"a", b"b", b"a"))[1] == lanes


@pytest.mark.parametrize("failing", [Put, OverwriteMany])
async def test_a_bulk_write_with_an_unknown_outcome_ends_its_lane(memory, failing, autojump_clock):
    def fail(message: Message) -> None:
        if isinstance(message, failing):
            raise unknown()

    memory.before = fail
    outcomes, lanes = await overwrite(memory, b"a", b"b")
    assert all(isinstance(each, Attempted | DeadlineExceeded) for each in outcomes.values())
    assert set(lanes).isdisjoint((await overwrite(memory, b"a", b"b"))[1])


async def test_a_cancelled_bulk_write_ends_its_lane(memory, autojump_clock):
    async def stay_silent(message: Message, *, timeout_s: float) -> Message:
        memory.asked.append(message)
        await trio.sleep_forever()

    memory.ask = stay_silent
    for _ in range(2):
        with trio.move_on_after(1):
            await overwrite(memory, b"a")
    assert len({message.values[0].write_id[:LANE_BYTES] for message in memory.asked}) == 2

"""What is trimmed from a record, and that no replica needs it afterwards."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Minter,
    Record,
    Sibling,
    VersionVector,
    encode_record,
)
from dynamo_py.causality.attempts import LANE_KEPT_MS, attempt_of
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.causality.write_ids import MARKER
from dynamo_py.storage.replica.tombstones.collection_candidates import (
    FEW_LANES,
    gone_from_ms,
    is_gone_at,
    is_overgrown,
    trimmed,
)

NOW_MS = 1_700_000_000_000
AFTER_MS = 60_000
DAY_MS = 86_400_000


def timestamp(ms: int = NOW_MS) -> int:
    return ms << 16


def sibling(
    boot: int,
    counter: int = 1,
    value: bytes | None = b"v",
    *,
    expires_ms: int = 0,
    ms: int = NOW_MS,
) -> Sibling:
    dot = Dot(boot, 1, counter)
    return Sibling(dot, value, timestamp(ms), b"w%d.%d" % (boot, counter), False, expires_ms)


def record(*siblings: Sibling, dead=(), cloud=(), retired=()) -> Record:
    entries = {s.dot[:2]: s.dot for s in siblings} | {dot[:2]: dot for dot in dead}
    vector = VersionVector(tuple(sorted(entries.values())), tuple(cloud))
    return Record(vector, tuple(sorted(siblings, key=lambda s: s.dot)), tuple(retired))


# --- what is trimmed --------------------------------------------------------------------------


def test_vector_entries_of_actors_without_a_sibling_are_trimmed():
    kept = sibling(2, 3)
    found = trimmed(record(kept, dead=[Dot(1, 1, 9), Dot(3, 1, 1)], cloud=[Dot(1, 1, 11)]))
    assert found == record(kept)
    found._check()


def test_dots_after_a_gap_stay_if_their_actor_has_a_sibling():
    kept = sibling(2, 3)
    whole = record(kept, cloud=[Dot(2, 1, 7)])
    assert trimmed(whole) is whole


def test_ids_of_retired_writes_are_trimmed():
    assert trimmed(record(sibling(1), retired=[b"id"])) == record(sibling(1))


def test_the_youngest_attempts_stay_with_the_ids_of_those_that_were_repeated():
    attempts = tuple(attempt_of(timestamp(ms), b"again") for ms in (1, 2))
    whole = msgspec.structs.replace(
        record(sibling(1), retired=[b"again", b"old"]), superseded=attempts
    )
    found = trimmed(whole)
    assert found == msgspec.structs.replace(whole, retired=(b"again",))
    assert trimmed(found) is found
    found._check()


def test_a_record_without_anything_to_trim_is_returned_itself():
    whole = record(sibling(1), sibling(2, 4))
    assert trimmed(whole) is whole


@pytest.mark.parametrize(
    ("siblings", "gone_from"),
    [
        ((), 0),
        ((sibling(1, value=None),), 0),
        ((sibling(1, value=None), sibling(2)), None),
        ((sibling(1, expires_ms=NOW_MS + 5), sibling(2, value=None)), NOW_MS + 5),
        ((sibling(1, expires_ms=NOW_MS + 5), sibling(2, expires_ms=NOW_MS + 9)), NOW_MS + 9),
    ],
)
def test_a_record_is_gone_once_all_siblings_are_tombstones_or_expired(siblings, gone_from):
    found = record(*siblings)
    assert gone_from_ms(found) == gone_from
    if gone_from is None:
        assert not is_gone_at(found, 2**60)
    else:
        assert is_gone_at(found, gone_from)
        assert gone_from == 0 or not is_gone_at(found, gone_from - 1)


# --- that nobody misses it -------------------------------------------------------------------
#
# Two clusters go through the same history. One never collects anything; in the other each copy
# may be collected at any moment after an inspection, if it is still the same. Readers must see
# the same values in both, at every step.


class Replicas:
    """The copies of one key, and clients that keep contexts."""

    COPIES = 3
    CLIENTS = 2

    def __init__(self, seed: int) -> None:
        self.copies = [EMPTY] * self.COPIES
        self.minters = [Minter(random.Random(seed + n)) for n in range(self.COPIES)]
        self.contexts = [NOTHING_SEEN] * self.CLIENTS
        self.last: list[tuple[Context, bytes] | None] = [None] * self.CLIENTS
        self.inspected: bytes | None = None
        self.clock = timestamp()

    def put(self, copy: int, client: int, write_id: bytes, *, is_delete: bool) -> None:
        held = self.copies[copy]
        dot = self.minters[copy].mint(b"key", held.vector)
        self.clock += 1
        written = Sibling(dot, None if is_delete else b"v", self.clock, write_id)
        context = self.contexts[client]
        self.last[client] = None if is_delete else (context, write_id)
        self.copies[copy] = held.update(context, written)
        self.contexts[client] = Context(context.vector.with_dot(dot), self.clock)

    def retry(self, copy: int, client: int) -> None:
        """The client repeats its last put, but not after an inspection: that is too late."""
        held, last = self.copies[copy], self.last[client]
        if last is not None and not held.has_write(last[1]):
            dot = self.minters[copy].mint(b"key", held.vector)
            self.clock += 1
            written = Sibling(dot, b"v", self.clock, last[1], True)
            self.copies[copy] = held.update(last[0], written)

    def read(self, copy: int, client: int) -> None:
        self.contexts[client] = self.copies[copy].context()

    def push(self, source: int, target: int) -> None:
        self.copies[target] = self.copies[target].merge(self.copies[source])

    def inspect(self) -> None:
        """Make all copies equal: only clients' contexts are older from now on."""
        for source in range(self.COPIES):
            for target in range(self.COPIES):
                self.push(source, target)
        self.push(self.COPIES - 1, 0)
        assert len(set(self.copies)) == 1
        self.inspected = encode_record(self.copies[0])
        self.last = [None] * self.CLIENTS

    def collect(self, copy: int) -> None:
        """Drop or trim the copy, if it has not changed since the inspection."""
        held = self.copies[copy]
        if self.inspected == encode_record(held):
            self.copies[copy] = EMPTY if is_gone_at(held, 0) else trimmed(held)

    def seen(self) -> list[set[bytes]]:
        for copy in self.copies:
            copy._check()
        return [{s.write_id for s in copy.values(0)} for copy in self.copies]


copies = st.integers(0, Replicas.COPIES - 1)
clients = st.integers(0, Replicas.CLIENTS - 1)
steps = st.one_of(
    st.tuples(st.just("put"), copies, clients),
    st.tuples(st.just("delete"), copies, clients),
    st.tuples(st.just("read"), copies, clients),
    st.tuples(st.just("retry"), copies, clients),
    st.tuples(st.just("push"), copies, copies),
    st.tuples(st.just("collect"), copies, copies),
    st.tuples(st.just("inspect"), copies, copies),
)


@pytest.mark.slow
@given(st.lists(steps, max_size=40))
@settings(max_examples=200, deadline=None)
def test_nobody_misses_what_was_collected_after_an_inspection(history):
    keeping, collecting = Replicas(1), Replicas(2)
    for number, (step, first, second) in enumerate(history):
        for replicas in (keeping, collecting):
            if step in ("put", "delete"):
                write_id = b"w%d" % number
                replicas.put(first, second, write_id, is_delete=step == "delete")
            elif step == "inspect":
                replicas.inspect()
            elif step == "collect":
                if replicas is collecting:
                    replicas.collect(first)
            else:
                getattr(replicas, step)(first, second)
        assert collecting.seen() == keeping.seen(), (number, step)


def test_a_tombstone_that_is_collected_too_early_lets_the_value_come_back():
    """The check above can fail: here one copy has not heard of the delete."""
    replicas = Replicas(1)
    replicas.put(0, 0, b"w", is_delete=False)
    replicas.push(0, 1)
    replicas.put(0, 0, b"d", is_delete=True)
    replicas.inspected = encode_record(replicas.copies[0])
    replicas.collect(0)
    replicas.push(1, 0)
    assert replicas.seen()[0] == {b"w"}


@pytest.mark.parametrize(("interval_s", "lanes_max"), [(10, 60), (120, FEW_LANES)])
def test_a_key_of_short_lived_clients_stays_small_and_keeps_its_recent_lanes(interval_s, lanes_max):
    record, write_ids = Record(), []
    for number in range(1, 300):
        write_ids.append(MARKER + number.to_bytes(5, "big") + bytes(9))
        timestamp = timestamp_at(number * interval_s * 1000)
        sibling = Sibling(Dot(1, 1, number), b"value", timestamp, write_ids[-1])
        record = record.update(record.context(), sibling)
        record = trimmed(record) if is_overgrown(record) else record
        assert len(record.retired) <= lanes_max
        assert all(map(record.has_write, write_ids[-(LANE_KEPT_MS // 1000 // interval_s) :]))

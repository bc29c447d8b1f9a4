"""The hint store: formats, targets, the bound on bytes, damage, and the backlog of each target."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality import EMPTY, Dot, Record, Sibling, decode_record, encode_record, vector_of
from dynamo_py.errors import Damaged, Overloaded, ProtocolError, StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica import hints
from dynamo_py.storage.replica.hints import (
    AGE_STEP_MS,
    Hint,
    HintBacklog,
    Hints,
    decode_hint,
    encode_hint,
)
from planted_bugs import with_planted_bugs

HINT = Hint((b"a" * 16, b"b" * 16), encode_record(EMPTY), 12)
A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))
KEY = b"bucket\0key"
PARTITIONS = 4


def record(number: int, value: bytes = b"v") -> Record:
    """A record with one value. Records with different numbers are concurrent."""
    dot = Dot(number + 1, 1, 1)
    return Record(vector_of([dot]), (Sibling(dot, value, 0, number.to_bytes(16, "big")),))


@dataclass
class World:
    """A hint store over a fake store that can be damaged and held up."""

    node: Any

    def __post_init__(self) -> None:
        self.store = self.node.store
        self.now_ms = 1_700_000_000_000
        self.changes = 0
        self.hints = self.reopened()

    def reopened(self, *, bytes_max: int = 1024**2) -> Hints:
        """The hints after a restart."""
        self.hints = Hints(
            self.store,
            wall_ms=lambda: self.now_ms,
            bytes_max=bytes_max,
            on_dropped=lambda partition: None,
        )
        self.hints.on_targets.subscribe(self._on_targets)
        return self.hints

    def _on_targets(self) -> None:
        self.changes += 1

    def keep(self, target, number=0, *, key=KEY, partition=0, value=b"v") -> bytes:
        given = record(number, value)
        encoded = encode_record(given)
        self.hints.keep(partition, key, given, encoded, target=target)
        return encoded

    def damage(self, how: str) -> None:
        """Damage the hint of `KEY`."""
        if how == "checksum":
            self.store.damage(Space.HINTS, 0, KEY)
        else:
            self.store.rows[Space.HINTS, 0, KEY] = b"\x07what"

    def count(self) -> None:
        while not self.hints.is_counted:
            self.hints.count_page(PARTITIONS)

    def model(self) -> dict[bytes, tuple[int, int]]:
        """Count and bytes for each target, computed from the stored rows."""
        found: dict[bytes, tuple[int, int]] = {}
        for (space, _, key), data in self.store.rows.items():
            if space is Space.HINTS:
                for target in decode_hint(data).targets:
                    count, size = found.get(target, (0, 0))
                    found[target] = (count + 1, size + len(key) + len(data))
        return found

    def backlogs(self) -> dict[bytes, tuple[int, int]]:
        return {
            target: (self.hints.backlog(target).count, self.hints.backlog(target).bytes)
            for target in self.hints.targets()
        }


@pytest.fixture
def world(node) -> World:
    return World(node)


def test_a_hint_is_decoded_from_its_own_encoding():
    assert decode_hint(encode_hint(HINT)) == HINT


@pytest.mark.parametrize("data", [b"", b"\x02" + encode_hint(HINT)[1:], b"\x01", b"\x01\xc0"])
def test_bytes_that_are_no_hint_raise_a_protocol_error(data):
    with pytest.raises(ProtocolError):
        decode_hint(data)


def test_the_error_for_a_later_format_names_the_one_that_is_read():
    with pytest.raises(ProtocolError, match="format 02; this version reads 01"):
        decode_hint(b"\x02whatever")


def test_merging_adds_a_target_once_and_keeps_the_time():
    hint = HINT.merged(EMPTY, b"a" * 16).merged(EMPTY, b"0" * 16)
    assert hint.targets == (b"0" * 16, b"a" * 16, b"b" * 16)
    assert hint.since_ms == HINT.since_ms


SETS = st.frozensets(st.sampled_from([A, B, C]))


@given(SETS, SETS, SETS)
def test_replacing_targets_is_set_arithmetic(held, removed, added):
    hint = Hint(tuple(sorted(held)), encode_record(EMPTY), 12).with_targets(
        removed=removed, added=added
    )
    assert set(hint.targets) == (held - removed) | added
    assert list(hint.targets) == sorted(hint.targets)
    again = hint.with_targets(removed=removed - added, added=added)
    assert again == hint


# --- replacing targets ------------------------------------------------------------------------


@with_planted_bugs
def test_a_hint_is_deleted_with_its_last_target(world):
    world.keep(A)
    sent = world.keep(B)
    assert world.hints.replace_targets(0, KEY, sent, removed=[A])
    assert world.hints.get(0, KEY).targets == (B,)
    assert world.hints.replace_targets(0, KEY, sent, removed=[B])
    assert world.hints.get(0, KEY) is None
    assert world.store.is_empty(Space.HINTS)


@with_planted_bugs
def test_a_hint_with_a_newer_record_keeps_its_targets(world):
    sent = world.keep(A, 0)
    world.keep(A, 1)
    assert not world.hints.replace_targets(0, KEY, sent, removed=[A])
    hint = world.hints.get(0, KEY)
    assert hint.targets == (A,)
    assert len(decode_record(hint.record).siblings) == 2


def test_a_deleted_hint_gets_no_new_targets(world):
    sent = world.keep(A)
    world.hints.replace_targets(0, KEY, sent, removed=[A])
    assert not world.hints.replace_targets(0, KEY, sent, removed=[A], added=[B])
    assert world.store.is_empty(Space.HINTS)


# --- the bound ----------------------------------------------------------------------------------


def test_a_full_store_refuses_new_hints_and_keeps_the_old_ones(world):
    world.reopened(bytes_max=300)
    world.keep(A, key=b"k1", value=b"x" * 100)
    with pytest.raises(Overloaded) as caught:
        world.keep(A, key=b"k2", value=b"x" * 100)
    assert caught.value.retry_after > 0
    assert world.hints.refused == 1
    assert world.hints.get(0, b"k1") is not None
    assert world.hints.get(0, b"k2") is None


def test_a_full_store_accepts_a_change_that_does_not_enlarge_the_hint(world):
    world.keep(A, value=b"x" * 100)
    world.reopened(bytes_max=10)
    world.keep(A, value=b"x" * 100)
    assert world.hints.refused == 0
    with pytest.raises(Overloaded):
        world.keep(B, value=b"x" * 100)


def test_uncommitted_hints_count_towards_the_bound(world):
    world.reopened(bytes_max=250)
    world.store.is_held = True
    with mock.patch.object(type(world.store), "hint_bytes", 0):  # Committed ones alone.
        world.keep(A, key=b"k1", value=b"x" * 100)
        with pytest.raises(Overloaded):
            world.keep(A, key=b"k2", value=b"x" * 100)
        world.store.commit(StorageError("the disk is gone"))
        world.keep(A, key=b"k2", value=b"x" * 100)


def test_a_hint_that_the_store_refuses_takes_no_room(world):
    world.reopened(bytes_max=250)
    world.store.refusal = StorageError("the disk is gone")
    for _ in range(5):
        with pytest.raises(StorageError):
            world.keep(A, value=b"x" * 100)
    world.store.refusal = None
    world.keep(A, value=b"x" * 100)
    world.hints._check()


# --- damage -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["checksum", "format"])
def test_a_damaged_hint_is_skipped_and_replaced_by_the_next_write(world, how):
    world.keep(A)
    world.keep(A, key=b"other")
    world.damage(how)
    assert [key for key, _ in world.hints.page(0, b"", 10).rows] == [b"other"]
    with pytest.raises(Damaged):
        world.hints.get(0, KEY)
    world.keep(B)
    world.count()
    assert world.hints.lost == 1
    assert world.backlogs() == world.model()


@pytest.mark.parametrize("found_by", ["the count", "a page"])
@pytest.mark.parametrize("how", ["checksum", "format"])
def test_a_dropped_damaged_hint_is_not_in_the_backlog_any_more(world, how, found_by):
    """It may have been counted before it was damaged. Its target would wait for it for ever."""
    world.keep(A)
    world.keep(B, key=b"other")
    world.damage(how)
    if found_by == "the count":
        world.reopened()
        world.count()
    else:
        world.hints.page(0, b"", 10)
    assert world.hints.has_damaged
    assert world.hints.drop_damaged() == 1
    world.count()
    assert (world.hints.has_damaged, world.hints.lost) == (False, 1)
    assert world.hints.get(0, KEY) is None
    assert world.backlogs() == world.model()
    assert world.hints.targets() == (B,)
    assert world.hints.drop_damaged() == 0


def test_a_damaged_hint_is_dropped_later_if_the_store_refuses_now(world):
    world.keep(A)
    world.damage("format")
    world.hints.page(0, b"", 10)
    world.store.refusal = StorageError("full")
    assert world.hints.drop_damaged() == 0
    world.store.refusal = None
    assert world.hints.has_damaged
    assert world.hints.drop_damaged() == 1


# --- backlogs -----------------------------------------------------------------------------------


def test_a_node_without_hints_has_nothing_to_count(world):
    assert world.hints.is_counted
    assert world.hints.targets() == ()
    assert world.hints.backlog(A) == HintBacklog(0, 0, 0)


def test_the_age_of_the_oldest_hint_is_known_to_one_step(world):
    first = world.keep(A, key=b"k1")
    world.now_ms += 60_000
    world.keep(A, key=b"k2")
    assert 0 <= world.hints.backlog(A).age_ms - 60_000 < AGE_STEP_MS
    world.hints.replace_targets(0, b"k1", first, removed=[A])
    assert 0 <= world.hints.backlog(A).age_ms < AGE_STEP_MS


def test_only_the_first_and_the_last_hint_of_a_target_call_on_targets(world):
    sent = [world.keep(A, key=b"%d" % number) for number in range(3)]
    assert world.changes == 1
    for number, given_record in enumerate(sent):
        world.hints.replace_targets(0, b"%d" % number, given_record, removed=[A])
        assert world.changes == (2 if number == 2 else 1)


def test_a_recount_after_a_failed_commit_gives_the_stored_hints(world):
    world.keep(A)
    world.store.is_held = True
    world.keep(B, key=b"lost")
    del world.store.rows[Space.HINTS, 0, b"lost"]  # As the committer forgets pending changes.
    world.store.commit(StorageError("the disk is gone"))
    world.hints.recount()
    assert not world.hints.is_counted
    world.count()
    assert world.backlogs() == world.model()
    assert world.hints.targets() == (A,)


STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.just("keep"),
            st.sampled_from([A, B, C]),
            st.integers(0, PARTITIONS - 1),
            st.sampled_from([b"k%d" % number for number in range(8)]),
            st.integers(0, 3),
        ),
        st.tuples(
            st.just("retarget"),
            SETS,
            SETS,
            st.integers(0, PARTITIONS - 1),
            st.sampled_from([b"k%d" % number for number in range(8)]),
        ),
        st.just(("count",)),
        st.just(("restart",)),
        st.just(("recount",)),
    ),
    max_size=40,
)


@given(STEPS)
def test_backlogs_are_right_after_any_changes_during_the_count(make_node, steps):
    world = World(make_node(1))
    for step in steps:
        match step:
            case ("keep", target, partition, key, number):
                world.keep(target, number, partition=partition, key=key)
            case ("retarget", removed, added, partition, key):
                hint = world.hints.get(partition, key)
                if hint is not None:
                    world.hints.replace_targets(
                        partition, key, hint.record, removed=removed, added=added
                    )
            case ("count",):
                if not world.hints.is_counted:
                    with mock.patch.multiple(hints, COUNT_ROWS=2, COUNT_PARTITIONS=1):
                        world.hints.count_page(PARTITIONS)
            case ("restart",):
                world.reopened()
            case ("recount",):
                world.hints.recount()
        world.hints._check()
    world.count()
    assert world.backlogs() == world.model()
    rows = {p for space, p, _ in world.store.rows if space is Space.HINTS}
    assert world.hints.partitions() == sorted(rows)
    assert {p for t in world.hints.targets() for p in world.hints.partitions_for(t)} == rows

"""An inspection shows what is on disk, and what was stored since."""

from __future__ import annotations

import pytest

from dynamo_py.causality import NOTHING_SEEN
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.tombstones.inspections import CHANGING, DAMAGED, HINTED, Inspections
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.peer.tombstones import KeyState
from single_steps import merge_one, write_one

COLLECTOR, OTHER = b"c" * 16, b"o" * 16
TARGET = b"t" * 16
PARTITION = 3
KEY = b"bucket\0key"


class Home:
    """A replica whose commits wait for `commit`, and its inspections."""

    def __init__(self, node) -> None:
        self.node = node
        self.replica = node.replica
        self.committed: dict[tuple, bytes] = {}
        self.damaged: set[tuple] = set()
        self.inspections = Inspections(
            node.store, node.replica.hints, self.read, wall_ms=lambda: node.now_ms
        )
        self.replica._on_changes = self.inspections.note_changes
        self.found: list[list[KeyState] | StorageError] = []

    def read(self, space, partition, key):
        if (space, partition, key) in self.damaged:
            raise Damaged("a row fails its checksum")
        return self.committed.get((space, partition, key))

    def commit(self, error: StorageError | None = None) -> None:
        if error is None:
            self.committed = dict(self.node.store.rows)
        self.node.store.commit(error)

    def write(self, value: bytes | None = b"v", *, key: bytes = KEY, expires_ms: int = 0):
        write = Write(NOTHING_SEEN, value, b"i" * 16, False, expires_ms)
        return write_one(self.replica, PARTITION, key, write)

    def keep_hint(self, record: bytes) -> None:
        merge_one(self.replica, PARTITION, KEY, record, hinted_for=TARGET)

    def drop_hint(self, record: bytes) -> None:
        self.replica.hints.replace_targets(PARTITION, KEY, record, removed=[TARGET])

    def ask(
        self, *keys: bytes, number: int = 1, collector: bytes = COLLECTOR, is_primary: bool = True
    ) -> None:
        self.inspections.inspect(
            collector,
            0,
            number,
            [(PARTITION, key) for key in keys or (KEY,)],
            primary_of=[PARTITION] if is_primary else [],
            on_inspected=self.found.append,
        )

    def inspect(self, *keys: bytes, **how) -> list[KeyState]:
        self.ask(*keys, **how)
        self.commit()
        found = self.found.pop()
        assert isinstance(found, list)
        return found


def _ignore(error) -> None:
    """Nobody waits."""


@pytest.fixture
def home(node) -> Home:
    node.store.is_held = True
    return Home(node)


# --- what is on disk ---------------------------------------------------------------------------


def test_a_committed_copy_is_shown_by_its_digest(home):
    encoded = home.write(b"v").encoded
    home.commit()
    assert home.inspect() == [KeyState(digest_of(KEY, encoded), False, "")]


def test_the_answer_waits_until_all_pending_changes_are_committed(home):
    encoded = home.write(None).encoded
    home.ask()
    assert home.found == []
    home.commit()
    assert home.found == [[KeyState(digest_of(KEY, encoded), True, "")]]


def test_an_expired_value_is_gone_by_this_nodes_clock(home):
    home.write(b"v", expires_ms=home.node.now_ms + 1)
    assert [state.is_gone for state in home.inspect()] == [False]
    home.node.now_ms += 1
    assert [state.is_gone for state in home.inspect()] == [True]


def test_a_key_without_a_copy_has_digest_0(home):
    assert home.inspect(KEY, b"bucket\0other") == [KeyState(0, True, "")] * 2


def test_a_copy_that_is_stored_while_the_inspection_waits_for_the_disk_is_an_obstacle(home):
    home.write(None)
    home.ask()
    merge_one(
        home.replica,
        PARTITION,
        KEY,
        home.write(b"v", key=b"bucket\0x").encoded,
    )
    home.commit()
    assert home.found == [[KeyState(0, False, CHANGING)]]


def test_a_change_that_is_still_pending_is_an_obstacle(home):
    home.write(None)
    home.commit()
    home.node.store.rows[Space.RECORDS, PARTITION, KEY] = b"newer and not committed"
    home.ask()
    home.node.store.commit()
    assert home.found == [[KeyState(0, False, CHANGING)]]


def test_a_failed_commit_is_the_answer(home):
    home.write(None)
    home.ask()
    home.commit(StorageError("the disk is gone"))
    assert [str(one) for one in home.found] == ["the disk is gone"]


def test_a_hint_is_an_obstacle_until_its_removal_is_committed(home):
    record = home.write(b"v").encoded
    home.keep_hint(record)
    home.commit()
    assert home.inspect() == [KeyState(0, False, HINTED)]
    home.drop_hint(record)
    home.ask()
    home.node.store.commit()
    assert home.found.pop() == [KeyState(0, False, HINTED)]
    assert home.inspect()[0].obstacle == ""


def test_a_damaged_copy_is_an_obstacle_at_a_primary_only(home):
    home.write(None)
    home.commit()
    home.damaged.add((Space.RECORDS, PARTITION, KEY))
    assert home.inspect() == [KeyState(0, True, DAMAGED)]
    assert home.inspect(is_primary=False) == [KeyState(0, True, "")]


def test_a_damaged_hint_is_lost_and_no_obstacle(home):
    home.damaged.add((Space.HINTS, PARTITION, KEY))
    assert home.inspect() == [KeyState(0, True, "")]


# --- what was stored since ---------------------------------------------------------------------


def test_only_inspected_keys_count_as_changed(home):
    home.inspect(KEY, b"bucket\0other")
    home.write(key=b"bucket\0third")
    assert home.inspections.changed_since(COLLECTOR, 1) == []


def test_a_key_has_changed_once_a_copy_or_a_hint_is_stored(home):
    home.inspect(b"bucket\0other", KEY)
    record = home.write(key=b"bucket\0third").encoded
    home.keep_hint(record)
    assert home.inspections.changed_since(COLLECTOR, 1) == [1]
    home.write(key=b"bucket\0other")
    assert home.inspections.changed_since(COLLECTOR, 1) == [0, 1]


def test_a_hint_counts_as_a_change_even_if_it_is_gone_again(home):
    home.inspect()
    record = home.write(key=b"bucket\0third").encoded
    home.keep_hint(record)
    home.drop_hint(record)
    home.commit()
    assert home.inspections.changed_since(COLLECTOR, 1) == [0]


def test_only_the_newest_inspection_of_each_collector_is_watched(home):
    assert home.inspections.changed_since(COLLECTOR, 1) is None
    home.inspect(number=1)
    home.inspect(number=5, collector=OTHER)
    home.inspect(b"bucket\0other", number=2)
    assert home.inspections.changed_since(COLLECTOR, 1) is None
    home.write()
    assert home.inspections.changed_since(COLLECTOR, 2) == []
    assert home.inspections.changed_since(OTHER, 5) == [0]
    home.inspections._check()


def test_a_collector_that_is_no_member_any_more_is_forgotten(home):
    home.inspect(number=1)
    home.inspect(number=5, collector=OTHER)
    home.inspections.keep([OTHER])
    assert home.inspections.changed_since(COLLECTOR, 1) is None
    assert home.inspections.changed_since(OTHER, 5) == []
    home.inspections._check()

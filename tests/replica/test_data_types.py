"""Counters, sets and maps in a node's copies."""

from __future__ import annotations

import random

import pytest

from dynamo_py.causality import NOTHING_SEEN, decode_record, merge_all
from dynamo_py.causality.data_types import END, TYPE_FIELD, Operation, encode_change, encode_state
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica import data_types
from dynamo_py.storage.replica.data_types import amount_of, merged_state
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.codec import encode_body
from single_steps import merge_one, write_one

P = 3
KEY = b"bucket\0key"
PRIMARY = b"\1" * 16


def ignore(error) -> None:
    pass


def change(node, value, data_type="counter", *, expires_ms=0, hinted_for=None, write_id=None):
    write_id = write_id or random.randbytes(16)
    write = Write(
        NOTHING_SEEN, encode_change(value), write_id, False, expires_ms, data_type=data_type
    )
    return write_one(node.replica, P, KEY, write, hinted_for=hinted_for)


def add(node, amount, **options) -> int:
    return change(node, Operation(amounts={"": amount}), **options).amount


def put(node, value, context=NOTHING_SEEN):
    write = Write(context, value, random.randbytes(16), False, 0)
    return write_one(node.replica, P, KEY, write)


class Cluster:
    """Three replicas that lose copies and hints, but only what another one has by then."""

    def __init__(self, make_node, seed) -> None:
        self.random = random.Random(seed)
        self.nodes = [make_node(seed * 10 + number) for number in range(3)]
        self.total = 0

    def step(self) -> None:
        node, other = self.random.sample(self.nodes, 2)
        match self.random.randrange(7):
            case 0 | 1:
                amount = self.random.randint(-3, 9)
                add(node, amount, hinted_for=self.random.choice([None, PRIMARY]))
                self.total += amount
            case 2:
                self.send(node, other)
            case 3:
                self.send(node, other)
                node.replica.drop(P, node.replica.scan(P, b"", 10))
            case 4:
                self.send(node, other)
                hint = node.replica.hints.get(P, KEY)
                if hint is not None:
                    node.replica.hints.replace_targets(P, KEY, hint.record, removed=[PRIMARY])
            case 5:
                self.damage_hint(node, other, is_found=True)
            case 6:
                self.damage_hint(node, other, is_found=False)

    def damage_hint(self, node, other, *, is_found: bool) -> None:
        """Damage a hint. It is found and dropped, or an older one replaces it."""
        older, _ = other.replica.read(P, KEY)
        if older is None or node.replica.hints.get(P, KEY) is None:
            return
        self.send(node, other)
        node.store.damage(Space.HINTS, P, KEY)
        if is_found:
            node.replica.hints.page(P, b"", 10)
            node.replica.hints.drop_damaged()
        else:
            merge_one(node.replica, P, KEY, older, hinted_for=PRIMARY)

    def send(self, node, other) -> None:
        record, _ = node.replica.read(P, KEY)
        if record is not None:
            merge_one(other.replica, P, KEY, record)

    def merged(self) -> int:
        records = [node.replica.read(P, KEY)[0] for node in self.nodes]
        return amount_of(merge_all(map(decode_record, filter(None, records))))


@pytest.mark.parametrize("seed", range(100))
def test_each_addition_counts_once_though_copies_and_hints_come_and_go(make_node, seed):
    cluster = Cluster(make_node, seed)
    for _ in range(40):
        cluster.step()
        assert cluster.merged() == cluster.total


def test_a_counter_does_not_grow_with_its_additions(node):
    sizes = {len(change(node, Operation(amounts={"": 1})).encoded) for _ in range(100)}
    assert max(sizes) - min(sizes) < 300  # The attempts that a record remembers.


def test_a_set_grows_with_the_nodes_that_change_it_and_not_with_their_clients(make_node):
    nodes = [make_node(number) for number in range(3)]
    sizes = []
    for client in range(300):
        node, following = nodes[client % 3], nodes[(client + 1) % 3]
        change(node, Operation(added={"": (b"%03d" % client,)}), "set")
        record = change(node, Operation(removed={"": (b"%03d" % client,)}), "set").encoded
        merge_one(following.replica, P, KEY, record)
        sizes.append(len(encode_state(merged_state(decode_record(record).siblings, "set"))))
    assert sizes[2] == sizes[-1] == max(sizes)


def test_a_change_that_is_known_is_not_made_again(node):
    assert [add(node, 2, write_id=b"1" * 16) for _ in range(2)] == [2, 2]


def test_a_key_holds_one_data_type(node):
    add(node, 1)
    with pytest.raises(WrongState, match="holds a counter, not a set"):
        change(node, Operation(added={"": (b"x",)}), "set")
    with pytest.raises(WrongState, match="holds a counter: change it as such"):
        put(node, b"plain")


def test_a_plain_value_replaces_what_its_context_covers(node):
    add(node, 1)
    put(node, b"plain", decode_record(node.replica.get(P, KEY)).context())
    with pytest.raises(WrongState, match="holds a plain value, not a counter"):
        add(node, 1)


def test_a_deleted_counter_starts_again(node):
    add(node, 5)
    put(node, None, decode_record(node.replica.get(P, KEY)).context())
    assert add(node, 1) == 1


def test_a_counter_counts_what_comes_within_one_span_of_time(node):
    node_now = node.now_ms
    assert [add(node, 1, expires_ms=node_now + 60_000) for _ in range(2)] == [1, 2]
    node.now_ms += 59_000
    assert add(node, 1, expires_ms=node.now_ms + 60_000) == 3
    node.now_ms += 1_000
    assert add(node, 1, expires_ms=node.now_ms + 60_000) == 1


def test_a_change_without_a_time_to_live_keeps_that_of_the_value(node):
    tags = [Operation(added={"": (name,)}) for name in (b"a", b"b", b"c")]
    change(node, tags[0], "set", expires_ms=node.now_ms + 60_000)
    record = change(node, tags[1], "set").record
    assert [s.expires_ms for s in record.siblings] == [node.now_ms + 60_000]
    record = change(node, tags[2], "set", expires_ms=node.now_ms + 90_000).record
    assert [s.expires_ms for s in record.siblings] == [node.now_ms + 90_000]
    assert merged_state(record.siblings, "set").members() == {b"a", b"b", b"c"}


def test_a_client_that_does_not_know_data_types_gets_no_state_for_a_value(node):
    encoded = change(node, Operation(amounts={"": 1})).encoded
    fetched = Fetched(encoded, node.now_ms, [], False, 1)
    assert encode_body(fetched, 1)
    with pytest.raises(WrongState, match="use a client of release"):
        encode_body(fetched, 0)


def test_too_large_a_set_is_refused(node, monkeypatch):
    monkeypatch.setattr(data_types, "STATE_BYTES_MAX", 100)
    with pytest.raises(InvalidRequest, match="spread it over several keys"):
        change(node, Operation(added={"": (b"x" * 100,)}), "set")
    assert node.replica.get(P, KEY) is None


def test_members_can_be_removed_from_a_set_that_is_too_large(node, monkeypatch):
    change(node, Operation(added={"": (b"x" * 100, b"y")}), "set")
    monkeypatch.setattr(data_types, "STATE_BYTES_MAX", 100)
    stored = change(node, Operation(removed={"": (b"y",)}), "set")
    assert merged_state(stored.record.siblings, "set").members() == {b"x" * 100}


def test_a_client_that_read_a_set_while_the_clock_was_ahead_removes_nothing_added_later(node):
    node.now_ms += 86_400_000
    read = change(node, Operation(added={"": (b"a",)}), "set")
    seen = merged_state(read.record.siblings, "set").seen_times
    node.store.rows.clear()  # It was deleted, and its tombstone collected.
    node.now_ms -= 86_400_000
    change(node, Operation(added={"": (b"a",)}), "set")
    left = change(node, Operation(removed={"": (b"a",)}, seen=seen), "set")
    assert merged_state(left.record.siblings, "set").members() == {b"a"}


def context_of(node):
    return decode_record(node.replica.get(P, KEY)).context()


def end_at(node, expires_ms):
    write = Write(NOTHING_SEEN, b"", random.randbytes(16), False, expires_ms, data_type=END)
    return write_one(node.replica, P, KEY, write).record


def test_a_value_of_any_kind_can_get_another_end(node):
    put(node, b"plain")
    [plain] = end_at(node, node.now_ms + 5).siblings
    assert (plain.value, plain.expires_ms) == (b"plain", node.now_ms + 5)
    put(node, None, context_of(node))
    with pytest.raises(WrongState, match="no value"):
        end_at(node, 0)
    add(node, 3, expires_ms=node.now_ms + 5)
    record = end_at(node, 0)
    assert (amount_of(record), record.siblings[0].expires_ms) == (3, 0)


def test_a_value_that_gets_another_end_stays_older_than_what_was_put_meanwhile(node, make_node):
    other = make_node(7)
    put(node, b"old")
    merge_one(other.replica, P, KEY, node.replica.get(P, KEY))
    put(other, b"new", context_of(other))
    end_at(node, node.now_ms + 60_000)
    both = decode_record(node.replica.get(P, KEY)).merge(decode_record(other.replica.get(P, KEY)))
    assert both.winner(node.now_ms).value == b"new"


def test_a_counter_that_is_put_keeps_what_others_have_added_meanwhile(node):
    add(node, 5)
    seen = context_of(node)
    read = merged_state(decode_record(node.replica.get(P, KEY)).siblings, "counter")
    add(node, 2)
    fields = {TYPE_FIELD: b"counter"}
    write = Write(seen, encode_state(read), b"1" * 16, False, 0, fields=fields)
    record = write_one(node.replica, P, KEY, write).record
    assert amount_of(record) == 7
    assert len(record.siblings) == 1

"""A node that is alone and restarts often: its records stay small, and no reader notices."""

from __future__ import annotations

import random

import msgspec
import pytest

from builders import build_replica
from dynamo_py.causality import (
    NOTHING_SEEN,
    Context,
    HybridClock,
    Minter,
    decode_record,
    encode_context,
)
from dynamo_py.causality.data_types import PARTS_MAX, Operation, encode_change, merged_state
from dynamo_py.storage.replica.tombstones.collection_candidates import UNNEEDED_MAX
from dynamo_py.storage.replica.writes import Write
from single_steps import write_one

KEY = b"bucket\0key"
NOW_MS = 1_700_000_000_000


def ignore(error) -> None:
    pass


class Program:
    """Runs again and again with the same store; clients outlive it, and keep their contexts."""

    CLIENTS = 3

    def __init__(self, store, seed: int, *, is_alone: bool) -> None:
        self.store = store
        self.random = random.Random(seed)
        self.is_alone = is_alone
        self.contexts = [NOTHING_SEEN] * self.CLIENTS
        self.seen: list[dict[int, int]] = [{}] * self.CLIENTS
        self.last: list[Write | None] = [None] * self.CLIENTS
        self.now_ms = NOW_MS
        self.restart()

    def restart(self) -> None:
        self.replica = build_replica(
            self.store,
            Minter(self.random),
            HybridClock(lambda: self.now_ms),
            wall_ms=lambda: self.now_ms,
            on_damage=lambda partition: None,
        )
        self.replica.records.is_alone = self.is_alone

    def write(self, client: int, write: Write) -> None:
        self.now_ms += 1
        written = write_one(self.replica, 0, KEY, write)
        written.record._check()
        self.contexts[client] = written.context

    def put(self, client: int, write_id: bytes, *, is_delete: bool = False) -> None:
        context: Context | bytes = self.contexts[client]
        if self.random.random() < 0.5:
            context = encode_context(context)
        value = None if is_delete else write_id
        self.last[client] = Write(context, value, write_id, False, 0)
        self.write(client, self.last[client])

    def repeat(self, client: int) -> None:
        last = self.last[client]
        if last is not None:
            self.write(client, Write(last.context, last.value, last.write_id, True, 0))

    def change(self, client: int, change: Operation, write_id: bytes) -> None:
        data = encode_change(change)
        self.write(client, Write(None, data, write_id, False, 0, data_type="map"))

    @property
    def record(self):
        held = self.replica.get(0, KEY)
        return None if held is None else decode_record(held)

    @property
    def state(self):
        return merged_state(self.record.siblings if self.record else (), "map")

    def read(self, client: int) -> None:
        if self.record is not None:
            self.contexts[client] = self.record.context()
            self.seen[client] = self.state.seen_times

    def values(self) -> set[bytes | None]:
        return {s.value for s in self.record.siblings} if self.record else set()


@pytest.fixture(scope="session")
def programs(make_node):
    """Makes two programs that go through the same history; one keeps all that it was told."""
    return lambda: [Program(make_node(1).store, 1, is_alone=alone) for alone in (False, True)]


STEPS = 300
seeds = pytest.mark.parametrize("seed", range(10))


@seeds
def test_nobody_misses_what_a_node_that_is_alone_leaves_out(programs, seed):
    keeping, alone = programs()
    generator = random.Random(seed)
    for number in range(STEPS):
        step = generator.choice(["put", "put", "delete", "read", "repeat", "restart", "restart"])
        client = generator.randrange(Program.CLIENTS)
        for program in (keeping, alone):
            match step:
                case "put" | "delete":
                    program.put(client, b"w%d" % number, is_delete=step == "delete")
                case "restart":
                    program.restart()
                case _:
                    getattr(program, step)(client)
        assert alone.values() == keeping.values(), (number, step)
        if alone.record is not None:
            vector, siblings = alone.record.vector, alone.record.siblings
            assert len(vector.entries) <= len(siblings) + UNNEEDED_MAX
    assert len(keeping.record.vector.entries) > STEPS // 8


def changes(generator: random.Random) -> Operation:
    name = generator.choice("ab")
    members = tuple(generator.sample([b"x", b"y", b"z"], 2))
    return generator.choice(
        [
            Operation(added={f"set {name}": members}),
            Operation(removed={f"set {name}": members}),
            Operation(amounts={f"counter {name}": generator.randint(-5, 5)}),
            Operation(values={f"register {name}": generator.choice(members)}),
            Operation(flags={f"flag {name}": generator.random() < 0.5}),
            Operation(dropped=frozenset({f"register {name}", f"set {name}"})),
        ]
    )


def seen_by_readers(state) -> dict[str, object]:
    read = {"counter": state.amount, "set": state.members, "register": state.value}
    types = {name: kinds for name, kinds in state.types.items() if kinds != {"set"}}
    found = {name: read.get(name.split()[0], state.is_set)(name) for name in types}
    return found | {f"set {n}": state.members(f"set {n}") for n in "ab"}


@pytest.mark.slow
@seeds
def test_counters_sets_and_maps_of_a_node_that_is_alone_have_few_parts(programs, seed):
    keeping, alone = programs()
    generator = random.Random(seed)
    for number in range(STEPS):
        step = generator.choice(["change", "change", "read", "restart"])
        client, change = generator.randrange(Program.CLIENTS), changes(generator)
        for program in (keeping, alone):
            if step == "restart":
                program.restart()
            elif step == "read":
                program.read(client)
            else:
                seen = program.seen[client] if client else None
                program.change(client, msgspec.structs.replace(change, seen=seen), b"w%d" % number)
        assert seen_by_readers(alone.state) == seen_by_readers(keeping.state), (number, step)
        assert len(alone.state.parts) <= PARTS_MAX + 1
    assert len(keeping.state.parts) > STEPS // 8

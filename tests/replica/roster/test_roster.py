"""The roster, its deltas, and the gate."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.errors import NodeUnavailable, ProtocolError
from dynamo_py.ring import partition_of, position_of
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.roster.masks import decode_mask, encode_mask, mask_of, partitions_in
from dynamo_py.storage.replica.roster.stored import StoredRoster
from dynamo_py.wire.keys import routing_key

A, B, C = NODES = [bytes([number]) * 16 for number in range(3)]


class OneRow:
    def __init__(self, row=None):
        self.row = row

    def get(self, *address):
        return self.row

    def submit(self, changes, on_commit, *, durable):
        assert durable
        self.row = changes[0].value
        on_commit(None)


def opened(me, store, old_members=()):
    stored = StoredRoster(store, PartitionGate(), me, 8, lambda: 0, lambda: old_members)
    stored.gate.activate(8, stored.admitted_at_start, 100)
    return stored


@pytest.mark.parametrize("partitions", [[], [0], [1, 2, 3, 7, 65535]])
def test_a_mask_survives_its_encoding(partitions):
    assert partitions_in(decode_mask(encode_mask(mask_of(partitions)))) == partitions


@pytest.mark.parametrize("data", [b"\0", b"\0\2\0\1"])
def test_a_malformed_mask_is_rejected(data):
    with pytest.raises(ProtocolError):
        decode_mask(data)


async def test_concurrent_merges_share_commits_and_each_returns_after_its_own(autojump_clock):
    class SlowRow(OneRow):
        commits = 0

        def submit(self, changes, on_commit, *, durable):
            self.commits += 1
            nursery.start_soon(self.finish, changes, on_commit)

        async def finish(self, changes, on_commit):
            await trio.sleep(1)
            super().submit(changes, on_commit, durable=True)

    async def join(node):
        joiner = opened(node, OneRow())
        await joiner.relist(added=1)
        assert await sponsor.merge(joiner.roster.delta([0]))
        assert opened(A, OneRow(store.row)).roster.has_listed(node)

    store = SlowRow()
    sponsor = opened(A, store)
    async with trio.open_nursery() as nursery:
        for number in range(1, 22):
            nursery.start_soon(join, bytes([number]) * 16)
    assert store.commits <= 2


async def test_a_delta_brings_the_whole_roster_or_nothing_whatever_its_base():
    draw, stores = random.Random(1), {node: OneRow() for node in NODES}
    rosters, outcomes = {node: opened(node, stores[node]) for node in NODES}, set()
    for _ in range(500):
        source, target = draw.sample(NODES, 2)
        if draw.random() < 0.1:
            rosters[target] = opened(target, stores[target])
        await rosters[source].relist(added=draw.getrandbits(8), removed=draw.getrandbits(8))
        theirs, own = rosters[source].roster, rosters[target].roster
        before, base = dict(own.listings), draw.choice([0, *theirs.recent(6)])
        is_merged = await rosters[target].merge(theirs.delta([base]))
        assert not own.news(theirs.listings.values()) if is_merged else own.listings == before
        outcomes.add((is_merged, bool(base)))
    assert len(outcomes) == 3


@pytest.mark.parametrize("found", ["in time", "after its decision", "after the check"])
async def test_a_node_that_has_forgotten_its_withdrawal_loses_its_admissions(found):
    node = opened(A, store := OneRow())
    await node.relist()
    await node.admit(0b11, node.forfeits)
    old = opened(A, snapshot := OneRow(store.row))
    node.gate.close(1)
    await node.relist(removed=1, withdrawn_at=9)
    assert old.gate.admitted == 0b11
    if found == "after the check":
        await old.keep_data(8)
    await old.merge(node.roster.delta([]))
    if found == "after its decision":
        await old.keep_data(8)
    is_late = found != "in time"
    await old.admit(0b10, 0)
    for each in (old, opened(A, snapshot)):
        assert (each.gate.admitted, each.forgotten_at, each.outdated.is_set()) == (0, 9, is_late)


async def test_a_listing_travels_with_a_placeholder_for_each_old_member_that_its_writer_knows():
    seed, old, other = opened(A, OneRow(), [A, B]), opened(B, OneRow()), opened(C, OneRow())
    await old.admit(0xFF, old.forfeits)
    await seed.relist(removed=0xFF)
    for node in (old, other):
        await node.merge(seed.roster.delta([]))
    assert other.roster.snapshot().nodes_listing(0) == {B}
    assert (old.has_listing, old.gate.admitted) == (False, 0xFF)
    old.gate.close(1)
    await old.relist(removed=1)
    await other.merge(old.roster.delta([]))
    assert not other.roster.snapshot().nodes_listing(0)


async def test_an_echo_expires_when_its_sender_relists_or_this_node_enters():
    node, sender = opened(A, OneRow()), opened(B, OneRow())
    gate, echo = node.gate, node.gate.challenge
    assert [gate.is_fresh(B, each) for each in (0, echo, echo + 1)] == [False, True, False]
    await sender.relist()
    await node.merge(sender.roster.delta([]))
    assert (gate.is_fresh(B, echo), gate.is_fresh(C, echo)) == (False, True)
    await node.admit(1, node.forfeits)
    assert not gate.is_fresh(C, echo)


def test_a_gate_that_forgets_relisted_nodes_accepts_none_of_their_old_echoes(monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.replica.roster.gate.RELISTED_MAX", 3)
    gate, old_echoes = PartitionGate(), {}
    gate.activate(8, 0xFF, challenge=100)
    for node in (bytes([number]) for number in range(10)):
        old_echoes[node] = gate.challenge
        gate.on_relisted([node])
        assert len(gate._relisted_at) <= 3
        assert not any(gate.is_fresh(*each) for each in old_echoes.items())
        assert all(gate.is_fresh(each, gate.challenge) for each in old_echoes)


def test_a_misplaced_key_also_needs_the_partition_of_its_group():
    key, gate, needed = routing_key("sorted/b", "group/k"), PartitionGate(), []
    home = partition_of(position_of(key), 8)
    gate.activate(8, 1 << (home ^ 1), 1)
    gate.on_needed.subscribe(needed.append)
    with pytest.raises(NodeUnavailable):
        gate.check([(home ^ 1, key)])
    assert needed == [1 << home]

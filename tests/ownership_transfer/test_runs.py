"""Partitions that move in runs, next to records and writes that need the ordinary path."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.background.repair.anti_entropy import exchange
from dynamo_py.causality import Record, encode_record, has_fields
from dynamo_py.causality.siblings import Sibling, with_fields
from dynamo_py.causality.version_vector import Dot, VersionVector
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.index.index import ENTRIES
from dynamo_py.storage.replica.runs import PLAIN_BYTES_MAX, RecordRun, is_plain, split_run
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION, all_entries_of
from dynamo_py.storage.replica.trees.replica_tree import ReplicaTree
from dynamo_py.testing import Simulation
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.wire.peer.anti_entropy import GetLeaves
from dynamo_py.wire.peer.replicas import GetPage, ReplicaPut
from dynamo_py.wire.terms import HEADER_INDEX
from planted_bugs import with_planted_bugs
from replica_pair import key_of, play

DOT, OTHER = Dot(1, 1, 1), Dot(2, 1, 1)
VALUE = Sibling(DOT, b"v", 1, bytes(16))
PLAIN = Record(VersionVector((DOT,)), (VALUE,))


@pytest.fixture
def run_rows(monkeypatch):
    """All changes that any node has submitted in a run."""
    found, submit_run = [], Committer.submit_run

    def submit(self, changes, on_commit):
        found.extend(changes)
        submit_run(self, changes, on_commit)

    monkeypatch.setattr(Committer, "submit_run", submit)
    return found


def test_only_a_record_without_derived_rows_is_plain():
    assert is_plain(encode_record(PLAIN))
    assert not all_entries_of(b"k", PLAIN)
    siblings = [
        replace(VALUE, value=None),
        replace(VALUE, value=bytes(PLAIN_BYTES_MAX)),
        replace(VALUE, expires_ms=1),
        with_fields(VALUE, {"a": b"b"}),
    ]
    records = [
        *(replace(PLAIN, siblings=(each,)) for each in siblings),
        replace(PLAIN, siblings=(VALUE, VALUE)),
        replace(PLAIN, vector=VersionVector((DOT, OTHER))),
        replace(PLAIN, vector=VersionVector((DOT,), (OTHER,))),
        replace(PLAIN, retired=(bytes(16),)),
    ]
    malformed = [b"", encode_record(PLAIN)[:-1], encode_record(PLAIN) + b"\0"]
    assert not any(map(is_plain, [*map(encode_record, records), *malformed]))


def test_an_arriving_run_has_sessions_but_no_index_headers_or_siblings():
    session = replace(PLAIN, siblings=(replace(VALUE, expires_ms=1),))
    header = replace(PLAIN, siblings=(with_fields(VALUE, {HEADER_INDEX + "a_bin": b"b"}),))
    records = [*[PLAIN] * 200, session, header, replace(PLAIN, siblings=(VALUE, VALUE))]
    rows = [(b"b\0%03d" % at, encode_record(each)) for at, each in enumerate(records)]
    run, rest = split_run(0, rows, lambda key: False, is_arriving=True)
    assert ([each.record for each in run.collectable], rest) == ([session], rows[-2:])
    assert split_run(0, rows, lambda key: False, is_arriving=False)[1] == rows[-3:]


def test_a_run_changes_a_tree_like_its_single_records():
    keys, fast, naive = sorted(map(key_of, range(4000))), ReplicaTree(), ReplicaTree()
    fast.cursor = naive.cursor = None
    for sign, run in (
        (1, keys[:3000:2]),
        (1, keys[1::2]),
        (-1, keys[500:2500:3]),
        (1, keys[-2:-1]),
    ):
        fast.change_run(sign, run, run[::-1])
        naive.change_all(sign, zip(run, run[::-1], strict=True))
        assert fast.image(None) == naive.image(None)
        assert fast.hashes.root() == naive.hashes.root()


def test_a_run_names_a_key_of_each_group():
    keys = [b"b\0a/1", *(b"sorted/b\0" + each for each in (b"a", b"a-/1", b"a/1", b"a/2", b"a0"))]
    assert list(RecordRun(0, keys, keys).group_starts()) == [*keys[1:4], keys[5]]


@pytest.mark.parametrize("is_empty", [True, False])
def test_a_copy_merges_the_keys_that_the_receiver_has_too(run_rows, is_empty):
    async def test(pair):
        receiver, giver = pair.sides
        for number in range(3000):
            giver.merge(key_of(number), encode_record(PLAIN))

        def write(message=None):
            if not receiver.copy(key_of(900)) and isinstance(message, GetPage | None):
                receiver.write(key_of(900), b"mine", b"a" * 16)
                receiver.write(key_of(90000), b"only mine", b"b" * 16)

        pair.on_request = write
        if not is_empty:
            write()
        await pair.exchange()
        assert {each.value for each in receiver.copy(key_of(900)).siblings} == {b"v", b"mine"}
        assert len(receiver.rows()) == 3001
        assert is_empty or receiver.rows() == giver.rows()
        assert len(run_rows) == 2999

    play(test)


@pytest.mark.parametrize("left", [0, 3])
def test_the_part_that_a_former_primary_has_deleted_is_not_compared(monkeypatch, left):
    monkeypatch.setattr(exchange, "KNOWN_MAX", 10)
    monkeypatch.setattr(ClusterView, "is_primary", lambda view, partition, node: node == view.me)

    async def test(pair):
        for number in range(1000, 2000):
            pair.sides[0].merge(key_of(number), encode_record(PLAIN))
        for number in range(left):
            pair.sides[1].write(key_of(1995 + number), b"only there", bytes([1]) * 16)
        assert (await pair.exchange()).fetched == left
        assert sum(isinstance(each, GetLeaves) for each in pair.asked) <= 2

    play(test)


def count(node, space, partitions):
    return sum(len(node.copies.store.scan(space, each, b"", 10**6).rows) for each in partitions)


@pytest.mark.slow
@pytest.mark.parametrize("extended", [0, 40])
def test_index_entries_and_due_times_move_with_their_records(run_rows, extended):
    def totals(sim):
        due = [FIRST_PARTITION - each for each in range(4)]
        parts = (Space.RECORDS, range(4)), (Space.META, [ENTRIES]), (Space.META, due)
        return [[count(node, *part) for node in sim.nodes.values()] for part in parts]

    async def main(sim):
        values = {str(number): {"n": number} for number in range(2000)}
        few = dict(list(values.items())[:1000])
        await sim.store.admin.set_bucket("indexed", codec="json", index="n")
        for name, ttl in (("plain", None), ("indexed", None), ("sessions", 9000)):
            await sim.store.bucket(name, codec="json").overwrite_many(
                few if name == "indexed" else values, ttl=ttl
            )
        for key in list(values)[:extended]:
            await sim.store.bucket("sessions").expire(key, 5000)
        before = totals(sim)
        sim.add()
        await sim.wait_converged()
        await trio.sleep(15)
        assert [[sum(each)] for each in totals(sim)] == before
        assert all(map(all, totals(sim)))
        assert {(each.key[:6], each.value is None) for each in run_rows} == {
            (b"plain\0", True),
            (b"plain\0", False),
            (b"sessio", False),
            (b"sessio", not extended),  # Named fields next to an index rule out an erasure.
        }
        assert any(has_fields(each.value or b"") for each in run_rows) == bool(extended)
        for node in sim.nodes.values():
            assert node.copies._storage.has_fields == bool(extended)
            node.copies._check()

    with small_bounds({"storage.replica.runs": {"RUN_ROWS_MAX": 200}}):
        Simulation(seed=1, nodes=1, partitions=4, replicas=1).run(main)


@pytest.mark.slow
def test_all_primaries_of_a_new_region_receive_runs(run_rows):
    async def main(sim):
        await sim.store.bucket("b").overwrite_many({str(each): b"v" for each in range(6000)})
        for _ in range(2):
            sim.add(region="far", is_staged=True)
        await trio.sleep(5)
        await sim.store.admin.add_region("far", replicas=2)
        await sim.wait_converged()
        await trio.sleep(15)
        assert [count(node, Space.RECORDS, range(4)) for node in sim.nodes.values()] == [6000] * 3
        assert len(run_rows) > 6000

    Simulation(seed=1, nodes=1, partitions=4).run(main)


def with_erasable_partition(test):
    """Run ``test`` with the stored data of a node, whose only partition has 30 sessions."""

    async def main(sim):
        await sim.store.bucket("b").overwrite_many({str(n): b"v" for n in range(30)}, ttl=9000)
        (node,) = sim.nodes.values()
        await test(node)
        assert not node.copies.replica.unchanged
        node.copies._check()

    with small_bounds({"storage.replica.eraser": {"ERASED_ROWS": 10}}):
        Simulation(seed=1, nodes=1, partitions=1, replicas=1).run(main)


@with_planted_bugs
def test_an_erasure_stops_when_a_record_arrives_and_keeps_the_due_entries():
    async def test(node):
        async def write():
            if count(node, Space.RECORDS, [0]) == 20:
                node.copies.replica.merge([ReplicaPut(0, b"b\0z", 0, encode_record(PLAIN))], None)

        with pytest.raises(NodeUnavailable, match="changed"):
            await node.copies.eraser().erase(0, write, lambda: None)
        assert count(node, Space.RECORDS, [0]) == 21
        assert count(node, Space.META, [FIRST_PARTITION]) == 30

    with_erasable_partition(test)


def test_a_tree_that_is_built_during_an_erasure_has_no_erased_records():
    async def test(node):
        trees = node.copies.trees

        async def build():
            while trees.tree(0) is None:
                trees.build_page(0)
            assert trees.size(0)[0] == count(node, Space.RECORDS, [0])

        await node.copies.eraser().erase(0, build, lambda: None)
        assert count(node, Space.RECORDS, [0]) == count(node, Space.META, [FIRST_PARTITION]) == 0

    with_erasable_partition(test)

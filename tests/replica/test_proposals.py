"""Promises and proposals of one node, for strong buckets."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest

from dynamo_py.causality import (
    Dot,
    HybridClock,
    Minter,
    Record,
    VersionVector,
    decode_record,
    encode_context,
    encode_record,
)
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.errors import Damaged, DiskFull, StorageError
from dynamo_py.replica.proposals import SEQUENCE_BITS, Promise, Proposals
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.writes import Write, Written
from dynamo_py.storage.engine import Space
from dynamo_py.storage.memory import MemoryEngine
from dynamo_py.wire.peer.replicas import ReplicaPut

NOW_MS = 1_700_000_000_000
P = 3
KEY = b"strong/seats\x0012A"
ME, OTHER = b"m" * 16, b"o" * 16


class Disk:
    """A store that commits at once; `damaged` names keys whose copies cannot be read."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self.damaged: set[bytes] = set()
        self.hint_bytes = 0

    def get(self, space, partition, key):
        if space is Space.RECORDS and key in self.damaged:
            raise Damaged("damaged")
        return self.engine.get(space, partition, key)

    def __getattr__(self, name):
        return getattr(self.engine, name)

    def submit(self, changes, on_commit, *, durable=False):
        self.engine.apply(changes)
        if on_commit is not None:
            on_commit(None)


def started(disk: Disk) -> Proposals:
    clock = HybridClock(lambda: NOW_MS)
    replica = Replica(
        disk,
        Minter(random.Random(1)),
        clock,
        wall_ms=lambda: NOW_MS,
        on_damage=lambda partition: None,
        on_record=lambda *copy: proposals.note_copy(*copy),
    )
    proposals = Proposals(disk, replica, clock, wall_ms=lambda: NOW_MS)
    proposals.open(8)
    return proposals


def ignore(error: StorageError | None) -> None:
    assert error is None


def propose(proposals: Proposals, value: bytes | None, **fields) -> Written:
    ballot = proposals.promised(P).name
    write_id = fields.pop("write_id", random.randbytes(16))
    fields = {"is_newest": True, "is_last_alone": True, "ballot": ballot, **fields}
    write = Write(None, value, write_id, False, 0, **fields)
    (written,) = proposals.write([(P, KEY, write)], ignore)
    assert isinstance(written, Written)
    return written


@pytest.fixture
def disk() -> Disk:
    return Disk()


def test_no_ballot_is_promised_twice_or_after_a_higher_one(disk):
    proposals = started(disk)
    assert proposals.promise(P, Promise(5, OTHER), ignore)
    for ballot in (Promise(5, OTHER), Promise(5, ME), Promise(4, ME)):
        assert not proposals.promise(P, ballot, ignore)
    assert started(disk).promised(P) == Promise(5, OTHER)


def test_only_the_node_that_was_promised_a_ballot_may_use_it(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(5, OTHER), ignore)
    assert proposals.accepts(P, Promise(5, OTHER).name)
    assert not proposals.accepts(P, Promise(5, ME).name)
    proposals.adopt(P, 6, (), ignore)
    assert not proposals.accepts(P, Promise(6, OTHER).name), "this node has only heard of it"


def test_a_proposal_is_no_copy_until_it_is_chosen(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    written = propose(proposals, b"alice")
    assert disk.get(Space.RECORDS, P, KEY) is None
    assert started(disk).undecided() == [(P, KEY)]
    proposals.choose([(P, KEY, written.record.vector.number)])
    assert disk.get(Space.RECORDS, P, KEY) == written.encoded
    assert proposals.undecided() == []
    assert started(disk).undecided() == [], "its row may be there until `tidy`"


def test_what_was_chosen_stays_a_proposal_while_the_store_refuses_copies(disk, monkeypatch):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    number = propose(proposals, b"alice").record.vector.number
    with monkeypatch.context() as full:
        full.setattr(disk, "submit", Mock(side_effect=DiskFull("no room")))
        proposals.choose([(P, KEY, number)])
        assert proposals.undecided() == [(P, KEY)]
    proposals.choose([(P, KEY, number)])
    assert proposals.undecided() == []


def test_a_proposal_that_the_store_refused_is_not_accepted_when_it_comes_again(disk, monkeypatch):
    proposals, acknowledged = started(disk), []
    proposals.promise(P, Promise(1, OTHER), ignore)
    record = encode_record(Record(VersionVector((Dot(ORDERED, 0, (1 << SEQUENCE_BITS) + 1),))))
    put = ReplicaPut(P, KEY, 0, record, ballot=Promise(1, OTHER).name)
    for _ in range(2):
        with monkeypatch.context() as full:
            full.setattr(disk, "submit", Mock(side_effect=DiskFull("no room")))
            with pytest.raises(DiskFull):
                proposals.accept([put], acknowledged.append)
            (changes, _), _ = disk.submit.call_args
            assert len(changes) == 1
    assert acknowledged == proposals.undecided() == []


def test_an_older_record_is_refused_whatever_has_become_of_the_newer_one(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    older, newer = propose(proposals, b"alice"), propose(proposals, b"bob")
    proposals.choose([(P, KEY, newer.record.vector.number)])
    put = ReplicaPut(P, KEY, 0, older.encoded, ballot=Promise(1, ME).name)
    assert not proposals.accept([put], ignore)
    assert proposals.newest(P, KEY) == newer.encoded


def test_an_older_copy_takes_no_proposal_away(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    older, newer = propose(proposals, b"alice"), propose(proposals, b"bob")
    proposals.note_copy(P, KEY, older.record)
    proposals.tidy()
    assert proposals.newest(P, KEY) == started(disk).newest(P, KEY) == newer.encoded


def test_a_condition_that_fails_leaves_nothing_undecided(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    first = propose(proposals, b"alice")
    chosen = [(P, KEY, first.record.vector.number)]
    proposals.choose(chosen)
    assert propose(proposals, b"bob", is_last_alone=False).refusal
    proposals.choose(chosen)
    assert proposals.undecided() == []


def test_a_repeated_write_is_not_made_again(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    first = propose(proposals, b"alice", write_id=b"1" * 16)
    assert propose(proposals, b"alice", write_id=b"1" * 16).encoded == first.encoded
    later = propose(proposals, b"bob")
    assert propose(proposals, b"alice", write_id=b"1" * 16).encoded == later.encoded


def test_a_repeated_write_gets_no_context_of_what_has_replaced_it(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)

    def put_after(written: Written) -> Written:
        ballot, context = proposals.promised(P).name, encode_context(written.context)
        write = Write(context, b"eve", random.randbytes(16), False, 0, ballot=ballot)
        return proposals.write([(P, KEY, write)], ignore)[0]

    propose(proposals, b"alice", write_id=b"1" * 16)
    assert not put_after(propose(proposals, b"alice", write_id=b"1" * 16)).refusal
    assert put_after(propose(proposals, b"alice", write_id=b"1" * 16)).refusal
    propose(proposals, None)
    assert put_after(propose(proposals, b"alice", write_id=b"1" * 16)).refusal


def test_a_node_starts_beside_a_damaged_copy(disk):
    proposals = started(disk)
    proposals.promise(P, Promise(1, ME), ignore)
    propose(proposals, b"alice")
    disk.damaged.add(KEY)
    found = started(disk).newest(P, KEY)
    assert found is not None
    assert [sibling.value for sibling in decode_record(found).siblings] == [b"alice"]

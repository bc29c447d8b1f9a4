"""Promises and proposals of one node, for strong buckets."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest

from builders import build_replica
from dynamo_py.causality import (
    Dot,
    HybridClock,
    Minter,
    Record,
    Sibling,
    VersionVector,
    encode_record,
)
from dynamo_py.causality.codec import number_of
from dynamo_py.causality.intents import Intent, encode_entries
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.errors import Damaged, DiskFull, StorageError
from dynamo_py.requests.strong.ballots import COUNT_BITS, Promise
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.requests import AcceptorRequests
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.wire.peer.ballots import AskPromise
from dynamo_py.wire.peer.replicas import ReplicaPut
from planted_bugs import with_planted_bugs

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

    def occupied(self, space, among):
        return sorted(self.engine.occupied(space).intersection(among))

    def __getattr__(self, name):
        return getattr(self.engine, name)

    def submit(self, changes, on_commit, *, durable=False):
        self.engine.apply(changes)
        if on_commit is not None:
            on_commit(None)


def started(disk: Disk) -> Proposals:
    replica = build_replica(
        disk,
        Minter(random.Random(1)),
        HybridClock(lambda: NOW_MS),
        wall_ms=lambda: NOW_MS,
        on_damage=lambda partition: None,
    )
    return Proposals(
        disk, replica, 8, before_fields=lambda: None, on_accepted=lambda partition, key: None
    )


def ignore(error: StorageError | None) -> None:
    assert error is None


def promise(proposals: Proposals, ballot: int, node: bytes, *, is_established=False) -> bool:
    return proposals.promise(P, Promise(ballot, node), ignore, is_established=is_established)


def proposed(count: int, ballot: int = 1) -> ReplicaPut:
    dot = Dot(ORDERED, 0, (ballot << COUNT_BITS) + count)
    sibling = Sibling(dot, b"value %d" % count, count, bytes([count]) * 16)
    record = encode_record(Record(VersionVector((dot,)), (sibling,)))
    return ReplicaPut(P, KEY, 0, record, ballot=Promise(ballot, ME).name)


def choose(proposals: Proposals, put: ReplicaPut) -> None:
    proposals.choose([(P, KEY, number_of(put.record))])


@pytest.fixture
def disk() -> Disk:
    return Disk()


def test_no_ballot_is_promised_twice_or_after_a_higher_one(disk):
    proposals = started(disk)
    assert promise(proposals, 5, OTHER)
    for ballot, node in ((5, OTHER), (5, ME), (4, ME)):
        assert not promise(proposals, ballot, node)
    assert started(disk).promised(P) == Promise(5, OTHER)


def test_an_established_ballot_is_promised_again_unless_there_is_a_higher_one(disk):
    proposals = started(disk)
    proposals.adopt(P, 5, (), ignore)
    assert promise(proposals, 5, OTHER, is_established=True)
    assert proposals.accepts(P, Promise(5, OTHER).name)
    assert not promise(proposals, 4, ME, is_established=True)


def test_only_the_node_that_was_promised_a_ballot_may_use_it(disk):
    proposals = started(disk)
    promise(proposals, 5, OTHER)
    assert proposals.accepts(P, Promise(5, OTHER).name)
    assert not proposals.accepts(P, Promise(5, ME).name)
    proposals.adopt(P, 6, (), ignore)
    assert not proposals.accepts(P, Promise(6, OTHER).name), "this node has only heard of it"


def test_a_proposal_is_no_copy_until_it_is_chosen(disk):
    proposals, put = started(disk), proposed(1)
    proposals.accept([put], ignore)
    assert disk.get(Space.RECORDS, P, KEY) is None
    assert started(disk).undecided() == [(P, KEY)]
    choose(proposals, put)
    assert disk.get(Space.RECORDS, P, KEY) == put.record
    assert proposals.undecided() == []
    assert started(disk).undecided() == [], "its row may be there until `tidy`"


def test_what_was_chosen_stays_a_proposal_while_the_store_refuses_copies(disk, monkeypatch):
    proposals, put = started(disk), proposed(1)
    proposals.accept([put], ignore)
    with monkeypatch.context() as full:
        full.setattr(disk, "submit", Mock(side_effect=DiskFull("no room")))
        choose(proposals, put)
        assert proposals.undecided() == [(P, KEY)]
    choose(proposals, put)
    assert proposals.undecided() == []


def test_a_proposal_that_the_store_refused_is_not_accepted_when_it_comes_again(disk, monkeypatch):
    proposals, acknowledged = started(disk), []
    for _ in range(2):
        with monkeypatch.context() as full:
            full.setattr(disk, "submit", Mock(side_effect=DiskFull("no room")))
            with pytest.raises(DiskFull):
                proposals.accept([proposed(1)], acknowledged.append)
            (changes, _), _ = disk.submit.call_args
            assert len(changes) == 1
    assert acknowledged == proposals.undecided() == []


def test_an_older_record_is_refused_whatever_has_become_of_the_newer_one(disk):
    proposals, older, newer = started(disk), proposed(1), proposed(2)
    proposals.accept([newer], ignore)
    assert not proposals.accept([older], ignore)
    choose(proposals, newer)
    assert not proposals.accept([older], ignore)
    assert proposals.newest(P, KEY) == newer.record


@with_planted_bugs
def test_an_older_copy_takes_no_proposal_away(disk):
    proposals, older, newer = started(disk), proposed(1), proposed(2)
    proposals.accept([older, newer], ignore)
    proposals._replica.merge([older], ignore)
    proposals.tidy()
    assert proposals.newest(P, KEY) == started(disk).newest(P, KEY) == newer.record


def test_a_chosen_record_that_is_proposed_again_leaves_nothing_undecided(disk):
    """A failed condition does that."""
    proposals, put = started(disk), proposed(1)
    proposals.accept([put], ignore)
    choose(proposals, put)
    assert proposals.accept([put], ignore)
    assert proposals.undecided() == []


def test_a_record_above_the_promise_raises_it(disk):
    proposals = started(disk)
    proposals.accept([proposed(1, ballot=7)], ignore)
    proposals.adopt_ballot_of_record(P, KEY)
    assert started(disk).promised(P) == Promise(7)


def test_the_retry_floor_only_rises_and_survives_a_restart(disk):
    floor = started(disk).floor
    floor.raise_to(9, ignore)
    floor.raise_to(5, ignore)
    assert floor.value == started(disk).floor.value == 9


def test_a_node_starts_beside_a_damaged_copy(disk):
    started(disk).accept([proposed(1)], ignore)
    disk.damaged.add(KEY)
    assert started(disk).newest(P, KEY) == proposed(1).record


@pytest.mark.parametrize("ballot", [2, 0], ids=["promise", "bootstrap"])
def test_a_page_omits_a_proposal_only_if_its_copy_is_on_disk(disk, monkeypatch, ballot):
    """Otherwise a crash turns the copy back into a proposal that the other node never gets."""
    proposals, put, commits, replies = started(disk), proposed(1), [], []
    proposals.accept([put], ignore)
    monkeypatch.setattr(disk, "submit", lambda _, on_commit, **__: commits.append(on_commit))
    requests = AcceptorRequests(
        proposals, is_voting=lambda partition: True, holders_digest=int, monotonic=float
    )
    requests.handlers[AskPromise](AskPromise(P, 0, ballot, OTHER, b""), replies.append)
    choose(proposals, put)
    assert replies == proposals.undecided() == []
    commits[0](None)
    assert replies[0].proposals == [(KEY, put.record)]


def test_a_node_with_a_failed_disk_still_hands_over_its_proposals(disk, monkeypatch):
    proposals, put, replies = started(disk), proposed(1), []
    proposals.accept([put], ignore)
    monkeypatch.setattr(disk, "submit", Mock(side_effect=DiskFull("no room")))
    requests = AcceptorRequests(
        proposals, is_voting=lambda partition: True, holders_digest=int, monotonic=float
    )
    requests.handlers[AskPromise](AskPromise(P, 0, 0, OTHER, b""), replies.append)
    assert replies[0].proposals == [(KEY, put.record)]


@pytest.mark.parametrize(
    ("ballot", "records", "after"),
    [
        (4, [], Promise(5, OTHER)),
        (4, [(KEY, proposed(1).record)], Promise(5)),
        (5, [], Promise(5)),
        (6, [], Promise(6)),
    ],
)
def test_a_bootstrap_revokes_a_promise_that_may_be_outdated(disk, ballot, records, after):
    proposals = started(disk)
    promise(proposals, 5, OTHER)
    proposals.inherit(P, ballot, records, ignore)
    assert started(disk).promised(P) == after


def test_a_promise_is_no_longer_handed_over_once_its_partition_returns(disk):
    proposals = started(disk)
    promise(proposals, 5, OTHER)
    assert not proposals.is_handed_over(P)
    proposals.mark_handed_over(P, proposals.promised(P))
    proposals = started(disk)
    assert proposals.is_handed_over(P)
    proposals.inherit(P, 4, [], ignore)
    assert proposals.promised(P) == Promise(5, OTHER)
    assert not proposals.is_handed_over(P)
    assert not started(disk).is_handed_over(P)


@pytest.mark.parametrize("readers", [1, 2])
def test_older_releases_are_locked_out_before_a_proposal_with_shared_holds(disk, readers):
    proposals, calls = started(disk), []
    proposals._replica.before_shared_holds = lambda: calls.append(proposals.undecided())
    intents = [Intent(bytes([number]), b"anchor", False, ME) for number in range(readers)]
    record = Record(VersionVector((Dot(ORDERED, 0, 1),)), (), encode_entries(intents, None))
    assert proposals.accept([ReplicaPut(P, KEY, 0, encode_record(record))], ignore)
    assert calls == [[]] * (readers - 1)

"""A copy may vote once it was exchanged with all of its sources, and that is on disk."""

from __future__ import annotations

from dynamo_py.errors import DiskFull, StorageError
from dynamo_py.replica.voting import VotingCopies
from dynamo_py.storage.engine import Space

A, B = b"a" * 16, b"b" * 16


def done(voting_copies, partition, source) -> list[StorageError | None]:
    committed: list[StorageError | None] = []
    voting_copies.done(partition, source, committed.append)
    return committed


def test_an_unknown_partition_is_not_held_and_has_no_vote(node):
    voting_copies = VotingCopies(node.store, 8)
    assert not voting_copies.is_held(3)
    assert not voting_copies.is_voting(3)
    assert voting_copies.sources(3) == ()
    assert voting_copies.incomplete() == []


def test_a_copy_without_sources_may_vote_at_once(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(3, ())
    assert voting_copies.is_voting(3)
    assert voting_copies.incomplete() == []


def test_a_copy_may_vote_once_every_source_is_done(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(3, (B, A, B))
    assert voting_copies.sources(3) == (A, B)
    assert voting_copies.incomplete() == [3]
    assert done(voting_copies, 3, A) == [None]
    assert not voting_copies.is_voting(3)
    assert done(voting_copies, 3, B) == [None]
    assert voting_copies.is_voting(3)
    assert (voting_copies.held(), voting_copies.non_voting()) == ([3], 0)


def test_a_copy_that_is_dropped_leaves_no_row(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(3, ())
    voting_copies.drop(3)
    voting_copies.drop(4)
    assert not voting_copies.is_held(3)
    assert node.store.rows == {}


def test_sources_and_votes_survive_a_restart(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, ())
    voting_copies.hold(2, (A, B))
    voting_copies.hold(3, ())
    voting_copies.drop(3)
    done(voting_copies, 2, A)
    reopened = VotingCopies(node.store, 8)
    assert reopened.is_voting(1)
    assert reopened.sources(2) == (B,)
    assert not reopened.is_held(3)


def test_a_copy_whose_row_is_damaged_has_no_vote(node):
    VotingCopies(node.store, 8).hold(1, ())
    node.store.damage(Space.META, 1, b"complete")
    assert not VotingCopies(node.store, 8).is_held(1)


def test_a_copy_loses_its_vote_even_if_the_store_refuses_the_row(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, ())
    node.store.refusal = DiskFull("no room")
    voting_copies.hold(1, (A,))
    assert not voting_copies.is_voting(1)
    voting_copies.drop(1)
    assert not voting_copies.is_held(1)


def test_a_source_is_done_only_once_what_it_sent_is_committed(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, (A,))
    node.store.is_held = True
    committed = done(voting_copies, 1, A)
    assert not voting_copies.is_voting(1)
    node.store.commit()
    assert committed == [None]
    assert voting_copies.is_voting(1)


def test_after_a_failed_commit_the_source_is_still_to_be_done(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, (A,))
    node.store.is_held = True
    errors = done(voting_copies, 1, A)
    failure = StorageError("no")
    node.store.commit(failure)
    assert errors == [failure]
    assert voting_copies.sources(1) == (A,)


def test_an_exchange_does_not_count_if_the_copy_has_begun_again_meanwhile(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, (A, B))
    node.store.is_held = True
    done(voting_copies, 1, A)
    voting_copies.hold(1, (A, B))
    node.store.commit()
    assert voting_copies.sources(1) == (A, B)
    assert VotingCopies(node.store, 8).sources(1) == (A, B)


def test_while_voting_is_suspended_no_copy_votes_and_all_can_be_completed(node):
    voting_copies = VotingCopies(node.store, 8)
    voting_copies.hold(1, ())
    voting_copies.hold(2, (A,))
    voting_copies.hold(3, (A,))
    voting_copies.suspend()
    assert not voting_copies.is_voting(1)
    assert voting_copies.non_voting() == 3
    assert (voting_copies.held(), voting_copies.incomplete()) == ([1, 2, 3], [2, 3])
    assert done(voting_copies, 2, A) == [None]
    assert not voting_copies.is_voting(2)
    voting_copies.resume()
    assert [voting_copies.is_voting(partition) for partition in (1, 2, 3)] == [True, True, False]

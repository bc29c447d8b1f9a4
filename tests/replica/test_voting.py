"""A copy may vote once it was exchanged with all of its sources, and that is on disk."""

from __future__ import annotations

from dynamo_py.errors import DiskFull, StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.voting import InSyncReplicas, status_row

A, B = b"a" * 16, b"b" * 16


def done(in_sync_replicas, partition, source) -> list[StorageError | None]:
    committed: list[StorageError | None] = []
    in_sync_replicas.done(partition, source, committed.append)
    return committed


def test_an_unknown_partition_is_not_held_and_has_no_vote(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    assert not in_sync_replicas.is_held(3)
    assert not in_sync_replicas.is_voting(3)
    assert in_sync_replicas.sources(3) == ()
    assert in_sync_replicas.incomplete() == []


def test_a_copy_without_sources_may_vote_at_once(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(3, ())
    assert in_sync_replicas.is_voting(3)
    assert in_sync_replicas.incomplete() == []


def test_a_copy_may_vote_once_every_source_is_done(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(3, (B, A, B))
    assert in_sync_replicas.sources(3) == (A, B)
    assert in_sync_replicas.incomplete() == [3]
    assert done(in_sync_replicas, 3, A) == [None]
    assert not in_sync_replicas.is_voting(3)
    assert done(in_sync_replicas, 3, B) == [None]
    assert in_sync_replicas.is_voting(3)
    assert (in_sync_replicas.held(), in_sync_replicas.non_voting()) == ([3], 0)


def test_a_copy_that_is_dropped_leaves_no_row(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(3, ())
    in_sync_replicas.drop(3)
    in_sync_replicas.drop(4)
    assert not in_sync_replicas.is_held(3)
    assert node.store.rows == {}


def test_sources_and_votes_survive_a_restart(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, ())
    in_sync_replicas.hold(2, (A, B))
    in_sync_replicas.hold(3, ())
    in_sync_replicas.drop(3)
    done(in_sync_replicas, 2, A)
    reopened = InSyncReplicas(node.store, 8)
    assert reopened.is_voting(1)
    assert reopened.sources(2) == (B,)
    assert not reopened.is_held(3)


def test_a_replica_stays_established_until_it_is_dropped_or_disowned(node):
    replicas = InSyncReplicas(node.store, 8)
    for partition in (1, 2, 3):
        replicas.hold(partition, ())
    replicas.drop(3)
    for partition in (2, 3, 4):
        replicas.hold(partition, (A, B))
    replicas.mark_established(4)
    replicas.mark_established(5)
    done(replicas, 2, B)
    reopened = InSyncReplicas(node.store, 8)
    assert replicas.established == reopened.established == {1, 2, 4}
    assert [reopened.sources(each) for each in (2, 3, 4)] == [(A,), (A, B), (A, B)]
    reopened.disown_established()
    assert reopened.established == InSyncReplicas(node.store, 8).established == {1}


def test_a_restart_remembers_which_bootstrapping_replicas_have_lost_records(node):
    replicas = InSyncReplicas(node.store, 8)
    replicas.hold(1, (A, B))
    done(replicas, 1, A)
    replicas.hold(2, (A,), has_loss=True)
    replicas.hold(2, (A, B))
    node.store.submit([status_row(3, (A,))], lambda error: None)  # As an earlier release does.
    reopened = InSyncReplicas(node.store, 8)
    assert list(filter(reopened.has_kept_writes, range(8))) == [1]
    assert reopened.sources(1) == (B,)


def test_a_copy_whose_row_is_damaged_has_no_vote(node):
    InSyncReplicas(node.store, 8).hold(1, ())
    node.store.damage(Space.META, 1, b"complete")
    assert not InSyncReplicas(node.store, 8).is_held(1)


def test_a_copy_loses_its_vote_even_if_the_store_refuses_the_row(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, ())
    node.store.refusal = DiskFull("no room")
    in_sync_replicas.hold(1, (A,))
    assert not in_sync_replicas.is_voting(1)
    in_sync_replicas.drop(1)
    assert not in_sync_replicas.is_held(1)


def test_a_source_is_done_only_once_what_it_sent_is_committed(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, (A,))
    node.store.is_held = True
    committed = done(in_sync_replicas, 1, A)
    assert not in_sync_replicas.is_voting(1)
    node.store.commit()
    assert committed == [None]
    assert in_sync_replicas.is_voting(1)


def test_after_a_failed_commit_the_source_is_still_to_be_done(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, (A,))
    node.store.is_held = True
    errors = done(in_sync_replicas, 1, A)
    failure = StorageError("no")
    node.store.commit(failure)
    assert errors == [failure]
    assert in_sync_replicas.sources(1) == (A,)


def test_an_exchange_does_not_count_if_the_copy_has_begun_again_meanwhile(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, (A, B))
    node.store.is_held = True
    done(in_sync_replicas, 1, A)
    in_sync_replicas.hold(1, (A, B))
    node.store.commit()
    assert in_sync_replicas.sources(1) == (A, B)
    assert InSyncReplicas(node.store, 8).sources(1) == (A, B)


def test_while_voting_is_suspended_no_copy_votes_and_all_can_be_completed(node):
    in_sync_replicas = InSyncReplicas(node.store, 8)
    in_sync_replicas.hold(1, ())
    in_sync_replicas.hold(2, (A,))
    in_sync_replicas.hold(3, (A,))
    in_sync_replicas.suspend()
    assert not in_sync_replicas.is_voting(1)
    assert in_sync_replicas.non_voting() == 3
    assert (in_sync_replicas.held(), in_sync_replicas.incomplete()) == ([1, 2, 3], [2, 3])
    assert done(in_sync_replicas, 2, A) == [None]
    assert not in_sync_replicas.is_voting(2)
    in_sync_replicas.resume()
    assert [in_sync_replicas.is_voting(partition) for partition in (1, 2, 3)] == [True, True, False]


def test_many_lost_replicas_get_in_sync_without_storing_their_list_each_time(node):
    replicas = InSyncReplicas(node.store, 2048)
    replicas.mark_lost(range(2048))
    for partition in range(1000):
        replicas.hold(partition, ())
    assert node.store.submissions < 1010
    assert InSyncReplicas(node.store, 2048).lost == set(range(1000, 2048))
    replicas.drop(999)
    assert InSyncReplicas(node.store, 2048).lost == set(range(1000, 2048))

"""A write during a transfer is acknowledged only when every receiver has it on disk."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from builders import build_replica_requests
from dynamo_py.causality import NOTHING_SEEN
from dynamo_py.errors import NodeUnavailable, StorageError, SyncFailed
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.replicas import (
    HandOff,
    OtherPlacement,
    ReplicaAcks,
    ReplicaPut,
    ReplicaPuts,
)
from single_steps import merge_one, write_one

P, KEY = 0, b"b\0k"
GONE = NodeUnavailable("no connection")


class HeldReceivers:
    """Receivers that answer when the test says so."""

    def __init__(self) -> None:
        self.asked: list[tuple[bytes, int, bytes, bytes]] = []
        self._waiting: list[Any] = []

    def take(self, node, partition, key, record, on_reply) -> None:
        self.asked.append((node, partition, key, record))
        self._waiting.append(on_reply)

    def answer(self, reply, *, of: int = 0) -> None:
        """Answer the waiting message at this place."""
        self._waiting.pop(of)(reply)


@pytest.fixture
async def found(make_home) -> Any:
    """Node 0, a primary of partition 0, whose writes go through a mirror."""
    home = make_home([0, 1, 2, 3])
    receivers = HeldReceivers()
    requests = build_replica_requests(
        home.replica, InSyncReplicas(home.committer, 4), lambda: home.view, is_durable=True
    )
    session = partial(home.replica.mirror.session, send=receivers.take)
    return SimpleNamespace(home=home, receivers=receivers, session=session, requests=requests)


async def merge(found, number=0, *, partition=P) -> list[StorageError | None]:
    """Store a record; the list gets the outcome when the write is acknowledged."""
    outcomes: list[StorageError | None] = []
    record = found.home.record(number)
    merge_one(found.home.replica, partition, KEY, record, on_commit=outcomes.append)
    await trio.testing.wait_all_tasks_blocked()
    return outcomes


async def test_a_write_is_acknowledged_when_every_receiver_has_it(found, node_id):
    with found.session({P: (node_id(2), node_id(3))}):
        outcomes = await merge(found)
        record = found.home.record(0)
        assert found.receivers.asked == [(node_id(k), P, KEY, record) for k in (2, 3)]
        assert outcomes == []
        found.receivers.answer(ReplicaAcks(True, []), of=1)
        assert outcomes == []
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == [None]


async def test_a_write_is_sent_at_once_and_acknowledged_only_after_this_nodes_commit_too(
    found, node_id
):
    outcomes: list[StorageError | None] = []
    with found.session({P: (node_id(2),)}):
        records = [(P, KEY, b"record")]
        write = found.home.replica.mirror.mirrored(records, outcomes.append)
        write.send()
        assert found.receivers.asked == [(node_id(2), P, KEY, b"record")]
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == []
        write.on_commit(None)
        assert outcomes == [None]


async def test_a_write_fails_at_once_and_only_once_if_this_nodes_commit_fails(found, node_id):
    failure = StorageError("the disk is gone")
    with found.session({P: (node_id(2),)}) as session:
        outcomes: list[StorageError | None] = []
        write = found.home.replica.mirror.mirrored([(P, KEY, b"record")], outcomes.append)
        write.send()
        write.on_commit(failure)
        assert outcomes == [failure]
        assert not session.is_broken, "nothing was acknowledged"
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == [failure]


async def test_a_write_that_the_store_refuses_is_sent_to_nobody(found, node_id):
    found.home.committer.disk.refuse(SyncFailed("restart the node"))
    with found.session({P: (node_id(2),)}):
        with pytest.raises(SyncFailed) as caught:
            await merge(found)
        assert caught.value.outcome == "not_applied"
        assert found.receivers.asked == []


@pytest.mark.parametrize("answer", [GONE, StorageError("no room"), OtherPlacement([]), Done()])
async def test_a_receiver_that_fails_blocks_no_write_and_breaks_the_session(found, node_id, answer):
    with found.session({P: (node_id(2), node_id(3))}) as session:
        outcomes = await merge(found)
        found.receivers.answer(answer)
        assert outcomes == [], "the other receiver has not answered"
        assert session.is_broken
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == [None]


async def test_a_receiver_that_fails_while_the_owner_changes_fails_the_write(found, node_id):
    with found.session({P: (node_id(2), node_id(3))}) as session:
        outcomes = await merge(found)
        session.is_committing = True
    found.receivers.answer(GONE)
    found.receivers.answer(ReplicaAcks(True, []))
    assert [type(error) for error in outcomes] == [StorageError]


async def test_only_the_sessions_partitions_are_mirrored_and_only_during_it(found, node_id):
    assert await merge(found) == [None]
    with found.session({P: (node_id(2),), 2: ()}):
        assert await merge(found, partition=3) == [None]
        assert await merge(found, partition=2) == [None]
    assert await merge(found, 1) == [None]
    assert found.receivers.asked == []


async def test_a_write_waits_for_its_receivers_even_when_the_session_has_ended(found, node_id):
    outcomes: list[StorageError | None] = []
    with found.session({P: (node_id(2),)}):
        merge_one(found.home.replica, P, KEY, found.home.record(0), on_commit=outcomes.append)
    await trio.testing.wait_all_tasks_blocked()
    assert outcomes == []
    found.receivers.answer(ReplicaAcks(True, []))
    assert outcomes == [None]


async def test_there_is_one_session_at_a_time(found, node_id):
    with found.session({P: (node_id(2),)}), pytest.raises(AssertionError):
        found.session({1: (node_id(2),)}).__enter__()
    with found.session({1: (node_id(2),)}):
        pass


# --- every path that acknowledges a write -------------------------------------------------------


async def test_a_record_that_is_stored_already_waits_for_the_receivers_too(found, node_id):
    assert await merge(found) == [None]
    with found.session({P: (node_id(2),)}):
        outcomes = await merge(found)
        assert (outcomes, len(found.receivers.asked)) == ([], 1)
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == [None]


async def test_the_receivers_get_the_merged_record(found, node_id):
    await merge(found, 0)
    with found.session({P: (node_id(2),)}):
        await merge(found, 1)
        assert found.receivers.asked[0][3] == found.home.replica.get(P, KEY)


@pytest.mark.parametrize("is_held", [False, True], ids=["new", "held"])
@pytest.mark.parametrize(
    ("kind", "answer"),
    [
        (lambda *put: ReplicaPuts([ReplicaPut(*put)]), ReplicaAcks(True, [0], True)),
        (HandOff, Done()),
    ],
    ids=["put", "hint"],
)
async def test_a_peers_put_and_a_returned_hint_wait_for_the_receivers(
    found, node_id, kind, answer, is_held
):
    if is_held:
        await merge(found)
    replies: list[object] = []
    placement_digest = found.home.view.placement.digest(P)
    with found.session({P: (node_id(2),)}):
        found.requests.answer(kind(P, KEY, placement_digest, found.home.record(0)), replies.append)
        await trio.testing.wait_all_tasks_blocked()
        assert replies == []
        found.receivers.answer(ReplicaAcks(True, []))
        assert replies == [answer]


async def test_a_clients_write_waits_for_the_receivers(found, node_id):
    outcomes: list[StorageError | None] = []
    write = Write(NOTHING_SEEN, b"v", b"w" * 16, False, 0)
    with found.session({P: (node_id(2),)}):
        for _ in range(2):  # The second one is stored already.
            write_one(found.home.replica, P, KEY, write, on_commit=outcomes.append)
        await trio.testing.wait_all_tasks_blocked()
        assert outcomes == []
        found.receivers.answer(ReplicaAcks(True, []))
        found.receivers.answer(ReplicaAcks(True, []))
        assert outcomes == [None, None]


async def test_a_hint_for_another_node_is_not_mirrored(found, node_id):
    outcomes: list[StorageError | None] = []
    with found.session({P: (node_id(2),)}):
        merge_one(
            found.home.replica,
            P,
            KEY,
            found.home.record(0),
            hinted_for=node_id(1),
            on_commit=outcomes.append,
        )
        await trio.testing.wait_all_tasks_blocked()
    assert outcomes == [None]

"""Tombstone collection among four members: what is collected, what blocks it, and late messages.

Each member is the production code from its committer to its answers. Between them is a network in
memory that delivers messages at once, or keeps them unread, in their order, until it is told to
deliver them or a `Flush` comes behind them. Time is virtual. Node 3 gets the requests of release
0.4, except in the tests of shared rounds.
"""

from __future__ import annotations

import random
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, cast

import pytest
import trio

from builders import build_committer, build_replica, build_replica_requests
from dynamo_py.background.purging.scheduling import batches, intervals, scheduler
from dynamo_py.background.purging.tombstones.barrier import Barriers
from dynamo_py.background.purging.tombstones.collector import TombstoneCollector
from dynamo_py.background.purging.tombstones.requests import TombstoneRequests
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import (
    NOTHING_SEEN,
    Context,
    Dot,
    HybridClock,
    Minter,
    VersionVector,
    decode_record,
    merge_all,
)
from dynamo_py.causality.data_types import PARTS_MAX, Operation, encode_change, merged_state
from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import DOWN, UP, ClusterView, NodeView, Placement
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.roster.masks import encode_mask, mask_of
from dynamo_py.storage.replica.roster.roster import NO_ROSTER, RosterSnapshot
from dynamo_py.storage.replica.tombstones.collection_candidates import UNNEEDED_MAX
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import Inspections
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.storage.replica.writes import Write, Written
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import MemberEntry, TableEntry
from dynamo_py.wire.peer.replicas import ReplicaAcks, ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.roster import RosterListing
from dynamo_py.wire.peer.tombstones import (
    AskWatermark,
    Barrier,
    BatchBarrier,
    BatchRequest,
    Collect,
    CollectBatch,
    Confirm,
    ConfirmBatch,
    Flush,
    InspectBatch,
    InspectKeys,
    Watermark,
)
from planted_bugs import with_planted_bugs
from ring import Ring
from single_steps import merge_one, write_one

PARTITION = 0
KEY = b"bucket\0key"
MEMBERS = 4
"""Nodes 0 to 2 are the partition's primaries, node 0 collects; node 3 is a fallback."""
AFTER_S = 10.0
"""How old a tombstone has to be."""
LONG_S = 60.0
"""Enough for many tries."""
NOWHERE = [None] * MEMBERS


def node(k: int) -> bytes:
    """The id of node ``k``."""
    return bytes([k + 1]) * 16


def ignore(error: object) -> None:
    """Nobody waits."""


def is_collection(change: RecordChange) -> bool:
    """Whether a change has removed a record, or some of its version vector."""
    if change.before is None or change.after is None:
        return change.after is None
    return not decode_record(change.after).vector.descends(decode_record(change.before).vector)


async def at_once[T](work: Callable[[], T], /) -> T:
    await trio.lowlevel.checkpoint()
    return work()


class WallClock:
    """trio's clock, with a wall clock that shows a year of this century."""

    def monotonic(self) -> float:
        return trio.current_time()

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + int(trio.current_time() * 1000)


class Cluster:
    """The members, and the messages between them."""

    def __init__(self) -> None:
        self.members = [Member(k, self) for k in range(MEMBERS)]
        self.down: set[int] = set()
        """Members to which nobody has a connection."""
        self.stalled: set[tuple[int, int]] = set()
        """Sender and receiver of messages that stay unread, until a flush follows them."""
        self.unread: dict[tuple[int, int], list[tuple[Message, OnReply]]] = {}
        self.handled: list[tuple[int, Message]] = []
        """Each message that was handled, with its receiver."""
        self.collected: list[RecordChange] = []
        """The changes that have purged or trimmed a record on any member."""
        self.before: Callable[[int, Message], object] = lambda receiver, message: None
        """Called with each message just before it is handled."""

    def send(self, sender: int, receiver: int, message: Message, on_reply: OnReply) -> None:
        if receiver in self.down:
            on_reply(NodeUnavailable("no connection", outcome="not_applied"))
            return
        self.unread.setdefault((sender, receiver), []).append((message, on_reply))
        if (sender, receiver) not in self.stalled or isinstance(message, Flush):
            self.deliver(sender, receiver)

    def deliver(self, sender: int, receiver: int) -> None:
        """Let the receiver handle all that the sender has sent, in its order."""
        for message, on_reply in self.unread.pop((sender, receiver), []):
            if isinstance(message, Flush):
                self.note(receiver, message)
                on_reply(Done())
            else:
                self.members[receiver].handle(message, on_reply)

    def note(self, receiver: int, message: Message) -> None:
        if isinstance(message, BatchRequest):
            assert self.members[0].view.nodes[node(receiver)].level >= 4
            message = message.unbatched() if len(message.partitions) == 1 else message
        self.handled.append((receiver, message))
        self.before(receiver, message)

    def time_out(self, sender: int, receiver: int) -> None:
        """The sender's requests have failed; the messages are still unread."""
        waiting = self.unread[sender, receiver]
        self.unread[sender, receiver] = [(message, ignore) for message, _ in waiting]
        for _, on_reply in waiting:
            on_reply(DeadlineExceeded("it did not answer in time"))

    def see(self, *, down: Collection[int] = ()) -> None:
        """Let all members know who is down."""
        self.down = set(down)
        for member in self.members:
            member.view = view_of(member.number, down)

    def receivers(self, kind: type[Message]) -> list[int]:
        """Who has handled messages of this kind, in their order."""
        return [receiver for receiver, message in self.handled if isinstance(message, kind)]

    def blocked(self) -> list[tuple[int, str]]:
        """What the collector of the partition waits for."""
        return self.members[0].collector.blocked()

    def copies(self, key: bytes = KEY) -> list[bytes | None]:
        return [member.held(key) for member in self.members]

    def delete(self, key: bytes = KEY) -> tuple[bytes, bytes]:
        """A value that was deleted on all primaries, and the tombstone that they have now."""
        value = self.members[0].put(b"value", key=key)
        deleted = self.members[0].put(None, value.record.context(), key=key)
        for member in self.members[:3]:
            member.take(deleted.encoded, key=key)
        return value.encoded, deleted.encoded

    @asynccontextmanager
    async def running(self, *, collectors: tuple[int, ...] = (0,)) -> AsyncIterator[None]:
        """Run all committers, and the collectors of some members, while the body runs."""
        try:
            async with trio.open_nursery() as nursery:
                for member in self.members:
                    nursery.start_soon(member.committer.run)
                for number in collectors:
                    nursery.start_soon(self.members[number].collector.run)
                yield
                for member in self.members:
                    member.check()
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            if group.subgroup(lambda error: bool(re.match(r"[PN]\d: ", str(error)))):
                assert not self.collected, "a safety condition was asserted too late"
            raise


class Links:
    """A member's connections to the others."""

    def __init__(self, sender: int, cluster: Cluster) -> None:
        self._sender = sender
        self._cluster = cluster

    def link_to(self, address):
        return None

    def request(
        self, address: str, message: Message, *, wait_s: float, on_reply: OnReply, node: bytes
    ) -> None:
        assert wait_s > 0
        number, body = encode_body(message)
        self._cluster.send(self._sender, int(address), decode_body(number, body), on_reply)


def view_of(
    me: int, down: Collection[int] = (), *, known: int = MEMBERS, partitions: int = MEMBERS
) -> ClusterView:
    """The view of node ``me``, which knows the first ``known`` members."""
    table = OwnershipTable([TableEntry(t, 0, 1, node(t % MEMBERS)) for t in range(partitions)])
    placement = Placement(table, Ring(table.owners, 3))
    entries = [MemberEntry(node(k), 1, MEMBER, f"n{k}", 1, "") for k in range(known)]
    nodes = {
        node(k): NodeView(
            node(k),
            f"n{k}",
            "",
            1,
            MEMBER,
            DOWN if k in down else UP,
            str(k),
            level=3 if k == 3 and partitions == MEMBERS else 4,
        )
        for k in range(known)
    }
    up = frozenset(n for n, seen in nodes.items() if seen.state == UP)
    roster = wide_roster(known) if partitions == PARTITIONS else NO_ROSTER
    members = MemberMap(entries)
    return ClusterView(node(me), "c", b"c" * 16, placement, members, nodes, up, roster=roster)


class Member:
    """One member, without clients."""

    def __init__(self, number: int, cluster: Cluster) -> None:
        clock = WallClock()
        self.cluster = cluster
        self.number = number
        self.view = view_of(number)
        self.committer = build_committer(MemoryEngine(), at_once)
        self.due = DueIndex(self.committer, after_s=AFTER_S)
        self.replica = build_replica(
            self.committer,
            Minter(random.Random(number)),
            HybridClock(clock.wall_ms),
            wall_ms=clock.wall_ms,
            on_damage=ignore,
            on_changes=self._on_changes,
            derive=self.due.rows_for,
        )
        self.inspections = Inspections(
            self.committer, self.replica.hints, self.committer.engine.get, wall_ms=clock.wall_ms
        )
        self.in_flight = InFlight()
        links = cast(Any, Links(number, cluster))
        self.peers = Peers(
            links, cast(Any, None), self.handle, gate=PartitionGate(), in_flight=self.in_flight
        )
        self.in_sync_replicas = InSyncReplicas(self.committer, MEMBERS)
        self.floor = RetryFloor(self.committer)
        self.requests = build_replica_requests(
            self.replica,
            self.in_sync_replicas,
            lambda: self.view,
            is_durable=True,
            tombstones=TombstoneRequests(
                self.replica,
                self.inspections,
                Watermarks(self.committer),
                self.floor,
                Barriers(self.peers, lambda: self.view),
                lambda: self.view,
                process=number,
                sequence=lambda: 100 + number,
                is_checked=lambda: True,
            ),
        )
        self._write_ids = random.Random(f"write ids {number}")
        self.collector = TombstoneCollector(
            self.replica,
            self.due,
            self.floor,
            self.peers,
            lambda: self.view,
            Throttle(),
            clock=clock,
            random_=random.Random(number),
        )

    def _on_changes(self, changes: list[RecordChange]) -> None:
        self.due.count_accepted()
        self.cluster.collected += filter(is_collection, changes)
        self.inspections.note_changes(changes)

    def handle(self, message: Message, on_reply: OnReply) -> None:
        """Handle a message of another member, or of this one."""
        self.cluster.note(self.number, message)
        self.requests.answer(message, on_reply)

    def put(
        self,
        value: bytes | None,
        context: Context = NOTHING_SEEN,
        *,
        key: bytes = KEY,
        expires_ms: int = 0,
    ) -> Written:
        """Write to this member's copy only."""
        write = Write(context, value, self._write_ids.randbytes(16), False, expires_ms)
        return write_one(self.replica, PARTITION, key, write)

    def take(self, encoded: bytes, *, hinted_for: int | None = None, key: bytes = KEY) -> None:
        """Merge a record into the copy, or keep it as a hint."""
        target = None if hinted_for is None else node(hinted_for)
        merge_one(self.replica, PARTITION, key, encoded, hinted_for=target)

    def send(
        self, receiver: int, encoded: bytes, *, hinted_for: int | None = None
    ) -> list[Message | DynamoError]:
        """Send a record as a coordinator does; the answer is added to what this returns."""
        answers: list[Message | DynamoError] = []
        placement_digest = self.view.route(PARTITION).placement_digest
        target = None if hinted_for is None else node(hinted_for)
        message = ReplicaPuts([ReplicaPut(PARTITION, KEY, placement_digest, encoded, target)])
        self.peers.ask(self.view, node(receiver), message, wait_s=5.0, on_reply=answers.append)
        return answers

    def held(self, key: bytes = KEY) -> bytes | None:
        """The copy, pending changes included."""
        return self.replica.get(PARTITION, key)

    def deliver_hint(self, encoded: bytes, *, to: Collection[bytes]) -> None:
        """Drop a hint whose targets have it now."""
        self.replica.hints.replace_targets(PARTITION, KEY, encoded, removed=to)

    def check(self) -> None:
        self.inspections._check()
        self.in_flight._check()
        self.due._check()


@pytest.fixture
def cluster(monkeypatch) -> Cluster:
    # These tests are about the rounds, so keys do not wait for others to fill a batch.
    monkeypatch.setattr(intervals, "PURGE_INTERVAL", 0)
    monkeypatch.setattr(intervals, "TRIM_INTERVAL", 0)
    return Cluster()


# --- what is collected -------------------------------------------------------------------------


@with_planted_bugs
async def test_a_tombstone_that_all_primaries_have_goes_once_it_is_old_enough(
    autojump_clock, cluster
):
    async with cluster.running():
        cluster.delete()
        await trio.sleep(AFTER_S - 0.1)
        assert cluster.handled == []
        await trio.sleep(3)
        assert cluster.copies() == NOWHERE
        assert cluster.members[0].collector.metrics() == {
            "tombstones_collected_total": 1,
            "trimmed_total": 0,
            "tombstones_pending": 0,
            "tombstones_overdue_seconds": 0,
        }
        assert [member.due.pending() for member in cluster.members] == [0] * MEMBERS
        for round_ in (InspectKeys, Barrier, Confirm):
            assert cluster.receivers(round_) == [0, 1, 2, 3]
        assert sorted(cluster.receivers(Collect)) == [0, 1, 2]
        for member in cluster.members:
            assert member.committer.engine.is_empty(Space.RECORDS)
            assert member.committer.engine.is_empty(Space.HINTS)


@pytest.mark.parametrize("round_", [InspectKeys, Barrier, Confirm])
async def test_a_key_that_is_deleted_again_while_it_is_collected_waits_for_its_age(
    autojump_clock, cluster, round_
):
    """Else the put before that delete, repeated by its client, would bring its value back."""
    deleted = trio.Event()

    def delete_again(receiver: int, message: Message) -> None:
        if isinstance(message, round_) and not deleted.is_set():
            deleted.set()
            cluster.delete()

    async with cluster.running():
        cluster.delete()
        cluster.before = delete_again
        await deleted.wait()
        await trio.sleep(AFTER_S - 0.1)
        assert None not in cluster.copies()[:3]
        await trio.sleep(3)
        assert cluster.copies() == NOWHERE


@with_planted_bugs
async def test_a_young_tombstone_with_many_unneeded_entries_is_only_trimmed(
    autojump_clock, cluster
):
    async with cluster.running():
        deleted = cluster.members[0].put(None, overgrown_context())
        for member in cluster.members[:3]:
            member.take(deleted.encoded)
        await trio.sleep(AFTER_S - 0.1)
        assert [len(decode_record(each).vector.entries) for each in cluster.copies()[:3]] == [1] * 3
        await trio.sleep(3)
        assert cluster.copies() == NOWHERE


async def test_a_trimmed_value_is_not_asked_for_again_before_it_expires(autojump_clock, cluster):
    async with cluster.running():
        first = cluster.members[1].put(b"1")
        cluster.members[0].take(first.encoded)
        expires_ms = WallClock().wall_ms() + int(2 * LONG_S * 1000)
        last = cluster.members[0].put(b"2", first.record.context(), expires_ms=expires_ms)
        for member in cluster.members[:3]:
            member.take(last.encoded)
        await trio.sleep(LONG_S)
        assert cluster.receivers(InspectKeys) == [0, 1, 2, 3]
        await trio.sleep(LONG_S + 3)
        assert cluster.copies() == NOWHERE


async def test_an_idle_node_looks_seldom_though_tombstones_may_go_at_once(autojump_clock, cluster):
    looks = 0

    def ready(kind: bytes) -> list[int]:
        nonlocal looks
        looks += 1
        assert looks < 1000, "it looks without a pause"
        return []

    cluster.members[0].due.set_age(0)
    cluster.members[0].collector.scheduler._ready = ready
    async with cluster.running():
        await trio.sleep(1)
    assert 1 <= looks <= 3 * 21, "each of the three kinds of visits looks 20 times a second"


async def test_only_the_first_primary_that_is_up_collects(autojump_clock, cluster):
    async with cluster.running(collectors=(0, 1, 2, 3)):
        cluster.delete()
        await trio.sleep(AFTER_S + 3)
        assert [member.collector.dropped for member in cluster.members] == [1, 0, 0, 0]


async def test_vector_entries_without_a_value_are_trimmed_and_the_value_stays(
    autojump_clock, cluster
):
    async with cluster.running():
        first = cluster.members[1].put(b"1")
        cluster.members[0].take(first.encoded)
        last = cluster.members[0].put(b"2", first.record.context())
        for member in cluster.members[:3]:
            member.take(last.encoded)
        await trio.sleep(AFTER_S + 3)
        found = {decode_record(copy) for copy in cluster.copies()[:3] if copy is not None}
        assert [len(record.vector.entries) for record in found] == [1]
        assert [s.value for record in found for s in record.siblings] == [b"2"]
        assert cluster.members[0].collector.trimmed == 1


async def test_a_primary_that_has_dropped_its_copy_already_does_not_block_the_others(
    autojump_clock, cluster
):
    async with cluster.running():
        _, tombstone = cluster.delete()
        replica = cluster.members[1].replica
        assert replica.collect(PARTITION, [(KEY, digest_of(KEY, tombstone), True)])
        await trio.sleep(AFTER_S + 3)
        assert cluster.copies() == NOWHERE


async def test_a_former_primary_with_the_same_copy_drops_it_as_well(autojump_clock, cluster):
    async with cluster.running():
        _, tombstone = cluster.delete()
        cluster.members[3].take(tombstone)
        await trio.sleep(AFTER_S + 3)
        assert cluster.copies() == NOWHERE


async def test_keys_are_collected_in_batches(autojump_clock, cluster):
    keys = [b"bucket\0%d" % number for number in range(250)]
    async with cluster.running(collectors=()):
        for key in keys:
            cluster.delete(key)
        await trio.sleep(AFTER_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.members[0].collector.run)
            await trio.sleep(3)
            nursery.cancel_scope.cancel()
        assert all(cluster.copies(key) == NOWHERE for key in keys)
        assert len(cluster.receivers(Barrier)) == 3 * MEMBERS


# --- what blocks it ----------------------------------------------------------------------------


@pytest.mark.parametrize("number", [1, 3])
async def test_a_member_that_is_down_blocks_it_and_is_named(autojump_clock, cluster, number):
    async with cluster.running():
        cluster.delete()
        cluster.see(down={number})
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, f"n{number}, which is down")]
        assert cluster.handled == []
        assert None not in cluster.copies()[:3]
        cluster.see()
        await trio.sleep(5)
        assert cluster.copies() == NOWHERE
        assert cluster.blocked() == []


async def test_a_member_that_does_not_answer_blocks_it_though_it_counts_as_up(
    autojump_clock, cluster
):
    async with cluster.running():
        cluster.delete()
        cluster.down = {3}
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n3: no connection")]
        assert None not in cluster.copies()[:3]


@with_planted_bugs
async def test_a_hint_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        value, _ = cluster.delete()
        cluster.members[3].take(value, hinted_for=1)
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n3, which keeps hints for them")]
        assert cluster.receivers(Barrier) == []
        cluster.members[3].deliver_hint(value, to=[node(1)])
        await trio.sleep(5)
        assert cluster.copies() == NOWHERE


async def test_a_former_primary_with_an_older_copy_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        value, _ = cluster.delete()
        cluster.members[3].take(value)
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n0 and n3, whose copies differ")]


@with_planted_bugs
async def test_nothing_is_trimmed_while_a_primary_has_no_copy(autojump_clock, cluster):
    async with cluster.running():
        first = cluster.members[1].put(b"1")
        cluster.members[0].take(first.encoded)
        last = cluster.members[0].put(b"2", first.record.context())
        cluster.members[1].take(last.encoded)
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n2, which has no copy of them yet")]


@with_planted_bugs
async def test_a_primary_with_a_newer_tombstone_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        _, tombstone = cluster.delete()
        cluster.members[2].put(None, decode_record(tombstone).context())
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n0 and n2, whose copies differ")]


@with_planted_bugs
async def test_a_member_with_another_member_map_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        cluster.delete()
        cluster.members[2].view = view_of(2, known=3)
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n2, which knows other members")]


@with_planted_bugs
async def test_a_member_that_cannot_flush_another_blocks_it(autojump_clock, cluster):
    send, error = cluster.send, NodeUnavailable("no connection")
    cluster.send = lambda *sent: sent[3](error) if sent[:2] == (1, 2) else send(*sent)
    async with cluster.running():
        cluster.delete()
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n1: does not reach n2")]


async def test_a_member_whose_directory_may_be_an_old_copy_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        cluster.delete()
        cluster.members[3].in_sync_replicas.suspend()
        await trio.sleep(LONG_S)
        ((keys, reason),) = cluster.blocked()
        assert (keys, reason[:4]) == (1, "n3: ")
        cluster.members[3].in_sync_replicas.resume()
        await trio.sleep(5)
        assert cluster.copies() == NOWHERE


@with_planted_bugs
async def test_a_value_stays_until_it_has_expired_by_all_clocks(autojump_clock, cluster):
    async with cluster.running():
        cluster.members[0].put(b"v", expires_ms=WallClock().wall_ms() + 20_000)
        copy = cluster.members[0].held()
        for member in cluster.members[1:3]:
            member.take(copy)
        cluster.members[2].inspections._wall_ms = lambda: WallClock().wall_ms() - 30_000
        await trio.sleep(40)
        assert cluster.copies()[:3] == [copy] * 3
        await trio.sleep(20)
        assert cluster.copies() == NOWHERE


# --- late messages, restarts and slow disks ----------------------------------------------------


async def test_a_late_record_is_handled_before_anything_is_collected(autojump_clock, cluster):
    """The barrier flushes it: its coordinator has given up, and it was unread all the while."""
    async with cluster.running():
        value, _ = cluster.delete()
        cluster.stalled.add((3, 1))
        answers = cluster.members[3].send(1, value)
        cluster.time_out(3, 1)
        assert isinstance(answers[0], DynamoError)
        await trio.sleep(LONG_S)
        assert cluster.unread == {}
        assert cluster.copies() == NOWHERE


@with_planted_bugs
async def test_a_hint_that_arrives_after_the_inspection_blocks_it_even_if_it_is_gone_again(
    autojump_clock, cluster
):
    async with cluster.running():
        value, _ = cluster.delete()
        cluster.stalled.add((2, 3))
        cluster.members[2].send(3, value, hinted_for=1)
        cluster.time_out(2, 3)

        def before(receiver: int, message: Message) -> None:
            if isinstance(message, Confirm) and receiver == 3:
                cluster.members[3].deliver_hint(value, to=[node(1)])

        cluster.before = before
        await trio.sleep(AFTER_S + 0.9)
        assert cluster.receivers(Confirm)
        assert not cluster.receivers(Collect)
        assert cluster.blocked() == [(1, "n3, which has just stored them")]
        await trio.sleep(5)
        assert cluster.copies() == NOWHERE


async def test_it_waits_for_a_request_in_flight_on_any_member(autojump_clock, cluster):
    async with cluster.running():
        cluster.delete()
        ticket = cluster.members[3].in_flight.register(None)
        await trio.sleep(AFTER_S + 5)
        assert None not in cluster.copies()[:3]
        cluster.members[3].in_flight.end(ticket)
        await trio.sleep(1)
        assert cluster.copies() == NOWHERE


async def test_it_waits_for_a_record_that_was_not_answered_yet(autojump_clock, cluster):
    async with cluster.running():
        value, _ = cluster.delete()
        cluster.stalled.add((1, 2))
        answers = cluster.members[1].send(2, value)
        await trio.sleep(AFTER_S + 5)
        assert None not in cluster.copies()[:3]
        cluster.stalled.clear()
        cluster.deliver(1, 2)
        await trio.sleep(1)
        assert isinstance(answers[0], ReplicaAcks)
        assert cluster.copies() == NOWHERE


async def test_it_waits_for_requests_that_a_flush_has_delivered(autojump_clock, cluster):
    """A forwarded put that was unread begins at the flush, after its own node's barrier."""
    async with cluster.running():
        cluster.delete()
        begun: list[int] = []

        def before(receiver: int, message: Message) -> None:
            is_late = 2 in cluster.receivers(Barrier)
            if isinstance(message, Flush) and receiver == 2 and is_late and not begun:
                begun.append(cluster.members[2].in_flight.register(None))

        cluster.before = before
        await trio.sleep(AFTER_S + 5)
        assert begun
        assert not cluster.receivers(Collect)
        cluster.members[2].put(b"forwarded")
        cluster.members[2].in_flight.end(begun[0])
        await trio.sleep(LONG_S)
        assert cluster.blocked() == [(1, "n0 and n2, whose copies differ")]


async def test_a_write_that_follows_the_confirmation_is_not_dropped(autojump_clock, cluster):
    async with cluster.running():
        cluster.delete()
        written: list[bytes] = []

        def before(receiver: int, message: Message) -> None:
            if isinstance(message, Collect) and receiver == 1 and not written:
                written.append(cluster.members[1].put(b"again").encoded)

        cluster.before = before
        await trio.sleep(AFTER_S + 2)
        assert cluster.copies() == [None, written[0], None, None]


@with_planted_bugs
async def test_a_member_that_restarts_after_its_inspection_blocks_it(autojump_clock, cluster):
    async with cluster.running():
        cluster.delete()

        def before(receiver: int, message: Message) -> None:
            if isinstance(message, Barrier) and receiver == 2 and trio.current_time() < limit:
                cluster.members[2].replica._minter.draw_boot()

        limit = trio.current_time() + 30
        cluster.before = before
        await trio.sleep(29)
        ((keys, reason),) = cluster.blocked()
        assert keys == 1
        assert reason.startswith("n2: restarted")
        assert None not in cluster.copies()[:3]
        await trio.sleep(10)
        assert cluster.copies() == NOWHERE


async def test_a_member_that_restarts_after_its_confirmation_keeps_its_copy(
    autojump_clock, cluster
):
    async with cluster.running():
        _, tombstone = cluster.delete()

        def before(receiver: int, message: Message) -> None:
            if isinstance(message, Collect) and receiver == 1:
                cluster.members[1].replica._minter.draw_boot()
                cluster.before = lambda receiver, message: None

        cluster.before = before
        await trio.sleep(AFTER_S + 1)
        assert cluster.copies() == [None, tombstone, None, None]


async def test_a_copy_counts_only_once_it_is_on_disk(autojump_clock, cluster):
    """A commit may fail, and what the copy has superseded is there again."""
    may_write = trio.Event()

    async def slow_disk[T](work: Callable[[], T], /) -> T:
        await may_write.wait()
        return work()

    cluster.members[2].committer._offload = slow_disk
    async with cluster.running():
        cluster.delete()
        await trio.sleep(AFTER_S + 8)
        assert None not in cluster.copies()[:3]
        may_write.set()
        await trio.sleep(8)
        assert cluster.copies() == NOWHERE


@with_planted_bugs
async def test_all_members_store_each_others_watermarks_before_anything_is_collected(
    autojump_clock, cluster
):
    async with cluster.running():
        cluster.delete()
        stored: list[list[int]] = []
        others = [cluster.members[k] for k in (0, 2, 3)]

        def before(receiver: int, message: Message) -> None:
            if isinstance(message, Collect):
                stored.append([Watermarks(m.committer.engine).of(node(1)) for m in others])

        cluster.before = before
        await trio.sleep(AFTER_S + 2)
        assert stored == [[101] * 3] * 3
        answers: list = []
        for number in (3, 1):
            cluster.members[number].requests.answer(AskWatermark(node(1)), answers.append)
        assert answers == [Watermark(101), Watermark(101)]


# --- trims -------------------------------------------------------------------------------------


def overgrown_context() -> Context:
    dots = tuple(Dot(boot, 1, 1) for boot in range(1, 3 + UNNEEDED_MAX))
    return Context(VersionVector(dots, ()), 0, ())


@with_planted_bugs
async def test_a_trim_keeps_all_siblings(autojump_clock, cluster):
    async with cluster.running():
        cluster.members[0].put(b"1", overgrown_context())
        last = cluster.members[0].put(b"2")
        for member in cluster.members[1:3]:
            member.take(last.encoded)
        await trio.sleep(AFTER_S)
        assert cluster.members[0].collector.trimmed == 1
        assert decode_record(cluster.members[1].held()).siblings == last.record.siblings


@with_planted_bugs
async def test_a_node_with_other_members_does_not_trim_during_a_write(autojump_clock, cluster):
    async with cluster.running(collectors=()):
        written = cluster.members[0].put(b"v", overgrown_context())
        assert written.record.vector.descends(overgrown_context().vector)


@with_planted_bugs
async def test_a_node_with_other_members_does_not_fold_a_counter(autojump_clock, cluster):
    replica, change = cluster.members[0].replica, encode_change(Operation(amounts={"": 1}))
    async with cluster.running(collectors=()):
        for number in range(PARTS_MAX + 2):
            replica._minter.draw_boot()
            write = Write(None, change, number.to_bytes(16), False, 0, data_type="counter")
            record = write_one(replica, PARTITION, KEY, write).record
        assert len(merged_state(record.siblings, "counter").parts) == PARTS_MAX + 2


# --- a single node -----------------------------------------------------------------------------


@pytest.fixture
def only(cluster) -> Member:
    """Node 0, as the only member."""
    member = cluster.members[0]
    member.view = view_of(0, known=1)
    member.replica.records.is_alone = True
    return member


@with_planted_bugs
async def test_a_single_node_purges_without_rounds_once_it_has_no_hint(
    autojump_clock, cluster, only
):
    async with cluster.running():
        value, _ = cluster.delete()
        only.take(value, hinted_for=1)
        await trio.sleep(LONG_S)
        assert only.held()
        only.deliver_hint(value, to=[node(1)])
        await trio.sleep(5)
        assert (only.held(), cluster.handled) == (None, [])


@with_planted_bugs
async def test_a_single_node_only_trims_a_young_tombstone(autojump_clock, cluster, only):
    async with cluster.running():
        only.take(cluster.members[1].put(None, overgrown_context()).encoded)
        await trio.sleep(AFTER_S - 0.1)
        assert len(decode_record(only.held()).vector.entries) == 1


@with_planted_bugs
async def test_a_single_node_trims_during_a_write(autojump_clock, cluster, only):
    async with cluster.running(collectors=()):
        record = only.put(b"v", overgrown_context()).record
        assert record.vector.entries == (record.siblings[0].dot,)


# --- shared rounds -----------------------------------------------------------------------------

PARTITIONS = 1024
OWN = range(0, PARTITIONS, MEMBERS)
"""The partitions that node 0 collects."""
WITH_3, WITHOUT_3 = OWN[::2], OWN[1::2]


def wide_roster(known: int) -> RosterSnapshot:
    """Node 3 lists half of the partitions of node 0, and any further member lists none."""
    listings = {node(k): RosterListing(node(k), 1, b"", 0) for k in range(MEMBERS, known)}
    listings[node(3)] = RosterListing(node(3), 1, encode_mask(mask_of(WITH_3)), 0)
    return RosterSnapshot(listings, digest=1)


@pytest.fixture
def wide(monkeypatch) -> Cluster:
    """A cluster with many partitions. Node 3 takes part in half of those of node 0."""
    # With so few members, node 3 would otherwise be a neighbour of every partition.
    monkeypatch.setattr(Placement, "neighbourhood", lambda placement, partition: ())
    cluster = Cluster()
    for member in cluster.members:
        member.view = view_of(member.number, partitions=PARTITIONS)
    return cluster


def scatter(cluster: Cluster, partitions: Collection[int], *, keys=1, expires_ms=0) -> None:
    """Store tombstones, or values that expire, on the primaries of each partition."""
    first, *others = cluster.members[:3]
    for partition in partitions:
        for key in (KEY + b"+" * number for number in range(keys)):
            value, write_id = b"v" if expires_ms else None, first._write_ids.randbytes(16)
            write = Write(NOTHING_SEEN, value, write_id, False, expires_ms)
            written = write_one(first.replica, partition, key, write)
            for member in others:
                merge_one(member.replica, partition, key, written.encoded)


def unpurged(cluster: Cluster) -> list[int]:
    return [p for p in OWN if any(member.replica.get(p, KEY) for member in cluster.members)]


async def test_each_node_gets_one_request_per_round_with_only_its_partitions(autojump_clock, wide):
    async with wide.running():
        scatter(wide, OWN[:40])
        await trio.sleep(AFTER_S + 2)
        assert unpurged(wide) == []
        assert wide.members[0].collector.dropped == 40
        for round_ in (InspectBatch, BatchBarrier, ConfirmBatch):
            sizes = [len(asked.partitions) for _, asked in wide.handled if type(asked) is round_]
            assert sizes == [40, 40, 40, 20]
        assert wide.receivers(CollectBatch) == [0, 1, 2]


async def test_a_shared_batch_is_bounded(autojump_clock, wide):
    async with wide.running():
        scatter(wide, OWN[:250])
        await trio.sleep(AFTER_S + 2)
        assert unpurged(wide) == []
        assert wide.receivers(InspectBatch).count(1) == 3


async def test_a_trickle_of_scattered_deletes_takes_one_batch_per_interval(autojump_clock, wide):
    async with wide.running():
        for partition in OWN[:40]:
            scatter(wide, [partition])
            await trio.sleep(AFTER_S / 10)
            assert not wide.members[0].collector.scheduler.backlog.overdue_s()
        await trio.sleep(2 * AFTER_S)
        assert unpurged(wide) == []
        assert wide.receivers(InspectBatch | InspectKeys).count(1) <= 6


async def test_polls_do_not_visit_partitions_in_which_nothing_is_due(autojump_clock, wide):
    async with wide.running():
        scatter(wide, OWN[:20], expires_ms=WallClock().wall_ms() + 10**7)
        await trio.sleep(AFTER_S)
        due = wide.members[0].due
        queues, due.queues = due.queues, dict.fromkeys(due.queues)  # A visit would raise.
        await trio.sleep(LONG_S)
        due.queues = queues


@pytest.mark.parametrize("fault", ["down", "unreachable", "members", "ring", "unflushed"])
async def test_a_node_holds_back_only_the_partitions_in_which_it_takes_part(
    autojump_clock, wide, fault
):
    if fault == "down":
        wide.members[0].view = view_of(0, {3}, partitions=PARTITIONS)
    elif fault == "unreachable":
        wide.down = {3}
    elif fault == "members":
        wide.members[3].view = view_of(3, known=3, partitions=PARTITIONS)
    elif fault == "ring":
        change_ring(wide.members[3])
    else:
        send, error = wide.send, NodeUnavailable("no connection")
        wide.send = lambda *sent: sent[3](error) if sent[:2] == (1, 3) else send(*sent)
    async with wide.running():
        scatter(wide, OWN[:6])
        await trio.sleep(AFTER_S + 2)
        assert unpurged(wide) == list(WITH_3[:3])
        ((keys, reason),) = wide.blocked()
        assert keys == 3
        assert "n3" in reason


def change_ring(member: Member) -> None:
    table = member.view.table
    member.view = replace(member.view, placement=Placement(table, Ring(table.owners, 2)))


async def test_a_ring_that_changes_after_the_inspection_blocks_it(autojump_clock, wide):
    wide.before = lambda _, asked: isinstance(asked, BatchBarrier) and change_ring(wide.members[3])
    async with wide.running():
        scatter(wide, OWN[:6])
        await trio.sleep(AFTER_S + 2)
        assert unpurged(wide) == list(WITH_3[:3])


async def test_the_partitions_of_a_slow_node_follow_later_and_stay_watched(autojump_clock, wide):
    async with wide.running():
        scatter(wide, OWN[:6])
        ticket = wide.members[3].in_flight.register(WITH_3[2])
        await trio.sleep(AFTER_S + 4)
        assert unpurged(wide) == list(WITH_3[:3])
        wide.members[3].inspections.note(WITH_3[1], KEY)
        wide.members[3].in_flight.end(ticket)
        await trio.sleep(0.1)
        assert unpurged(wide) == [WITH_3[1]]


async def test_a_slow_node_does_not_take_the_slots_of_other_partitions(
    autojump_clock, wide, monkeypatch
):
    monkeypatch.setattr(batches, "KEYS_MAX", 2)
    monkeypatch.setattr(scheduler, "WATCHES_MAX", 4)  # All partitions of node 0 share one slot.
    for member in wide.members:
        member.view = view_of(member.number, known=MEMBERS + 1, partitions=PARTITIONS)
    async with wide.running():
        wide.stalled.add((0, 3))
        scatter(wide, WITH_3[:1])
        await trio.sleep(AFTER_S + 3)
        scatter(wide, OWN[1:8], keys=5)
        await trio.sleep(2 * AFTER_S + 3)
        assert wide.members[0].collector.dropped == 4 * 5


# --- at random ---------------------------------------------------------------------------------


class Story:
    """Values of one key that went astray before it was deleted everywhere."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.written: list[bytes] = []

    def put(self) -> None:
        value = self.cluster.members[self.random.randrange(3)].put(b"value")
        self.written.append(value.encoded)

    def send(self) -> None:
        """To a primary, or as a hint to the fallback; it may stay unread, or be given up."""
        sender, receiver = self.random.sample(range(MEMBERS), 2)
        if self.random.random() < 0.7:
            self.cluster.stalled.add((sender, receiver))
        hinted_for = self.random.randrange(3) if receiver == 3 else None
        record = self.random.choice(self.written)
        self.cluster.members[sender].send(receiver, record, hinted_for=hinted_for)
        if (sender, receiver) in self.cluster.unread and self.random.random() < 0.7:
            self.cluster.time_out(sender, receiver)

    def repair(self) -> None:
        """A read of the fallback, which sends what it got to a primary some time later."""
        reader = self.cluster.members[self.random.randrange(MEMBERS)]
        known, _ = self.cluster.members[3].replica.read(PARTITION, KEY)
        ticket = reader.in_flight.register(None)

        async def go_on() -> None:
            await trio.sleep(self.random.uniform(0, 4))
            if known is not None:
                reader.send(self.random.randrange(3), known)
            reader.in_flight.end(ticket)

        self.nursery.start_soon(go_on)

    def deliver_hint(self) -> None:
        """The fallback's hint goes to all primaries, and is dropped."""
        hint = self.cluster.members[3].replica.hints.get(PARTITION, KEY)
        if hint is not None:
            for member in self.cluster.members[:3]:
                member.take(hint.record)
            self.cluster.members[3].deliver_hint(hint.record, to=hint.targets)

    def deliver_late(self) -> None:
        """Messages that were unread are handled."""
        if self.cluster.unread:
            link = self.random.choice(sorted(self.cluster.unread))
            self.cluster.stalled.discard(link)
            self.cluster.deliver(*link)

    def delete(self) -> None:
        seen = merge_all(decode_record(record) for record in self.written)
        deleted = self.cluster.members[0].put(None, seen.context())
        for member in self.cluster.members[:3]:
            member.take(deleted.encoded)

    def do_nothing(self) -> None:
        pass

    async def play(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.put()
        for _ in range(12):
            self.random.choice((self.put, self.send, self.send, self.repair))()
        self.delete()
        late = (self.deliver_late, self.deliver_hint, self.repair, self.do_nothing)
        for _ in range(40):
            await trio.sleep(self.random.uniform(0, 1.5))
            self.random.choice(late)()
            assert self.values() == []
        while self.cluster.unread:
            self.deliver_late()
        self.deliver_hint()
        await trio.sleep(20)
        assert self.values() == []
        assert self.cluster.copies() == NOWHERE

    def values(self) -> list[bytes]:
        """The values that a read of the primaries would return."""
        held = [copy for copy in self.cluster.copies()[:3] if copy is not None]
        return [s.value for s in merge_all(map(decode_record, held)).values(2**50) if s.value]


@pytest.mark.parametrize("seed", range(30))
async def test_a_deleted_value_never_comes_back_whatever_was_on_its_way(
    autojump_clock, cluster, seed
):
    async with cluster.running(collectors=(0, 1)), trio.open_nursery() as nursery:
        await Story(cluster, seed).play(nursery)

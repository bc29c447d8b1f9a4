"""Fixtures for background work: one node's replica and view, and a sender of tokens.

A folder of tests gets the fixtures by importing them in its conftest.py.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any, cast

import pytest
import trio
import trio.testing

from builders import build_committer, build_context, build_replica
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.ownership_transfer.target_ring import TargetRing
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import Dot, HybridClock, Minter, Record, Sibling, encode_record, vector_of
from dynamo_py.cluster.maps.members import MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.state import ClusterState, founding_table
from dynamo_py.cluster.view import DOWN, UP, ClusterView, NodeView, Placement
from dynamo_py.errors import StorageError
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.membership import MemberEntry, TableEntry
from dynamo_py.wire.peer.replicas import ReplicaAcks
from dynamo_py.wire.peer.transfers import (
    AskTransferTurn,
    ConfirmCopy,
    CopyConfirmed,
    CopyPartition,
    CopyProgress,
    TransferTurn,
)
from ring import Ring
from single_steps import merge_one

PARTITIONS = 4


def node(k: int) -> bytes:
    """The id of node ``k``. The node under test is node 0."""
    return bytes([k + 1]) * 16


def member(k: int, *, state: str = MEMBER, weight: int = 1, version: int = 1) -> MemberEntry:
    """The entry of node ``k`` in the map of members."""
    return MemberEntry(node(k), version, state, f"n{k}", weight, "")


async def at_once[T](work: Callable[[], T], /) -> T:
    await trio.lowlevel.checkpoint()
    return work()


class Home:
    """The node under test: its view, storage and replica."""

    def __init__(self, owners: list[int]) -> None:
        self.damaged: list[int] = []
        self.committer = build_committer(MemoryEngine(), at_once)
        self.replica = build_replica(
            self.committer,
            Minter(random.Random(1)),
            HybridClock(lambda: 0),
            wall_ms=lambda: 0,
            on_damage=self.damaged.append,
        )
        self.view: ClusterView
        self.placement: Placement | None = None
        self.give(owners, version=1)

    def give(self, owners: list[int], *, version: int) -> Placement | None:
        """Change the owners of all tokens; return the placement before."""
        before = self.placement
        entries = [TableEntry(t, 0, version, node(k)) for t, k in enumerate(owners)]
        table = OwnershipTable(entries)
        self.placement = Placement(table, Ring(table.owners, 2))
        self.see()
        return before

    def see(self, *downs: int, removed: int | None = None, unknown: int | None = None) -> None:
        """Set which nodes are down; the others are up, except one removed and one not known yet."""
        present = [k for k in range(4) if k not in (removed, unknown)]
        nodes = {
            node(k): NodeView(node(k), f"n{k}", "", 1, MEMBER, DOWN if k in downs else UP)
            for k in present
        }
        members = [member(k) for k in present]
        if removed is not None:
            members.append(member(removed, state=REMOVED))
        assert self.placement is not None
        up = frozenset(node(k) for k in present if k not in downs)
        self.view = ClusterView(
            node(0), "c", b"c" * 16, self.placement, MemberMap(members), nodes, up
        )

    @staticmethod
    def record(number: int) -> bytes:
        """A record with one value. Records with different numbers are concurrent."""
        dot = Dot(number + 1, 1, 1)
        return encode_record(Record(vector_of([dot]), (Sibling(dot, b"v", 0, bytes(16)),)))


class FakeMembership:
    """Stands in for `Membership`: a cluster state, and the nodes that a test sets up or down."""

    def __init__(self, state: ClusterState, me: int) -> None:
        self.state = state
        self.me = node(me)
        self.changed = trio.Event()
        self.down: set[bytes] = set()
        self.view = self._seen()
        self.placements: list[Placement] = []
        self._observers: list[Callable[[ClusterView], None]] = []
        state.on_change.subscribe(self._on_change)

    def observe(self, observer: Callable[[ClusterView], None]) -> None:
        self._observers.append(observer)
        observer(self.view)

    def _on_change(self, before: Placement) -> None:
        if before is not self.state.placement:
            self.placements.append(before)
        self.see(*self.down)

    def see(self, *down: bytes) -> None:
        """Set which nodes are down; the others are up."""
        self.down = set(down)
        self.view = self._seen()
        self.changed.set()
        self.changed = trio.Event()
        for observer in self._observers:
            observer(self.view)

    def _seen(self) -> ClusterView:
        nodes = {
            entry.node: NodeView(
                entry.node,
                entry.name,
                entry.zone,
                entry.weight,
                entry.state,
                DOWN if entry.node in self.down else UP,
                f"{entry.name}:1",
                level=LEVEL,
            )
            for entry in self.state.members.present
        }
        up = frozenset(nodes) - self.down
        state = self.state
        return ClusterView(
            self.me, "c", state.cluster_id, state.placement, state.members, nodes, up
        )


@pytest.fixture
async def make_home(nursery) -> Callable[[list[int]], Home]:
    """Makes the node under test, given the owner of each of the four tokens."""

    def make(owners: list[int]) -> Home:
        home = Home(owners)
        nursery.start_soon(home.committer.run)
        return home

    return make


@pytest.fixture(name="node_id", scope="session")
def _node_id() -> Callable[[int], bytes]:
    return node


@pytest.fixture(name="member", scope="session")
def _member() -> Callable[..., MemberEntry]:
    return member


@pytest.fixture
async def make_membership(make_home) -> Callable[..., FakeMembership]:
    """Makes the membership of node ``me``, given the owner of each token."""

    def make(owners: list[int], *, replicas: int = 2, me: int = 0, home: Home | None = None) -> Any:
        table = founding_table(
            cluster="c",
            cluster_id=b"c" * 16,
            partitions=len(owners),
            replicas=replicas,
            founder=member(0),
        )
        state = ClusterState((home or make_home([0, 0, 0, 0])).committer, table)
        state.merge(
            [TableEntry(t, 0, 2, node(k)) for t, k in enumerate(owners) if k],
            [member(k) for k in sorted({0, *owners})],
        )
        return FakeMembership(state, me)

    return make


# --- the sender of an ownership transfer --------------------------------------------------------


class ScriptedReceivers:
    """Receivers that copy, confirm and store writes at once, unless a test holds or fails them."""

    def __init__(self) -> None:
        self.asked: list[tuple[bytes, Any]] = []
        self.held: set[type] = set()
        """Kinds of messages that are not answered before `answer_held`."""
        self.failing: dict[type, object] = {}
        self.requests_left: dict[int, int] = {}
        """How many more requests each partition takes until it is copied."""
        self.waiting: list[tuple[bytes, Any, Any]] = []
        self.on_asked: Any = lambda node, message: None

    def ask(self, view, node, message, *, wait_s, on_reply) -> None:
        self.asked.append((node, message))
        self.on_asked(node, message)
        if type(message) in self.held:
            self.waiting.append((node, message, on_reply))
        else:
            on_reply(self.answer_to(message))

    def answer_to(self, message):
        if type(message) in self.failing:
            return self.failing[type(message)]
        if isinstance(message, CopyPartition):
            left = self.requests_left.get(message.partition, 0)
            self.requests_left[message.partition] = left - 1
            return CopyProgress(left <= 0, "")
        if isinstance(message, AskTransferTurn):
            return TransferTurn(is_granted=True, entries=[])
        return CopyConfirmed() if isinstance(message, ConfirmCopy) else ReplicaAcks(True, [])

    def answer_held(self, count=1) -> None:
        """Answer the first ``count`` messages that wait."""
        for _ in range(count):
            _, message, on_reply = self.waiting.pop(0)
            on_reply(self.answer_to(message))

    def of(self, kind) -> list[tuple[bytes, Any]]:
        return [(node, message) for node, message in self.asked if isinstance(message, kind)]


class FixedTarget:
    """A target ring that the test sets."""

    is_provisional = False

    def __init__(self, owners) -> None:
        self.target = owners

    def scheduled_moves(self):
        return None

    def is_off_course(self):
        return False

    def awaited_givers(self):
        return []

    def ask_in_s(self):
        return math.inf

    async def owners(self):
        await trio.lowlevel.checkpoint()
        return self.target


class Owner:
    """A node that stores data, and transfers its tokens to the owners that a test wants."""

    def __init__(self, home, membership, nursery) -> None:
        self.home, self.membership, self.state = home, membership, membership.state
        self._nursery = nursery
        self.receivers = ScriptedReceivers()
        self.is_empty = False
        self.trees = Trees(home.committer, on_damage=lambda partition: None, wall_ms=int)
        tree_builder = TreeBuilder(self.trees, Throttle())
        nursery.start_soon(tree_builder.run)
        self.in_sync_replicas = InSyncReplicas(home.committer, membership.view.ring.partitions)
        context = build_context(
            peers=self.receivers, view=lambda: membership.view, replica=home.replica
        )
        self.replaced: list[int] = []
        self.during_claim = lambda: None
        self.target_ring = FixedTarget(membership.state.table.owners)
        self.sender = TransferSender(
            context,
            cast(Any, membership),
            cast(Any, self.target_ring),
            tree_builder,
            self.in_sync_replicas,
            is_empty=lambda: self.is_empty,
            check_may_move=lambda: None,
            on_replaced=lambda partition, successor: self.replaced.append(partition),
        )

    def set_target(self, tokens: dict[int, int]) -> None:
        """These tokens should belong to these nodes, and the others to their present owners."""
        owners = list(self.state.table.owners)
        for token, k in tokens.items():
            owners[token] = bytes([k + 1]) * 16
        self.target_ring.target = tuple(owners)

    def use_real_target(self) -> None:
        """From here on `ring.claim` computes the target."""
        self.sender._target_ring = TargetRing(
            self.membership, self._offload, monotonic=trio.current_time
        )

    async def _offload(self, work):
        await trio.lowlevel.checkpoint()
        self.during_claim()
        return work()

    async def run_round(self) -> None:
        await self.sender.run_round()

    async def start_round(self) -> None:
        """Start a round, and return when it waits for something."""
        self._nursery.start_soon(self.run_round)
        await trio.testing.wait_all_tasks_blocked()

    async def write(self, partition, number=0) -> list[StorageError | None]:
        """Store a record; the list gets the outcome when the write is acknowledged."""
        outcomes: list[StorageError | None] = []
        record = self.home.record(number)
        merge_one(self.home.replica, partition, b"b\0k", record, on_commit=outcomes.append)
        await trio.testing.wait_all_tasks_blocked()
        return outcomes

    def owner_of(self, token) -> int:
        return self.state.table.owners[token][0] - 1


@pytest.fixture
def make_owner(make_home, make_membership, member, nursery):
    """Makes an `Owner`, given who owns each token, in a cluster of four members."""

    def make(owners=(0, 0, 1, 2), *, replicas=2, me=0) -> Owner:
        home = make_home([0, 0, 0, 0])
        membership = make_membership(list(owners), replicas=replicas, me=me, home=home)
        membership.state.merge([], [member(k) for k in range(4)])
        return Owner(home, membership, nursery)

    return make


@pytest.fixture
async def owner(make_owner) -> Owner:
    """Node 0, which should give token 1 to node 3.

    Node 3 then takes node 1's place in partition 0, and node 0's place in partition 1.
    """
    made = make_owner()
    made.set_target({1: 3})
    return made


@pytest.fixture(scope="session")
def owner_class() -> type[Owner]:
    """For an owner in another cluster than `make_owner` makes."""
    return Owner

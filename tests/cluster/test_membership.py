"""Members find each other and agree on one state, even if messages are lost."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any, cast

import pytest
import trio

from builders import idle_phases
from dynamo_py import gossip
from dynamo_py.cluster.maps.access import first_admin
from dynamo_py.cluster.maps.members import MEMBER
from dynamo_py.cluster.membership import HINT_TARGETS_MAX, PROGRESS, Addresses, Membership
from dynamo_py.cluster.state import ClusterState, founding_table
from dynamo_py.cluster.view import DOWN, UP
from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.environment import Clock, Environment
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import GetTable, Gossip, MemberEntry, Table, TableEntry
from gossip import messages

Q = 8
WAIT_S = 60


def node(k: int) -> bytes:
    return bytes([k + 1]) * 16


class VirtualClock:
    monotonic = staticmethod(trio.current_time)

    def __init__(self, ahead_s: float = 0.0) -> None:
        self._ahead_s = ahead_s

    def wall_ms(self) -> int:
        return int((trio.current_time() + self._ahead_s) * 1000)


class Network:
    """Links between memberships in one process. It may lose tables, and refuse requests."""

    def __init__(self) -> None:
        self.members: dict[str, Membership] = {}
        self.loses_tables = False
        self.refusals_left = 0
        self.asked = 0
        self.tables = 0
        self.unauthenticated: set[str] = set()
        """Addresses of members without certificates."""

    def tell(self, address: str, message: Message) -> None:
        target = self.members.get(address)
        if target is None:
            return
        match message:
            case Gossip():
                target.receive(message.payload)
            case Table() if not self.loses_tables:
                self.tables += 1
                target.receive_table(message, is_authenticated=True)

    async def ask(self, address: str, message: Message, *, wait_s: float) -> Message:
        assert isinstance(message, GetTable)
        self.asked += 1
        await trio.sleep(0.001)
        if self.refusals_left or address not in self.members:
            self.refusals_left -= 1
            raise NodeUnavailable("no connection", outcome="not_applied")
        return self.members[address].state.message()

    def hurry(self, address: str) -> None:
        pass

    def is_unauthenticated(self, address: str) -> bool:
        return address in self.unauthenticated


class Cluster:
    """Memberships of one cluster, which know the same members and use one network."""

    def __init__(self, nursery: trio.Nursery, make_store: Callable[[], Any]) -> None:
        self._nursery = nursery
        self._make_store = make_store
        self.network = Network()
        self.scopes: dict[str, trio.CancelScope] = {}
        self.level = 0
        self.ahead_s = 1000.0
        """By how much the wall clocks of nodes that are started are ahead."""

    def start(
        self,
        k: int,
        *,
        count: int = 2,
        remembered: Mapping[bytes, str] | None = None,
        host: str = "",
    ) -> Membership:
        entries = [MemberEntry(node(i), 1, MEMBER, f"n{i}", 1, "") for i in range(count)]
        table = founding_table(
            cluster="c", cluster_id=b"c" * 16, partitions=Q, replicas=3, founder=entries[0]
        )
        state = ClusterState(self._make_store(), table)
        state.merge((), entries)
        clock = cast(Clock, VirtualClock(self.ahead_s))
        environment = Environment(
            clock, random.Random(k), cast(Any, None), cast(Any, None), idle_phases
        )
        address = host or f"host:{k}"
        membership = Membership(
            state,
            environment,
            cast(Any, self.network),
            me=node(k),
            name=f"n{k}",
            addresses=Addresses(address, f"client:{k}", "", self.level),
            seeds=() if k == 0 else ("host:0",),
            remembered=remembered or {},
            levels={},
        )
        self.network.members[address] = membership
        self.scopes[f"n{k}"] = trio.CancelScope()
        self._nursery.start_soon(self._run, membership, self.scopes[f"n{k}"])
        return membership

    async def start_all(self, count: int) -> list[Membership]:
        """Start ``count`` nodes, and wait until each sees all others up."""
        members = [self.start(k, count=count) for k in range(count)]
        await wait_for(lambda: all(len(m.view.up) == count for m in members))
        return members

    async def _run(self, membership: Membership, scope: trio.CancelScope) -> None:
        with scope:
            await membership.run()

    def crash(self, k: int) -> None:
        """End a node, which sends and receives nothing any more."""
        del self.network.members[f"host:{k}"]
        self.scopes[f"n{k}"].cancel()


@pytest.fixture
async def cluster(nursery, store, autojump_clock) -> Cluster:
    return Cluster(nursery, type(store))


async def wait_for(condition: Callable[[], bool]) -> None:
    with trio.fail_after(WAIT_S):
        while True:
            if condition():
                return
            await trio.sleep(0.01)


def are_converged(*members: Membership) -> bool:
    return len({m.state.digest() for m in members}) == 1 and all(m.is_converged for m in members)


async def test_members_find_each_other_and_learn_their_addresses(cluster, autojump_clock):
    one, other = await cluster.start_all(2)
    await wait_for(lambda: one.view.nodes[node(1)].client_address == "client:1")
    assert one.view.address_of(node(1)) == "host:1"
    assert are_converged(one, other)


async def test_a_decision_reaches_all_members_at_once(cluster, autojump_clock):
    members = await cluster.start_all(4)
    began = trio.current_time()
    await members[2].state.decide([TableEntry(0, 0, 2, node(3))])
    await wait_for(lambda: len({m.state.digest() for m in members}) == 1)
    assert trio.current_time() - began < 0.1
    await wait_for(lambda: are_converged(*members))
    assert {m.view.table.owners[0] for m in members} == {node(3)}


async def test_a_decision_is_sent_once_to_each_member_and_fetched_by_none(cluster, autojump_clock):
    members = await cluster.start_all(4)
    await wait_for(lambda: are_converged(*members))
    cluster.network.asked = cluster.network.tables = 0
    for version in range(2, 42):
        await members[version % 4].state.decide([TableEntry(version % Q, 0, version, node(3))])
        await trio.sleep(0.05)
    await wait_for(lambda: are_converged(*members))
    assert (cluster.network.asked, cluster.network.tables) == (0, 40 * 3)


@pytest.mark.parametrize("who_decides", [0, 1])
async def test_a_state_that_could_not_be_fetched_is_fetched_later(
    cluster, autojump_clock, who_decides
):
    members = one, other = await cluster.start_all(2)
    cluster.network.loses_tables = True
    cluster.network.refusals_left = 5
    await members[who_decides].state.decide([TableEntry(0, 0, 2, node(1))])
    await wait_for(lambda: are_converged(one, other))


async def test_two_members_that_each_have_a_newer_entry_both_get_the_other(cluster, autojump_clock):
    one, other = await cluster.start_all(2)
    cluster.network.loses_tables = True
    await one.state.decide([TableEntry(0, 0, 2, node(1))])
    await other.state.decide([TableEntry(1, 0, 2, node(1))])
    await wait_for(lambda: are_converged(one, other))
    assert one.view.table.owners[:2] == (node(1), node(1))


async def test_users_of_an_unauthenticated_node_are_not_taken_over_nor_fetched_again(
    cluster, autojump_clock
):
    cluster.network.unauthenticated = {"host:0", "host:1"}
    cluster.network.loses_tables = True
    one, other = await cluster.start_all(2)
    await wait_for(lambda: are_converged(one, other))
    await other.state.decide([TableEntry(0, 0, 2, node(1))], access=first_admin("mallory"))
    await wait_for(lambda: one.view.table.owners[0] == node(1))
    await wait_for(lambda: one.is_converged)
    cluster.network.asked = 0
    await trio.sleep(10)
    assert (one.view.access.users, cluster.network.asked) == ([], 0)


async def test_properties_of_a_bucket_reach_all_members_and_move_nothing(cluster, autojump_clock):
    entry = BucketEntry("carts", 1, BucketProperties(w=2))
    members = await cluster.start_all(3)
    placements: list[object] = []
    for member in members:
        member.on_placement.subscribe(placements.append)
    cluster.network.loses_tables = True
    cluster.network.refusals_left = 2
    digests = {m.view.client_digest for m in members}
    await members[1].state.decide(buckets=[entry])
    assert not members[1].is_converged
    await wait_for(lambda: are_converged(*members))
    assert [m.view.buckets.properties_of_key(b"carts\0k").w for m in members] == [2, 2, 2]
    assert placements == []
    after = {m.view.client_digest for m in members}
    assert len(after | digests) == 2, "clients are to fetch the ring again"


async def test_a_remembered_address_is_used_until_the_member_publishes_one(cluster, autojump_clock):
    one = cluster.start(0, remembered={node(1): "host:old"})
    assert one.view.address_of(node(1)) == "host:old"
    assert not one.view.is_up(node(1))
    one.remember(node(1), "elsewhere:1")
    assert one.view.address_of(node(1)) == "elsewhere:1"
    cluster.start(1)
    await wait_for(lambda: one.view.address_of(node(1)) == "host:1")


async def test_members_that_swap_their_addresses_are_known_by_them_once_both_have_connected(
    cluster, autojump_clock
):
    member = (await cluster.start_all(3))[0]
    cluster.crash(1)
    cluster.crash(2)
    member.record_address(node(1), "host:2")
    assert member.view.node_at("host:2") == node(1)
    assert member.view.address_of(node(2)) == "", "another member answers where it was"
    member.record_address(node(2), "host:1")
    assert (member.view.node_at("host:2"), member.view.node_at("host:1")) == (node(1), node(2))


async def test_members_with_equal_states_fetch_nothing(cluster, autojump_clock):
    one, other = await cluster.start_all(2)
    await wait_for(lambda: are_converged(one, other))
    cluster.network.asked = 0
    await trio.sleep(60)
    assert cluster.network.asked == 0


async def test_a_crash_is_noticed_within_5_s_and_moves_no_token(cluster, autojump_clock):
    members = await cluster.start_all(3)
    table = members[0].view.table
    cluster.crash(2)
    began = trio.current_time()
    await wait_for(lambda: all(not m.view.is_up(node(2)) for m in members[:2]))
    assert trio.current_time() - began < 5
    assert members[0].view.nodes[node(2)].state == DOWN
    assert members[0].view.table is table
    cluster.start(2, count=3)
    began = trio.current_time()
    await wait_for(lambda: all(m.view.nodes[node(2)].state == UP for m in members[:2]))
    assert trio.current_time() - began < 5


async def test_every_member_knows_for_which_nodes_hints_are_kept(cluster, autojump_clock):
    members = one, other, third = await cluster.start_all(3)
    one.publish_hint_targets((node(1),))
    other.publish_hint_targets((node(1), node(2)))
    await wait_for(lambda: all(m.view.hinted == {node(1), node(2)} for m in members))
    other.publish_hint_targets(())
    await wait_for(lambda: all(m.view.hinted == {node(1)} for m in members))
    cluster.crash(0)
    await wait_for(lambda: not third.view.is_up(node(0)))
    assert third.view.hinted == {node(1)}, "a node that is down still keeps its hints"


async def test_a_restarted_node_replaces_the_hint_targets_that_it_published_before(
    cluster, autojump_clock
):
    one, other = await cluster.start_all(2)
    other.publish_hint_targets((node(0),))
    await wait_for(lambda: one.view.hinted == {node(0)})
    cluster.crash(1)
    await wait_for(lambda: not one.view.is_up(node(1)))
    other = cluster.start(1)
    await wait_for(lambda: one.view.is_up(node(1)))
    assert one.view.hinted == {node(0)}, "until it has counted its hints"
    other.publish_hint_targets(())
    await wait_for(lambda: not one.view.hinted)


async def test_too_many_hint_targets_to_name_count_as_all_nodes(cluster, autojump_clock):
    one, other = await cluster.start_all(2)
    many = tuple(number.to_bytes(16, "big") for number in range(HINT_TARGETS_MAX + 1))
    other.publish_hint_targets(many)
    await wait_for(lambda: one.view.hinted == {node(0)})
    other.publish_hint_targets(many[1:])
    await wait_for(lambda: one.view.hinted == set(many[1:]))


async def test_a_table_of_another_cluster_is_ignored(cluster, autojump_clock):
    one = cluster.start(0)
    founder = MemberEntry(node(7), 1, MEMBER, "founder", 1, "")
    table = founding_table(
        cluster="c", cluster_id=b"x" * 16, partitions=Q, replicas=3, founder=founder
    )
    one.receive_table(table, is_authenticated=True)
    assert one.state.members.get(node(7)) is None


async def test_observers_get_each_view_before_on_placement_is_called(cluster, autojump_clock):
    one = cluster.start(0)
    views: list[Any] = []
    placements: list[Any] = []
    one.observe(views.append)
    one.on_placement.subscribe(lambda before: placements.append((before, one.view.placement)))
    before = one.state.placement
    assert views == [one.view]
    await one.state.decide([TableEntry(0, 0, 2, node(1))])
    assert views[-1] is one.view
    assert placements == [(before, one.state.placement)]


# --- the progress of a store --------------------------------------------------------------------


async def test_other_members_remember_the_progress_of_a_node_that_was_down(cluster, autojump_clock):
    members = one, other, third = [cluster.start(k, count=3) for k in range(3)]
    assert one.progress_of(node(2)) == 0
    third.publish_progress(7)
    third.publish_progress(8)
    await wait_for(lambda: one.progress_of(node(2)) == other.progress_of(node(2)) == 8)
    cluster.crash(2)
    await wait_for(lambda: not any(m.view.is_up(node(2)) for m in members[:2]))
    assert one.progress_of(node(2)) == 8
    cluster.start(2, count=3)
    await wait_for(lambda: one.view.is_up(node(2)))
    await trio.sleep(10)
    assert one.progress_of(node(2)) == other.progress_of(node(2)) == 8, (
        "it has published nothing new"
    )


async def test_a_restarted_node_replaces_its_progress_even_if_its_clock_is_behind(
    cluster, autojump_clock
):
    one = cluster.start(0)
    cluster.ahead_s = 5000.0
    cluster.start(1).publish_progress(100)
    await wait_for(lambda: one.progress_of(node(1)) == 100)
    cluster.crash(1)
    cluster.ahead_s = 1000.0
    cluster.start(1).publish_progress(50)
    await wait_for(lambda: one.progress_of(node(1)) == 50)


async def test_a_node_takes_its_address_back_from_a_copy_of_its_directory_that_has_ended(
    cluster, autojump_clock
):
    one, other = await cluster.start_all(2)
    network = cluster.network
    del network.members["host:1"]
    other._links = cast(Any, Network())  # It is cut off.
    cluster.start(1, host="copy:1")
    await wait_for(lambda: one.view.address_of(node(1)) == "copy:1")
    del network.members["copy:1"]
    cluster.scopes["n1"].cancel()
    await trio.sleep(1)
    other.publish_progress(3)  # By a higher version than that of the copy's address.
    network.members["host:1"], other._links = other, cast(Any, network)
    await wait_for(lambda: one.view.address_of(node(1)) == "host:1")


async def test_progress_that_cannot_be_read_counts_as_0(cluster, autojump_clock):
    one, other = cluster.start(0), cluster.start(1)
    other._agent.set_payload(PROGRESS.number, 10**9, b"garbage")
    await wait_for(lambda: one.view.is_up(node(1)))
    await trio.sleep(5)
    known = one._agent.member(node(1))
    assert known is not None
    assert PROGRESS.number in known.payloads
    assert one.progress_of(node(1)) == 0


async def test_progress_makes_no_new_view(cluster, autojump_clock):
    one, other = await cluster.start_all(2)
    await wait_for(lambda: are_converged(one, other))
    await trio.sleep(5)
    view = one.view
    other.publish_progress(3)
    await wait_for(lambda: one.progress_of(node(1)) == 3)
    assert one.view is view


async def test_a_change_makes_one_view_however_many_digests_follow(cluster, autojump_clock):
    members = await cluster.start_all(4)
    await trio.sleep(2)
    views: list[object] = []
    members[1].observe(views.append)
    await members[0].state.decide([TableEntry(0, 0, 2, node(3))])
    await wait_for(lambda: are_converged(*members))
    assert len(views) == 2


async def test_large_gossip_messages_take_turns_and_make_one_view_each(cluster, autojump_clock):
    one = cluster.start(0, count=241)
    await trio.sleep(0.01)
    counts: list[int] = []
    one.observe(lambda view: counts.append(len(view.up)))
    records = [gossip.Member(node(k), "n" * 100, f"host:{k}") for k in range(1, 241)]
    for start in (0, 80, 160):
        updates = tuple(map(messages.Update, records[start : start + 80]))
        one.receive(
            messages.encode(messages.Message(b"c" * 16, records[0], messages.States(), updates))
        )
    assert counts == [1, 81]
    await trio.sleep(0.01)
    assert counts == [1, 81, 161, 241]
    assert one._agent.statistics().swim.rumours_waiting < 40, "old records are not repeated"


async def test_a_member_that_missed_a_change_fetches_it_once(cluster, autojump_clock):
    members = await cluster.start_all(5)
    await trio.sleep(2)
    for member in members[1:]:
        member.state.merge((), [MemberEntry(node(9), 1, MEMBER, "n9", 1, "")])
    await wait_for(lambda: are_converged(*members))
    assert cluster.network.asked == 1


@pytest.mark.slow
@pytest.mark.parametrize("level", [3, LEVEL])
async def test_a_large_cluster_relays_a_decision_once_all_members_can(
    cluster, autojump_clock, level
):
    cluster.level = level
    members = await cluster.start_all(16)
    await wait_for(lambda: are_converged(*members))
    await members[3].state.decide([TableEntry(0, 0, 2, node(3))])
    assert len({member.state.digest() for member in members}) == 1
    assert (cluster.network.tables == 15) == (level == 3)
    await members[0].fetch_state()
    assert cluster.network.asked == 2

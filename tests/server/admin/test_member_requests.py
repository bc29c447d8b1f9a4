"""Operators' requests about members, answered by one node with scripted peers."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED
from dynamo_py.cluster.state import ClusterState, founding_table
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.server.admin import member_requests
from dynamo_py.server.admin.member_requests import MemberRequests
from dynamo_py.wire.client.members import (
    Changed,
    ChangeMachine,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    GetPlan,
    Plan,
)
from dynamo_py.wire.client.settings import Config, GetConfig, SettingInForce
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import GetNodeFacts, MemberEntry, NodeFacts, Table
from dynamo_py.wire.peer.transfers import GetSizes, PartitionSize, Sizes
from dynamo_py.wire.reasons.compat import changes_of

N1, N2, N3, N4 = (bytes([i]) * 16 for i in range(1, 5))
IDS = {"n1": N1, "n2": N2, "n3": N3, "n4": N4}
PARTITIONS = 8


def changed(done, staged):
    """The reply with these lines, and with the reasons that they have meant in every release."""
    return Changed(done, staged, changes_of(Changed(done, staged)))


class Store:
    """Commits at once."""

    def submit(self, changes, on_commit, *, durable: bool = False) -> None:
        on_commit(None)


async def inline[T](work: Callable[[], T]) -> T:
    await trio.lowlevel.checkpoint()
    return work()


class Cluster:
    """`MemberRequests` of n1, in a cluster of four nodes of which n4 waits to join."""

    def __init__(self) -> None:
        founder = MemberEntry(N1, 1, MEMBER, "n1", 1, "")
        table = founding_table(
            cluster="c", cluster_id=b"c" * 16, partitions=PARTITIONS, replicas=2, founder=founder
        )
        self.state = ClusterState(cast(Any, Store()), table)
        others = [MemberEntry(IDS[name], 1, MEMBER, name, 1, "") for name in ("n2", "n3")]
        waiting = MemberEntry(N4, 1, JOINING, "n4", 1, "", MEMBER)
        self.state.merge([], [*others, waiting])
        self.down: set[str] = set()
        self.now_s = 0.0
        self.processes = 1
        self.is_serving, self.is_large = True, False
        self.incomplete: dict[str, int] = {}
        self.on_stats: Callable[[], None] = lambda: None
        self.sizes = {"n1": Sizes([PartitionSize(p, 1, 100) for p in range(PARTITIONS)])}
        self.asked: list[tuple[str, object]] = []
        self.received: dict[str, Table] = {}
        self.requests = MemberRequests(
            cast(Any, self),
            cast(Any, SimpleNamespace(ask=self._ask)),
            inline,
            monotonic=lambda: self.now_s,
            is_serving=lambda: self.is_serving,
            processes=1,
        )

    @property
    def view(self) -> Any:
        present = self.state.members.present
        nodes = {e.node: SimpleNamespace(node=e.node, name=e.name) for e in present}
        return SimpleNamespace(
            me=N1,
            cluster="c",
            nodes=nodes,
            local_nodes=nodes,
            nodes_in=lambda region: nodes,
            units_in=lambda region: FailureUnits(dict.fromkeys(nodes, ""), 2),
            region="",
            remote={},
            members=self.state.members,
            placement_in=lambda region: self.state.placement,
            name_of=self._name,
            ring=self.state.placement.ring,
            up={node for node in nodes if self._name(node) not in self.down},
            is_up=lambda node: self._name(node) not in self.down,
            others_up=[
                seen for node, seen in nodes.items() if node != N1 and seen.name not in self.down
            ],
            address_of=lambda node: f"{self._name(node)}:7701",
            members_known_to_lack=lambda level: [],
            members_last_seen_below=lambda level: [],
            members_that_may_lack=lambda level: [],
        )

    def _name(self, node: bytes) -> str:
        return next(name for name, its in IDS.items() if its == node)

    def _ask(self, view, node, message, *, wait_s, on_reply) -> None:
        name = self._name(node)
        if isinstance(message, Table):
            self.received[name] = message
            on_reply(Done())
            return
        if isinstance(message, GetNodeFacts):
            self.on_stats()
            on_reply(NodeFacts("", 0, "", "", 0, 0, 0, 0, self.incomplete.get(name, 0)))
            return
        self.asked.append((name, message))
        if name in self.down:
            on_reply(NodeUnavailable("gone"))
        elif isinstance(message, GetConfig):
            on_reply(Config(name, [SettingInForce("processes", str(self.processes), "1", "", "")]))
        else:
            assert isinstance(message, GetSizes)
            on_reply(self.sizes.get(name, Sizes([])))

    async def ask(self, message) -> Any:
        return await self.requests.handlers[type(message)](message)

    def state_of(self, name: str) -> str:
        entry = self.state.members.get(IDS[name])
        assert entry is not None
        return entry.state


@pytest.fixture
async def cluster() -> Cluster:
    return Cluster()


# --- changes --------------------------------------------------------------------------------------


async def test_a_replacement_needs_all_processes_of_the_new_machine(cluster, autojump_clock):
    asked = ChangeMachine("replace", "n3", "n4")
    cluster.down = {"n3", "n4"}
    with pytest.raises(WrongState, match="no answer from n4"):
        await cluster.ask(asked)
    cluster.down, cluster.processes = {"n3"}, 8
    with pytest.raises(WrongState, match="only 1 of its 8 nodes"):
        await cluster.ask(asked)
    cluster.processes = 1
    assert (await cluster.ask(asked)).done == ["n3 is replaced by n4", "n4 joins"]


async def test_the_change_of_a_machine_commits_only_its_own_staged_changes(cluster):
    await cluster.ask(ChangeMachine("leave", "n2", is_staged=True))
    assert cluster.state_of("n2") == MEMBER
    assert await cluster.ask(ChangeMachine("leave", "n2")) == changed(["n2 leaves"], ["n4 joins"])


async def test_a_node_without_a_majority_removes_a_machine_only_by_force(survivor):
    survivor.now_s = member_requests.ALONE_AFTER_S
    with pytest.raises(WrongState, match="most members do not answer"):
        await survivor.ask(ChangeMachine("remove", "n3"))
    assert (await survivor.ask(ChangeMachine("remove", "n3", force=True))).done == ["n3 is removed"]


async def test_a_change_is_committed_at_once_and_staged_changes_stay_staged(cluster):
    assert await cluster.ask(ChangeMember("leave", "n2")) == changed(["n2 leaves"], ["n4 joins"])
    assert (cluster.state_of("n2"), cluster.state_of("n4")) == (LEAVING, JOINING)


async def test_a_staged_change_is_made_by_the_next_commit(cluster):
    done = await cluster.ask(ChangeMember("leave", "n2", is_staged=True))
    assert done == changed(["staged: n2 leaves"], ["n2 leaves", "n4 joins"])
    assert cluster.state_of("n2") == MEMBER
    assert await cluster.ask(CommitChanges()) == changed(["n2 leaves", "n4 joins"], [])
    assert (cluster.state_of("n2"), cluster.state_of("n4")) == (LEAVING, MEMBER)


async def test_joining_a_member_again_is_no_error(cluster):
    assert await cluster.ask(ChangeMember("join", "n4")) == changed(["n4 joins"], [])
    assert await cluster.ask(ChangeMember("join", "n4")) == changed([], [])


async def test_joining_an_unknown_node_is_refused_with_the_command_to_start_it(cluster):
    with pytest.raises(WrongState, match="no node 'n9' that waits to join: start it") as refused:
        await cluster.ask(ChangeMember("join", "n9"))
    assert "--name n9 --data DIRECTORY --seed n1:7701 --stage" in refused.value.message


async def test_a_clear_discards_staged_changes(cluster):
    await cluster.ask(ChangeMember("leave", "n2", is_staged=True))
    done = await cluster.ask(ClearChanges())
    assert done == changed(["not staged any more: n2 leaves", "n4 is removed"], [])
    assert await cluster.ask(ClearChanges()) == changed([], [])


async def test_a_change_is_answered_when_all_members_that_are_up_have_it(cluster):
    cluster.down = {"n3"}
    await cluster.ask(ChangeMember("leave", "n2", is_staged=True))
    assert cluster.received == dict.fromkeys(("n2", "n4"), cluster.state.message())


async def test_a_commit_without_staged_changes_is_refused_except_as_a_retry(cluster):
    await cluster.ask(CommitChanges())
    with pytest.raises(WrongState, match="nothing is staged"):
        await cluster.ask(CommitChanges())
    assert await cluster.ask(CommitChanges(attempt=1)) == changed([], [])


async def test_a_leaving_that_was_begun_is_refused_except_as_a_retry(cluster):
    await cluster.ask(ChangeMember("join", "n4"))
    await cluster.ask(ChangeMember("leave", "n3"))
    assert await cluster.ask(ChangeMember("leave", "n3", attempt=1)) == changed([], [])
    with pytest.raises(WrongState):
        await cluster.ask(ChangeMember("leave", "n3"))


@pytest.mark.parametrize(("kind", "successor"), [("remove", ""), ("replace", "n2")])
async def test_a_removal_can_be_asked_for_again(cluster, kind, successor):
    cluster.down.add("n3")
    await cluster.ask(ChangeMember("join", "n4"))
    await cluster.ask(ChangeMember(kind, "n3", successor))
    assert await cluster.ask(ChangeMember(kind, "n3", successor)) == changed([], [])
    with pytest.raises(WrongState, match="no node 'n3'"):
        await cluster.ask(ChangeMember("replace", "n3", "n4"))


# --- changes without a majority -------------------------------------------------------------------


@pytest.fixture
async def survivor(cluster) -> Cluster:
    """Node n1, which was started again after the others were lost."""
    cluster.down.update(("n2", "n3", "n4"))
    cluster.is_serving = False
    return cluster


@pytest.mark.parametrize(
    "asked", [ChangeMember("remove", "n3"), ChangeMember("leave", "n3", force=True), ClearChanges()]
)
async def test_without_a_majority_a_node_makes_no_change_but_a_forced_removal(survivor, asked):
    with pytest.raises(NodeUnavailable, match="has just started"):
        await survivor.ask(asked)
    survivor.now_s = 100.0
    with pytest.raises(WrongState, match="most members do not answer: start them"):
        await survivor.ask(asked)


async def test_lost_nodes_are_removed_by_force_once_the_others_had_time_to_answer(survivor):
    asked = ChangeMember("remove", "n3", force=True)
    with pytest.raises(NodeUnavailable, match="has just started"):
        await survivor.ask(asked)
    survivor.now_s = member_requests.ALONE_AFTER_S
    assert (await survivor.ask(asked)).done == ["n3 is removed"]


async def test_without_a_majority_a_lost_node_is_replaced_by_members_only(survivor):
    survivor.now_s = 100.0
    with pytest.raises(WrongState, match="remove n3 with --force, then start n9"):
        await survivor.ask(ChangeMember("replace", "n3", "n9", force=True))
    done = await survivor.ask(ChangeMember("replace", "n3", "n1", force=True))
    assert done.done == ["n3 is replaced by n1"]


async def test_a_node_that_has_just_started_waits_for_a_majority_that_is_up(survivor):
    survivor.now_s = 100.0
    survivor.down = {"n3"}
    with pytest.raises(NodeUnavailable, match="has just started"):
        await survivor.ask(ChangeMember("remove", "n3", force=True))


async def test_without_a_majority_nobody_removes_a_node_that_is_up(cluster):
    cluster.down = {"n3", "n4"}
    with pytest.raises(WrongState, match="n2 is up, and may have the last copies"):
        await cluster.ask(ChangeMember("remove", "n2", force=True))
    assert cluster.state_of("n2") == MEMBER


# --- what may lose data ---------------------------------------------------------------------------


async def test_a_change_that_may_lose_data_is_refused_unless_it_is_forced(cluster):
    with pytest.raises(WrongState, match="n3 is up"):
        await cluster.ask(ChangeMember("remove", "n3"))
    cluster.down.add("n3")
    cluster.incomplete["n2"] = 4
    with pytest.raises(WrongState, match="n2 has 4 incomplete copies"):
        await cluster.ask(ChangeMember("remove", "n3"))
    assert cluster.state_of("n3") == MEMBER
    assert (await cluster.ask(ChangeMember("remove", "n3", force=True))).done == ["n3 is removed"]


async def test_a_staged_removal_is_checked_again_by_the_commit(cluster):
    cluster.down.add("n3")
    cluster.incomplete["n2"] = 4
    await cluster.ask(ChangeMember("remove", "n3", is_staged=True))
    with pytest.raises(WrongState, match="n2 has 4 incomplete copies"):
        await cluster.ask(CommitChanges())
    assert cluster.state_of("n3") == MEMBER
    cluster.incomplete.clear()
    await cluster.ask(CommitChanges())
    assert cluster.state_of("n3") == REMOVED


async def test_the_last_member_cannot_be_removed_even_by_force(cluster):
    for name in ("n2", "n3", "n4"):
        await cluster.ask(ChangeMember("remove", name, force=True))
    with pytest.raises(WrongState, match="no member would be left"):
        await cluster.ask(ChangeMember("remove", "n1", force=True))


async def test_a_replacement_stores_the_successor(cluster):
    cluster.down.add("n2")
    done = await cluster.ask(ChangeMember("replace", "n2", "n4"))
    assert done == changed(["n2 is replaced by n4", "n4 joins"], [])
    entry = cluster.state.members.get(N2)
    assert entry is not None
    assert entry.successor == N4


@pytest.mark.parametrize(
    "asked",
    [
        ChangeMachine("join", "n4"),
        ChangeMachine("replace", "n2"),
        ChangeMember("rename", "n2"),
        ChangeMember("replace", "n2"),
        ChangeMember("leave", "n2", "n3"),
    ],
)
async def test_a_malformed_change_is_an_invalid_request(cluster, asked):
    with pytest.raises(InvalidRequest):
        await cluster.ask(asked)


async def test_two_changes_at_once_are_both_made(cluster):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.ask, ChangeMember("leave", "n2", is_staged=True))
        nursery.start_soon(cluster.ask, ChangeMember("join", "n4"))
    assert cluster.state_of("n4") == MEMBER
    assert (await cluster.ask(CommitChanges())).done == ["n2 leaves"]


async def test_a_change_is_refused_if_the_members_change_while_it_is_checked(cluster):
    def on_stats() -> None:
        cluster.state.merge([], [MemberEntry(N3, 2, LEAVING, "n3", 1, "")])

    cluster.on_stats = on_stats
    with pytest.raises(WrongState, match="changed just now: check them, and try again"):
        await cluster.ask(ChangeMember("leave", "n2"))
    assert cluster.state_of("n2") == MEMBER


# --- the plan ---------------------------------------------------------------------------


async def test_the_plan_shows_the_staged_changes_with_sizes(cluster):
    found: Plan = await cluster.ask(GetPlan())
    assert found.staged == ["n4 joins"]
    assert {node.name: node.membership_after for node in found.nodes}["n4"] == MEMBER
    assert sum(node.tokens_after for node in found.nodes) == PARTITIONS
    assert {move.giver for move in found.moves} == {"n1"}
    assert {move.bytes for move in found.moves} == {100}
    assert (found.bytes, found.unsized) == (100 * found.copies, 0)
    assert (found.problem, found.silent) == ("", [])


async def test_with_nothing_staged_the_plan_shows_what_is_still_to_be_moved(cluster):
    await cluster.ask(CommitChanges())
    found: Plan = await cluster.ask(GetPlan(is_sized=False))
    assert found.staged == []
    assert found.moves
    assert cluster.asked == []
    assert found.unsized == found.copies


async def test_the_plan_says_why_a_commit_would_be_refused(cluster):
    cluster.down.add("n3")
    await cluster.ask(ChangeMember("remove", "n3", is_staged=True))
    cluster.incomplete["n2"] = 1
    found: Plan = await cluster.ask(GetPlan())
    assert "n2 has 1 incomplete copy" in found.problem
    assert found.silent == ["n3"]


async def test_members_are_asked_again_for_sizes_not_counted_yet(cluster, autojump_clock):
    cluster.sizes["n1"] = Sizes([])

    async def count() -> None:
        await trio.sleep(member_requests.SIZES_RETRY_S * 2.5)
        cluster.sizes["n2"] = Sizes([PartitionSize(p, 1, 7) for p in range(PARTITIONS)])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count)
        found: Plan = await cluster.ask(GetPlan())
    assert found.unsized == 0
    assert {move.bytes for move in found.moves} == {7}


async def test_the_plan_does_not_wait_for_long_for_unknown_sizes(cluster, autojump_clock):
    cluster.sizes.clear()
    began = trio.current_time()
    found: Plan = await cluster.ask(GetPlan())
    assert trio.current_time() - began <= member_requests.SIZES_S
    assert found.unsized == found.copies > 0

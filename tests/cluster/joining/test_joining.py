"""A member checks a node that asks to join; the new node asks its seeds until one answers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio

from dynamo_py.cluster.joining.joining import Admissions, admit, ask_to_join
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.joining.waiting_nodes import WaitingNodes
from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED
from dynamo_py.cluster.state import ClusterState, founding_table
from dynamo_py.errors import (
    DynamoError,
    NodeRemoved,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    WrongState,
)
from dynamo_py.runtime.environment import as_given
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.wire.levels import UNKNOWN_LEVEL
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import Join, MemberEntry, Readmission

A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))
FOUNDER = MemberEntry(A, 1, MEMBER, "n1", 1, "")
MEMBER_B = MemberEntry(B, 1, MEMBER, "n2", 1, "")
JOIN = Join(C, "n3", "z", 2, "host:3")
GONE = NodeUnavailable("no connection", outcome="not_applied")


class ScriptedLinks:
    """Answers by address, in order; the last one is repeated."""

    def __init__(self, **answers: Message | DynamoError) -> None:
        self.answers = {address: [answer] for address, answer in answers.items()}
        self.asked: list[tuple[str, Message]] = []
        self.refusals: dict[str, DynamoError] = {}

    async def wait_connected(self, address: str) -> None:
        await trio.lowlevel.checkpoint()
        if address in self.refusals:
            raise NodeUnavailable("no link", outcome="not_applied")

    def is_unauthenticated(self, address: str) -> bool:
        return False

    def refusal(self, address: str) -> DynamoError | None:
        return self.refusals.get(address)

    async def ask(self, address: str, message: Message, *, wait_s: float) -> Message:
        self.asked.append((address, message))
        await trio.sleep(0.01)
        answers = self.answers[address]
        answer = answers.pop(0) if len(answers) > 1 else answers[0]
        if isinstance(answer, DynamoError):
            raise answer
        return answer


@pytest.fixture
def state(store) -> ClusterState:
    table = founding_table(
        cluster="c", cluster_id=b"i" * 16, partitions=4, replicas=3, founder=FOUNDER
    )
    return ClusterState(store, table)


async def ask_founder(state, *, join=JOIN, addresses=None, up=(A, B), is_serving=True, level=1):
    """Ask the founder to let a node in; these members of ``state`` are up."""
    known = {B: "b"} if addresses is None else addresses
    view = SimpleNamespace(
        me=A,
        cluster="c",
        members_that_may_lack=lambda need: [e.name for e in state.members.present if level < need],
        members_last_seen_below=lambda need: ["n1"] if UNKNOWN_LEVEL < level < need else [],
        nodes={entry.node: entry for entry in state.members.present},
        address_of=lambda node: known.get(node, ""),
        is_up=lambda node: node in up,
        name_of=lambda node: state.members.get(node).name,
    )
    return await admit(state, cast(Any, view), join, is_serving=is_serving)


async def test_a_new_node_becomes_a_member_and_gets_the_state(state):
    table = await ask_founder(state)
    assert MemberEntry(C, 1, MEMBER, "n3", 2, "z") in table.members
    assert table == state.message()


async def test_a_new_node_that_is_to_wait_is_staged_to_join(state):
    table = await ask_founder(state, join=Join(C, "n3", "z", 2, "host:3", is_staged=True))
    assert MemberEntry(C, 1, JOINING, "n3", 2, "z", MEMBER) in table.members


@pytest.mark.parametrize(
    ("name", "fields", "remedy"),
    [
        # The server c was renamed to x, and starts another node.
        ("x-3", {"machine": "x", "sisters": (C, B)}, 'set machine = "c" and'),
        ("x", {"sisters": (B,)}, 'set machine = "c" and'),
        ("x-3", {"machine": "c", "sisters": (B,), "zone": "east"}, 'set zone = "" and'),
        ("x-3", {"machine": "c", "sisters": (B,)}, ""),
        # It has lost its disk.
        ("x-2", {"machine": "x", "sisters": (A,)}, ""),
        ("x", {"sister_names": ("x", "x-2")}, 'set machine = "c" and'),
        ("x", {"machine": "c", "sister_names": ("x-2",), "zone": "east"}, 'set zone = "" and'),
        ("x", {"machine": "c", "sisters": (A,), "sister_names": ("x-2",)}, "n1 on n1, x-2 on c"),
        ("x-2", {"machine": "c", "zone": "east"}, ""),
        ("x", {"machine": "c"}, ""),
        # Another server is called x, so its second node would have a name that is taken.
        ("x", {"sister_names": ("x", "x-2")}, "^if the member x-2 runs on another server"),
        # A server is called c, and only a sister shows that it is the same server.
        ("c", {"has_default_machine": True}, "another `name`"),
        ("c-3", {"has_default_machine": True, "machine": "c", "sisters": (C,)}, "another `name`"),
        ("c", {"has_default_machine": True, "sisters": (B,)}, ""),
    ],
)
async def test_a_node_joins_only_as_the_machine_of_its_server(state, name, fields, remedy):
    state.merge([], [MEMBER_B._replace(name="x-2", machine="c")])
    join, before = msgspec.structs.replace(Join(C, name, "", 1, "b"), **fields), state.message()
    if remedy:
        with pytest.raises(NodeUnavailable, match=remedy):
            await ask_founder(state, join=join, up=(A,))
        assert state.message() == before
    else:
        await ask_founder(state, join=join, up=(A,))
        assert state.members.machines[B if name == "x-2" else C] == "c"


async def test_the_name_of_a_removed_machine_is_free_again(state):
    state.merge([], [MEMBER_B._replace(machine="c", state=REMOVED)])
    await ask_founder(state, join=Join(C, "c", "", 1, "b", has_default_machine=True))
    assert state.members.machines[C] == "c"


@pytest.mark.parametrize(
    ("level", "reason"),
    [(0, r"release 0\.2 on every node.*: upgrade n1, or"), (UNKNOWN_LEVEL, "n1 is not known yet")],
)
async def test_a_node_that_names_its_machine_waits_until_every_member_understands_that(
    state, level, reason
):
    join = msgspec.structs.replace(JOIN, machine="n1")
    with pytest.raises(NodeUnavailable, match=reason):
        await ask_founder(state, join=join, level=level)
    await ask_founder(state, join=join)
    assert state.members.get(C).machine == "n1"
    later = Join(b"d" * 16, "n4", "", 1, "host:4", machine="n4")
    await ask_founder(state, join=later, level=UNKNOWN_LEVEL)


@pytest.mark.parametrize("membership", [JOINING, MEMBER, LEAVING])
async def test_a_known_node_that_asks_again_gets_the_unchanged_state(state, membership):
    state.merge([], [MemberEntry(C, 1, membership, "n3", 2, "z")])
    before = state.message()
    assert await ask_founder(state) == before == state.message()


@pytest.mark.parametrize("up", [(A, B), (A,)])
async def test_the_name_of_a_member_at_another_address_is_refused(state, up):
    state.merge([], [MEMBER_B])
    join = Join(C, "n2", "", 1, "host:3")
    with pytest.raises(WrongState, match="'n2' already, at b: if") as refused:
        await ask_founder(state, join=join, up=up)
    assert "start it at this address again" in refused.value.message
    assert not refused.value.retryable
    assert state.members.get(C) is None


async def test_a_member_that_lost_its_disk_comes_back_at_its_address(state):
    state.merge([], [MEMBER_B])
    reply = await ask_founder(state, join=Join(C, "n2", "", 5, "b"), up=(A,))
    assert reply == Readmission(B, state.message())
    assert state.members.get(B) == MEMBER_B, "with the weight and the zone that it had"
    assert state.members.get(C) is None


async def test_a_starting_node_lets_only_a_lost_member_in(state):
    """Its directory may be an old copy that lacks members; but it may need the lost one."""
    state.merge([], [MEMBER_B])
    with pytest.raises(NodeUnavailable, match="ask again") as refused:
        await ask_founder(state, is_serving=False)
    assert (refused.value.retryable, refused.value.outcome) == (True, "not_applied")
    assert state.members.get(C) is None
    returned = await ask_founder(state, join=Join(C, "n2", "", 5, "b"), up=(A,), is_serving=False)
    assert returned == Readmission(B, state.message())


async def test_a_lost_member_that_is_believed_to_be_up_has_to_ask_again(state):
    state.merge([], [MEMBER_B])
    with pytest.raises(NodeUnavailable, match="already, and it is believed to be up") as refused:
        await ask_founder(state, join=Join(C, "n2", "", 1, "b"), up=(A, B))
    assert (refused.value.retryable, refused.value.outcome) == (True, "not_applied")


async def test_a_lost_member_whose_address_is_not_known_has_to_ask_again(state):
    state.merge([], [MEMBER_B])
    with pytest.raises(NodeUnavailable, match="its address is not known here"):
        await ask_founder(state, join=Join(C, "n2", "", 1, "b"), addresses={}, up=(A,))


async def test_the_address_of_a_new_node_is_remembered_in_case_it_loses_its_disk_at_once(state):
    addresses: dict[bytes, str] = {}
    view = SimpleNamespace(
        me=A,
        cluster="c",
        nodes={A: SimpleNamespace(name="n1")},
        address_of=lambda node: addresses.get(node, ""),
        is_up=lambda node: node == A,
    )
    replies: list[Message] = []
    link = SimpleNamespace(level=4, reply=lambda frame, message: replies.append(message))
    membership = SimpleNamespace(state=state, view=view, remember=addresses.__setitem__)
    admissions = Admissions(
        cast(Any, membership),
        WaitingNodes(trio.current_time),
        look_up=as_given,
        is_serving=lambda: True,
        on_admitted=lambda link, join: None,
        on_unexpected=raise_again,
    )
    await admissions.answer(cast(Any, link), cast(Any, None), JOIN)
    await admissions.answer(cast(Any, link), cast(Any, None), msgspec.structs.replace(JOIN, node=B))
    assert replies == [state.message(), Readmission(C, state.message())]


async def test_the_name_of_a_removed_node_can_be_used_again(state):
    state.merge([], [MemberEntry(B, 2, REMOVED, "n2", 1, "")])
    assert await ask_founder(state, join=Join(C, "n2", "", 1, "b")) == state.message()
    assert state.members.named("n2").node == C


async def test_a_removed_node_is_refused_for_good(state):
    gone = MemberEntry(C, 4, REMOVED, "n3", 1, "")
    state.merge([], [gone])
    with pytest.raises(
        NodeRemoved, match="n3 is removed from cluster 'c', which is final"
    ) as refused:
        await ask_founder(state)
    assert "start it on an empty directory" in refused.value.message
    assert not refused.value.retryable
    assert state.members.get(C) == gone


# --- the new node's side ------------------------------------------------------------------------


async def ask(
    links: ScriptedLinks,
    *seeds: str,
    on_wait: Callable[[Mapping[str, str]], None] = lambda reasons: None,
) -> Readmission | None:
    async def request() -> Join:
        return JOIN

    return await ask_to_join(
        cast(Any, links),
        Seeds(seeds, as_given),
        request,
        on_wait=on_wait,
        on_region_wait=lambda: None,
        is_own=lambda seed: False,
    )


async def test_a_new_node_asks_its_seeds_until_one_lets_it_in(state, autojump_clock):
    links = ScriptedLinks(one=GONE, two=GONE)
    links.answers["two"] = [GONE, Overloaded("starting"), state.message()]
    reasons: list[dict[str, str]] = []
    reply = await ask(links, "one", "two", on_wait=lambda found: reasons.append(dict(found)))
    assert reply == Readmission(C, state.message())
    assert len(reasons) == 5
    assert reasons[-2] == {"one": "no connection", "two": "starting"}
    assert {message for _, message in links.asked} == {JOIN}


async def test_a_member_that_lost_its_disk_gets_its_former_id(state, autojump_clock):
    links = ScriptedLinks(one=NodeUnavailable("up still", outcome="not_applied"))
    links.answers["one"].append(Readmission(B, state.message()))
    reasons: list[Mapping[str, str]] = []
    reply = await ask(links, "one", on_wait=reasons.append)
    assert reply == Readmission(B, state.message())
    assert reasons == [{"one": "up still"}]


async def test_a_refusal_ends_the_attempt_to_join(autojump_clock):
    links = ScriptedLinks(one=WrongState("is full"))
    with pytest.raises(WrongState, match="is full"):
        await ask(links, "one")
    assert len(links.asked) == 1


async def test_a_refused_handshake_ends_the_attempt_to_join(autojump_clock):
    links = ScriptedLinks()
    links.refusals["one"] = WrongState("belongs to cluster 'c', not 'd'")
    with pytest.raises(WrongState, match="not 'd'"):
        await ask(links, "one")
    assert links.asked == []


async def test_an_unexpected_answer_of_a_seed_is_a_protocol_error(autojump_clock):
    links = ScriptedLinks(one=Done())
    with pytest.raises(ProtocolError):
        await ask(links, "one")

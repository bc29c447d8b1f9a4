"""A removed node ends with an error and is kept out; one that has left ends without an error."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from dynamo_py.cluster.joining.removal import ANNOUNCE_S, Removal, removal_in
from dynamo_py.cluster.maps.members import LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.state import founding_table
from dynamo_py.errors import NodeRemoved, ProtocolError, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.peer.membership import MemberEntry

ME, OTHER = b"m" * 16, b"o" * 16


def view_of(mine: str, other: str = MEMBER, *, tokens: tuple[int, ...] = ()) -> Any:
    """A view with this node's state and tokens, and another node's state."""
    entries = [
        MemberEntry(ME, 1, mine, "n1", 1, ""),
        MemberEntry(OTHER, 1, other, "n2", 1, ""),
    ]
    placed = SimpleNamespace(tokens_of=lambda node: tokens)
    members = MemberMap(entries)
    return SimpleNamespace(
        me=ME, cluster="c", members=members, ring=placed, region="", regions=members.regions
    )


class FakeLink:
    """A link that another node has made."""

    def __init__(self) -> None:
        self.lost: object = None

    def close(self, reason: object) -> None:
        self.lost = reason


@pytest.fixture
async def removal() -> Removal:
    return Removal("n1", IncomingLinks())


async def ended(removal: Removal) -> BaseException | None:
    """The error that `Removal.run` raises; None if it goes on waiting."""
    raised: list[BaseException] = []

    async def run() -> None:
        try:
            await removal.run()
        except NodeRemoved as error:
            raised.append(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    return raised[0] if raised else None


# --- this node ------------------------------------------------------------------------------------


async def test_a_member_goes_on_running(removal):
    removal.on_view(view_of(MEMBER, tokens=(1,)))
    assert await ended(removal) is None
    assert not removal.left.is_set()


@pytest.mark.parametrize("before", [MEMBER, LEAVING])
async def test_a_node_that_is_removed_while_it_owns_tokens_ends_with_an_error(removal, before):
    removal.on_view(view_of(before, tokens=(1,)))
    removal.on_view(view_of(REMOVED, tokens=(1,)))
    error = await ended(removal)
    assert isinstance(error, NodeRemoved)
    assert "node n1 is removed from cluster 'c'" in error.message
    assert "start it on an empty directory to join as a new node" in error.message
    assert not removal.left.is_set()


async def test_a_node_that_was_removed_while_down_ends_when_a_peer_refuses_it(removal, caplog):
    removal.on_view(view_of(MEMBER, tokens=(1,)))
    with caplog.at_level(logging.WARNING):
        removal.on_refused("host:1", removed_error("c", "n1"))
        removal.on_refused("host:1", removed_error("c", "n1"))
    assert isinstance(await ended(removal), NodeRemoved)
    turned_away = [r for r in caplog.messages if r.startswith("turned away by a node")]
    assert len(turned_away) == 1, "each refusal is logged once"
    assert "address=host:1" in turned_away[0]


@pytest.mark.parametrize("error", [WrongState("another cluster"), ProtocolError("version 2")])
async def test_any_other_refusal_is_logged_and_ends_nothing(removal, error, caplog):
    removal.on_view(view_of(MEMBER))
    removal.on_refused("host:1", error)
    assert await ended(removal) is None
    assert error.message in caplog.text


async def test_a_node_that_was_refused_for_good_has_that_stored(removal):
    told: list[bool] = []
    removal.on_final_refusal.subscribe(lambda: told.append(True))
    removal.on_view(view_of(MEMBER))
    removal.on_refused("host:1", WrongState("another cluster"))
    assert told == []
    removal.on_refused("host:1", removed_error("c", "n1"))
    assert told == [True]


async def test_a_node_gives_way_to_one_that_it_has_removed_only_if_that_one_stands_higher(removal):
    removal.on_view(view_of(MEMBER, REMOVED))
    lower, higher = (f"{count:08x}-{OTHER.hex()}-{OTHER.hex()}" for count in (0, 2))
    removal.on_refused("host:1", removed_error("c", "n1", lower))
    assert await ended(removal) is None
    assert removal.standing_for("host:1") == removal.standing > lower
    assert removal.standing_for("host:2") == ""
    removal.on_hello(OTHER, higher)
    assert isinstance(await ended(removal), NodeRemoved)


async def test_a_node_that_has_left_ends_without_an_error_when_another_knows(removal, caplog):
    removal.on_view(view_of(LEAVING))
    removal.on_view(view_of(REMOVED))
    assert await ended(removal) is None
    assert not removal.left.is_set()
    with caplog.at_level(logging.INFO):
        removal.on_left()
        removal.on_left()
    assert removal.left.is_set()
    assert [r for r in caplog.messages if r.startswith("left the cluster")] == [
        "left the cluster node=n1 cluster=c"
    ]


async def test_a_peer_that_refuses_a_node_that_has_left_knows_it(removal):
    removal.on_view(view_of(LEAVING))
    removal.on_view(view_of(REMOVED))
    removal.on_refused("host:1", removed_error("c", "n1"))
    assert removal.left.is_set()
    assert await ended(removal) is None


async def test_a_node_that_has_left_ends_after_a_while_even_if_no_member_answers(
    removal, autojump_clock
):
    removal.on_view(view_of(LEAVING))
    removal.on_view(view_of(REMOVED))
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(removal.run)
        await removal.left.wait()
        nursery.cancel_scope.cancel()
    assert trio.current_time() - began == ANNOUNCE_S


def test_a_removed_node_is_found_in_a_stored_table():
    founder = MemberEntry(ME, 1, MEMBER, "n1", 1, "")
    table = founding_table(
        cluster="c", cluster_id=b"c" * 16, partitions=2, replicas=1, founder=founder
    )
    table.members.append(MemberEntry(OTHER, 3, REMOVED, "n2", 1, ""))
    assert removal_in(table, ME) is None
    refusal = removal_in(table, OTHER)
    assert refusal is not None
    assert "node n2 is removed" in refusal.message


# --- other nodes ----------------------------------------------------------------------------------


async def test_the_links_of_a_removed_node_are_closed_and_no_others(caplog):
    incoming_links = IncomingLinks()
    removal = Removal("n1", incoming_links)
    links = [FakeLink(), FakeLink(), FakeLink()]
    for link, node in zip(links, (OTHER, b"x" * 16, OTHER), strict=True):
        incoming_links.add(cast(Any, link), node)
    removal.on_view(view_of(MEMBER, MEMBER))
    assert not removal.is_removed(OTHER)
    assert [link.lost for link in links] == [None, None, None]
    removal.on_view(view_of(MEMBER, REMOVED))
    assert [link.lost is not None for link in links] == [True, False, True]
    assert removal.is_removed(OTHER)
    assert not removal.is_removed(ME)
    assert "link of a removed node closed node=n2" in caplog.text

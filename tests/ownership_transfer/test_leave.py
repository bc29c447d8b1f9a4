"""A node leaves when it holds nothing, stores that first, and ends when another member knows."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from dynamo_py.background.ownership_transfer.leave import Departure
from dynamo_py.cluster.maps.members import LEAVING, MEMBER, REMOVED
from dynamo_py.cluster.state import load
from dynamo_py.errors import NodeUnavailable, Overloaded, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.wire.peer.membership import Table, TableEntry
from planted_bugs import with_planted_bugs
from proposals import is_never_needed
from single_steps import merge_one

GONE = NodeUnavailable("no connection", outcome="not_applied")


class Others:
    """Links to the other members, to which the leaving node sends its state."""

    def __init__(self, state) -> None:
        self._state = state
        self.silent: set[str] = set()
        self.asked: list[str] = []
        self.received: list[Table] = []

    async def ask(self, address, message, *, wait_s):
        await trio.lowlevel.checkpoint()
        self.asked.append(address)
        stored = load(self._state._store.engine)
        assert stored is not None
        assert stored.members == message.members, "it is on disk first"
        if address in self.silent:
            raise GONE
        self.received.append(message)
        return message


@pytest.fixture
def start(make_membership, make_home, nursery, autojump_clock):
    """Runs the `Departure` of node 0 of three, which by default owns nothing."""

    def begin(owners=(1, 2, 1, 2)) -> Any:
        home = make_home([1, 2, 1, 2])
        membership = make_membership(list(owners), home=home)
        found = SimpleNamespace(
            home=home, membership=membership, state=membership.state, is_empty=True, left=0
        )

        def on_left() -> None:
            found.left += 1

        found.links = Others(membership.state)
        departure = Departure(
            cast(Any, membership),
            cast(Any, found.links),
            home.replica.hints,
            is_empty=lambda: found.is_empty,
            is_needed=is_never_needed,
            on_left=on_left,
        )
        nursery.start_soon(departure.run)
        return found

    return begin


def state_of(found) -> str:
    return found.state.members.get(found.membership.me).state


def leave(found, member) -> None:
    """An operator has the node leave."""
    found.state.merge([], [member(0, state=LEAVING, version=2)])


async def test_a_node_that_holds_nothing_leaves_and_tells_another_member(
    start, member, autojump_clock
):
    found = start()
    await trio.sleep(1)
    assert state_of(found) == MEMBER, "nobody has asked it to leave"
    leave(found, member)
    await trio.sleep(1)
    assert state_of(found) == REMOVED
    assert found.left == 1
    (received,) = found.links.received
    assert received == found.state.message()
    assert received.members[0] == member(0, state=REMOVED, version=3)


async def test_a_node_does_not_leave_while_it_owns_a_token(start, member, node_id, autojump_clock):
    found = start(owners=(1, 0, 1, 2))
    leave(found, member)
    await trio.sleep(10)
    assert (state_of(found), found.left) == (LEAVING, 0)
    found.state.merge_entries([TableEntry(1, 0, 3, node_id(2))])
    await trio.sleep(1)
    assert (state_of(found), found.left) == (REMOVED, 1)


async def test_a_node_does_not_leave_while_it_holds_a_record_or_a_hint(
    start, member, autojump_clock
):
    found = start()
    found.is_empty = False
    leave(found, member)
    await trio.sleep(10)
    assert (state_of(found), found.left) == (LEAVING, 0)
    found.is_empty = True
    await trio.sleep(1)
    assert (state_of(found), found.left) == (REMOVED, 1)


async def test_a_node_does_not_end_before_some_other_member_has_answered(
    start, member, autojump_clock
):
    found = start()
    found.links.silent = {"n1:1", "n2:1"}
    leave(found, member)
    await trio.sleep(10)
    assert (state_of(found), found.left) == (REMOVED, 0)
    assert set(found.links.asked) == {"n1:1", "n2:1"}
    found.links.silent = {"n1:1"}
    await trio.sleep(1)
    assert found.left == 1


async def test_a_node_does_not_end_while_all_other_members_are_down(
    start, member, node_id, autojump_clock
):
    found = start()
    found.membership.see(node_id(1), node_id(2))
    leave(found, member)
    await trio.sleep(10)
    assert found.left == 0
    found.membership.see(node_id(1))
    await trio.sleep(1)
    assert found.links.asked == ["n2:1"]
    assert found.left == 1


async def test_the_last_member_leaves_without_an_answer(start, member, autojump_clock):
    found = start()
    found.state.merge([], [member(k, state=REMOVED, version=2) for k in (1, 2)])
    leave(found, member)
    await trio.sleep(1)
    assert found.left == 1


async def test_a_node_takes_no_hint_while_it_stores_its_removal(start, member, node_id):
    async def store_slowly(members):
        await trio.sleep_forever()

    found = start()
    found.state.decide = store_slowly
    leave(found, member)
    await trio.sleep(1)
    with pytest.raises(Overloaded, match="leaving"):
        merge_one(found.home.replica, 0, b"k", found.home.record(0), hinted_for=node_id(1))
    assert found.home.replica.hints.get(0, b"k") is None


async def test_a_node_that_cannot_store_its_removal_takes_hints_again(
    make_home, make_membership, member, node_id
):
    async def fail(members):
        raise StorageError("full")

    home = make_home([1, 2, 1, 2])
    membership = make_membership([1, 2, 1, 2], home=home)
    membership.state.merge([], [member(0, state=LEAVING, version=2)])
    membership.state.decide = fail
    hints = home.replica.hints
    departure = Departure(
        membership, None, hints, is_empty=lambda: True, is_needed=is_never_needed, on_left=ignore
    )
    with pytest.raises(StorageError):
        await departure.run()
    merge_one(home.replica, 0, b"k", home.record(0), hinted_for=node_id(1))
    assert hints.targets() == (node_id(1),)


@with_planted_bugs
async def test_an_empty_primary_stays_in_the_cluster(make_membership, member, autojump_clock):
    membership = make_membership([1, 0, 1, 2])
    membership.state.merge([], [member(0, state=LEAVING, version=2)])
    departure = Departure(
        membership,
        Others(membership.state),
        SimpleNamespace(),
        is_empty=lambda: True,
        is_needed=is_never_needed,
        on_left=ignore,
    )
    with trio.move_on_after(1):
        await departure.run()
    assert membership.state.members.get(membership.me).state == LEAVING

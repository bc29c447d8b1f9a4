"""Large values are sent once a node has room for them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from dynamo_py.errors import NodeUnavailable, Overloaded
from dynamo_py.net import admission
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.server.clients.upload_quota import UNUSED_S, UploadQuota
from dynamo_py.wire.messages import Done

HALF = 50


class Clients:
    """Clients that ask for room, and the replies that they got."""

    def __init__(self, timers: Timers) -> None:
        self.room = UploadQuota(trio.current_time, timers, quota_bytes=2 * HALF)
        self.replies: dict[str, object] = {}
        self.links: dict[str, Any] = {}

    def ask(self, name: str, size_bytes: int = HALF, wait_s: float = 60) -> None:
        link = self.links[name] = cast(Any, SimpleNamespace(lost=None))
        deadline = trio.current_time() + wait_s
        self.room.ask(link, size_bytes, deadline, lambda reply: self.replies.update({name: reply}))

    @property
    def granted(self) -> list[str]:
        return [name for name, reply in self.replies.items() if reply == Done()]


@pytest.fixture
async def clients(nursery, autojump_clock) -> Clients:
    timers = Timers(trio.current_time)
    nursery.start_soon(timers.run)
    return Clients(timers)


async def test_room_is_granted_in_order_as_puts_end(clients, autojump_clock):
    for name in "abcd":
        clients.ask(name)
    assert clients.granted == ["a", "b"]
    size_bytes = clients.room.take(clients.links["a"])
    assert clients.granted == ["a", "b"], "the put has arrived, and is not stored yet"
    clients.room.free(size_bytes)
    assert clients.granted == ["a", "b", "c"]


async def test_a_value_larger_than_all_room_is_sent_alone(clients, autojump_clock):
    clients.ask("a", size_bytes=10 * HALF)
    clients.ask("b")
    assert clients.granted == ["a"]


async def test_room_of_a_lost_client_is_granted_to_others(clients, autojump_clock):
    for name in "abc":
        clients.ask(name)
    clients.links["a"].lost = NodeUnavailable("gone")
    await trio.sleep(2)
    assert clients.granted == ["a", "b", "c"]


async def test_room_that_is_not_used_is_granted_to_others(clients, autojump_clock):
    for name in "abc":
        clients.ask(name)
    await trio.sleep(UNUSED_S + 2)
    assert clients.granted == ["a", "b", "c"]


async def test_a_client_that_waits_no_longer_gets_no_room(clients, autojump_clock):
    clients.ask("a", size_bytes=2 * HALF)
    clients.ask("b", wait_s=1)
    clients.ask("c")
    await trio.sleep(UNUSED_S + 2)
    assert clients.granted == ["a", "c"]


async def test_too_many_waiting_clients_are_refused(clients, monkeypatch, autojump_clock):
    monkeypatch.setattr(admission, "UPLOADS_WAITING_MAX", 1)
    for name in "abcd":
        clients.ask(name)
    assert isinstance(clients.replies["d"], Overloaded)


async def test_a_put_that_asked_for_no_room_uses_none(clients, autojump_clock):
    assert clients.room.take(cast(Any, SimpleNamespace(lost=None))) == 0

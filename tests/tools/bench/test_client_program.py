"""How a program carries out a load, in threads and in tasks."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from typing import Any

import pytest
import trio

from bench.client_program import all_in_asyncio, all_in_trio, in_tasks, in_threads


class Client:
    """Notes by which thread or task each key is put; a get fails."""

    def __init__(self) -> None:
        self.users: dict[str, set[object]] = defaultdict(set)

    def run(self, way: str, operation: str) -> dict[str, Any]:
        load = {"operation": operation, "concurrency": 3, "warm_up_s": 0, "seconds": 0.02}
        if way == "threads":
            return in_threads([{"put": self._put_in_thread, "get": self._get}], **load)
        clients = [{"put": self._put_in_task, "get": self._get_in_task}]
        if way == "trio":
            return trio.run(lambda: in_tasks(all_in_trio, clients, **load))
        return asyncio.run(in_tasks(all_in_asyncio, clients, **load))

    def _put_in_thread(self, key: str) -> None:
        self.users[key].add(threading.current_thread())

    async def _put_in_task(self, key: str) -> None:
        await self._pause()
        self.users[key].add(self._task())

    def _task(self) -> object:
        try:
            return trio.lowlevel.current_task()
        except RuntimeError:
            return asyncio.current_task()

    async def _pause(self) -> None:
        if isinstance(self._task(), asyncio.Task):
            await asyncio.sleep(0)
        else:
            await trio.lowlevel.checkpoint()

    def _get(self, key: str) -> None:
        raise ValueError(key)

    async def _get_in_task(self, key: str) -> None:
        await self._pause()
        self._get(key)


WAYS = pytest.mark.parametrize("way", ["threads", "asyncio", "trio"])


@WAYS
def test_each_key_has_one_user_so_that_no_two_puts_meet(way):
    client = Client()
    done = client.run(way, "put")
    assert len(client.users) >= 3
    assert all(len(users) == 1 for users in client.users.values())
    assert (done["failed"], done["failure"]) == (0, "")
    assert done["operations"] <= done["ended"] > 0


@WAYS
def test_requests_that_fail_are_counted_apart(way):
    done = Client().run(way, "get")
    assert done["operations"] == 0
    assert done["failed"] == done["ended"] > 0
    assert done["failure"].startswith("ValueError")

"""A failure between the check of a machine and the drains of its nodes is reported."""

from __future__ import annotations

from typing import Any, cast

import pytest

from dynamo_py.client.admin import Admin
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.cluster import GetStatus, NodeStatus, Status
from dynamo_py.wire.client.members import CheckDrain, Drained
from dynamo_py.wire.messages import Done


class SecondNodeDies:
    default_timeout = DefaultTimeout()

    async def ask(self, message, *, timeout_s):
        if isinstance(message, GetStatus):
            nodes = [
                NodeStatus(name, "", "", "", 1, "member", "up", 1, 0, 0, 0, machine="a")
                for name in ("a", "a-2", "a-3")
            ]
            return Status("c", 1, "", True, nodes, [], 8, 3)
        if isinstance(message, CheckDrain):
            return Done()
        if message.node == "a-2":
            raise WrongState("a-2 is down")
        return Drained(False, 0, [])

    async def in_parallel(self, task, count):
        for _ in range(count):
            await task()


async def test_the_error_of_a_partial_drain_names_the_drained_nodes():
    with pytest.raises(WrongState, match=r"partly drained \(a, a-3\).*a-2 is down") as raised:
        await Admin(cast(Any, SecondNodeDies())).drain_machine("a")
    assert raised.value.outcome == "unknown"

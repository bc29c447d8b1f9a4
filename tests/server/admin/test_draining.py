"""The drain of a node has an end."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import trio

from dynamo_py.server.admin.draining import STALLED_S, Draining
from dynamo_py.wire.client.cluster import HintFigures, HintsKept
from dynamo_py.wire.client.members import HintsLeft


async def test_a_drain_ends_though_a_node_that_is_up_takes_no_hints(autojump_clock):
    target = SimpleNamespace(node=b"2", name="n2")
    view = SimpleNamespace(
        me=b"1", remote={}, nodes={b"2": target}, is_up=lambda node: True, name_of=lambda node: "n1"
    )
    draining = Draining(
        lambda: cast(Any, view),
        stats=cast(Any, None),
        vitals=cast(Any, None),
        hints=lambda: HintFigures([HintsKept("n1", "n2", 7, 0, 0, 0, -1)], 0, [], []),
        on_drained=trio.lowlevel.checkpoint,
    )
    began_s = trio.current_time()
    while (done := await draining.drain(is_forced=True)).delivering:
        assert done.delivering == 7
    assert done.left == [HintsLeft("n2", 7, "takes none")]
    assert STALLED_S <= trio.current_time() - began_s < STALLED_S + 2

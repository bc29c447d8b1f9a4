"""Slow transfers defer the repairs from other nodes, but not for ever."""

from __future__ import annotations

import trio

from dynamo_py.net.links.intake import DEFERRED_S_MAX, QUIET_S, Intake


async def test_a_transfer_defers_other_nodes_until_it_pauses_or_gets_too_long(autojump_clock):
    intake = Intake()
    intake.record(b"a")
    assert not intake.has_other_source(b"a")
    await trio.sleep(QUIET_S)
    assert not intake.has_other_source(b"b")
    for second in range(int(DEFERRED_S_MAX) + 5):
        intake.record(b"a")
        assert intake.has_other_source(b"b") == (second < DEFERRED_S_MAX)
        await trio.sleep(1)

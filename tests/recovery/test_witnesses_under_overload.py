"""A join on overloaded nodes does not take refused connections for failures."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dynamo_py.background.copying.history import HistoryInquiry
from dynamo_py.background.recovery.witnesses import WitnessedBootstrap


@pytest.mark.parametrize(
    ("slowdown", "is_up", "inquires"), [(1, True, True), (8, True, False), (8, False, True)]
)
async def test_under_overload_only_a_node_that_is_down_starts_an_inquiry(
    autojump_clock, monkeypatch, slowdown, is_up, inquires
):
    view = Mock(nodes={b"source": Mock()}, is_up=lambda node: is_up)
    view.route().primaries = view.members_last_seen_below.return_value = ()
    unlinked = Mock(watch_process=lambda view, node: None)
    context = Mock(view=lambda: view, peers=unlinked, slowdown=lambda: slowdown)
    bootstrap = Mock(new_replicas=lambda: {0: (b"source",)}, current_sources=())

    async def no_answer(needed):
        await trio.sleep_forever()

    monkeypatch.setattr(HistoryInquiry, "ask", ask := AsyncMock(side_effect=no_answer))
    with trio.move_on_after(5):
        await WitnessedBootstrap(context, bootstrap, Mock(), Mock()).run()
    assert ask.called == inquires

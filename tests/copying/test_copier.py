"""The order in which the parts of a partition are copied."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

from builders import build_context
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.repair.anti_entropy.exchange import ExchangeOutcome
from dynamo_py.background.repair.anti_entropy.root_comparison import RootComparison
from proposals import NO_DISPLACED, NO_LOSSES


async def steps_of(copy) -> str:
    parts: Any = AsyncMock()
    parts.records.exchange.return_value = ExchangeOutcome()
    parts.records.compare_roots.return_value = RootComparison()
    parts.paxos.take_over.return_value = [0]
    parts.paxos.proposed = Mock(return_value=set())
    parts.paxos.drop_leftovers.return_value = False
    parts.store.submit = Mock(side_effect=lambda changes, on_commit, durable: on_commit(None))
    context = build_context(view=lambda: Mock(members={}))
    await copy(
        PartitionCopier(
            context, parts.records, parts.store, parts.paxos, parts.log, NO_DISPLACED, NO_LOSSES
        )
    )
    return " ".join(name for name, _, _ in parts.mock_calls)


async def test_records_are_copied_before_their_log_entries():
    assert await steps_of(lambda it: it.copy_ahead(0, b"b")) == "records.exchange log.copy"


async def test_a_takeover_starts_with_the_paxos_state_and_ends_with_a_sync():
    assert await steps_of(lambda it: it.take_over(0, b"b", replaces_giver=True)) == (
        "paxos.proposed paxos.take_over records.exchange paxos.drop_leftovers log.take_over"
        " store.submit"
    )


async def test_catching_up_compares_the_records_last():
    assert await steps_of(lambda it: it.catch_up(b"b", [0], AsyncMock())) == (
        "log.follow_clock paxos.take_over records.compare_roots records.exchange"
    )

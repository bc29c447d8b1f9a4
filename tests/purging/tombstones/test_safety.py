"""The assertions of a purge, without whole nodes."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dynamo_py.background.purging.tombstones import safety
from dynamo_py.background.purging.tombstones.round_runner import BatchPart, RoundRunner
from dynamo_py.background.purging.tombstones.rounds import BatchRounds
from dynamo_py.errors import DiskFull
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.wire.peer import tombstones as wire


async def test_the_checks_of_a_batch_do_not_multiply_participants_by_partitions(monkeypatch):
    nodes = [bytes([number]) * 16 for number in range(30)]
    view = Mock(
        members=Mock(digest=1),
        roster=Mock(digest=0),
        nodes=dict.fromkeys(nodes),
        is_single_node=False,
        holders=lambda partition: frozenset(nodes),
    )
    parts = [BatchPart(each, {b"b\0k": 7}, frozenset(nodes)) for each in range(10)]

    def ask(view, node, request, *, wait_s, on_reply):
        states = [wire.KeyState(7 if node in nodes[:3] else 0, True, "") for _ in parts]
        answers = {
            wire.InspectBatch: wire.Inspection(1, 1, 5, states, 9),
            wire.BatchBarrier: wire.BarrierPassed([]),
            wire.ConfirmBatch: wire.Confirmed([]),
            wire.CollectBatch: wire.Collected(list(range(len(parts)))),
        }
        on_reply(answers[type(request)])

    def choose_rows(part):
        part.rows[b"b\0k"] = wire.CollectRow(b"b\0k", 7, is_dropped=True)

    for name in ("_assert_agrees", "_holders_of_same_record", "bisect_left"):
        monkeypatch.setattr(safety, name, Mock(wraps=getattr(safety, name)))
    batch = BatchRounds(view, 0, 1)
    await RoundRunner(Mock(ask=ask)).run(view, parts, batch.in_order(choose_rows), batch.transcript)
    assert all(part.collected for part in parts)
    assert safety._assert_agrees.call_count == len(nodes)
    assert safety.bisect_left.call_count == 3, "once for each holder's watermark"
    reports = safety._holders_of_same_record.call_args.args[-1]
    assert sorted(len(each.nodes) for each in reports) == [3, 27]


@pytest.mark.parametrize(("failing", "condition"), [(0, "P6"), (1, "P7")])
def test_a_participant_must_not_confirm_after_a_failed_commit(failing, condition):
    callbacks = []
    store = Mock(get=lambda *row: None, submit=lambda rows, call, durable: callbacks.append(call))
    watermarks, floor = Watermarks(store), RetryFloor(store)
    watermarks.advance([(b"a", 9)], ignore, is_removed=lambda node: False)
    floor.raise_to(5, ignore)
    for index, on_commit in enumerate(callbacks):
        on_commit(DiskFull("no room") if index == failing else None)
    asked = SimpleNamespace(sequences=[(b"a", 9)], retry_floor=5)
    with pytest.raises(AssertionError, match=condition):
        safety.assert_may_confirm(SimpleNamespace(nodes={b"a"}), asked, watermarks, floor)

"""A node can withdraw from a partition as soon as it has removed the last row."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from builders import build_committer
from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.overlay import SKIPPED_ROWS


@pytest.mark.parametrize("space", [Space.RECORDS, Space.HINTS])
@pytest.mark.parametrize("kept", [0, 1])
async def test_removals_that_have_not_reached_the_tables_are_not_data(space, kept):
    keys, engine = [b"%04d" % number for number in range(2 * SKIPPED_ROWS)], MemoryEngine()
    engine.apply([RowChange(space, 0, key, b"v") for key in keys])
    store = build_committer(engine, None)
    store.submit([RowChange(space, 0, key, None) for key in keys[: len(keys) - kept]], None)
    proposals = Mock(holds_any=lambda partition: False)
    data = LocalData(Mock(store=store), proposals, Mock(), tuple, lambda: True)
    assert data.holds(0) == bool(kept)

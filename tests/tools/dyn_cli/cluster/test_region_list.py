"""The table that `region list` prints."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

from dyn_cli.main import run
from dynamo_py.wire.client.regions import Region


def test_a_region_that_has_not_been_added_shows_neither_replicas_nor_lag(use_store, capsys):
    regions = [Region("eu", "active", ["n1"], [], 3, 1), Region("us", "waiting", ["n2"])]
    use_store(SimpleNamespace(admin=SimpleNamespace(regions=AsyncMock(return_value=regions))))
    assert run(["region", "list"]) == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert rows[1:] == ["eu active 1 of 1 3 → 1 0.0 s", "us waiting 1 of 1 - -"]

"""The metrics of a node, as Prometheus' own parser reads them."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

import dynamo_py
from dynamo_py.runtime.observability.histogram import BOUNDS_S
from dynamo_py.server.http.metrics import exposition


@pytest.fixture
async def families(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path, partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        bucket = node.store.bucket("b")
        await bucket.put("k", b"v")
        await bucket.get("k")

        async def write(tx):
            tx.write(node.store.bucket("strong/b"), "k", b"v")

        await node.store.transaction(write)
        response = exposition(node.node.metrics(), node.node.histograms(), node.node.table_usage())
        return list(text_string_to_metric_families(response.body.decode()))


async def test_each_metric_has_a_type_a_text_and_values_that_fit(families):
    assert len({family.name for family in families}) == len(families) > 40
    for family in families:
        assert family.type in ("counter", "gauge", "histogram"), family.name
        assert family.documentation.endswith("."), family.name
        assert family.samples, family.name
        for sample in family.samples:
            is_counter = sample.name.endswith("_total")
            assert is_counter == (family.type == "counter"), sample.name
            assert sample.value >= 0 or family.type == "gauge", sample.name


async def test_a_histogram_has_all_steps_their_number_and_their_sum(families):
    histograms = [family for family in families if family.type == "histogram"]
    assert len(histograms) == 2
    for family in histograms:
        by_operation: dict[str, dict[str, float]] = {}
        for sample in family.samples:
            part = sample.labels.get("le") or sample.name.removeprefix(family.name)
            by_operation.setdefault(sample.labels.get("operation", ""), {})[part] = sample.value
        for parts in by_operation.values():
            steps = [parts[str(bound)] for bound in BOUNDS_S]
            assert steps == sorted(steps)
            assert parts["+Inf"] == parts["_count"] >= 1
            assert parts["_sum"] > 0


async def test_each_large_table_has_its_size_and_its_limit(families):
    used, limit = (
        {sample.labels["table"]: sample for sample in family.samples}
        for name in ("dynamo_table_used", "dynamo_table_limit")
        for family in families
        if family.name == name
    )
    assert [each.labels for each in used.values()] == [each.labels for each in limit.values()]
    assert (used["actors"].value, used["actors"].labels["unit"]) == (1, "entries")
    assert 0 < used["commit_log"].value < limit["commit_log"].value

"""Generates docs/reference/metrics.md from `METRIC_TEXTS` and the metrics of a simulated node.

    python tools/metric_reference.py

tests/docs/test_reference.py fails if the page is out of date.
"""

from __future__ import annotations

from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from dynamo_py.server.http.metric_texts import METRIC_TEXTS
from dynamo_py.server.http.metrics import PREFIX, exposition
from dynamo_py.testing import Simulation

TARGET = Path(__file__).resolve().parent.parent / "docs/reference/metrics.md"
INTRODUCTION = f"""# Metrics

This page is generated from the metrics' declarations by `python tools/metric_reference.py`. Do not
edit it. [Monitoring](../operate/monitoring.md) explains how to collect the metrics and set alerts.

Every name has the prefix `{PREFIX}`, which the table omits.

| metric | type | labels | description |
|---|---|---|---|
"""


async def _exposition(simulation: Simulation) -> str:
    """Return a ``/metrics`` response that has every metric, even if a node may omit it."""
    node = simulation.nodes[1]
    others = METRIC_TEXTS.keys() - node.histograms().keys() - {"table_used", "table_limit"}
    response = exposition(dict.fromkeys(others, 0), node.histograms(), node.table_usage())
    assert isinstance(response.body, bytes)
    return response.body.decode()


def written() -> str:
    """Return the text of the page."""
    rows = {}
    for family in text_string_to_metric_families(Simulation(seed=1, nodes=1).run(_exposition)):
        # The parser removes the suffix from a counter's name.
        name = family.name.removeprefix(PREFIX) + ("_total" if family.type == "counter" else "")
        labels = ", ".join(f"`{label}`" for label in family.samples[0].labels if label != "le")
        rows[name] = f"| `{name}` | {family.type} | {labels} | {family.documentation} |\n"
    return INTRODUCTION + "".join(rows[name] for name in sorted(rows)).replace("|  |", "| |")


if __name__ == "__main__":
    TARGET.write_text(written(), encoding="utf-8")

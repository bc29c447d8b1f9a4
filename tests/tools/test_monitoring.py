"""The dashboard and the alerts in tools/deploy fit what a node measures, and the manual."""

from __future__ import annotations

import json
import re
import urllib.request
from functools import partial
from pathlib import Path

import trio
import yaml

import dynamo_py
from certificates import new_authority, write_node
from dynamo_py.server.http.metric_texts import METRIC_TEXTS

ROOT = Path(__file__).parents[2]
DASHBOARD = json.loads((ROOT / "tools/deploy/grafana-dashboard.json").read_text())
RULES = [
    rule
    for group in yaml.safe_load((ROOT / "tools/deploy/alerts.yaml").read_text())["groups"]
    for rule in group["rules"]
]


async def test_each_query_names_metrics_that_a_node_has_and_explains(tmp_path):
    queries = [t["expr"] for panel in DASHBOARD["panels"] for t in panel.get("targets", [])]
    queries += [variable["query"] for variable in DASHBOARD["templating"]["list"]]
    queries += [rule["expr"] for rule in RULES]
    asked = {name for query in queries for name in re.findall(r"\bdynamo_\w+", query)}
    files = write_node(tmp_path / "security", new_authority())
    async with dynamo_py.open_node(
        data_dir=tmp_path / "data",
        partitions=4,
        listen="127.0.0.1:0",
        peer_listen="127.0.0.1:0",
        http_listen="127.0.0.1:0",
        security={"directory": str(files)},
    ) as node:
        url = f"http://{node.addresses['http']}/metrics"
        reply = await trio.to_thread.run_sync(partial(urllib.request.urlopen, url, timeout=20))
        with reply:
            text = reply.read().decode()
    had = set(re.findall(r"^(dynamo_\w+)", text, re.M))
    assert asked
    assert not asked - had
    told = re.findall(r"^# HELP dynamo_(\w+) (.+)$", text, re.M)
    assert told
    assert [name for name, said in told if said != METRIC_TEXTS.get(name)] == []


def test_each_alert_leads_to_a_heading_of_the_manual():
    for rule in RULES:
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        titles = re.findall(r"^#+ (.+)$", (ROOT / page).read_text(), re.M)
        assert anchor in {re.sub(r"[^\w -]", "", t.lower()).replace(" ", "-") for t in titles}, rule


def test_a_majority_is_counted_within_each_region():
    (rule,) = (each for each in RULES if each["alert"] == "DynamoMajorityDown")
    assert set(re.findall(r"by \((.*?)\)", rule["expr"])) == {"job, region", "job, region, machine"}


def test_a_single_drop_of_the_free_space_leaves_the_trend_before_the_alert_fires():
    (rule,) = (each for each in RULES if each["alert"] == "DynamoDiskFilling")
    (minutes,) = re.findall(r"\[(\d+)m\]", rule["expr"])
    assert int(minutes) < int(rule["for"].removesuffix("m"))

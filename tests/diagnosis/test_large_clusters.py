"""Findings and reports stay short in a cluster of hundreds of nodes."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dynamo_py.cluster.view import NodeView
from dynamo_py.node.vitals.links import PINGS_MIN, LinkMeter
from dynamo_py.runtime.environment import PathStats
from dynamo_py.server.diagnosis.condensing import condensed_findings
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.examination import probed
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.summary import summarize
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import DiskVitals, LinkVitals, Vitals
from tests.diagnosis.test_rules import member, report

NAMES = [f"n{k}" for k in range(300)]


def situation(vitals, nodes=None, partitions=4096):
    nodes = nodes or [member(each.node) for each in vitals]
    return Situation(Status("c", 1, "", True, nodes, [], partitions, 3), vitals=vitals)


def shown(found):
    findings = condensed_findings(diagnose(found), found.machines)
    return [f"{f.severity.name.lower()} {f.code}: {f.culprit}" for f in findings]


def sampled(cut_off):
    """Return the vitals of nodes that probe four others each, and cannot cross a cut."""
    vitals = []
    for k, name in enumerate(NAMES):
        peers = [NAMES[k - step] for step in (1, 2, 7, 50)]
        lost = [peer for peer in peers if (peer in cut_off) != (name in cut_off)]
        links = [LinkVitals(peer, 1, 9, 0) for peer in peers]
        vitals.append(report(name, unreachable=lost, links=links))
    return vitals


def test_findings_that_differ_only_in_nodes_and_figures_are_merged():
    vitals = [report(name, disk=DiskVitals(1, 0, 10**6, 9 * k)) for k, name in enumerate(NAMES)]
    vitals[7] = report("n7", disk=DiskVitals(1, 0, 60, 40, 600))
    assert shown(situation(vitals)) == [
        "critical disk_filling: disk of n7",
        "warning disk_filling: disks of n0, n1, n2 and 296 more",
    ]
    assert len(summarize(situation(vitals)).todo) == 2
    assert len(summarize(situation(vitals[:16])).todo) == 16


def test_a_hung_node_is_down_although_only_a_few_nodes_have_probed_it():
    nodes = [member("n0", keys=-1), *map(member, NAMES[1:])]
    assert shown(situation(sampled({"n0"})[1:], nodes)) == ["warning node_down: node n0"]


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        (1, "warning broken_link: network of n0"),
        (100, "critical broken_link: network from n0, n1, n10 and 97 more to the other nodes"),
        (150, "critical broken_link: network from n0, n1, n10 and 147 more to the other nodes"),
    ],
)
def test_sampled_links_show_a_network_partition_as_one_finding(count, expected):
    assert shown(situation(sampled(set(NAMES[:count])))) == [expected]


@pytest.mark.parametrize(
    ("nodes", "partitions", "severity"),
    [
        (3, 1, ""),
        (5, 8, ""),
        (9, 8, "warning"),
        (32, 256, ""),
        (33, 256, "note"),
        (129, 256, "warning"),
    ],
)
def test_a_cluster_is_told_that_it_has_outgrown_its_partitions(nodes, partitions, severity):
    found = situation(list(map(report, NAMES[:nodes])), partitions=partitions)
    assert shown(found) == ([f"{severity} too_few_partitions: cluster"] if severity else [])


def test_the_move_to_more_partitions_has_a_number_and_a_guide():
    (finding,) = diagnose(situation(list(map(report, NAMES[:33])), partitions=256))
    assert "`--partitions 512`" in finding.remedy
    assert "as in the manual" in finding.remedy


async def test_probes_are_polled_only_a_few_times(autojump_clock):
    asked = []

    async def ask(request):
        asked.append(request)
        return Vitals([report(name, is_probing=True) for name in NAMES])

    await probed(ask, 2)
    assert len(asked) == 3


async def test_a_node_with_links_to_all_probes_the_lossy_one_and_a_few_others():
    nodes = {n.encode(): NodeView(n.encode(), n, "", 1, "member", "up", n) for n in NAMES}
    view = SimpleNamespace(me=b"n0", nodes=nodes, local_nodes=nodes, is_up=lambda node: True)
    view.others_up = list(nodes.values())[1:]
    good, lossy = Mock(received=0), Mock(received=0)
    good.connection.path_stats = PathStats
    lossy.connection.path_stats = lambda: PathStats(packets=100, lost=9)
    links = Mock(ask=AsyncMock(), link_to=lambda address: lossy if address == "n77" else good)
    links.why_unresolved.return_value = ""
    meter = LinkMeter(links, lambda: view)
    await meter.probe(is_regional=False)
    pinged = [call.args[0] for call in links.ask.call_args_list]
    assert len(pinged) == 12 * PINGS_MIN
    assert "n77" in pinged
    assert {each.peer for each in meter.report()} == set(pinged)

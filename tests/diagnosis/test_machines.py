"""A fault that a machine's nodes share is one finding, and majorities count machines."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.config import SecurityConfig
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.security.private_files import write_private
from dynamo_py.server.diagnosis.condensing import condensed_findings
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.summary import summarize
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.client.vitals import DiskVitals, ExpiringCertificate, LinkVitals, RejectedPeer
from dynamo_py.wire.reasons import sentences
from tests.diagnosis.test_incidents import findings, simulation, warnings
from tests.diagnosis.test_rules import member, report

UNEQUAL = {"a": 8, "b": 4, "c": 4}
LARGE = {"a": 16, "b": 4, "c": 4}
DOWN = {"state": "down", "keys": -1, "state_ms": 120_000}


def members(sizes, changes, **common):
    """Return the nodes a1, a2 and so on. ``changes`` has fields by machine or by node."""
    return [
        member(name, machine=machine, **common | changes.get(machine, {}) | changes.get(name, {}))
        for machine, size in sizes.items()
        for name in (f"{machine}{number + 1}" for number in range(size))
    ]


def situation(nodes, measured=None, regions=(), **fields):
    measured = measured or {}
    vitals = [
        report(node.name, **measured.get(node.machine, {}) | measured.get(node.name, {}))
        for node in nodes
        if node.keys >= 0
    ]
    status = Status("c", 1, "", True, nodes, [], 8 * len(nodes), 3, **fields)
    return Situation(status, vitals=vitals, regions=regions)


def lines(found):
    return "; ".join(f"{f.severity.name.lower()} {f.code}: {f.culprit}" for f in diagnose(found))


def test_a_dead_machine_is_one_finding():
    waits = [sentences.removal_unsettled(["x"], [f"a{k}"])._replace(node=f"b{k}") for k in (1, 2)]
    found = situation(members(UNEQUAL, {"a": DOWN}), warning_reasons=waits)
    assert lines(found) == "warning node_down: machine a"
    summary = summarize(found)
    assert "(machine a down for 2 min)" in summary.text
    assert "holds up the confirmation of a removal" in summary.findings[0].evidence
    (remedy,) = summary.todo
    assert "machine a is up" in remedy


@pytest.mark.parametrize(
    ("replaced", "advice"),
    [((), "resolve the outage"), (("c1", "c2"), "review")],
)
def test_a_join_should_not_be_committed_beside_a_dead_machine(replaced, advice):
    nodes = members(dict.fromkeys("abcd", 2), {"c": DOWN, "d": {"membership": "joining"}})
    waits = [sentences.staged(name, "join") for name in ("d1", "d2")]
    waits += [sentences.staged(name, "be replaced") for name in replaced]
    remedies = {f.code: f.remedy for f in diagnose(situation(nodes, wait_reasons=waits))}
    assert remedies["change_staged"].startswith(advice)


@pytest.mark.parametrize(
    ("sizes", "changes", "expected"),
    [
        (LARGE, {"b": DOWN, "c": DOWN}, "critical node_down: machines b and c"),
        (LARGE, {"a": {"keys": -1}, "a3": DOWN}, "warning node_down: machine a"),
        ({"a": 8, "b": 4}, {"b": DOWN}, "warning node_down: machine b"),
        ({"a": 8, "b": 4}, {"a": DOWN}, "critical node_down: machine a"),
        (
            LARGE,
            {"b": DOWN, "a2": DOWN},
            "warning node_down: machine b; warning node_down: node a2",
        ),
        (LARGE, {"a": {"ahead_ms": 60_000}}, "warning wrong_clock: machine a"),
        (LARGE, {"a": {"state": "drained"}}, "warning node_drained: machine a"),
        (LARGE, {"a": {"release": "0.4", "keys": -1}}, "warning not_examined: machine a"),
    ],
)
def test_states(sizes, changes, expected):
    assert lines(situation(members(sizes, changes))) == expected


def test_a_node_with_few_tokens_is_not_taken_for_a_joining_node():
    changes = {"a": DOWN, "b1": {"tokens": 3}, "d": {"tokens": 0}}
    (finding,) = diagnose(situation(members(UNEQUAL | {"d": 4}, changes)))
    assert finding.evidence.endswith("holds up the join of machine d")


def test_a_dead_process_is_left_to_the_service_of_its_machine():
    (finding,) = diagnose(situation(members(UNEQUAL, {"a2": DOWN})))
    assert finding.culprit == "node a2"
    assert finding.remedy.startswith("look for a2 in the log of the service on machine a")
    assert "restart" not in finding.remedy


def test_a_machine_whose_name_another_region_uses_is_named_with_its_region():
    here = members(UNEQUAL, {"a": DOWN}, region="eu")
    there = [replace(n, name=f"us-{n.name}") for n in members(UNEQUAL, {"a": DOWN}, region="us")]
    regions = [
        Region("eu", "active", [node.name for node in here], is_local=True),
        Region("us", "active", [node.name for node in there], is_home=True),
    ]
    found = situation(here + there, regions=regions)
    assert lines(found) == "warning node_down: machine eu/a; warning node_down: machine us/a"
    assert "machine eu/a" in diagnose(found)[0].remedy


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        ({"a": {"disk": DiskVitals(400)}}, "warning slow_disk: disk of machine a"),
        ({"a2": {"disk": DiskVitals(400)}}, "warning slow_disk: disk of a2"),
        (
            {"a": {"disk": DiskVitals(1, 0, 99, 1)}, "a5": {"disk": DiskVitals(is_full=True)}},
            "critical disk_full: disk of machine a",
        ),
        (
            {"a": {"disk": DiskVitals(400, 9000), "why_not_serving": "x"}},
            "critical hung_disk: disk of machine a",
        ),
        ({"a": {"why_not_serving": "x", "uptime_ms": 900}}, "note not_serving: machine a"),
        ({"a": {"lag_ms": 300}}, "note node_busy: machine a"),
        ({"a": {"open_files": 900, "open_files_max": 1024}}, "warning file_limit: machine a"),
        ({"a": {"settings": {"durability": '"none"'}}}, "warning settings_differ: machine a"),
        (
            {"a": {"certificates": [ExpiringCertificate("tls.crt", "n", 9, "a: b")]}},
            "critical certificate_expiring: machine a",
        ),
    ],
)
def test_vitals(measured, expected):
    assert lines(situation(members(LARGE, {}), measured)) == expected


def test_the_findings_of_many_machines_are_merged():
    sizes = dict.fromkeys("uvwxyz", 4)
    found = situation(members(sizes, {}), {name: {"disk": DiskVitals(400)} for name in sizes})
    (finding,) = condensed_findings(diagnose(found), found.machines)
    assert finding.culprit == "disks of machine u, machine v, machine w and 3 more"


def test_the_nodes_of_one_machine_are_one_witness():
    nodes, missed = members(LARGE, {"c1": {"keys": -1}}), {"unreachable": ["c1"]}
    assert not situation(nodes, {"a": missed}).down
    assert situation(nodes, {"a1": missed, "b1": missed}).down


@pytest.mark.parametrize("sizes", [UNEQUAL, LARGE])
@pytest.mark.parametrize("code", ["broken_link", "slow_link"])
@pytest.mark.parametrize(
    ("is_bad", "culprits"),
    [
        (lambda x, y: x[0] == "a" != y[0], ["network of machine a"]),
        (lambda x, y: x[0] + y[0] == "bc", ["link between machine b and machine c"]),
        (lambda x, y: x == "a2" and y[0] != "a", ["network of a2"]),
        (lambda x, y: x in ("a2", "b2"), ["network of a2", "network of b2"]),
        (lambda x, y: x + y == "a1a2", ["link between a1 and a2"]),
    ],
)
def test_links(sizes, code, is_bad, culprits):
    nodes, measured = members(sizes, {}), {}
    for name in (node.name for node in nodes):
        peers = [node.name for node in nodes if node.name != name]
        bad = [peer for peer in peers if is_bad(name, peer) or is_bad(peer, name)]
        measured[name] = {
            "unreachable": bad if code == "broken_link" else [],
            "links": [LinkVitals(peer, 300 if peer in bad else 1, 9, 0) for peer in peers],
        }
    expected = "; ".join(f"warning {code}: {each}" for each in culprits)
    if code == "broken_link" and len(culprits) > 1:  # Nodes of two machines reach no majority.
        expected = expected.replace("warning", "critical", 1)
    assert lines(situation(nodes, measured)) == expected


@pytest.mark.parametrize("sizes", [UNEQUAL, LARGE])
def test_a_large_machine_alone_is_no_majority(sizes):
    nodes = members(sizes, {})
    measured = {m: {"unreachable": [n.name for n in nodes if n.machine != m]} for m in sizes}
    (finding,) = diagnose(situation(nodes, measured))
    assert finding.evidence.endswith("reach no majority, so strong requests can fail")


@pytest.mark.parametrize(("host", "advice"), [("b.db", "--host b.db"), ("", "renew DIR")])
def test_a_rejected_certificate_also_explains_the_nodes_that_were_not_probed(host, advice):
    nodes = members(LARGE, {"b": DOWN | {"address": "b.db:7700"}})
    found = situation(nodes, {"a1": {"rejected": [RejectedPeer("b2", "expired", host)]}})
    assert lines(found) == "warning certificate_rejected: machine b"
    assert advice in diagnose(found)[0].remedy


@pytest.mark.slow
def test_a_simulated_machine_is_the_culprit_of_each_of_its_faults():
    async def main(sim):
        await trio.sleep(5)
        for number in sim.numbers_on("a"):
            sim.host(number).disk_delays_s.append(0.4)
        assert await warnings(sim) == [("slow_disk", "disk of machine a")]
        for host in sim.hosts:
            host.disk_delays_s.clear()
        sim.split(sim.numbers_on("a"), sim.numbers_on("b", "c"))
        for _ in range(3):  # Before and after its nodes are declared down.
            assert await warnings(sim) == [("broken_link", "network of machine a")]
        sim.power_off("a")
        assert await warnings(sim) == [("node_down", "machine a")]

    simulation(machines={"a": 10, "b": 4, "c": 4}, partitions=64, is_formed=True).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_new_address", [True, False])
def test_a_node_whose_certificate_lacks_its_address_is_not_called_down(is_new_address, tmp_path):
    async def main(sim):
        sim.crash(3)
        host = sim.host(3)
        if is_new_address:  # Only the node itself knows the reason.
            host.config = replace(host.config, peer_advertise="new:7701")
            resolve = sim.network.addresses_of
            sim.network.addresses_of = lambda to: resolve(to.replace("new:", "n3:"))
        else:  # Only the other nodes can report, because doctor rejects the certificate too.
            files = shutil.copytree(encryption.directory(), tmp_path / "n3")
            ca = [(files / name).read_bytes() for name in ("ca.crt", "ca.key")]
            authority = Authority.load(*ca, datetime.now(UTC))
            signed = authority.sign_node("nodes", ["other", encryption.NODE_NAME], days=3000)
            write_private(files / "tls.crt", signed.certificate)
            write_private(files / "tls.key", signed.key)
            host.config = replace(host.config, security=SecurityConfig(directory=str(files)))
        sim.restart(3)
        await trio.sleep(5)
        with trio.fail_after(60):
            while host.node.view.others_up:  # noqa: ASYNC110
                await trio.sleep(1)
        (found,) = (each for each in await findings(sim) if each.severity)
        assert (found.code, found.culprit) == ("certificate_rejected", "node n3")
        assert f"--host {'new' if is_new_address else 'n3'}`" in found.remedy

    Simulation(nodes=3, partitions=8, is_encrypted=True).run(main)

"""A finding quotes why a node does not answer, and its next step depends on that error."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dynamo_py.cluster.view import NodeView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.node.vitals.links import LinkMeter
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import TLS, ExpiringCertificate, FailedContact, RejectedPeer
from dynamo_py.wire.levels import decode_terms
from dynamo_py.wire.reasons.kinds import Cause
from tests.diagnosis.test_incidents import findings, simulation, warnings
from tests.diagnosis.test_rules import member, report
from tests.diagnosis.test_suffering import STATUS, suffered, with_n3

NAMES = ("n1", "n2", "n3")


def finding_about(silent, cause, *, is_running=False, **fields):
    """Return the only finding of three nodes, if the others miss ``silent`` for this ``cause``."""
    down = {} if is_running else {"state": "down", "keys": -1}
    nodes = [member(name, **down if name in silent else {}) for name in NAMES]
    failed = [FailedContact(name, f"{name}.db:7701", cause, "the error") for name in silent]
    vitals = [
        report(name, unreachable=silent, failed_contacts=failed, **fields)
        for name in NAMES
        if name not in silent
    ]
    vitals += [report(name) for name in silent if is_running]
    status = Status("c", 1, "", True, nodes, [], 24, 3)
    (finding,) = diagnose(Situation(status, vitals=vitals, unreached={"n3": "its own error"}))
    return finding


@pytest.mark.parametrize(
    ("cause", "step"),
    [
        (Cause.NAME_UNRESOLVED, "`getent hosts n3.db` on n1"),
        (Cause.CONNECTION_REFUSED, "check whether n3 runs"),
        (Cause.NO_REPLY, "a frozen process or a hung disk (state D) from a wrong MTU"),
        (Cause.HANDSHAKE_FAILED, "the log of n3"),
        (Cause.WRONG_NODE, "why n3.db:7701 does not lead to n3"),
        ("", "the host of n3 is up"),
        ("of a later release", "the host of n3 is up"),
    ],
)
def test_the_error_decides_the_next_step_for_a_silent_node(cause, step):
    finding = finding_about(["n3"], cause)
    assert finding.facts[1:] == (
        "from n1 and n2 to n3 at n3.db:7701: the error",
        "from this machine: its own error",
    )
    assert step in finding.remedy
    assert finding.remedy.endswith('"Unreachable nodes" in the manual')


def test_two_silent_machines_are_two_hosts():
    nodes = [*map(member, "cde"), *(member(name, state="down", keys=-1) for name in "ab")]
    status = Status("c", 1, "", True, nodes, [], 40, 3)
    (finding,) = diagnose(Situation(status, vitals=list(map(report, "cde"))))
    assert finding.remedy.startswith("check whether the hosts of a and b are up")


@pytest.mark.parametrize("cause", ["", Cause.CONNECTION_REFUSED, Cause.NAME_UNRESOLVED])
def test_a_minority_doubts_its_own_view_and_points_to_the_runbook(cause):
    finding = finding_about(["n2", "n3"], cause)
    assert "this side (n1) is no majority, and may itself be cut off" in finding.facts
    assert finding.remedy.startswith(("run `doctor` locally", "check whether", "test DNS"))
    assert finding.remedy.endswith('"Lost nodes" in the manual')


@pytest.mark.parametrize(
    ("cause", "step"),
    [
        (Cause.NAME_UNRESOLVED, "test DNS"),
        (Cause.CONNECTION_REFUSED, "`nc -vz n3.db 7701` on n1"),
        (Cause.NO_REPLY, "`ping -M do -s 1472 n3.db` on n1"),
    ],
)
def test_a_node_that_runs_is_never_to_be_started(cause, step):
    finding = finding_about(["n3"], cause, is_running=True)
    assert finding.code == "broken_link"
    assert finding.facts[0] == "from n1 and n2 to n3 at n3.db:7701: the error"
    assert step in finding.remedy
    assert "start" not in finding.remedy


@pytest.mark.parametrize(
    ("silent", "step"), [(["n3"], "give n3 a certificate"), (["n2", "n3"], "compare `ca.crt`")]
)
def test_a_node_that_rejects_all_certificates_is_checked_first(silent, step):
    rejected = [RejectedPeer(name, "unknown authority", "") for name in silent]
    finding = finding_about(silent, Cause.UNTRUSTED_CERTIFICATE, rejected=rejected)
    assert finding.evidence.endswith(": unknown authority")
    assert finding.remedy.startswith(step)


@pytest.mark.parametrize("host", ["10.0.0.3", "fd00::3"])
def test_a_node_that_has_fallen_back_to_its_ip_address_may_need_no_certificate(host):
    rejected = [RejectedPeer("n3", f"its certificate does not name {host}: renew it", host)]
    finding = finding_about(["n3"], Cause.UNTRUSTED_CERTIFICATE, rejected=rejected)
    assert finding.remedy.startswith(f"read in the log of n3 why it advertises {host}")
    assert "renew" not in finding.evidence


@pytest.mark.parametrize(
    ("left_s", "is_rejected", "expected"),
    [
        (-5, False, ["certificate_expiring"]),
        (None, True, ["certificate_rejected"]),
        (None, False, ["unusable_address"]),
        (5000, False, ["certificate_expiring", "unusable_address"]),
    ],
)
def test_a_client_is_not_blamed_for_rejecting_a_bad_certificate(left_s, is_rejected, expected):
    certificates = [ExpiringCertificate("tls.crt", "n", left_s, "a: b")] if left_s else []
    vitals = with_n3(certificates=certificates, clients=suffered("ProtocolError", [9], TLS))
    if is_rejected:
        vitals[0] = report("n1", rejected=[RejectedPeer("n3", "expired", "")])
    found = diagnose(Situation(STATUS, vitals=vitals, unusable={"n3": "a bad certificate"}))
    assert [each.code for each in found] == expected
    assert "9 connections" in found[-1].evidence


def test_a_valid_certificate_explains_no_failure_of_dns():
    expiring = [ExpiringCertificate("tls.crt", "n", 5000, "a: b")]
    failed = [FailedContact("n1", "n1.db:7701", Cause.NAME_UNRESOLVED, "the error")]
    vitals = with_n3(certificates=expiring, failed_contacts=failed)
    assert "unusable_address" in [each.code for each in diagnose(Situation(STATUS, vitals=vitals))]


@pytest.mark.parametrize(("linked", "cause"), [(b"n2", "no_reply"), (b"n3", "wrong_node")])
async def test_a_link_to_another_node_is_no_open_connection(linked, cause, autojump_clock):
    nodes = {n.encode(): NodeView(n.encode(), n, "", 1, "member", "up", n) for n in NAMES[:2]}
    view = SimpleNamespace(me=b"n1", nodes=nodes, is_up=lambda node: True, name_of=bytes.decode)
    link = Mock(received=0, node=linked)
    links = Mock(ask=AsyncMock(side_effect=NodeUnavailable("")), link_to=lambda address: link)
    links.why_unresolved.return_value, links.last_dialed.return_value = "", []
    meter = LinkMeter(links, lambda: view)
    await meter.probe(is_regional=False)
    (failed,) = meter.failed_contacts()
    assert failed.cause == cause
    assert ("another node, n3," if linked == b"n3" else "connection is open") in failed.problem


@pytest.mark.slow
def test_a_stale_dns_record_shows_the_address_that_was_dialed():
    async def main(sim):
        await trio.sleep(5)
        name = sim.nodes[1].view.address_of(sim.nodes[3].view.me)
        sim.network.addresses_of = lambda address: ("old:1" if address == name else address,)
        sim.crash(3)
        await trio.sleep(10)
        first, *_ = await findings(sim)
        assert first.facts[1].endswith("(dialed old:1)")

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error", "step"),
    [
        (lambda sim: sim.crash(3), "connection refused", "whether n3 runs"),
        (lambda sim: sim.pause(3), "no reply arrives", "frozen"),
        (lambda sim: sim.split([1, 2], [3]), "no answer within", "firewall"),
    ],
)
def test_the_nodes_report_the_error_of_each_fault(fault, error, step):
    async def main(sim):
        await trio.sleep(5)
        fault(sim)
        await trio.sleep(10)
        first, *_ = await findings(sim)
        assert any(each.startswith("from n1 and n2") and error in each for each in first.facts)
        assert step in first.remedy

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_a_node_that_restarts_during_a_dns_outage_rejoins_and_a_dead_one_shows_both_errors():
    async def main(sim):
        def outage(address):
            return () if address in peers else (address,)

        await trio.sleep(5)
        peers = {seen.peer_address for seen in sim.nodes[1].view.nodes.values()}
        sim.network.addresses_of = outage
        sim.crash(3)
        await trio.sleep(10)
        first, *_ = await findings(sim)
        assert "does not resolve" in first.facts[1]
        assert first.facts[1].endswith("connection refused")
        sim.restart(3)
        await trio.sleep(20)
        assert not sim.nodes[3].why_not_serving()
        first, *_ = await findings(sim)
        assert first.code == "unusable_address"
        assert first.facts[0].endswith("the last known address still works")
        peers.clear()
        assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_a_member_at_the_last_known_address_of_another_keeps_its_own_name():
    async def main(sim):
        await trio.sleep(5)
        first, second, third = (sim.nodes[k] for k in (1, 2, 3))
        kept, lost = (first.view.address_of(each.view.me) for each in (second, third))
        sim.network.addresses_of = lambda address: () if address == lost else (address,)
        sim.crash(3)
        sim.crash(2)
        sim.restart(2)
        # As if n2 had got the old IP address of n3.
        links, hello, named = first.connections.links, first.connections.handshakes.hello, set()

        def recorded_hello(address):
            terms = decode_terms(hello(address).proof)
            if address == lost:
                named.add((terms.address, terms.member))
            return hello(address)

        links._hello = recorded_hello
        links.called_from(lost, kept)
        await trio.sleep(10)
        assert first.view.address_of(second.view.me) == kept
        assert named == {("", "")}, "a foreign n3 would stop for good"
        sim.network.addresses_of = lambda address: (address,)
        sim.restart(3)
        await trio.sleep(20)
        assert len(first.view.up) == 3

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(
    ("cause", "summary", "step"),
    [
        (Cause.CERTIFICATE_REFUSED, "The certificate of node n1 is rejected", "compare `ca.crt`"),
        (Cause.HANDSHAKE_FAILED, "The handshake with nodes n2 and n3 is rejected", "look for the"),
    ],
)
def test_a_rejected_minority_is_not_told_that_the_others_are_lost(cause, summary, step):
    finding = finding_about(["n2", "n3"], cause)
    assert finding.summary == summary
    assert finding.remedy.startswith(step)
    assert finding.remedy.endswith('"Unreachable nodes" in the manual')


def test_a_dead_node_is_reported_apart_from_a_node_that_refuses_a_certificate():
    nodes = [member("n1"), *(member(name, state="down", keys=-1) for name in NAMES[1:])]
    failed = [FailedContact("n2", "n2:1", Cause.CERTIFICATE_REFUSED, "the error")]
    vitals = [report("n1", failed_contacts=failed)]
    found = diagnose(Situation(Status("c", 1, "", True, nodes, [], 24, 3), vitals=vitals))
    expected = [("certificate_rejected", "node n1"), ("node_down", "node n3")]
    assert [(each.code, each.culprit) for each in found] == expected


def test_a_certificate_of_an_unknown_authority_is_not_to_be_renewed():
    rejected = [RejectedPeer("n3", "unknown authority", "")]
    finding = finding_about(["n3"], Cause.UNKNOWN_AUTHORITY, rejected=rejected)
    assert finding.remedy.startswith("compare `ca.crt`")


@pytest.mark.parametrize(
    ("failing", "summary"),
    [
        ({"n2": ["n1", "n3"]}, "DNS lookups fail on node n2"),
        ({"n1": ["n3"], "n2": ["n3"]}, "An address of node n3 works badly"),
    ],
)
def test_a_node_that_alone_cannot_resolve_the_others_is_the_culprit(failing, summary):
    def failed(name):
        peers = failing.get(name, ())
        return [FailedContact(n, f"{n}.db:1", Cause.NAME_UNRESOLVED, "the error") for n in peers]

    vitals = [report(name, failed_contacts=failed(name)) for name in NAMES]
    (finding,) = diagnose(Situation(STATUS, vitals=vitals))
    assert finding.summary == summary


@pytest.mark.slow
def test_a_process_that_hangs_is_never_taken_for_a_dead_host():
    async def main(sim):
        await trio.sleep(5)
        sim.pause(3)
        await trio.sleep(5)
        for _ in range(8):
            first, *_ = await findings(sim)
            assert "state D" in first.remedy, first

    simulation(nodes=3, partitions=8).run(main)

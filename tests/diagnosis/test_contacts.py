"""A finding quotes why a node does not answer, and its next step depends on that error."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.diagnosis.diagnose import diagnose
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import FailedContact, RejectedPeer
from dynamo_py.wire.levels import decode_terms
from dynamo_py.wire.reasons.kinds import Cause
from tests.diagnosis.test_incidents import findings, simulation, warnings
from tests.diagnosis.test_rules import member, report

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
    ("cause", "step", "may_be_lost"),
    [
        (Cause.NAME_UNRESOLVED, "`getent hosts n3.db`", False),
        (Cause.CONNECTION_REFUSED, "check whether n3 runs", True),
        (Cause.NO_REPLY, "frozen", False),
        (Cause.HANDSHAKE_FAILED, "read the logs of n3 and n1", False),
        ("", "not cut off", True),
        ("of a later release", "not cut off", True),
    ],
)
def test_the_error_decides_the_next_step_for_a_silent_node(cause, step, may_be_lost):
    finding = finding_about(["n3"], cause)
    assert finding.facts[1:] == (
        "from n1 and n2 to n3 at n3.db:7701: the error",
        "from this machine: its own error",
    )
    assert step in finding.remedy
    assert finding.remedy.endswith('"Disaster recovery" in the manual') == may_be_lost


@pytest.mark.parametrize("cause", ["", Cause.CONNECTION_REFUSED, Cause.NAME_UNRESOLVED])
def test_a_minority_doubts_its_own_view_and_points_to_the_runbook(cause):
    finding = finding_about(["n2", "n3"], cause)
    assert "this side (n1) is no majority, and may itself be cut off" in finding.facts
    assert finding.remedy.startswith(("check", "run `getent"))
    assert finding.remedy.endswith('"Lost nodes" in the manual')


@pytest.mark.parametrize(
    ("cause", "step"),
    [(Cause.NAME_UNRESOLVED, "repair DNS"), (Cause.CONNECTION_REFUSED, "`nc -vz n3.db 7701`")],
)
def test_a_node_that_runs_is_never_to_be_started(cause, step):
    finding = finding_about(["n3"], cause, is_running=True)
    assert finding.code == "broken_link"
    assert finding.facts[0] == "from n1 and n2 to n3 at n3.db:7701: the error"
    assert step in finding.remedy
    assert "start" not in finding.remedy


@pytest.mark.parametrize(
    ("silent", "step"), [(["n3"], "give n3 a certificate"), (["n2", "n3"], "check `ca.crt`")]
)
def test_a_node_that_rejects_all_certificates_is_checked_first(silent, step):
    rejected = [RejectedPeer(name, "unknown authority", "") for name in silent]
    finding = finding_about(silent, Cause.UNTRUSTED_CERTIFICATE, rejected=rejected)
    assert finding.evidence.endswith(": unknown authority")
    assert finding.remedy.startswith(step)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error", "step"),
    [
        (lambda sim: sim.crash(3), "connection refused", "whether n3 runs"),
        (lambda sim: sim.pause(3), "no reply arrives", "frozen"),
        (lambda sim: sim.split([1, 2], [3]), "no answer within", "firewalls"),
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

"""The standard run: which faults it injects, and that whatever is found becomes a violation."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import InvalidRequest
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.testing import standard
from dynamo_py.testing.faults import KINDS, FaultInjector, FaultKind
from dynamo_py.testing.final_state import ownership_of
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.monitors.ownership import OwnershipMonitor
from dynamo_py.testing.monitors.reads import ReadMonitor
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.standard import FAULT_KINDS, OUTDATED_S_MIN, run_standard
from dynamo_py.testing.workloads import standard_mix
from dynamo_py.testing.workloads.locks import Locks
from dynamo_py.testing.workloads.strong import StrongRegisters

pytestmark = pytest.mark.slow

CLIENTS = tuple(f"c{k}" for k in range(1, 9))


def run(seed=1, **fields):
    return run_standard(StandardRun(seed=seed, **({"duration_s": 4.0, "nodes": 3} | fields)))


# --- faults -------------------------------------------------------------------------------------


@pytest.mark.parametrize("faults", ["earthquake", "", "split,earthquake", "bounded,split"])
def test_unknown_faults_are_refused_with_a_list_of_the_known_ones(faults):
    with pytest.raises(InvalidRequest, match="choose none, bounded, unbounded, split") as caught:
        run(faults=faults)
    assert all(kind in caught.value.message for kind in FAULT_KINDS)


def test_only_the_chosen_kinds_of_faults_happen():
    report = run(faults="pause, loss", duration_s=15.0)
    begun = [text for _, text in report.timeline if not text.startswith(("ended: ", "resumed: "))]
    assert {text.split(":")[0] for text in begun} == {"pause", "loss"}


def test_without_faults_every_operation_is_acknowledged(monkeypatch):
    # In strong buckets, a compare-and-set that loses a race is refused on purpose.
    mix = [
        each
        for each in standard_mix(data_types=True)
        if not isinstance(each.workload, StrongRegisters | Locks)
        and each.workload.name != "strong/sorted/registers"
    ]
    monkeypatch.setattr(standard, "standard_mix", lambda **kinds: mix)
    report = run(faults="none", duration_s=8.0)
    assert (report.timeline, report.violations) == ((), ())
    assert report.operations == report.acknowledged > 100
    assert report.degraded == 0


@pytest.mark.parametrize(
    ("faults", "nodes", "victims", "outdated_s_min"),
    [
        ("bounded", 3, 1, OUTDATED_S_MIN),
        ("wipe,rollback", 3, 1, OUTDATED_S_MIN),
        ("bounded", 1, 0, OUTDATED_S_MIN),
        ("unbounded", 3, 3, 0.0),
    ],
)
def test_only_unbounded_faults_may_destroy_more_than_one_disk(
    monkeypatch, faults, nodes, victims, outdated_s_min
):
    injectors = []

    def watch(*arguments, **fields):
        injectors.append(FaultInjector(*arguments, **fields))
        return injectors[-1]

    monkeypatch.setattr(standard, "FaultInjector", watch)
    run(duration_s=0.5, faults=faults, nodes=nodes)
    (injector,) = injectors
    assert (len(injector.victims), injector.outdated_s_min) == (victims, outdated_s_min)
    assert injector.clients == CLIENTS


# --- violations ---------------------------------------------------------------------------------


def test_a_cluster_that_does_not_converge_again_is_a_violation(monkeypatch):
    monkeypatch.setattr(Network, "end_all", lambda network: None)

    def isolate_for_ever(injector):
        injector.sim.network.block([pair for pair in injector.pairs if "n1" in pair])
        yield "isolated for ever"

    monkeypatch.setitem(KINDS, "isolation", FaultKind("isolation", isolate_for_ever))
    report = run(faults="isolation", duration_s=8.0)
    assert "30 s after the end of all faults: not converged" in report.violations


def test_a_cluster_without_a_running_node_is_a_violation(monkeypatch):
    def fill_for_ever(injector):
        for host in injector.sim.hosts:
            host.crash()
            host.disk.full = True
        yield "full for ever"

    monkeypatch.setitem(KINDS, "full", FaultKind("full", fill_for_ever))
    report = run(faults="full", duration_s=8.0)
    assert "no node has come up again" in report.violations
    assert "n1 does not start: no room left to write" in " ".join(report.violations)


def test_unfinished_transfers_of_tokens_are_a_violation(monkeypatch):
    def unsettled(sim, region):
        return {name: each._replace(is_settled=False) for name, each in ownership_of(sim).items()}

    monkeypatch.setattr(standard, "ownership_of", unsettled)
    monkeypatch.setattr(standard, "HEALED_S", 2.0)
    report = run(faults="none", duration_s=1.0)
    assert "2 s after the end of all faults: n1 has tokens still to give away" in report.violations


@pytest.mark.parametrize(
    ("faults", "expected"), [("bounded", "within bounds"), ("unbounded", "always")]
)
def test_the_faults_decide_which_checkers_are_used(monkeypatch, faults, expected):
    monkeypatch.setattr(standard, "ALWAYS", (lambda history: ["found always"],))
    monkeypatch.setattr(standard, "WITHIN_BOUNDS", (lambda history: ["found within bounds"],))
    found = {line.split(": ")[-1] for line in run(faults=faults, duration_s=0.5).violations}
    assert found == {f"found {expected}"}


def test_each_workload_reports_its_violations(monkeypatch):
    workloads = [type(each.workload) for each in standard_mix(data_types=True)]
    for kind in workloads:
        found = [f"found by {kind.__name__}"]
        monkeypatch.setattr(kind, "violations", lambda *_, found=found, **named: found)
    report = run(faults="none", duration_s=0.5)
    assert sorted(report.violations) == sorted(f"found by {kind.__name__}" for kind in workloads)


@pytest.mark.parametrize(
    ("fields", "is_durability_promised"),
    [
        ({"faults": "loss", "duration_s": 6.0}, True),
        ({"faults": "unbounded", "duration_s": 6.0}, False),
        ({"faults": "none", "nodes": 2}, False),
    ],
)
def test_monitors_report_at_each_fault_and_at_the_end(monkeypatch, fields, is_durability_promised):
    """Without bounds all disks may be lost, and with fewer nodes than replicas N changes."""
    monkeypatch.setattr(OwnershipMonitor, "check", lambda monitor: ["known too early"])
    monkeypatch.setattr(DurabilityMonitor, "check", lambda monitor: ["not there"])
    monkeypatch.setattr(ReadMonitor, "check", lambda monitor: ["not shown"])
    report = run(**fields)
    reports = len(report.timeline) + 1
    assert report.violations.count("known too early") == reports
    expected = reports if is_durability_promised else 0
    assert report.violations.count("not there") == expected
    assert report.violations.count("not shown") == expected


def test_monitors_do_not_change_the_course_of_a_run(monkeypatch):
    fields = {"faults": "crash,rot,split", "duration_s": 8.0}
    watched = run(**fields)
    assert watched.timeline
    for monitor in (DurabilityMonitor, ReadMonitor):
        monkeypatch.setattr(monitor, "__init__", lambda *arguments, **named: None)
        monkeypatch.setattr(monitor, "check", lambda monitor: [])
    assert run(**fields) == watched


def test_the_exception_of_a_node_is_raised(monkeypatch):
    merge = Replica.merge

    def fail_once(replica, *arguments, **named):
        monkeypatch.setattr(Replica, "merge", merge)  # A second node must not fail too.
        return 1 / 0

    monkeypatch.setattr(Replica, "merge", fail_once)
    with pytest.raises(ZeroDivisionError):
        run(faults="none")


def test_the_invariants_of_nodes_are_checked_at_each_fault(monkeypatch):
    def check(node):
        assert trio.current_time() < 3.0, "an invariant"

    monkeypatch.setattr("dynamo_py.node.node.Node._check", check)
    with pytest.raises(AssertionError, match="an invariant"):
        run(faults="loss", duration_s=30.0)


def test_faults_and_results_are_part_of_the_trace(monkeypatch):
    noted = []
    note = TraceHash.note

    def watch(trace, kind, *facts):
        noted.append((kind, *facts))
        note(trace, kind, *facts)

    monkeypatch.setattr(TraceHash, "note", watch)
    report = run(faults="loss", duration_s=6.0)
    assert [facts for kind, *facts in noted if kind == "fault"] == [
        [text] for _, text in report.timeline
    ]
    assert noted[report.events - 1] == ("end", report.operations, report.acknowledged, 0)


def test_the_report_counts_strong_calls_separately():
    mixed, strong = (run(faults="none", workloads=name) for name in ("standard", "strong"))
    assert 0 < mixed.strong_calls < mixed.operations
    assert (strong.strong_calls, strong.strong_unknown) == (strong.operations, strong.unknown)

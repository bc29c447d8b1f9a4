"""A few standard runs with each kind of fault. `make sim-many` runs as many as one likes."""

from __future__ import annotations

import logging

import pytest

from dynamo_py.client.isolation.stable_reads import StableReads
from dynamo_py.net.links.link import LinkCore
from dynamo_py.testing.conditions import RUSH, STEPS
from dynamo_py.testing.faults import SKEW
from dynamo_py.testing.large_clusters import DRILLS
from dynamo_py.testing.logs import LOGGERS, silence_logs
from dynamo_py.testing.machine_faults import MACHINE_KINDS
from dynamo_py.testing.report import StandardRun, replay_command
from dynamo_py.testing.scenarios import SCENARIOS
from dynamo_py.testing.standard import FAULT_KINDS, MACHINE_SCENARIOS, SMALL, TLS, run_standard
from dynamo_py.testing.step_delays import StepDelays
from dynamo_py.wire.frames import Frame

WITH_OWN_TESTS = {STEPS, *SCENARIOS, *DRILLS, *MACHINE_KINDS}
ALONE = [kind for kind in FAULT_KINDS if kind not in (SKEW, TLS, SMALL, RUSH, *WITH_OWN_TESTS)]
"""Each kind by itself: in a mix few faults of one kind happen, and others may hide what they do."""
TRANSIENT = {
    *("split", "one-way", "isolation", "majorities", "cut", "replies", "loss", "delay", "firewall"),
    *("slow", "reads", "cpu", "pause", "stall", "memory", "founding", "far", "zones", "narrow"),
}
"""The kinds that only delay or refuse messages and work. They get a short run, because a longer run
repeats the same situation. The effects of faults of disks, clocks and members add up instead."""
SEEDS_ALONE = (1, 2)
"""The second seed runs only if the first has caused no fault. A violation fails immediately."""
OPERATIONS_MIN = 50
"""A run with fewer tests little. Where it has a `rescue`, the cluster is down for most of it."""
FEW_KINDS = [
    (1, "split,one-way,isolation,majorities,loss,delay"),
    (1, "slow,cpu,pause,crash,memory,full,sync"),
    (1, "wipe,damage,rollback,rot,log,crash"),
    (1, "page,zeros,key"),
    (1, "join,leave,replace,crash"),
    (2, "remove,rescue,join,split"),
    (3, "remove,rescue,join,split"),
    (3, "copy,jump,drift,firewall,loss"),
    (2, "founder,older,founding,pause,sleep,address"),
    (1, "machine,tls,split,crash"),
    (1, "small,split,crash,join,leave,wipe"),
    (2, "far,zones,stall,replies"),
    (2, "older,jump"),
    (1, "cut,crash"),
    (1, "reads,reads,small,crash"),
    (2, "reads,reads,join,leave,loss"),
    (3, "reads,reads,cut,sync"),
    (26, "jump"),
    (1, "skew,crash"),
    (1, "rush,crash,split"),
    (1, "narrow,wipe,join"),
    (23, "founding,wipe,rollback,isolation,rescue"),
]
ALL_KINDS = [(1, "bounded"), (3, "unbounded")]


@pytest.fixture(autouse=True)
def quiet_nodes():
    levels = {name: logging.getLogger(name).level for name in LOGGERS}
    silence_logs()
    yield
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)


@pytest.fixture(autouse=True)
def one_answer_each(monkeypatch):
    """Fail if a link receives two replies to one request, which the caller would not notice."""
    twice: list[int] = []
    receive_reply = LinkCore._receive_reply

    def receive(link: LinkCore, frame: Frame) -> None:
        answered = vars(link).setdefault("answered", set())
        for request_id in (frame.request_id, *frame.other_ids):
            if request_id in answered:
                twice.append(request_id)
            answered.add(request_id)
        receive_reply(link, frame)

    monkeypatch.setattr(LinkCore, "_receive_reply", receive)
    yield
    assert twice == []


def faults_of(run: StandardRun) -> int:
    """Carries out ``run``, which must break no promise. Returns how many events its faults had."""
    report = run_standard(run)
    violations = "\n".join(report.violations)
    assert not violations, f"{violations}\nrepeat: {replay_command(run)}"
    assert report.acknowledged > OPERATIONS_MIN
    return len(report.timeline)


@pytest.mark.long
def test_no_expired_hold_comes_back_under_skewed_clocks():
    assert faults_of(StandardRun(1, duration_s=12.0, faults="skew,crash", workloads="holds"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [105, pytest.param(126, marks=pytest.mark.long)])
def test_bulk_writes_and_backups_break_no_promise(seed):
    faults = "split,isolation,one-way,pause,memory,crash,slow,full,majorities"
    assert faults_of(StandardRun(seed, duration_s=30.0, faults=faults, workloads="bulk"))


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_extended_sessions_break_no_promise(seed):
    assert faults_of(StandardRun(seed, duration_s=15.0, workloads="sessions"))


@pytest.mark.long
@pytest.mark.parametrize("seed", [280044, 290006])
def test_n_changes_in_time_although_a_node_is_far_away(seed):
    assert faults_of(StandardRun(seed, duration_s=12.0, topology="replicas"))


@pytest.mark.long
@pytest.mark.parametrize(("topology", "seed"), [("replicas", 3), ("regions", 2)])
def test_transactions_break_no_promise(topology, seed):
    run = StandardRun(seed, duration_s=10.0, workloads="transactions", topology=topology)
    assert faults_of(run)


@pytest.mark.slow
def test_delayed_steps_break_no_promise_and_let_snapshots_succeed(monkeypatch):
    kinds, delay_s = set(), StepDelays._delay_s
    fallbacks, fall_back = [], StableReads._open

    def recorded(delays, kind):
        kinds.add(kind)
        return delay_s(delays, kind)

    async def counted(reads):
        await fall_back(reads)
        fallbacks.append(reads)

    monkeypatch.setattr(StepDelays, "_delay_s", recorded)
    monkeypatch.setattr(StableReads, "_open", counted)
    report = run_standard(StandardRun(1, 5.0, nodes=3, faults=STEPS, workloads="transactions"))
    assert report.violations == ()
    assert report.snapshots > 2 * report.snapshots_failed
    assert fallbacks, "no read-only transaction has used a snapshot"
    # A step that took another path through the node would escape its delays.
    assert kinds >= {"hold", "decide", "apply", "drop", "forget", "TakeSnapshot", "ConfirmSnapshot"}


@pytest.mark.long
def test_all_ways_of_reading_agree_on_keys_with_conflicts():
    assert faults_of(StandardRun(1, duration_s=15.0, workloads="conflicts", topology="regions"))


@pytest.mark.long
@pytest.mark.parametrize("kind", ALONE)
def test_one_kind_of_fault_by_itself_breaks_no_promise(kind):
    duration_s = 12.0 if kind in TRANSIENT else 20.0
    runs = [StandardRun(seed, duration_s=duration_s, faults=kind) for seed in SEEDS_ALONE]
    assert any(map(faults_of, runs)), "no fault has happened"


@pytest.mark.long
@pytest.mark.parametrize(("seed", "faults"), FEW_KINDS)
def test_a_run_with_these_faults_breaks_no_promise(seed, faults):
    assert faults_of(StandardRun(seed, duration_s=12.0, faults=faults))


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name not in MACHINE_SCENARIOS])
def test_a_scenario_breaks_no_promise(name):
    faults = f"{name},far" if SCENARIOS[name].needs_distance else name
    assert faults_of(StandardRun(2, duration_s=8.0, faults=faults, workloads="strong"))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "faults"), ALL_KINDS)
def test_a_run_with_all_kinds_of_faults_breaks_no_promise(seed, faults):
    assert faults_of(StandardRun(seed, duration_s=12.0, faults=faults))


def test_every_kind_of_fault_is_tried():
    tried = {kind for _, faults in FEW_KINDS for kind in faults.split(",")}
    assert tried == set(FAULT_KINDS) - WITH_OWN_TESTS


@pytest.mark.long
def test_a_large_cluster_survives_a_lost_zone_and_a_rolling_restart():
    faults = "crash,zone-loss,rolling"
    report = run_standard(
        StandardRun(1, 2.0, nodes=15, faults=faults, clients=3, operations_per_s=8.0)
    )
    assert report.violations == ()
    phases = {text.partition(":")[0] for _, text in report.timeline}
    assert phases >= {f"after {name}" for name in DRILLS}


@pytest.mark.long
def test_machines_with_many_nodes_break_no_promise():
    report = run_standard(StandardRun(13, duration_s=12.0, topology="machines"))
    assert report.violations == ()
    assert report.acknowledged > OPERATIONS_MIN
    assert report.machine_faults >= 3


@pytest.mark.long
def test_a_node_that_expects_a_token_in_vain_becomes_ready():
    report = run_standard(StandardRun(260070, duration_s=12.0, topology="machines"))
    assert report.violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [20, 22])
def test_all_keys_stay_available_if_one_machine_fails(seed):
    assert faults_of(StandardRun(seed, duration_s=1.0, faults="machine-loss"))


@pytest.mark.long
def test_overloaded_nodes_shed_load_and_keep_answering():
    report = run_standard(StandardRun(1, duration_s=1.0, faults="overload"))
    assert report.violations == ()
    assert report.timeline[-1][1].endswith("were shed")
    assert not report.timeline[-1][1].endswith(" 0 were shed")


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["regions", pytest.param("replicas", marks=pytest.mark.long)])
def test_a_run_with_a_changing_topology_breaks_no_promise(topology):
    report = run_standard(StandardRun(2, duration_s=10.0, topology=topology))
    assert report.violations == ()
    assert any(text.startswith("replicas: ") for _, text in report.timeline)

"""In a simulated cluster, the diagnosis names the fault that was injected, and nothing else."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import partial
from itertools import permutations, product

import pytest
import trio
from msgspec.structs import replace

from dyn_cli.cluster.repair import _check
from dynamo_py.config import SIBLINGS_MAX, SecurityConfig
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    Locked,
    LockLost,
    ProtocolError,
    TooManySiblings,
    WrongState,
)
from dynamo_py.runtime.lifetimes import background
from dynamo_py.server.admin.administration import Administration
from dynamo_py.server.diagnosis import stopping
from dynamo_py.server.diagnosis.bundle import inputs_of
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.examination import examine
from dynamo_py.server.diagnosis.findings import Severity
from dynamo_py.server.diagnosis.situation import STARTING_MS
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.scrub import Integrity, StorePart
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.transactions import Commit, CommitPart
from dynamo_py.wire.client.vitals import RECENT_S, RecordBackup
from dynamo_py.wire.keys import routing_key

pytestmark = pytest.mark.slow
simulation = partial(Simulation, security=SecurityConfig(mode="off"))


async def findings(sim):
    return diagnose(await examine(sim.store.low_level.requests, 5))


async def warnings(sim):
    return [(f.code, f.culprit) for f in await findings(sim) if f.severity > Severity.NOTE]


async def load(sim, key=None):
    bucket = sim.store.bucket("load")
    for number in range(10**6):
        with suppress(DynamoError):
            await (bucket.get(key) if key else bucket.put(f"k{number}", b"v"))
        await trio.sleep(0.001 if key else 0.1)


def paths(sim, *pairs):
    return [(sim.host(a).machine, sim.host(b).machine) for a, b in pairs]


def hang_disk(sim):
    sim.host(3).disk_delays_s.append(25)


def block_one_way(sim):
    sim.network.block(paths(sim, (1, 3)))


def fill_disk(sim):
    sim.host(3).disk.fill(reserve_bytes=0)


@pytest.mark.parametrize(
    ("fault", "code", "culprit"),
    [
        (lambda sim: sim.crash(3), "node_down", "node n3"),
        (lambda sim: sim.pause(1), "node_down", "node n1"),
        (lambda sim: (sim.pause(1), sim.pause(2)), "node_down", "nodes n1 and n2"),
        (lambda sim: sim.split([1], [2, 3]), "broken_link", "network of n1"),
        (lambda sim: sim.split([1], [2], [3]), "broken_link", "network between n1, n2 and n3"),
        (block_one_way, "broken_link", "link between n1 and n3"),
        (lambda sim: sim.slow((2, 3)), "slow_link", "link between n2 and n3"),
        (
            lambda sim: sim.network.lose(paths(sim, (1, 3), (2, 3)), 0.25),
            "lossy_link",
            "network of n3",
        ),
        (lambda sim: sim.host(3).disk_delays_s.append(0.4), "slow_disk", "disk of n3"),
        (hang_disk, "hung_disk", "disk of n3"),
        (fill_disk, "disk_full", "disk of n3"),
    ],
)
@pytest.mark.parametrize("is_idle", [True, False])
def test_a_fault_gives_one_finding_that_ends_with_it(fault, code, culprit, is_idle):
    async def main(sim):
        async with background() as nursery:
            await trio.sleep(5)
            if not is_idle:
                nursery.start_soon(load, sim)
            fault(sim)
            await trio.sleep(10)
            assert await warnings(sim) == [(code, culprit)]
        sim.heal()
        for number, host in enumerate(sim.hosts, 1):
            host.disk_delays_s.clear()
            host.disk.empty()
            host.resume()
            if not host.is_running:
                sim.restart(number)
        await trio.sleep(70)
        if past := [each for each in await findings(sim) if each.severity > Severity.NOTE]:
            assert all("most recently 1 min ago" in each.evidence for each in past)
            await trio.sleep(RECENT_S - 60)
            assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_join_and_a_leave_under_load_give_no_warning(seed):
    async def main(sim):
        async with background() as nursery:
            nursery.start_soon(load, sim)
            await trio.sleep(5)
            sim.add()
            for step in range(12):
                if step == 5:
                    await sim.store.admin.leave("n2")
                assert await warnings(sim) == []
        assert [node.name for node in (await sim.store.admin.status()).nodes] == ["n1", "n3", "n4"]

    simulation(seed, nodes=3, partitions=16).run(main)


def test_a_dead_node_hides_the_work_that_it_blocks():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.overwrite_many({f"k{number}": b"v" for number in range(50)})
        sim.crash(3)
        for number in range(20):
            await bucket.delete(f"k{number}")
        await sim.store.admin.leave("n4")
        await trio.sleep(700)
        assert await warnings(sim) == [("node_down", "node n3")]
        first, *_ = await findings(sim)
        assert "the leave of n4" in first.evidence
        assert "the purging of deleted keys" in first.evidence
        found = await examine(sim.store.low_level.requests, 5)
        assert found.vitals_of["n4"].stalled_ms > 600_000
        assert found.vitals_of["n4"].obstacles

    simulation(nodes=4, partitions=8).run(main)


def test_a_distant_region_is_named_only_when_it_is_cut_off():
    async def main(sim):
        assert await warnings(sim) == []
        sim.cut("us")
        await trio.sleep(90)
        assert await warnings(sim) == [("node_down", "region us")]
        sim.heal()
        sim.crash(5)
        await trio.sleep(20)
        assert (await findings(sim))[0][:3] == ("node_down", Severity.CRITICAL, "node n5")

    simulation(regions={"eu": 3, "us": 2}, partitions=8, far_s=0.1).run(main)


def test_a_hot_key_is_named_but_the_inputs_reveal_neither_keys_nor_values():
    async def main(sim):
        await sim.store.bucket("load").put("session-id", b"password")
        async with background() as nursery:
            nursery.start_soon(load, sim, "session-id")
            found = await examine(sim.store.low_level.requests, 5)
        assert diagnose(found)[0].culprit == "key load/session-id"
        inputs = json.dumps(inputs_of(found, b"salt"))
        assert "load/#" in inputs
        assert "session-id" not in inputs
        assert "password" not in inputs

    simulation(nodes=3, partitions=8).run(main)


def test_the_time_of_a_backup_survives_restarts_and_becomes_overdue():
    async def main(sim):
        assert [each.code for each in await findings(sim)] == ["no_backup"]
        sim.crash(3)
        await sim.store.low_level.requests.ask(RecordBackup(), timeout_s=5)
        await trio.sleep(1)
        for number in (1, 2):
            sim.crash(number, lose="all")
        for number in (1, 2, 3):
            sim.restart(number)
        await sim.wait_converged()
        assert await findings(sim) == []
        await trio.sleep(60)
        assert await warnings(sim) == [("backup_overdue", "cluster")]

    simulation(nodes=3, partitions=8, backup_age_s_max=60).run(main)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (hang_disk, "n3 has been waiting for its disk"),
        (fill_disk, "n3 has a full disk"),
        (block_one_way, "n1 cannot reach n3"),
    ],
)
def test_an_idle_cluster_cannot_spare_a_node_beside_an_unfit_one(fault, reason):
    async def main(sim):
        await trio.sleep(5)
        fault(sim)
        assert reason in "".join((await _check(sim.store, "n2", 1)).reasons)
        with pytest.raises(WrongState, match=reason):
            await sim.store.admin.drain("n2")
        assert not sim.nodes[2].is_drained

    simulation(nodes=3, partitions=8).run(main)


def test_a_node_whose_disk_hangs_is_not_ready_and_may_itself_be_drained():
    async def main(sim):
        hang_disk(sim)
        await sim.store.bucket("b").put("k", b"v")
        await trio.sleep(6)
        assert sim.nodes[3].why_not_serving().startswith("the disk hangs")
        assert sim.nodes[3].metrics()["commit_wait_seconds"] > 5
        assert (await sim.store.admin.status()).warnings[0].startswith("n3: the disk hangs")
        await sim.store.admin.drain("n3")
        assert sim.nodes[3].is_drained

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("commit_s", [1.8, 4])
def test_the_first_probe_finds_a_disk_that_is_too_slow_to_complete_it(commit_s):
    async def main(sim):
        await trio.sleep(5)
        sim.host(3).disk_delays_s.append(commit_s)
        if commit_s < stopping.PROBE_S:
            with pytest.raises(WrongState, match="n3 has a disk that takes"):
                await sim.store.admin.drain("n1")
        assert await warnings(sim) == [("slow_disk", "disk of n3")]
        sim.host(3).disk_delays_s.clear()
        await trio.sleep(5)
        assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


def test_the_finding_about_a_lost_node_ends_with_its_replacement():
    async def main(sim):
        sim.crash(3)
        await trio.sleep(10)
        assert (await findings(sim))[0].remedy.endswith('"Unreachable nodes" in the manual')
        sim.add(is_staged=True)
        await trio.sleep(10)
        await sim.store.admin.replace("n3", "n4")
        await trio.sleep(10)
        assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("nodes", [3, 13])
def test_a_wiped_node_beside_a_dead_one_is_critical_until_the_dead_one_is_given_up(nodes):
    async def main(sim):
        view, strong = sim.nodes[1].view, sim.store.bucket("strong/s")
        names = (f"k{number}" for number in range(1000))
        keys = {view.partition_of(routing_key("strong/s", name)): name for name in names}

        async def failing():
            found = await strong.get_many(list(keys.values()))
            return sum(isinstance(each, Exception) for each in found.values())

        wiped, dead = (int(view.name_of(node)[1:]) for node in view.route(0).primaries[:2])
        sim.crash(wiped)
        sim.crash(dead)
        sim.host(wiped).disk.wipe()
        await trio.sleep(15)
        sim.restart(wiped)
        await trio.sleep(30)
        finding, empty = (each for each in await findings(sim) if each.severity > Severity.NOTE)
        assert (empty.code, empty.culprit) == ("rolled_back", f"disk of n{wiped}")
        assert (finding.code, finding.severity) == ("node_down", Severity.CRITICAL)
        assert f"; {await failing()} of 32 partitions have no majority" in finding.evidence
        assert f"n{wiped} is not in sync" in finding.evidence
        (job,) = (job for node in (await sim.store.admin.status()).nodes for job in node.jobs)
        assert (job.kind, job.waits_for, job.eta_s) == ("refill", (f"n{dead}",), None)
        if nodes == 3:
            sim.add(is_staged=True)
            await trio.sleep(10)
            await sim.store.admin.replace(f"n{dead}", "n4", force=True)
        else:
            await sim.store.admin.remove(f"n{dead}", force=True)
        await trio.sleep(20)
        # The gets that have failed before the remedy are still recent.
        assert {code for code, _ in await warnings(sim)} <= {"requests_failing", "rolled_back"}
        assert not await failing()

    simulation(nodes=nodes, partitions=32, is_formed=True).run(main)


def test_a_removal_that_waits_for_a_dead_member_names_it_immediately_and_later():
    async def main(sim):
        view = sim.nodes[1].view
        numbers = {node.view.me: k for k, node in sim.nodes.items()}
        near = {
            node: set().union(*map(view.holders, view.placement.partitions_of(node)))
            for node in numbers
        }
        removed, dead = next(
            (numbers[a], numbers[b]) for a in numbers for b in numbers if a not in near[b]
        )
        sim.crash(removed)
        sim.crash(dead)
        await trio.sleep(15)
        changed = await sim.store.admin.remove(f"n{removed}")
        assert changed.done[-1].endswith(f"confirmed the removal: bring back n{dead}")
        await trio.sleep(10)
        found = {each.code: each for each in await findings(sim)}
        assert "configuration" not in found
        assert f"partitions of n{removed} until" in found["unsettled_removal"].evidence
        assert f"whether n{dead} runs" in found["unsettled_removal"].remedy
        assert "warning" not in str((await sim.store.admin.remove(f"n{dead}")).done)
        await trio.sleep(10)
        assert [each for each in await warnings(sim) if each[0] != "too_few_partitions"] == []

    simulation(nodes=20, partitions=32, is_formed=True).run(main)


def test_jobs_that_wait_for_a_dead_node_name_it_and_have_no_estimate():
    async def main(sim):
        await sim.store.bucket("b").overwrite_many({f"k{number}": b"v" for number in range(99)})
        sim.crash(3)
        await trio.sleep(10)
        await sim.store.admin.leave("n4")
        await trio.sleep(20)
        jobs = [job for node in (await sim.store.admin.status()).nodes for job in node.jobs]
        assert {(j.waits_for, j.eta_s) for j in jobs if j.kind == "transfer"} == {(("n3",), None)}

    simulation(nodes=5, partitions=16).run(main)


def test_a_node_that_hangs_is_named_although_the_others_know_no_vitals(monkeypatch):
    async def reject(self, view, asked):
        raise ProtocolError("unknown message")

    async def main(sim):
        sim.pause(3)
        await trio.sleep(1)
        async with sim.client("doctor") as store:
            found = await examine(store.low_level.requests, 5)
        assert diagnose(found)[0][:3] == ("node_down", Severity.WARNING, "node n3")

    monkeypatch.setattr(Administration, "_vitals", reject)
    simulation(nodes=3, partitions=8).run(main)


def test_a_disk_that_is_slow_only_for_a_moment_is_no_finding():
    async def main(sim):
        async def stall():
            sim.host(3).disk_delays_s.append(0.2)
            await trio.sleep(1)
            sim.host(3).disk_delays_s.clear()

        async with background() as nursery:
            nursery.start_soon(stall)
            assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(("is_in_gossip", "join_s"), [(False, 0), (False, 2.5), (True, 2.5)])
def test_a_node_that_joins_around_the_examination_may_be_slow_to_start(is_in_gossip, join_s):
    async def main(sim):
        def is_known(node):
            view = node.view
            return len(view.up if is_in_gossip else view.nodes) == 4

        async def join():
            await trio.sleep(join_s)
            number = sim.add()
            while not any(is_known(sim.nodes[each]) for each in (1, 2, 3)):  # noqa: ASYNC110
                await trio.sleep(0.0005)
            sim.pause(number)

        async with background() as nursery:
            await trio.sleep(5)
            nursery.start_soon(join)
            await trio.sleep(1)
            found = [(f.code, f.severity) for f in await findings(sim) if "n4" in f.culprit]
        assert found == [("not_examined", Severity.NOTE)]
        await trio.sleep(STARTING_MS / 1000)
        assert ("node_down", "node n4") in await warnings(sim)

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("is_graceful", [False, True])
def test_a_member_that_has_just_stopped_is_not_taken_for_a_new_one(is_graceful):
    async def main(sim):
        await trio.sleep(5)
        if is_graceful:
            sim.host(3).restart_gracefully()
            await trio.sleep(0.7)  # The node has shut down, and has not started again.
        sim.crash(3)
        await trio.sleep(1)
        assert ("node_down", "node n3") in await warnings(sim)

    simulation(nodes=3, partitions=8).run(main)


def test_nodes_that_freeze_during_the_examination_leave_it_incomplete():
    async def main(sim):
        async def freeze():
            await trio.sleep(1)
            for number in (1, 2, 3):
                sim.pause(number)

        async with background() as nursery:
            nursery.start_soon(freeze)
            assert (await findings(sim))[0].code == "not_examined"

    simulation(nodes=3, partitions=8).run(main)


def test_damage_that_is_found_after_the_probes_is_reported():
    async def main(sim):
        async def find_damage():
            await trio.sleep(1)
            part = StorePart(Space.RECORDS, 0)
            sim.nodes[1].background.scrubber.damage.set(part, Integrity.BAD_ROWS, run=0)

        async with background() as nursery:
            nursery.start_soon(find_damage)
            assert await warnings(sim) == [("damage", "disk of n1")]

    simulation(nodes=1, partitions=8).run(main)


def test_fewer_partitions_than_replicas_are_not_blamed_on_the_number_of_nodes():
    async def main(sim):
        await sim.wait_converged()
        codes = {each.code for each in await findings(sim)}
        assert "too_few_partitions" in codes
        assert "too_few_nodes" not in codes

    simulation(nodes=3, partitions=2).run(main)


def test_a_node_that_freezes_half_of_the_time_is_named_between_its_pauses():
    async def main(sim):
        for _ in range(3):
            sim.pause(3)
            await trio.sleep(3)
            sim.resume(3)
            await trio.sleep(3)
        assert await warnings(sim) == [("node_pauses", "node n3")]

    simulation(nodes=3, partitions=8).run(main)


def test_a_disk_that_stalls_now_and_then_is_named_instead_of_its_victims():
    async def main(sim):
        await sim.store.admin.set_bucket("ledger", dw="all")
        for number in range(4):
            sim.host(2).disk_delays_s.append(1.5)
            await sim.store.bucket("ledger").overwrite(f"k{number}", b"v", timeout=30)
            sim.host(2).disk_delays_s.clear()
            await trio.sleep(6)
        assert await warnings(sim) == [("slow_disk", "disk of n2")]

    simulation(nodes=3, partitions=8).run(main)


def test_a_node_that_keeps_crashing_is_named_while_it_runs():
    async def main(sim):
        for _ in range(2):
            sim.crash(3)
            await trio.sleep(15)
            sim.restart(3)
            await trio.sleep(10)
        assert await warnings(sim) == [("node_flapping", "node n3")]

    simulation(nodes=3, partitions=8).run(main)


def test_connections_that_were_refused_for_lack_of_descriptors_are_remembered():
    async def main(sim):
        connections, refusals = sim.nodes[2].connections, [{"out of file descriptors": 30}]
        connections.environment = replace(
            connections.environment, take_refusals=lambda: refusals.pop() if refusals else {}
        )
        await trio.sleep(60)
        first, *_ = await findings(sim)
        assert (first.code, first.culprit) == ("connections_refused", "node n2")
        assert first.evidence.startswith("30 connections")
        assert first.evidence.endswith("out of file descriptors")
        assert "client_connections_max" not in first.remedy

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("pause_s", [0.3, 30])
def test_a_clock_that_is_being_corrected_makes_no_request_slow(pause_s):
    async def main(sim):
        sim.host(1).clock.drift(1.08)  # About the fastest slew of chrony's defaults.
        for _ in range(round(90 / pause_s)):
            await trio.sleep(pause_s)
            await sim.store.bucket("b").overwrite("k", b"v")
        assert await warnings(sim) == []

    simulation(nodes=1, replicas=1, partitions=4).run(main)


@pytest.mark.parametrize(
    ("layout", "cut_s", "healed_s"),
    [({"nodes": 5}, 8, 3), ({"regions": {"eu": 3, "us": 2}, "far_s": 0.15}, 15, 6)],
)
def test_a_node_that_is_cut_off_twice_is_named_instead_of_the_network(layout, cut_s, healed_s):
    async def main(sim):
        await trio.sleep(6)
        for _ in range(2):
            sim.split([1], [2, 3, 4, 5])
            await trio.sleep(cut_s)
            sim.heal()
            await trio.sleep(healed_s)
        assert await warnings(sim) == [("node_flapping", "node n1")]

    simulation(**layout, partitions=8).run(main)


@pytest.mark.parametrize(("restarts", "expected"), [(1, []), (2, [("node_flapping", "node n3")])])
def test_the_claims_of_a_node_that_was_cut_off_add_no_outage_to_a_restart(restarts, expected):
    async def main(sim):
        await trio.sleep(10)
        sim.split([1], [2, 3, 4, 5])
        await trio.sleep(15)
        sim.heal()
        await trio.sleep(20)
        for _ in range(restarts):
            sim.host(3).restart_gracefully()
            await trio.sleep(15)
        assert await warnings(sim) == expected

    simulation(nodes=5, partitions=8).run(main)


def test_the_network_is_named_if_it_separates_all_nodes_twice():
    async def main(sim):
        await trio.sleep(6)
        for _ in range(2):
            sim.split([1], [2], [3])
            await trio.sleep(10)
            sim.heal()
            await trio.sleep(6)
        assert await warnings(sim) == [("node_flapping", "network between the nodes")]

    simulation(nodes=3, partitions=8).run(main)


def test_programs_whose_nodes_were_all_silent_report_their_timeouts_when_they_close():
    async def main(sim):
        for number in range(3):
            async with sim.client("app") as store:
                await trio.sleep(0.5)
                sim.network.slow({(host.machine, "app"): 8 for host in sim.hosts})
                with pytest.raises(DynamoError):
                    await store.bucket("b").put(f"k{number}", b"v", timeout=5)
            await trio.sleep(2)
            sim.heal()
        assert [code for code, _ in await warnings(sim)] == ["requests_failing"]

    simulation(nodes=3, partitions=8).run(main)


def test_a_client_reports_its_delays_even_if_every_node_answers_late():
    async def main(sim):
        async with sim.client("app") as store:
            await store.bucket("b").get("k")
            sim.network.slow({(host.machine, "app"): 0.5 for host in sim.hosts})
            for number in range(50):
                await store.bucket("b").get(f"k{number}")
            assert [code for code, _ in await warnings(sim)] == ["requests_slow"]

    simulation(nodes=3, partitions=8).run(main)


def test_short_jobs_report_the_delays_of_puts_whose_condition_fails():
    async def main(sim):
        await sim.store.bucket("b").put("taken", b"v")
        sim.network.slow({(sim.host(1).machine, "app"): 0.3})
        for _ in range(3):
            async with sim.client("app") as store:
                for _ in range(6):
                    with pytest.raises(DynamoError, match="exists already"):
                        await store.bucket("b").put("taken", b"v", if_absent=True)
            await trio.sleep(6)
        assert [code for code, _ in await warnings(sim)] == ["requests_slow"]

    simulation(nodes=1, partitions=8).run(main)


def test_a_node_that_accepts_no_further_client_is_named():
    async def main(sim):
        await sim.store.admin.set_config("n3", {"server.client_connections_max": 1})
        assert await warnings(sim) == []  # This client has its connection.
        async with sim.client("doctor") as store:
            first, *_ = diagnose(await examine(store.low_level.requests, 5))
        assert first[:3] == ("unusable_address", Severity.WARNING, "node n3")

    simulation(nodes=3, partitions=8).run(main)


def test_a_transaction_that_starves_beside_a_fast_writer_names_the_key():
    async def main(sim):
        bucket = sim.store.bucket("strong/s")

        async def slow_increment(transaction):
            await transaction.read(bucket, "k")
            await trio.sleep(0.3)
            transaction.write(bucket, "k", b"slow")

        async def write():
            async with sim.client("writer") as store:
                while True:
                    await store.bucket("strong/s").overwrite("k", b"fast")
                    await trio.sleep(0.2)

        async with background() as nursery:
            nursery.start_soon(write)
            for _ in range(2):
                with pytest.raises(DynamoError):
                    await sim.store.transaction(slow_increment, timeout=5)
        assert await warnings(sim) == [("contended_key", "key strong/s/k")]

    simulation(nodes=3, partitions=8).run(main)


def test_a_writer_at_the_sibling_limit_is_counted_but_normal_outcomes_are_not():
    async def main(sim):
        bucket, strong = sim.store.bucket("b"), sim.store.bucket("strong/s")
        await strong.put("k", b"v")
        for _ in range(5):
            await bucket.get("missing")
            with pytest.raises(WrongState):
                await strong.put("k", b"v", if_absent=True)
            await trio.sleep(1)
        for _ in range(SIBLINGS_MAX):
            await bucket.put("k", b"v")
        with pytest.raises(TooManySiblings):
            await bucket.put("k", b"v")
        found = await examine(sim.store.low_level.requests, 5)
        (problem,) = (each for node in found.vitals for each in node.clients.problems)
        assert (problem.kind, problem.bucket, sum(problem.counts)) == ("TooManySiblings", "b", 1)

    simulation(nodes=3, partitions=8).run(main)


def test_a_slow_path_from_the_clients_to_one_node_names_the_node():
    async def main(sim):
        machine = sim.host(2).machine
        sim.network.slow({("doctor", machine): 0.3, (machine, "doctor"): 0.3})
        async with sim.client("doctor") as store:
            first, *_ = diagnose(await examine(store.low_level.requests, 5))
        assert first[:3] == ("unusable_address", Severity.WARNING, "node n2")
        assert "round trip" in first.evidence

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("renews", [False, True])
@pytest.mark.parametrize("work_s", [0.5, 2])
def test_losing_a_lock_is_a_problem_but_a_short_wait_is_not(work_s, renews):
    async def main(sim):
        async def work():
            for _ in range(3):
                with suppress(LockLost):
                    async with sim.store.lock("billing", ttl=1, wait=30) as lease:
                        await trio.sleep(work_s)
                        if renews:
                            await lease.renew()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            nursery.start_soon(work)
        assert await warnings(sim) == [("requests_rejected", "lock billing")] * (work_s > 1)

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("layout", [{"nodes": 3}, {"regions": {"eu": 1, "us": 1}, "replicas": 1}])
def test_a_long_queue_for_a_lock_is_named_after_it_has_ended(layout):
    async def work(store):
        async with store.lock("job", wait=30):
            await trio.sleep(2)

    async def main(sim):
        far = {"region": "us"} if "regions" in layout else {}
        async with sim.client("app", **far) as store, trio.open_nursery() as nursery:
            for _ in range(7):
                nursery.start_soon(work, store)
        assert await warnings(sim) == [("contended_key", "lock job")]
        evidence = (await findings(sim))[0].evidence
        assert "according to their clients" in evidence
        assert float(re.search(r"between 5 s and (\S+) s", evidence)[1]) >= 11.5

    simulation(**layout, partitions=8).run(main)


def test_an_outage_does_not_turn_a_short_queue_into_a_long_one():
    async def work(store):
        async with store.lock("job", ttl=30, wait=60):
            await trio.sleep(0.3)

    async def main(sim):
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(work, sim.store)
            await trio.sleep(0.5)
            sim.split([1], [2], [3])
            await trio.sleep(6)
            sim.heal()
        assert "contended_key" not in dict(await warnings(sim))

    simulation(nodes=3, partitions=8).run(main)


def test_neither_an_outage_nor_a_few_standbys_are_a_queue_for_a_lock():
    async def work(store, name):
        async with store.lock(name, ttl=30, wait=30):
            await trio.sleep(6)

    async def main(sim):
        sim.split([1], [2], [3])
        async with trio.open_nursery() as nursery:
            for name in "aaabbbccc":
                nursery.start_soon(work, sim.store, name)
            await trio.sleep(8)
            sim.heal()
        assert "contended_key" not in dict(await warnings(sim))

    simulation(nodes=3, partitions=8).run(main)


def test_finds_that_keep_reading_without_a_match_and_a_missing_index_name_the_bucket(monkeypatch):
    async def main(sim):
        bucket = sim.store.bucket("orders", codec="json")
        await bucket.ensure_index("state")
        await bucket.overwrite_many({f"k{n}": {"state": "paid", "kind": 1} for n in range(40)})
        for kind, expected in ((1, []), (2, [("unselective_finds", "bucket orders")])):
            for _ in range(8):
                found = [n async for n in bucket.find("state", "paid", where={"kind": kind})]
                assert len(found) == 40 * (kind == 1)
                await trio.sleep(2)
            assert await warnings(sim) == expected
        for _ in range(3):
            with pytest.raises(InvalidRequest):
                await anext(aiter(bucket.find("city", "secret")))
        rejected = next(each for each in await findings(sim) if each.code == "requests_rejected")
        assert rejected.evidence.endswith("in bucket orders; orders has no index of city")

    # Shorten the pages, so that a small bucket is enough.
    monkeypatch.setattr("dynamo_py.requests.coordinator.multi_key.find.EMPTY_PAGES_MAX", 0)
    monkeypatch.setattr("dynamo_py.requests.coordinator.multi_key.find.LIMIT_MAX", 4)
    simulation(nodes=3, partitions=8).run(main)


def test_repeated_transactions_for_a_taken_name_are_no_contention():
    async def main(sim):
        await sim.store.bucket("strong/names").put("ann", b"v")
        part = CommitPart(routing_key("strong/names", "ann"), b"", writes=True, value=b"w")
        requests = sim.store.low_level.requests
        for _ in range(8):
            with pytest.raises(ConditionFailed):
                await requests.writes.commit(requests.ask, Commit([part], b"", 0, 0), 5)
            await trio.sleep(1)
        assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


def test_a_holder_whose_own_writes_race_has_lost_no_lock():
    async def renew(lease):
        with suppress(WrongState):  # The release may come first.
            await lease.renew()

    async def main(sim):
        for _ in range(6):
            async with sim.store.lock("billing", ttl=10) as lease:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(lease.renew)
                    nursery.start_soon(lease.renew)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(renew, lease)
                    await trio.sleep(0.0001)
                    await lease.release()
        assert await warnings(sim) == []

    simulation(nodes=3, partitions=8).run(main)


def test_a_set_at_its_size_limit_is_named_with_the_limit(monkeypatch):
    async def main(sim):
        for _ in range(3):
            with pytest.raises(InvalidRequest):
                await sim.store.bucket("followers").set_of("star").add("secret" * 20)
        first, *_ = await findings(sim)
        assert first.culprit == "key followers/star"
        assert first.evidence.endswith("; a set has at most 100 bytes")

    monkeypatch.setattr("dynamo_py.storage.replica.data_types.STATE_BYTES_MAX", 100)
    simulation(nodes=3, partitions=8).run(main)


async def read_with_another_codec(store):
    await store.bucket("b").overwrite("k", b"\xff")
    await store.bucket("b", codec="json").get("k")


async def scan_with_another_codec(store):
    await store.bucket("b").overwrite("k", b"\xff")
    await anext(store.bucket("b", codec="json").scan(values=True))


async def run_a_slow_transaction(store):
    async def work(tx):
        await tx.read(bucket, "k")
        await trio.sleep(1)
        tx.write(bucket, "k", b"v")

    bucket = store.bucket("strong/b")
    await store.transaction(work, timeout=0.5)


async def wait_for_a_lock(store):
    async with store.lock("job"):
        with suppress(Locked):
            async with store.lock("job", wait=0.5):
                pass
        async with store.lock("job", wait=2):
            pass


@pytest.mark.parametrize(
    ("call", "code", "culprit"),
    [
        (read_with_another_codec, "requests_rejected", "bucket b"),
        (scan_with_another_codec, "requests_rejected", "bucket b"),
        (lambda store: store.bucket("b").put("k", "text"), "requests_rejected", "bucket b"),
        (
            lambda store: store.bucket("b").put("k", b"v", timeout=0),
            "requests_failing",
            "client at app",
        ),
        (run_a_slow_transaction, "requests_failing", "client at app"),
        (wait_for_a_lock, "requests_rejected", "lock job"),
    ],
)
def test_errors_that_only_a_client_raises_are_a_warning(call, code, culprit):
    async def main(sim):
        async with sim.client("app") as store:
            for _ in range(4):
                with pytest.raises(DynamoError):
                    await call(store)
            await trio.sleep(0.1)
        await trio.sleep(0.1)
        (found,) = [each for each in await findings(sim) if each.severity > Severity.NOTE]
        assert (found.code, found.culprit) == (code, culprit)
        assert found.evidence.startswith("4 requests")

    simulation(nodes=3, partitions=8).run(main)


def test_a_path_that_is_slow_for_only_one_client_names_the_node():
    async def main(sim):
        async with sim.client("app") as store:
            sim.network.slow({(sim.host(2).machine, "app"): 0.3})
            for number in range(200):
                await store.bucket("strong/b").overwrite(f"k{number}", b"v")
        assert await warnings(sim) == [("requests_slow", "node n2")]

    simulation(nodes=3, partitions=8).run(main)


async def use(store, bucket, seconds):
    """Write and read ever new keys for this long."""
    with trio.move_on_after(seconds):
        for number in range(10**6):
            await store.bucket(bucket).overwrite(f"k{number}", b"v")
            await store.bucket(bucket).get(f"k{number}", r="all" if bucket == "b" else None)
            await trio.sleep(0.1)


@pytest.mark.parametrize(
    ("sources", "targets", "expected"),
    [
        ([1, 2, 3], ["app"], ("lossy_client_link", "network of client at app")),
        ([2], ["app"], ("lossy_client_link", "network between n2 and client at app")),
        ([2], ["app", 1, 3], ("lossy_link", "network of n2")),
    ],
)
def test_lost_replies_name_the_network_that_loses_them(sources, targets, expected):
    async def main(sim):
        def machine(name):
            return name if name == "app" else sim.host(name).machine

        async with sim.client("app") as store:
            sim.network.lose([(machine(a), machine(b)) for a in sources for b in targets], 0.1)
            await use(store, "b", 60)
            assert await warnings(sim) == [expected]

    simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize("far_s", [0.02, 0.15])
def test_a_link_between_regions_is_named_if_it_is_slower_than_usual_and_clients_wait(far_s):
    async def main(sim):
        async with sim.client("app", region="us") as store:
            await use(store, "strong/b", 30)
            assert await warnings(sim) == []
            sim.network.slow(dict.fromkeys(paths(sim, *product((1, 2, 3), (4, 5))), 0.3))
            await trio.sleep(30)
            assert await warnings(sim) == []
            await use(store, "strong/b", 30)
            ((code, culprit),) = await warnings(sim)
            assert code == "requests_slow"
            assert culprit.startswith("link between regions eu and us")

    simulation(regions={"eu": 3, "us": 2}, partitions=8, far_s=far_s).run(main)


def test_delayed_local_reads_are_a_symptom_even_if_another_region_is_far():
    async def main(sim):
        async with sim.client("app", region="eu") as store:
            end = sim.network.slow(dict.fromkeys(paths(sim, *permutations((1, 2, 3), 2)), 0.15))
            await use(store, "b", 40)
            end()
            await trio.sleep(30)
            assert [code for code, _ in await warnings(sim)] == ["requests_slow"]

    simulation(regions={"eu": 3, "us": 2}, partitions=8, far_s=0.15).run(main)


def test_a_client_that_is_far_from_its_nodes_is_a_symptom_with_several_regions_too():
    async def main(sim):
        async with sim.client("app", region="eu") as store:
            sim.network.slow({(host.machine, "app"): 0.3 for host in sim.hosts})
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(use, store, "b", 30)
        first, *_ = await findings(sim)
        assert (first.code, first.severity) == ("requests_slow", Severity.WARNING)
        assert "from client at app" in first.evidence

    simulation(regions={"eu": 3, "us": 2}, partitions=8, far_s=0.15).run(main)


def test_nodes_that_were_down_together_are_named_after_their_restart():
    async def main(sim):
        await trio.sleep(60)
        async with background() as nursery:
            nursery.start_soon(use_despite_errors, sim.store)
            sim.crash(1)
            sim.crash(2)
            await trio.sleep(6)
            sim.restart(1)
            sim.restart(2)
            await trio.sleep(15)
        ((code, culprit),) = await warnings(sim)
        assert code == "requests_failing"
        assert set(re.findall(r"node (n\d)", culprit)) >= {"n1", "n2"}

    async def use_despite_errors(store):
        while True:
            with suppress(DynamoError):
                await use(store, "strong/b", 10)

    simulation(nodes=3, partitions=8).run(main)


def test_a_node_that_starts_on_an_empty_volume_is_reported():
    async def main(sim):
        await sim.store.bucket("b").overwrite_many({f"k{number}": b"v" for number in range(50)})
        await trio.sleep(30)
        sim.crash(3)
        sim.host(3).disk.wipe()
        await trio.sleep(15)
        sim.restart(3)
        await trio.sleep(30)
        assert await warnings(sim) == [("rolled_back", "disk of n3")]

    simulation(nodes=3, partitions=8).run(main)

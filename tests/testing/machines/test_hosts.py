"""A host and its process: starts, crashes at any moment, copies of its disk, retirement."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.errors import DiskFull, DynamoError, NodeRemoved
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.testing.machines.hosts import COPIES_MAX
from dynamo_py.testing.machines.network import Control, Pipe, SimulatedConnection
from dynamo_py.testing.machines.trace_hash import TraceHash


def simulate(main, *, nodes=3, seed=1):
    return Simulation(seed=seed, nodes=nodes).run(main)


class Recorder:
    """Records the events of a trace, who sends bytes, and what processes try after their end."""

    def __init__(self, monkeypatch):
        self.noted = []
        self.sent = []
        self.calls_after_end = 0
        note, put = TraceHash.note, Pipe.put
        close_engine, close_connection = SimulatedEngine.close, SimulatedConnection.aclose

        def note_too(trace, kind, *facts):
            self.noted.append((kind, *facts))
            note(trace, kind, *facts)

        def put_too(pipe, what, leaves_in_s=0.0):
            if what is not Control.RESET:  # The kernel sends resets.
                self.sent.append(pipe.route.source.name)
            put(pipe, what, leaves_in_s)

        def close_engine_too(engine):
            self.calls_after_end += engine._files.has_ended
            close_engine(engine)

        async def close_connection_too(connection):
            self.calls_after_end += not connection._boot.is_alive
            await close_connection(connection)

        monkeypatch.setattr(TraceHash, "note", note_too)
        monkeypatch.setattr(Pipe, "put", put_too)
        monkeypatch.setattr(SimulatedEngine, "close", close_engine_too)
        monkeypatch.setattr(SimulatedConnection, "aclose", close_connection_too)

    def clear(self):
        self.noted.clear()
        self.sent.clear()

    def done_by(self, host):
        """What this host has done to its disk and the network since the last `clear`."""
        disk = [note for note in self.noted if note[:2] == ("disk", host)]
        made = [n for n in self.noted if n[0] == "connected" and n[1].startswith(f"{host}:")]
        return disk + made + [sender for sender in self.sent if sender == host]


@pytest.fixture
def recorder(monkeypatch):
    return Recorder(monkeypatch)


async def put_for_ever(sim, number):
    bucket = sim.store.bucket("b")
    k = 0
    while True:
        k += 1
        with suppress(DynamoError):
            await bucket.put(f"k{k % 7}", b"%d/%d" % (number, k), timeout=1.0)
        await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("is_silent", [False, True])
def test_a_crashed_node_reaches_neither_disk_nor_network(recorder, is_silent):
    """The node crashes again and again, while it has requests and commits in flight."""

    async def main(sim):
        host = sim.host(2)
        host.disk_delays_s.append(0.01)
        generator = sim.streams.named("moments")
        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(put_for_ever, sim, number)
            for _ in range(4):
                await trio.sleep(0.1 + generator.random() * 0.1)
                assert host.node is not None
                host.crash(lose="some", silently=is_silent)
                recorder.clear()
                await trio.sleep(0.6)
                assert recorder.done_by("n2") == []
                assert recorder.done_by("n1") != []
                host.start()
                await sim.wait_converged()
                sim.network._check()
            nursery.cancel_scope.cancel()
        assert recorder.done_by("n2") != []

    simulate(main)
    assert recorder.calls_after_end > 10, "nothing was tried after the crashes"


@pytest.mark.slow
@pytest.mark.parametrize("lose", ["all", "some"])
def test_a_crash_during_a_commit_keeps_all_of_it_or_nothing(lose):
    """A put whose client got no answer is there afterwards or is not, depending on the moment."""

    async def main(sim):
        host = sim.host(1)
        bucket = sim.store.bucket("b")
        host.disk_delays_s.append(0.1)
        outcomes = set()
        for k in range(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(put_quietly, bucket, f"k{k}")
                await trio.sleep(0.005 * k)
                host.crash(lose=lose)
                host.start()
                nursery.cancel_scope.cancel()
            await sim.wait_converged()
            found = (await bucket.get(f"k{k}")).values
            assert found in ([], [b"v"], (), (b"v",))
            outcomes.add(len(found))
        return outcomes

    async def put_quietly(bucket, key):
        with suppress(DynamoError):
            await bucket.put(key, b"v", timeout=1.0)

    assert simulate(main, nodes=1) == {0, 1}


@pytest.mark.slow
def test_a_process_can_crash_within_its_first_steps(recorder):
    async def main(sim):
        host = sim.host(2)
        for count in range(24):
            host.crash()
            await trio.sleep(1)
            host.start()
            for _ in range(count % 6):
                await trio.lowlevel.checkpoint()
            host.crash()
            recorder.clear()
            await trio.sleep(2)
            assert host.node is None
            assert [note for note in recorder.noted if note[:2] == ("boot", "n2")] == []
            assert recorder.done_by("n2") == []

    simulate(main, nodes=2)


def test_a_host_that_crashes_and_starts_at_once_has_one_new_process():
    async def main(sim):
        host = sim.host(2)
        for _ in range(5):
            host.crash()
            host.start()
            host.start()
        await sim.wait_converged()
        return host.boots

    assert simulate(main) == 2


def test_crashing_a_crashed_host_has_no_effect(recorder):
    async def main(sim):
        host = sim.host(2)
        host.crash()
        recorder.clear()
        host.crash(lose="all", silently=True)
        assert recorder.noted == []

    simulate(main)


def test_a_paused_node_can_crash_and_restarts_unpaused():
    async def main(sim):
        host = sim.host(2)
        host.pause()
        await trio.sleep(1)
        host.crash()
        assert not host.is_paused
        host.start()
        await sim.wait_converged()
        assert len(sim.nodes) == 3

    simulate(main)


def test_a_process_that_ends_by_itself_is_restarted_until_it_runs():
    async def main(sim):
        host = sim.host(2)
        host.crash()
        host.disk.full = True
        host.start()
        await trio.sleep(5)
        assert host.node is None
        assert isinstance(host.exit_error, DiskFull)
        assert host.boots > 3
        assert host.is_running
        host.disk.full = False
        await sim.wait_converged()
        assert host.exit_error is None
        assert len(sim.nodes) == 3

    simulate(main)


def test_a_process_can_crash_while_it_exits_with_an_error(monkeypatch):
    async def main(sim):
        host, has_failed, is_crashed = sim.host(2), trio.Event(), trio.Event()

        async def fail(_):
            if not has_failed.is_set():
                has_failed.set()
                raise DiskFull("the node exits")

        async def stop_slowly(*_):
            with trio.CancelScope(shield=True):
                await is_crashed.wait()
            await trio.lowlevel.checkpoint()

        monkeypatch.setattr(SecondCluster, "run", fail)
        monkeypatch.setattr(SecondCluster, "watch_strangers", stop_slowly)
        host.crash()
        host.start()
        await has_failed.wait()
        await trio.sleep(0.01)
        host.crash()
        is_crashed.set()
        host.start()
        await sim.wait_converged()
        assert (host.exit_error, len(sim.nodes)) == (None, 3)

    simulate(main)


def test_a_host_that_crashes_while_it_waits_to_restart_stays_down():
    async def main(sim):
        host = sim.host(2)
        host.crash()
        host.disk.full = True
        host.start()
        await trio.sleep(2.5)
        host.crash()
        boots = host.boots
        host.disk.full = False
        await trio.sleep(10)
        assert (host.boots, host.node) == (boots, None)

    simulate(main)


def test_a_copy_is_outdated_from_the_next_change_of_the_disk():
    async def main(sim):
        bucket = sim.store.bucket("b")
        host = sim.host(2)
        await trio.sleep(5)
        host.copy_disk()
        await trio.sleep(5)
        assert host.copy_outdated_since(sim.now) is None
        before = sim.now
        await bucket.put("k", b"v", w="all")
        assert before < host.copies[0].outdated_s <= sim.now
        after = sim.now
        await trio.sleep(2)
        await bucket.put("k", b"w", w="all")
        assert host.copy_outdated_since(before) is None
        assert host.copy_outdated_since(after) is host.copies[0]

    simulate(main, nodes=2)


def test_a_disk_that_no_node_ran_on_is_never_restored():
    """It may have been another node's."""

    async def main(sim):
        host = sim.host(2)
        host.crash()
        host.copy_disk()
        host.copies[0].outdated_s = 0.0
        assert host.copy_outdated_since(sim.now) is None

    simulate(main, nodes=2)


def test_the_latest_copy_that_was_outdated_is_chosen():
    async def main(sim):
        bucket = sim.store.bucket("b")
        host = sim.host(2)
        overtaken = []
        for k in range(COPIES_MAX + 1):
            host.copy_disk()
            await bucket.put("k", b"%d" % k, w="all")
            overtaken.append(sim.now)
            await trio.sleep(1)
        copies = list(host.copies)
        assert len(copies) == COPIES_MAX
        found = [host.copy_outdated_since(moment_s) for moment_s in overtaken]
        assert found == [None, *copies]

    simulate(main, nodes=2)


def test_a_rollback_drops_later_copies():
    async def main(sim):
        host = sim.host(2)
        for _ in range(3):
            host.copy_disk()
        first, second, _ = host.copies
        host.crash()
        host.roll_back(second)
        assert list(host.copies) == [first, second]
        host.roll_back(first)
        assert list(host.copies) == [first]

    simulate(main, nodes=2)


async def wait_retired(host):
    with trio.fail_after(60):
        while not host.is_retired:  # noqa: ASYNC110 - no event marks it.
            await trio.sleep(0.05)


@pytest.mark.slow
def test_a_host_whose_node_has_left_never_starts_again(recorder):
    async def main(sim):
        await sim.store.admin.leave("n4")
        host = sim.host(4)
        await wait_retired(host)
        assert (host.node, host.exit_error, host.is_running, host.boots) == (None, None, False, 1)
        assert ("retired", "n4") in recorder.noted
        recorder.clear()
        host.crash()
        host.start()
        assert not host.is_running
        await trio.sleep(5)
        assert (host.node, host.boots) == (None, 1)
        assert recorder.done_by("n4") == []

    simulate(main, nodes=4)


@pytest.mark.slow
def test_a_removed_node_is_refused_at_its_next_start_and_retired(recorder):
    async def main(sim):
        host = sim.host(4)
        host.crash()
        await trio.sleep(10)  # Until it has been found down.
        await sim.store.admin.remove("n4")
        assert not host.is_retired
        host.start()
        await wait_retired(host)
        assert isinstance(host.exit_error, NodeRemoved)
        assert ("exit", "n4", host.exit_error.message) in recorder.noted
        await trio.sleep(5)
        assert (host.node, host.boots) == (None, 2)

    simulate(main, nodes=4)


def test_a_host_whose_node_crashes_after_leaving_is_not_retired():
    """Only a process that ends by itself has left for good."""

    async def main(sim):
        host = sim.host(2)
        host.node.removal.left.set()
        host.crash()
        host.start()
        await sim.wait_converged()
        return host.is_retired, host.boots

    assert simulate(main) == (False, 2)


def test_the_connections_of_a_node_that_has_left_are_closed():
    async def main(sim):
        host = sim.host(2)
        assert all(sim.nodes[k].links.is_connected("n2:7701") for k in (1, 3))
        host.node.removal.left.set()
        await wait_retired(host)
        await trio.sleep(0.1)
        return [sim.nodes[k].links.is_connected("n2:7701") for k in (1, 3)]

    assert simulate(main) == [False, False]


@pytest.mark.slow
def test_on_disk_change_is_called_with_the_host():
    async def main(sim):
        changed = []
        sim.on_disk_change.append(lambda host: changed.append(host.name))
        await sim.store.bucket("b").put("k", b"v", w="all")
        assert set(changed) == {"n1", "n2", "n3"}
        await trio.sleep(5)
        changed.clear()
        await sim.store.bucket("b").get("k")
        assert changed == []
        sim.crash(2)
        sim.restart(2)
        await sim.wait_converged()
        assert changed[0] == "n2", "a crash may have left unsynced writes on the disk"

    simulate(main)

"""`Simulation` as its users see it: a cluster with faults, members that change, and one seed."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.runtime.loop.phases import Reader
from dynamo_py.testing import Simulation
from dynamo_py.testing.checkers.cluster import check_ownership
from dynamo_py.testing.final_state import hints_of, ownership_of
from dynamo_py.testing.machines.network import SimulatedConnection


def simulate(main, *, seed=1, nodes=5, **fields):
    return Simulation(seed=seed, nodes=nodes, **fields).run(main)


async def put_many(sim, count=40):
    bucket = sim.store.bucket("b")
    for k in range(count):
        await bucket.put(f"k{k % 10}", b"%d" % k)


@pytest.mark.slow
def test_a_value_that_was_put_is_read_back():
    async def main(sim):
        bucket = sim.store.bucket("b")
        done = await bucket.put("k", b"v")
        assert len(done.acked) >= 2
        return (await bucket.get("k")).one()

    assert simulate(main) == b"v"


def test_run_returns_what_main_returns_and_raises_what_it_raises():
    async def fail(sim):
        raise ZeroDivisionError

    async def answer(sim):
        return 42

    assert simulate(answer, nodes=1) == 42
    with pytest.raises(ZeroDivisionError):
        simulate(fail, nodes=1)


def test_programs_may_use_the_earlier_names_of_its_attributes():
    async def main(sim):
        stored = []
        sim.on_stored.append(stored.append)
        sim.overlaps.slow({("n1", "n2"): 0.1})
        assert sim.overlaps is sim.network
        await put_many(sim, 1)
        assert set(stored) <= set(sim.hosts)
        assert stored

    simulate(main, nodes=2, replicas=2)


@pytest.mark.slow
def test_an_hour_of_virtual_time_passes_at_once():
    async def main(sim):
        began = sim.now
        await trio.sleep(3600)
        return sim.now - began

    assert simulate(main, nodes=1) == 3600


@pytest.mark.slow
def test_the_seed_decides_the_trace():
    async def main(sim):
        await put_many(sim, 10)
        sim.crash(2)
        sim.add()
        await put_many(sim, 10)
        return sim.trace.digest

    first = simulate(main, seed=7, nodes=3)
    assert simulate(main, seed=7, nodes=3) == first != simulate(main, seed=8, nodes=3)


@pytest.mark.slow
def test_both_sides_of_a_split_accept_puts_which_become_siblings_when_it_heals():
    async def main(sim):
        sim.split([1, 2], [3, 4, 5])
        await sim_put_on(sim, "left", [1, 2])
        await sim_put_on(sim, "right", [3, 4, 5])
        sim.heal()
        await sim.wait_converged()
        with trio.fail_after(60):
            # Each side has kept hints for the other.
            while any(hints_of(sim).values()):  # noqa: ASYNC110 - no event marks it.
                await trio.sleep(0.1)
        found = await sim.store.bucket("b").get("k", r="all")
        return sorted(found.values)

    async def sim_put_on(sim, value, nodes):
        async with sim.client(f"beside-{value}") as store:
            others = [sim.host(k).name for k in range(1, 6) if k not in nodes]
            pairs = [(f"beside-{value}", other) for other in others]
            end = sim.network.block([*pairs, *[(b, a) for a, b in pairs]])
            await store.bucket("b").put("k", value.encode(), timeout=20)
            end()

    assert simulate(main) == [b"left", b"right"]


@pytest.mark.slow
def test_acknowledged_puts_survive_a_crash_of_all_nodes():
    async def main(sim):
        await put_many(sim)
        for k in range(1, 6):
            sim.crash(k, lose="all")
        await trio.sleep(3)
        for k in range(1, 6):
            sim.restart(k)
        await sim.wait_converged()
        bucket = sim.store.bucket("b")
        return [len((await bucket.get(f"k{k}")).values) for k in range(10)]

    assert simulate(main) == [4] * 10


@pytest.mark.slow
def test_a_crashed_node_writes_nothing_until_its_restart():
    async def main(sim):
        sim.crash(2)
        changed = []
        sim.on_disk_change.append(lambda host: changed.append(host.name))
        assert sorted(sim.nodes) == [1, 3, 4, 5]
        await put_many(sim)
        await trio.sleep(5)
        assert set(changed) == {"n1", "n3", "n4", "n5"}
        sim.restart(2)
        await sim.wait_converged()
        assert sorted(sim.nodes) == [1, 2, 3, 4, 5]

    simulate(main)


@pytest.mark.slow
def test_puts_succeed_while_a_node_is_paused():
    async def main(sim):
        sim.pause(3)
        await put_many(sim)
        await trio.sleep(10)
        assert not sim.is_converged() or len(sim.nodes[1].view.up) == 4
        sim.resume(3)
        await sim.wait_converged()
        assert len(sim.nodes[1].view.up) == 5

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("link", [2, (1, 2)])
def test_a_slow_link_is_slow_until_it_is_healed(link):
    async def main(sim):
        bucket = sim.store.bucket("b")

        async def slowest_s():
            """The longest of ten puts, which several nodes coordinate."""
            took_s = []
            for k in range(10):
                began = sim.now
                await bucket.put(f"k{k}", b"v", w="all")
                took_s.append(sim.now - began)
            return max(took_s)

        await trio.sleep(1)  # Until the client is connected to every node.
        usual_s = await slowest_s()
        sim.slow(link, delay_s=0.1)
        slow_s = await slowest_s()
        sim.heal()
        await trio.sleep(1)
        return usual_s < 0.1, slow_s >= 0.1, await slowest_s() < 0.1

    assert simulate(main, nodes=3) == (True, True, True)


def test_run_raises_the_exception_of_a_node_that_fails_on_a_bug(monkeypatch):
    async def main(sim):
        for node in sim.nodes.values():
            monkeypatch.setattr(node.replica, "write", lambda *arguments, **named: 1 / 0)
        await sim.store.bucket("b").put("k", b"v", w="all")

    with pytest.raises(ZeroDivisionError):
        simulate(main, nodes=3)


def test_run_raises_the_exception_of_a_bug_in_the_send_path(monkeypatch):
    send_now = SimulatedConnection.send_now

    def fail_between_nodes(connection, data):
        route = connection.pipe.route
        if "user" not in (route.source.name, route.target.name):
            raise ZeroDivisionError
        return send_now(connection, data)

    async def main(sim):
        monkeypatch.setattr(SimulatedConnection, "send_now", fail_between_nodes)
        await put_many(sim)

    with pytest.raises(ZeroDivisionError):
        simulate(main, nodes=3)


def test_run_raises_the_exception_of_a_queued_call_that_belongs_to_no_connection():
    async def main(sim):
        loop = sim.network.machine("n1").boot.loop

        def read():
            loop.phases.discard(reader)
            loop.phases.commit_later(lambda: 1 / 0)

        reader = Reader(read, on_end=lambda error: None)
        loop.report_input(reader)
        await trio.sleep(1)

    with pytest.raises(ZeroDivisionError):
        simulate(main, nodes=1)


@pytest.mark.slow
def test_a_client_that_is_opened_again_does_not_repeat_its_write_ids():
    async def main(sim):
        for value in (b"first", b"second", b"third"):
            async with sim.client("phone") as store:
                await store.bucket("b").put("k", value)
        return (await sim.store.bucket("b").get("k")).values

    assert sorted(simulate(main, nodes=1, replicas=1)) == [b"first", b"second", b"third"]


def test_closed_clients_leave_no_tasks_behind():
    async def tasks_after_clients(sim, names):
        for name in names:
            async with sim.client(name) as store:
                await store.bucket("b").get("k")
        await trio.sleep(1)
        return trio.lowlevel.current_statistics().tasks_living

    async def main(sim):
        before = await tasks_after_clients(sim, ["first"])
        assert await tasks_after_clients(sim, ["a", "b", "c", "a"]) == before

    simulate(main, nodes=1)


def test_an_unknown_node_number_is_refused():
    async def main(sim):
        with pytest.raises(ValueError, match="nodes are 1 to 2"):
            sim.crash(3)

    simulate(main, nodes=2)


def test_invalid_settings_are_refused():
    with pytest.raises(InvalidRequest):
        simulate(put_many, nodes=1, partitions=3)


def test_a_get_fails_and_may_be_retried_while_all_nodes_are_down():
    async def main(sim):
        sim.crash(1)
        with pytest.raises(DynamoError) as caught:
            await sim.store.bucket("b").get("k")
        return caught.value.retryable

    assert simulate(main, nodes=1) is True


# --- members ------------------------------------------------------------------------------------


async def wait_ownership(sim, *names):
    """Waits until these are the members, and each has its tokens and copies."""

    def is_done():
        return (
            sim.is_converged()
            and sorted(node.config.name for node in sim.nodes.values()) == list(names)
            and not check_ownership(ownership_of(sim), names)
        )

    with trio.fail_after(60):
        while not is_done():  # noqa: ASYNC110 - the condition spans all nodes.
            await trio.sleep(0.1)


async def counts(sim):
    """The number of siblings of each key of `put_many`, read from all replicas."""
    bucket = sim.store.bucket("b")
    found = [await bucket.get(f"k{k}", r="all") for k in range(10)]
    assert not any(each.degraded for each in found)
    return [len(each.values) for each in found]


@pytest.mark.slow
def test_an_added_node_takes_over_its_share_of_tokens_and_data():
    async def main(sim):
        await put_many(sim)
        assert sim.add() == 4
        assert sim.host(4).name == "n4"
        await wait_ownership(sim, "n1", "n2", "n3", "n4")
        node = sim.nodes[4]
        assert len(node.view.ring.tokens_of(node.view.me)) == 8
        assert await counts(sim) == [4] * 10
        for k in (1, 2):  # The new node's copies take the place of theirs.
            sim.crash(k)
        found = [await sim.store.bucket("b").get(f"k{k}", r=1) for k in range(10)]
        return [len(each.values) for each in found]

    assert simulate(main, nodes=3) == [4] * 10


@pytest.mark.slow
def test_added_nodes_get_the_next_numbers_and_join_by_the_present_nodes():
    async def main(sim):
        await sim.store.admin.leave("n1")
        await wait_ownership(sim, "n2", "n3", "n4")
        assert [sim.add(), sim.add()] == [5, 6]
        present = tuple(f"n{k}.name:7701" for k in (2, 3, 4, 5))
        assert sim.host(5).config.seeds == present[:3]
        assert sim.host(6).config.seeds == present
        await wait_ownership(sim, "n2", "n3", "n4", "n5", "n6")

    simulate(main, nodes=4)


@pytest.mark.slow
def test_a_node_that_leaves_hands_over_its_data_and_never_restarts():
    async def main(sim):
        await put_many(sim)
        await sim.store.admin.leave("n4")
        await wait_ownership(sim, "n1", "n2", "n3")
        assert sorted(sim.nodes) == [1, 2, 3]
        sim.restart(4)
        await trio.sleep(10)
        assert sim.is_converged()
        return sorted(sim.nodes), await counts(sim)

    assert simulate(main, nodes=4) == ([1, 2, 3], [4] * 10)


@pytest.mark.slow
def test_a_staged_node_has_no_tokens_until_it_is_joined():
    async def main(sim):
        sim.add(is_staged=True)
        await trio.sleep(10)
        await wait_ownership(sim, "n1", "n2", "n3", "n4")
        assert {sim.nodes[1].view.name_of(owner) for owner in sim.nodes[1].view.table.owners} == {
            "n1",
            "n2",
            "n3",
        }
        await sim.store.admin.join("n4")
        await wait_ownership(sim, "n1", "n2", "n3", "n4")
        return len(sim.nodes[4].view.ring.tokens_of(sim.nodes[4].view.me))

    assert simulate(main, nodes=3) == 8


@pytest.mark.slow
def test_a_new_node_replaces_a_lost_one_and_gets_its_tokens():
    async def main(sim):
        await put_many(sim)
        lost = sim.nodes[2]
        tokens = lost.view.ring.tokens_of(lost.view.me)
        sim.crash(2)
        assert sim.add(is_staged=True) == 5
        await trio.sleep(10)  # Until the cluster knows that one is down and the other waits.
        assert sim.nodes[5].view.ring.tokens_of(sim.nodes[5].view.me) == ()
        await sim.store.admin.replace("n2", "n5")
        await wait_ownership(sim, "n1", "n3", "n4", "n5")
        node = sim.nodes[5]
        assert node.view.ring.tokens_of(node.view.me) == tokens
        return await counts(sim)

    assert simulate(main, nodes=4) == [4] * 10

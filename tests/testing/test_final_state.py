"""The state of a whole cluster: the value of a key, and who owns which token."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.checkers.cluster import NodeOwnership
from dynamo_py.testing.final_state import FinalState, ownership_of
from dynamo_py.wire.keys import routing_key


def final(main, *, nodes=3):
    """Runs ``main``, and returns the values of key k that the cluster has then."""

    async def and_read(sim):
        await main(sim)
        return sorted((await FinalState(sim).read("b", "k")).values)

    return Simulation(nodes=nodes).run(and_read)


async def put(sim, value, **quorum):
    return await sim.store.bucket("b").put("k", value, **quorum)


def a_primary(sim):
    """The number of one of the key's primaries."""
    view = sim.nodes[1].view
    partition = view.partition_of(routing_key("b", "k"))
    primaries = view.placement.preference_list(partition).primaries
    return next(k for k, node in sim.nodes.items() if node.view.me in primaries)


def test_a_key_that_was_never_written_has_no_value():
    async def main(sim):
        await trio.sleep(1)

    assert final(main) == []


def test_a_value_that_only_one_node_holds_is_found():
    async def main(sim):
        await put(sim, b"v", w="all")
        for k in (1, 2):
            sim.crash(k)

    assert final(main) == [b"v"]


@pytest.mark.slow
def test_a_value_that_only_a_hint_holds_is_found():
    async def main(sim):
        done = await put(sim, b"old", w="all")
        sim.crash(a_primary(sim))
        await trio.sleep(10)
        await put(sim, b"new", context=done.context, w="all")
        hinting = [k for k, node in sim.nodes.items() if not node.committer.is_empty(Space.HINTS)]
        assert hinting
        for k in set(sim.nodes) - set(hinting):
            sim.crash(k)

    assert final(main, nodes=5) == [b"new"]


def test_siblings_are_found_without_the_value_that_they_superseded():
    async def main(sim):
        done = await put(sim, b"old", w="all")
        for value in (b"one", b"other"):
            await sim.store.bucket("b").put("k", value, context=done.context, w="all")

    assert final(main) == [b"one", b"other"]


def test_a_damaged_copy_is_ignored():
    async def main(sim):
        await put(sim, b"v", w="all")
        host = sim.host(1)
        (address,) = host.disk.addresses(host.database, Space.RECORDS)
        assert host.disk.corrupt_row(host.database, address)

    assert final(main) == [b"v"]


# --- who owns what ------------------------------------------------------------------------------


def simulated(main):
    return Simulation(nodes=3).run(main)


async def wait_for(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - the condition spans all nodes.
            await trio.sleep(0.05)


def test_each_running_node_reports_the_owners_of_all_tokens():
    async def main(sim):
        await wait_for(lambda: all(each.is_settled for each in ownership_of(sim).values()))
        sim.crash(2)
        reports = ownership_of(sim)
        assert sorted(reports) == ["n1", "n3"]
        owners = [sim.nodes[1].view.name_of(owner) for owner in sim.nodes[1].view.table.owners]
        assert reports["n1"] == reports["n3"] == NodeOwnership(owners, is_settled=True, to_clean=0)
        assert {*owners} == {"n1", "n2", "n3"}

    simulated(main)


@pytest.mark.slow
def test_nodes_are_unsettled_while_they_give_tokens_away_and_clean_up_afterwards():
    async def main(sim):
        for k in range(20):
            await sim.store.bucket("b").put(f"k{k}", b"v", w="all")
        sim.add()
        seen = set()

        def is_done():
            reports = ownership_of(sim)
            seen.update((each.is_settled, bool(each.to_clean)) for each in reports.values())
            return len(reports) == 4 and all(each[1:] == (True, 0) for each in reports.values())

        await wait_for(is_done)
        return seen

    assert simulated(main) >= {(False, False), (True, True), (True, False)}


def test_an_unknown_owner_has_no_name():
    async def main(sim):
        state = sim.nodes[1].membership.state
        entry = state.table.entries[0]
        state.merge_entries([entry._replace(version=entry.version + 1, owner=b"?" * 16)])
        return ownership_of(sim)["n1"].owners[0]

    assert simulated(main) == ""

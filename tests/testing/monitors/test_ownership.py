"""Entries of the ownership table must be on their author's disk before other nodes know them."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from dynamo_py.cluster.state import KEY
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.monitors.ownership import OwnershipMonitor
from dynamo_py.wire.peer.membership import TableEntry

TOKEN = 0


def simulate(main, *, nodes=2, seed=1):
    return Simulation(seed=seed, nodes=nodes).run(main)


def owner_of(sim, k=1):
    """The number of the token's owner, and the token's entry, as node ``k`` knows them."""
    entry = sim.nodes[k].view.table.entries[TOKEN]
    return next(n for n, node in sim.nodes.items() if node.view.me == entry.owner), entry


def following(entry: TableEntry, **fields: Any) -> TableEntry:
    """The same owner's next entry of the token."""
    return entry._replace(version=entry.version + 1, **fields)


async def decide(sim, entry: TableEntry) -> None:
    owner, _ = owner_of(sim)
    await sim.nodes[owner].membership.state.decide([entry])


@pytest.mark.slow
def test_a_cluster_whose_members_change_has_no_violation():
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        found = monitor.check()
        sim.add()
        for _ in range(100):
            await trio.sleep(0.05)
            found += monitor.check()
        await sim.wait_converged()
        assert 4 in {k for k, node in sim.nodes.items() if node.view.ring.tokens_of(node.view.me)}
        assert found + monitor.check() == []

    simulate(main, nodes=3)


@pytest.mark.parametrize("change", [{}, {"term": 7}])
def test_a_known_entry_that_no_disk_has_had_is_reported(change):
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        owner, entry = owner_of(sim)
        other = 3 - owner
        new = following(entry, **change)
        assert sim.nodes[other].membership.state.merge_entries([new])
        return monitor.check() == [
            f"n{other} knows that n{owner} owns token {TOKEN} by version {new.version},"
            " which no disk has had"
        ]

    assert simulate(main)


def test_an_entry_is_known_to_nobody_until_its_author_has_stored_it():
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        owner, entry = owner_of(sim)
        sim.host(owner).disk_delays_s.append(10.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(decide, sim, following(entry))
            for _ in range(100):
                await trio.sleep(0.1)
                assert monitor.check() == []
        await sim.wait_converged()
        assert owner_of(sim, 3 - owner)[1] == following(entry)
        assert monitor.check() == []

    simulate(main)


def test_an_entry_that_another_disk_has_before_its_author_s_is_reported():
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        owner, entry = owner_of(sim)
        other = 3 - owner
        new = following(entry)
        sim.host(owner).disk_delays_s.append(10.0)
        assert sim.nodes[other].membership.state.merge_entries([new])
        await trio.sleep(0.1)
        found = [
            f"n{other} has stored that n{owner} owns token {TOKEN} by version {new.version},"
            f" before n{owner} has"
        ]
        assert monitor.check() == found
        assert monitor.check() == [], "each violation is reported once"
        await trio.sleep(30)
        return monitor.check()

    assert simulate(main) == []


def test_any_disk_may_be_the_first_with_an_entry_of_a_new_term():
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        owner, entry = owner_of(sim)
        other = 3 - owner
        sim.host(owner).disk_delays_s.append(10.0)
        takeover = entry._replace(term=entry.term + 1, version=1)
        await sim.nodes[other].membership.state.decide([takeover])
        await trio.sleep(30)
        assert owner_of(sim)[1] == takeover
        return monitor.check()

    assert simulate(main) == []


def test_an_entry_stays_valid_when_its_disks_are_wiped():
    async def main(sim):
        monitor = OwnershipMonitor(sim)
        assert monitor.check() == []
        host, other = sim.host(1), sim.host(2)
        host.crash()
        host.disk.wipe()
        other.disk.corrupt_row(other.database, (Space.META, 0, KEY))
        assert monitor.check() == []
        # A monitor that starts now finds the entries on no disk.
        assert len(OwnershipMonitor(sim).check()) == sim.nodes[2].view.ring.partitions

    simulate(main)


def test_an_entry_that_was_on_a_disk_only_between_two_checks_is_valid():
    """The author has stored the next entry before another node could store the first."""

    async def main(sim):
        monitor = OwnershipMonitor(sim)
        assert monitor.check() == []
        owner, entry = owner_of(sim)
        other = 3 - owner
        sim.host(other).disk.full = True
        await decide(sim, following(entry))
        await sim.wait_converged()
        sim.split([1], [2])
        await decide(sim, following(following(entry)))
        assert owner_of(sim, other)[1] == following(entry)
        assert monitor.check() == []

    simulate(main)


def test_a_row_that_cannot_be_read_contains_no_entries(monkeypatch):
    async def main(sim):
        monkeypatch.setattr("dynamo_py.cluster.state._FORMAT", b"\x7f")
        return len(OwnershipMonitor(sim).check())

    assert simulate(main) == 2 * 32

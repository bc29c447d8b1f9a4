"""Damages one node of three, which have real files, but a simulated network and virtual time.

A trial with an odd random seed damages a stopped node, and one with an even seed a running node.
The damaged node is given no addresses of other nodes. The only help that a node gets is a request
to scrub, which stands for the daily scrub.
"""

from __future__ import annotations

import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import trio
from msgspec.structs import replace

from dynamo_py import DynamoError
from dynamo_py.client.scrubbing import scrub
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.hosts import Host
from fuzzers.damage.files import (
    BUCKETS,
    KEYS,
    PARTITIONS,
    ROUNDS,
    changes,
    checkpoint,
    damage,
    records_in,
)

HEALED_S, PAUSE_S = 120.0, 3.0
"""Virtual time after which a node must have healed, and between two checks."""
REWRITTEN_KEYS = 3
"""Number of keys in each bucket that are written after the damage."""


class ClusterTrials:
    """The files of an intact cluster, of which each trial damages a copy."""

    def __init__(self, directory: Path) -> None:
        self._original = directory / "cluster"
        self._values: dict[tuple[str, str], object] = {}
        self._older_tables: dict[str, bytes] = {}
        _simulation(0, self._original).run(self._fill)

    async def _fill(self, sim: Simulation) -> None:
        """Write the rounds of changes, and stop the cluster after each round.

        All rounds but the last are moved into the tables. The tables from before the last such move
        are kept, so that a trial can undo the write of a page.
        """
        random = Random(0)
        await sim.store.admin.set_bucket("indexed", index="n", codec="json")
        for share in ROUNDS:
            for host in sim.hosts:
                host.start()
            await sim.wait_converged()
            for name, key, value in changes(share, random):
                bucket = sim.store.bucket(name, codec="json")
                if value is None:
                    await bucket.delete(key)
                else:
                    await bucket.overwrite(key, value)
                self._values[name, key] = value
            await trio.sleep(PAUSE_S)
            await _stop(*sim.hosts)
            if share != ROUNDS[-1]:
                self._older_tables = {
                    h.name: checkpoint(self._original / h.name) for h in sim.hosts
                }

    def run(self, seed: int, directory: Path) -> tuple[str, Counter[str]]:
        """Run one trial in an empty directory. Return its damage and its findings."""
        shutil.copytree(self._original, directory, dirs_exist_ok=True)
        return _simulation(seed, directory).run(lambda sim: self._trial(sim, directory))

    async def _trial(self, sim: Simulation, directory: Path) -> tuple[str, Counter[str]]:
        """Damage one node, and count wrong reads before and after it has healed.

        Returns a description of the damage, and the findings that `LIMITS` and `COUNTS` in
        `__main__` describe.
        """
        random = Random(sim.seed)
        values = dict(self._values)
        host = random.choice(sim.hosts)
        # The node must find its cluster again without configured seed addresses.
        host.config = replace(host.config, seeds=())
        # Starting has emptied the commit log, so give it some batches that can be damaged.
        await _write_some(sim, values, random)
        if sim.seed % 2:  # Half of the trials damage a stopped node, and half a running node.
            await _stop(host)
        what = damage(directory / host.name, self._older_tables[host.name], random)
        host.start()
        await trio.sleep(1)
        found = Counter(misread=await _wrong_reads(sim, values))
        await _write_some(sim, values, random)
        with trio.move_on_after(HEALED_S) as scope:
            while not await _is_healed(sim):  # noqa: ASYNC110
                await trio.sleep(PAUSE_S)
        found["unhealed"] = int(scope.cancelled_caught)
        if not scope.cancelled_caught:
            # Stop another node, so that every read quorum includes the healed node.
            await _stop(next(each for each in sim.hosts if each is not host))
            found["misread"] += await _wrong_reads(sim, values)
        # A node that replaces its store keeps the damaged file under this name.
        found["replaced"] = int(any((directory / host.name).glob(f"{DATABASE_FILE}.damaged-*")))
        return f"{what} of {host.name}", +found  # The plus drops the counts that are 0.


def _simulation(seed: int, directory: Path) -> Simulation:
    """Return a cluster with real files in ``directory``. Seed 0 is the run that fills it."""

    async def start_hosts(sim: Simulation) -> None:
        for host in sim.hosts:
            host.real_directory = directory / host.name
            # Every simulation starts at the same time, so move a trial's clocks past the timestamps
            # that the filling has stored.
            host.clock.jump(HEALED_S if seed else 0)
            host.start()

    sim = Simulation(seed, nodes=3, partitions=PARTITIONS)
    sim.start_hosts = start_hosts
    return sim


async def _stop(*hosts: Host) -> None:
    for host in hosts:
        host.crash()
    await trio.sleep(1)  # The processes close their files.


async def _write_some(
    sim: Simulation, values: dict[tuple[str, str], object], random: Random
) -> None:
    for name in BUCKETS:
        for key in random.sample(KEYS, REWRITTEN_KEYS):
            values[name, key] = value = {"n": 1, "s": random.random()}
            await sim.store.bucket(name, codec="json").overwrite(key, value)


async def _wrong_reads(sim: Simulation, values: dict[tuple[str, str], object]) -> int:
    """Return the number of keys for which a get or a find is wrong. Errors are raised."""
    wrong = 0
    for name in BUCKETS:
        found = await sim.store.bucket(name, codec="json").get_many(KEYS)
        for key in KEYS:
            result = found[key]
            if isinstance(result, DynamoError):
                raise result
            if result.one() != values[name, key]:
                wrong += 1
    # The field "n" is 0 or 1, so the find must return exactly the keys in which it is not 0.
    matches = {each.key async for each in sim.store.bucket("indexed", codec="json").find("n", 1)}
    indexed = {key: values["indexed", key] for key in KEYS}
    expected = {key for key, value in indexed.items() if isinstance(value, dict) and value["n"]}
    return wrong + len(matches ^ expected)


async def _is_healed(sim: Simulation) -> bool:
    """Return whether a scrub finds nothing, and all nodes are in sync and have the same records."""
    for node in sim.nodes.values():
        # Move the commit log into the tables, because its rows would hide a failed repair.
        node.committer.start_checkpoint()
    await trio.sleep(1)
    with suppress(DynamoError):
        # The empty list selects all nodes, and `bool` serves as a callback that does nothing.
        report = await scrub(sim.store.low_level.requests, [], wait_s=PAUSE_S, on_progress=bool)
        clean = [each for each in report.nodes if not (each.damage or each.repaired)]
        if len(clean) == len(sim.hosts) and sim.is_converged():
            first, *others = (records_in(node.committer.engine) for node in sim.nodes.values())
            return all(each == first for each in others)
    return False

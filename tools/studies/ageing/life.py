"""The calendar of a simulated cluster, which counts each event only after it has seen its effect.

Each day starts with a jump over the idle time, so that all timers are due. Then the nodes scrub
their stores, a new client replaces keys, and nodes restart while clients change the hot keys. Each
month, the certificates are renewed, and a new node takes the place of a member.

Node 1 and `Simulation.store` never restart, because a restart would hide a leak of memory.
"""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import trio
from msgspec.structs import replace

from dynamo_py.client.bucket import Store
from dynamo_py.config import SecurityConfig
from dynamo_py.gossip import Member
from dynamo_py.node.node import Node
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import clocks, encryption
from dynamo_py.testing.machines.pages import PagedEngine
from dynamo_py.testing.object_graph import reachable
from dynamo_py.testing.small_bounds import small_bounds
from studies.ageing.certificates import NodeCertificates
from studies.ageing.measures import StateSample, sample_of
from studies.ageing.workload import DAY_S, DailyLoad

NODES = 3
PARTITIONS = 4
BASE_MONTH = 2
"""The month with which the last month is compared."""
POLL_S = 0.25
WAIT_S_MAX = 300
SETTLING_HOURS = 3
"""Number of jumps of an hour before a measurement, in which the nodes finish their purges."""
SMALL_TABLES = {
    "cluster.fetch_policy": {"STATES_MAX": 16},
    "net.tls.connection": {"SEEN_MAX": 16},
    "node.vitals.disk": {"SAMPLES_MAX": 12},
    "storage.replica.change_log.log": {"DOWNTIMES_MAX": 8},
    "server.clients.activity": {"PAST_STEPS_MAX": 12},
}
"""Smaller bounds for the tables that would otherwise still be filling after `BASE_MONTH`."""


class Calendar(NamedTuple):
    """The length and the pace of a run."""

    months: int = 12
    month_days: int = 30
    daily_restarts: int = 3
    log_days: float = 7
    """The retention of the change log."""


class AgeingRun(NamedTuple):
    """The result of a run."""

    events: Counter[str]
    base: StateSample
    last: StateSample


def age(calendar: Calendar, seed: int, on_month: Callable[[int], None]) -> AgeingRun:
    """Run the calendar. Raises `WrongValueError` if the store has lost data."""
    # OpenSSL rejects a certificate that has expired in real time, so never start in the past.
    epoch_s = max(clocks.EPOCH_MS // 1000, (int(time.time()) // DAY_S + 1) * DAY_S)
    with (
        tempfile.TemporaryDirectory(prefix="dynamo-py-") as directory,
        patch.object(clocks, "EPOCH_MS", epoch_s * 1000),
        small_bounds(SMALL_TABLES),
    ):
        certificates = NodeCertificates(Path(directory), NODES + calendar.months)
        sim = Simulation(
            seed,
            NODES,
            partitions=PARTITIONS,
            security=SecurityConfig(directory=directory),
            change_log_s=calendar.log_days * DAY_S,
        )
        sim.access = encryption.admins_access()
        life = _Life(sim, calendar, certificates, epoch_s)
        sim.start_hosts = life.start_hosts
        return sim.run(lambda _: life.run(on_month))


class _Life:
    def __init__(
        self, sim: Simulation, calendar: Calendar, certificates: NodeCertificates, epoch_s: int
    ) -> None:
        self._sim, self._calendar, self._certificates = sim, calendar, certificates
        self._epoch_s = epoch_s
        self._workload = DailyLoad()
        self._events = Counter[str]()
        self._issue_certificate(-DAY_S)

    async def start_hosts(self, sim: Simulation) -> None:
        for host in sim.hosts:
            host.has_pages = True  # Only this engine has scrubs.
            host.start()

    async def run(self, on_month: Callable[[int], None]) -> AgeingRun:
        samples, day = [], 0
        for month in range(1, self._calendar.months + 1):
            await self._renew_certificates()
            departed = await self._replace_member(is_dead=month % 2 == 0)
            for _ in range(self._calendar.month_days):
                day += 1
                await self._live_day(day)
            self._events["members forgotten"] += not self._is_in_gossip(departed)
            await self._workload.check_all(self._sim.store)
            if month in (BASE_MONTH, self._calendar.months):
                samples.append(await self._measure())
            on_month(month)
        self._events["values checked"] = self._workload.checks
        return AgeingRun(self._events, samples[0], samples[-1])

    # --- each day ---------------------------------------------------------------------------------

    async def _live_day(self, day: int) -> None:
        sim, nodes = self._sim, list(self._sim.nodes.values())
        scrubbed = [(node, _parts_scrubbed(node)) for node in nodes]
        log_bytes = nodes[0].metrics()["change_log_bytes"]
        await self._jump(DAY_S)
        self._events["days"] += 1
        # A routine check verifies one part, whereas the daily scrub verifies each partition.
        await self._wait(lambda: all(_parts_scrubbed(n) > at + PARTITIONS for n, at in scrubbed))
        self._events["daily scrubs of all nodes"] += 1
        is_trimmed = nodes[0].metrics()["change_log_bytes"] < log_bytes
        self._events["days with a trimmed change log"] += is_trimmed
        async with sim.client(f"visitor{day}") as visitor:
            self._events["clients"] += 1
            await self._workload.replace_keys(visitor, day)
            for turn in range(self._calendar.daily_restarts):
                await self._restart(sim.store if turn % 2 else visitor)

    async def _jump(self, seconds: float) -> None:
        await self._sim.skip(seconds)
        await trio.sleep(1)
        await self._sim.wait_converged(timeout_s=WAIT_S_MAX)

    async def _restart(self, store: Store) -> None:
        """Restart the next of the nodes after node 1, and change the hot keys through ``store``.

        Each node alternates between a crash, in which it misses the changes, and a clean restart.
        """
        count = self._events["crashes"] + self._events["clean restarts"]
        host = self._sim.host(sorted(self._sim.nodes)[1 + count % 2])
        boots, is_crash = host.boots, count // 2 % 2 == 0
        if is_crash:
            host.crash()
            await self._workload.change_hot_keys(store)
            host.start()
        else:
            await self._workload.change_hot_keys(store)
            host.restart_gracefully()
        await self._wait(lambda: host.boots > boots and self._sim.is_converged())
        self._events["crashes" if is_crash else "clean restarts"] += 1

    # --- each month -------------------------------------------------------------------------------

    def _issue_certificate(self, now_s: float) -> float:
        """Issue a certificate that expires before the end of the next month. Return that time."""
        expires_s = self._epoch_s + now_s + 1.5 * self._calendar.month_days * DAY_S
        self._certificates.issue(expires_s)
        return expires_s

    async def _renew_certificates(self) -> None:
        expires_s, nodes = self._issue_certificate(self._sim.now), self._sim.nodes.values()
        name = "certificate_expires_timestamp_seconds"
        await self._wait(lambda: all(abs(n.metrics()[name] - expires_s) <= 1 for n in nodes))
        self._events["certificate renewals"] += 1

    async def _replace_member(self, *, is_dead: bool) -> str:
        """Add a node, and remove the newest member or let it leave. Return that member's name."""
        sim = self._sim
        old, new = sim.host(max(sim.nodes)), sim.host(sim.add())
        new.has_pages = True
        await self._wait(lambda: new.is_member and sim.is_converged() and sim.has_tokens_in_place())
        self._events["joins"] += 1
        if is_dead:
            old.retire()
            await self._wait(sim.is_converged)
            await sim.store.admin.remove(old.name)
        else:
            await sim.store.admin.leave(old.name)
        await self._wait(lambda: old.is_retired and self._has_only_live_members())
        self._events["removals" if is_dead else "leaves"] += 1
        # As an operator would, keep the seeds up to date.
        hosts = [sim.host(number) for number in sim.nodes]
        for host in hosts:
            seeds = tuple(other.config.peer_listen or "" for other in hosts if other is not host)
            host.config = replace(host.config, seeds=seeds)
        assert self._is_in_gossip(old.name), "the check for forgotten members finds nothing"
        return old.name

    def _is_in_gossip(self, name: str) -> bool:
        objects = (found for node in self._sim.nodes.values() for _, found in reachable(node))
        return any(isinstance(found, Member) and found.name == name for found in objects)

    def _has_only_live_members(self) -> bool:
        sim = self._sim
        is_done = all(len(node.view.nodes) == NODES for node in sim.nodes.values())
        return is_done and sim.is_converged() and sim.has_tokens_in_place()

    async def _measure(self) -> StateSample:
        for _ in range(SETTLING_HOURS):
            await self._jump(3600)
            await trio.sleep(10)
            # A new ring empties the client's caches, so fill them alike before each measurement.
            await self._workload.check_all(self._sim.store)
        return await sample_of(self._sim)

    async def _wait(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(WAIT_S_MAX):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(POLL_S)


def _parts_scrubbed(node: Node) -> int:
    engine = node.committer.engine
    assert isinstance(engine, PagedEngine)
    return engine.scrub.parts_scrubbed

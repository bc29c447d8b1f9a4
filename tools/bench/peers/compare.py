"""`make bench-peers`: benchmarks the store, etcd and Valkey on this machine.

Each run starts all three systems, and applies each load to one system after the other. The first
loads come from a generator written in C, and measure the servers. The remaining loads come from
Python programs that use each system's client. The run ends with the open loops of
`bench.peers.open_loop`. docs/reference/performance.md describes the comparison.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click
import msgspec
import trio

from bench import cli
from bench.peers import loadgen
from bench.peers.loadgen import LoadResult
from bench.peers.open_loop import measure_latencies
from bench.peers.page import tables, update_pages
from bench.peers.results import IN_PYTHON, PYTHON_CALLS, Load, Measurement, Run, others_cores
from bench.peers.servers import SYSTEMS, System, version_of
from bench.programs import Program, running
from dyn_cli.bench.results import this_machine, write
from dyn_cli.bench.servers import cpu_s
from dyn_cli.framework.failures import Failed
from dynamo_py.requests.strong.transactions.sweeper import SWEEP_S

IN_C: dict[str, dict[str, int]] = {
    "64 in flight": {"connections": 1, "in_flight": 64},
    "64 connections": {"connections": 64},
    "one at a time": {"connections": 1},
}
OPERATIONS = ("put", "get")
VALKEY_OPERATIONS = (*OPERATIONS, "get_json", "overwrite")
DIRECT_READS = Load("C", "one at a time, direct read", "get")
"""Lone gets as the store's Python client sends them: to two replicas, without a coordinator. The
other systems have no such request, and repeat their ordinary lone gets."""
CLOSED_LOOPS = {
    "c": [*(Load("C", way, operation) for way in IN_C for operation in OPERATIONS), DIRECT_READS],
    "python": [Load("Python", way, call) for call in PYTHON_CALLS for way in IN_PYTHON],
}
"""The loads of each part that is measured in turns."""
OPEN_LOOP = "open-loop"
PARTS = (*CLOSED_LOOPS, OPEN_LOOP)
FILL_CONNECTIONS = 64
OTHERS_CORES_MAX = 0.2
"""If other programs use more cores than this during a run, the user is asked to repeat it."""


class PeerComparison(NamedTuple):
    """The systems and parts that each run measures, and for how long."""

    systems: Sequence[str]
    parts: Sequence[str]
    turns: int
    times: dict[str, Any]
    """The duration and the warm-up of each closed loop."""
    open_seconds: float
    options: dict[str, int]
    """The options of the C generator that describe the records."""
    first_port: int | None


class Subject:
    """A running system under test, and the clients that generate load on it."""

    def __init__(
        self, system: System, generator: Path, times: dict[str, Any], **options: object
    ) -> None:
        """``times`` holds each load's duration and warm-up. ``options`` go to the C generator."""
        self.system = system
        self._generator = generator
        self._times = times
        self._options = options
        self._programs: dict[str, Program] = {}

    async def prepare(self, stack: AsyncExitStack, clients: Collection[str]) -> None:
        """Write the records that each of ``clients`` ("C" or "Python") will use.

        The Python programs run until ``stack`` closes.
        """
        if "C" in clients:
            await self._generate("put", fill=1, connections=FILL_CONNECTIONS)
        for way in ("threads", "asyncio") if "Python" in clients else ():
            context = running(self.system.name, way, self.system.targets)
            self._programs[way] = await stack.enter_async_context(context)
        if self._programs:
            # A load of zero seconds runs its operation exactly once.
            loaded = await self._programs["threads"].run("load", warm_up_s=0, seconds=0)
            if loaded.failed:
                raise Failed(f"{self.system.name}: cannot write the documents: {loaded.failure}")

    async def measure(self, load: Load, turn: int) -> Measurement | None:
        """Run a load and return the measurement, or None if this system does not support it."""
        # Valkey has no consensus for compare-and-set, and WAIT blocks later commands on the same
        # connection.
        fits_valkey = load.operation in VALKEY_OPERATIONS and load.way != "64 in flight"
        if self.system.name == "valkey" and not fits_valkey:
            return None
        started_s = trio.current_time()
        machine_before_s = _busy_s()
        servers_before_s = self._servers_cpu_s()
        answer = await self._answer(load, turn)
        if load.operation == "transfer":
            await trio.sleep(2 * SWEEP_S)  # The store's cleanup must not slow the next system down.
        servers_s = self._servers_cpu_s() - servers_before_s
        if not answer.operations:
            reason = answer.failure or "raise --seconds"
            raise Failed(f"{self.system.name}: no request has succeeded: {reason}")
        # The client reports its CPU time without the warm-up, so extrapolate it.
        client_s = answer.cpu_s / answer.operations * answer.ended
        # The rest of the machine's busy time went to other programs, which disturb the result.
        others_s = max(0.0, _busy_s() - machine_before_s - servers_s - client_s)
        return Measurement(
            system=self.system.name,
            load=load,
            turn=turn,
            per_second=answer.operations / answer.seconds,
            p50_ms=answer.percentiles_ms["50"],
            p99_ms=answer.percentiles_ms["99"],
            client_cpu_us=answer.cpu_s / answer.operations * 1e6,
            servers_cpu_us=servers_s / answer.ended * 1e6,
            others_cores=others_s / (trio.current_time() - started_s),
            failed=answer.failed,
            failure=answer.failure,
        )

    async def _answer(self, load: Load, turn: int) -> LoadResult:
        """Run a load in the C generator or in a Python program, and return its raw result."""
        if load == DIRECT_READS:
            is_direct = self.system.name == "store"
            return await self._generate("get", direct=int(is_direct), **self._times, seed=turn)
        if load.client == "C":
            return await self._generate(load.operation, **IN_C[load.way], **self._times, seed=turn)
        way, concurrency = IN_PYTHON[load.way]
        return await self._programs[way].run(load.operation, concurrency, **self._times)

    async def _generate(self, operation: str, **options: Any) -> LoadResult:
        # The generator's name for this option differs from the Python programs' name.
        options["warm_up"] = options.pop("warm_up_s", 0)
        targets = self.system.targets
        return await loadgen.run(
            self._generator, self.system.name, operation, targets, **self._options, **options
        )

    def _servers_cpu_s(self) -> float:
        """Return the servers' total CPU time. Raises `Failed` if a server has exited."""
        try:
            return sum(cpu_s(server.pid) for server in self.system.servers)
        except OSError:
            raise Failed(f"{self.system.name}: a server has ended by itself") from None


async def measure_run(plan: PeerComparison, generator: Path) -> Run:
    """Measure each part of the plan once. Raises `Failed` on failure."""
    versions = {name: version_of(name) for name in plan.systems if name != "store"}
    loads = [load for part in plan.parts for load in CLOSED_LOOPS.get(part, ())]
    measurements = await _measure_turns(plan, loads, generator) if loads else []
    open_loops = []
    if OPEN_LOOP in plan.parts:
        open_loops = await measure_latencies(
            generator, plan.open_seconds, plan.first_port, plan.options
        )
    return Run(
        machine=this_machine(),
        versions=versions,
        measurements=tuple(measurements),
        open_loops=tuple(open_loops),
    )


async def _measure_turns(
    plan: PeerComparison, loads: Sequence[Load], generator: Path
) -> list[Measurement]:
    """Start the systems, measure them alternately, and stop them."""
    found = []
    async with AsyncExitStack() as stack:
        # In this file, the generator keeps each record's context from one load to the next.
        contexts = Path(stack.enter_context(TemporaryDirectory())) / "contexts"
        subjects = []
        for name in plan.systems:
            system = await stack.enter_async_context(SYSTEMS[name](generator, plan.first_port))
            subject = Subject(system, generator, plan.times, contexts=contexts, **plan.options)
            await subject.prepare(stack, {load.client for load in loads})
            subjects.append(subject)
        for turn in range(1, plan.turns + 1):
            # Alternate the order, so that one system's background work does not always slow the
            # same competitor.
            subjects.reverse()
            for load in loads:
                for subject in subjects:
                    measurement = await subject.measure(load, turn)
                    if measurement is not None:
                        found.append(measurement)
                        click.echo(_line(measurement), err=True)
    return found


def _busy_s() -> float:
    """Return the total busy time of all cores since the machine booted."""
    fields = Path("/proc/stat").read_text().splitlines()[0].split()[1:]
    user, nice, system, _idle, _waiting, interrupts, soft_interrupts, stolen = map(int, fields[:8])
    busy_ticks = user + nice + system + interrupts + soft_interrupts + stolen
    return busy_ticks / os.sysconf("SC_CLK_TCK")


def _line(found: Measurement) -> str:
    """Format a measurement as a progress line."""
    failed = f", {found.failed} failed: {found.failure}" if found.failed else ""
    return (
        f"turn {found.turn}, {found.system}, {found.load.operation} from {found.load.client},"
        f" {found.load.way}: {found.per_second:,.0f}/s, p99 {found.p99_ms:.1f} ms{failed}"
    )


@cli.workload()
@cli.part_option(PARTS)
@cli.records_option(10_000, minimum=128)
@cli.value_bytes_option(100, maximum=700)
@cli.seconds_option(0.5)
@cli.warm_up_option(0.2)
@cli.turns_option(5)
@cli.runs_option(3)
@click.option(
    "--open-seconds",
    type=click.FloatRange(1, 100),
    default=30,
    help="Duration of the open loop of puts. The gets take a third of it.",
)
@click.option(
    "--system",
    "names",
    type=click.Choice(list(SYSTEMS)),
    multiple=True,
    default=tuple(SYSTEMS),
    help="Measure only this system. May be repeated.",
)
@cli.first_port_option
@cli.output_dir_option(Path("build/bench-peers"))
@click.option(
    "--add",
    "keeps_runs",
    is_flag=True,
    help="Add to the runs in the output directory, to combine runs from different times.",
)
@cli.publish_option
def main(
    *,
    parts: tuple[str, ...],
    runs: int,
    turns: int,
    seconds: float,
    warm_up: float,
    open_seconds: float,
    records: int,
    value_bytes: int,
    names: tuple[str, ...],
    output_dir: Path,
    first_port: int | None,
    keeps_runs: bool,
    publish: bool,
) -> None:
    """Benchmark the store against etcd and Valkey, and print the results.

    --records and --value-bytes apply to the loads from C.
    """
    times = {"seconds": seconds, "warm_up_s": warm_up}
    options = {"records": records, "value_bytes": value_bytes}
    # The published tables and the open loop compare these two systems. If one is missing, skip the
    # open loop, unless that leaves nothing to measure.
    if not {"store", "etcd"} <= set(names):
        if publish or set(parts) == {OPEN_LOOP}:
            raise click.UsageError("--publish and the open loop need the systems store and etcd")
        parts = tuple(part for part in parts if part != OPEN_LOOP)
    if publish and not find_spec("caio"):
        raise click.UsageError("--publish needs the extra `uring`, because README says so")
    plan = PeerComparison(names, parts, turns, times, open_seconds, options, first_port)
    earlier = sorted(output_dir.glob("run-*.json"))
    found = [msgspec.json.decode(each.read_bytes(), type=Run) for each in earlier if keeps_runs]
    generator = loadgen.built(output_dir)
    for each in () if keeps_runs else earlier:
        each.unlink()  # A later --add must not mix them with the new runs.
    for number in range(len(found) + 1, len(found) + runs + 1):
        found.append(cli.run(measure_run(plan, generator)))
        write(found[-1], output_dir / f"run-{number}.json")
        if (cores := others_cores(found[-1])) > OTHERS_CORES_MAX:
            note = f"run {number}: other programs used {cores:.1f} cores: take it again"
            click.echo(note, err=True)
    click.echo("\n\n".join(tables(found).values()))
    if publish:
        update_pages(found)


if __name__ == "__main__":
    main()

"""Measures gets on a node whose data exceeds its memory, and whose disk is slow. Linux only.

Keys are drawn from the whole store. The store's file is evicted from the page cache whenever the
node has read a tenth of it, and `slow_disk.c` delays each read that reaches the disk. A second
client reads cached keys at a fixed rate, first alone and then beside the cold gets.

The measurements start once the nodes are idle. A new store is scrubbed first, and release 0.4 scans
its store at every start. Background work has a latency budget of its own, which would hide the
effect of the cold gets.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click
import trio

from bench.filling import fill, key_of
from bench.peers import loadgen
from dynamo_py import DynamoError, connect
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage.directory import DATABASE_FILE

ROOT = Path(__file__).resolve().parents[2]
BUCKET = "bench-c"
"""The bucket that the load generator reads."""
IN_FLIGHT = 64
CACHED_KEYS, CACHED_PER_S = 32, 250
CACHED_SHARE = 0.1
POLL_S, START_S = 0.02, 120.0
IDLE_S, IDLE_BYTES = 3.0, 50_000
"""A node is idle if it reads fewer bytes than this in this time."""


class ColdSetup(NamedTuple):
    """The options that all measurements share."""

    directory: Path
    keys: int
    seconds: float
    port: int


class ColdFigures(NamedTuple):
    """The results of one measurement."""

    per_s: float
    cpu_us: float
    alone_p99_ms: float
    beside_p99_ms: float


@asynccontextmanager
async def _node(setup: ColdSetup, source: Path, data: Path) -> AsyncIterator[int]:
    """Run a node from the checkout ``source``, and yield its process id once it serves."""
    address = f"127.0.0.1:{setup.port}"
    command = [sys.executable, "-m", "dyn_cli", "node", "run", "--name", "a", "--data", str(data)]
    command += ["--listen", address, "--peer-listen", f"127.0.0.1:{setup.port + 1}"]
    variables = os.environ | {
        "PYTHONPATH": f"{source}:{source / 'tools'}",
        "LD_PRELOAD": str(setup.directory / "slow_disk.so"),
    }
    run = partial(trio.run_process, command, env=variables, cwd=source, stderr=subprocess.DEVNULL)
    async with background() as nursery:
        process = await nursery.start(run)
        assert isinstance(process, trio.Process)
        with trio.fail_after(START_S):
            while True:
                with suppress(DynamoError):
                    async with connect(address) as store:
                        await store.bucket(BUCKET).get(key_of(0))
                    break
                await trio.sleep(10 * POLL_S)
        yield process.pid


async def _store(setup: ColdSetup, source: Path) -> Path:
    """Return a filled data directory. Each checkout keeps its own, to avoid repeated upgrades."""
    data = setup.directory / f"{'own' if source == ROOT else 'other'}-{setup.keys}"
    if not data.exists():
        unfinished = data.with_suffix(".new")
        shutil.rmtree(unfinished, ignore_errors=True)
        async with _node(setup, source, unfinished):
            pass
        fill(unfinished, setup.keys, bucket=BUCKET)
        unfinished.rename(data)
    return data


def _read_bytes(pid: int, counter: str = "read_bytes") -> int:
    return int(Path(f"/proc/{pid}/io").read_text().partition(f"{counter}:")[2].split()[0])


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _evict(path: Path) -> int:
    """Remove a file from the page cache, and return its size."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return path.stat().st_size


async def _limit_cache(pid: int, path: Path) -> None:
    evict_at = 0.0
    while True:
        if (read_bytes := _read_bytes(pid)) >= evict_at:
            evict_at = read_bytes + CACHED_SHARE * _evict(path)
        await trio.sleep(POLL_S)


async def _wait_idle(pid: int) -> None:
    before = -IDLE_BYTES
    while (read_bytes := _read_bytes(pid, "rchar")) >= before + IDLE_BYTES:
        before = read_bytes
        await trio.sleep(IDLE_S)


async def _measure(setup: ColdSetup, pid: int, data: Path, seed: int) -> ColdFigures:
    program = loadgen.built(setup.directory)
    results: dict[str, loadgen.LoadResult] = {}

    async def gets(name: str, **options: object) -> None:
        # The generator then checks only the start of each value, which is its key.
        options |= {"value_bytes": len(key_of(0)), "seconds": setup.seconds, "seed": seed}
        result = await loadgen.run(program, "store", "get", [f"127.0.0.1:{setup.port}"], **options)
        if result.failed:
            raise click.ClickException(f"{result.failed} gets have failed: {result.failure}")
        results[name] = result

    cached = partial(gets, records=CACHED_KEYS, in_flight=CACHED_KEYS // 2, rate=CACHED_PER_S)
    async with background() as evicting:
        evicting.start_soon(_limit_cache, pid, data / DATABASE_FILE)
        await cached("alone")
        before_s = _cpu_s(pid)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cached, "beside")
            await gets("cold", records=setup.keys, in_flight=IN_FLIGHT)
        cpu_s, cold = _cpu_s(pid) - before_s, results["cold"]
    alone_ms, beside_ms = (results[name].percentiles_ms["99"] for name in ("alone", "beside"))
    return ColdFigures(
        cold.operations / cold.seconds, 1e6 * cpu_s / cold.ended, alone_ms, beside_ms
    )


async def _measure_in_turns(
    setup: ColdSetup, sources: list[Path], rounds: int
) -> list[list[ColdFigures]]:
    """Print each measurement, and return the measurements of each checkout."""
    async with AsyncExitStack() as stack:
        nodes = []
        for number, source in enumerate(sources):
            its_setup = setup._replace(port=setup.port + 2 * number)
            data = await _store(its_setup, source)
            pid = await stack.enter_async_context(_node(its_setup, source, data))
            await _wait_idle(pid)
            nodes.append((its_setup, pid, data))
        results: list[list[ColdFigures]] = [[] for _ in sources]
        for seed in range(1, rounds + 1):
            for source, node, figures in zip(sources, nodes, results, strict=True):
                figures.append(each := await _measure(*node, seed))
                click.echo(
                    f"{source}: {each.per_s:,.0f} cold gets a second, {each.cpu_us:.0f} µs of CPU"
                    f" each; p99 of cached gets {each.beside_p99_ms:.2f} ms,"
                    f" and {each.alone_p99_ms:.2f} ms alone"
                )
    return results


@click.command()
@click.argument("directory", type=Path)
@click.option("--keys", default=10_000_000, show_default=True, help="Keys in the store.")
@click.option("--against", type=Path, help="Another checkout, which is measured in turns.")
@click.option("--rounds", default=3, show_default=True, help="Measurements of each checkout.")
@click.option("--seconds", default=5.0, show_default=True, help="Duration of each load.")
@click.option("--delay-us", default=500, show_default=True, help="Time added to each disk read.")
@click.option("--first-port", default=22000, show_default=True, help="The first of four ports.")
def main(
    directory: Path,
    *,
    keys: int,
    against: Path | None,
    rounds: int,
    seconds: float,
    delay_us: int,
    first_port: int,
) -> None:
    """Measure cold gets, and cached gets beside them. Later runs reuse the stores in DIRECTORY."""
    setup = ColdSetup(directory.resolve(), keys, seconds, first_port)
    loadgen.built(setup.directory)
    files = ["-o", str(directory / "slow_disk.so"), str(Path(__file__).with_name("slow_disk.c"))]
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", f"-DDELAY_US={delay_us}", *files], check=True)
    sources = [ROOT, against.resolve()] if against else [ROOT]
    own, *others = trio.run(_measure_in_turns, setup, sources, rounds)
    slowdown = median(each.beside_p99_ms / each.alone_p99_ms for each in own)
    click.echo(f"p99 of cached gets: {slowdown:.1f} times their p99 alone")
    for other in others:
        speedup = median(a.per_s / b.per_s for a, b in zip(own, other, strict=True))
        click.echo(f"cold gets: {speedup:.1f} times as many as {against}")


if __name__ == "__main__":
    main()

"""Compiles and runs the load generator.

It is written in C (`generator/`), since servers answer faster than a client in Python can ask.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from dyn_cli.framework.failures import Refused

SOURCES = Path(__file__).with_name("generator")
FLAGS = ("-std=c11", "-O2", "-Wall", "-Wextra", "-Wconversion", "-Wshadow", "-Werror")
LONGEST_S = 150.0
"""The generator itself stops after 120 s."""


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a load."""

    seconds: float
    operations: int
    """Successful ones."""
    failed: int
    failure: str
    """The answer to the first operation that failed."""
    ended: int
    """Operations that have ended, warm-up included."""
    cpu_s: float
    """CPU time of the client."""
    percentiles_ms: dict[str, float]
    """Latency by per cent, as in ``"99"``."""


def built(directory: Path) -> Path:
    """Compile the program into ``directory`` unless it is up to date; raises `Refused`."""
    program = directory / "loadgen"
    changed = max(path.stat().st_mtime for path in SOURCES.iterdir())
    if program.exists() and program.stat().st_mtime >= changed:
        return program
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise Refused("no C compiler found: install one, say gcc, for the load generator")
    directory.mkdir(parents=True, exist_ok=True)
    sources = sorted(str(path) for path in SOURCES.glob("*.c"))
    done = subprocess.run(
        [compiler, *FLAGS, "-o", str(program), *sources], capture_output=True, text=True
    )
    if done.returncode:
        raise Refused(f"the load generator does not compile: {done.stderr.strip()}")
    return program


async def run(
    program: Path, system: str, operation: str, targets: Sequence[str], **options: object
) -> LoadResult:
    """Run the generator with these options.

    ``system`` is ``store``, ``etcd`` or ``valkey``; ``operation`` is ``put`` or ``get``. The
    options are those in `generator/loadgen.c`, with ``_`` for ``-``. Raises `Refused` where the
    servers cannot be reached.
    """
    command = [str(program), system, operation, "--targets", ",".join(targets)]
    for name, value in options.items():
        command += [f"--{name.replace('_', '-')}", str(value)]
    with trio.fail_after(LONGEST_S):
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False
        )
    if done.returncode:
        raise Refused(done.stderr.decode(errors="replace").strip())
    return msgspec.json.decode(done.stdout, type=LoadResult)

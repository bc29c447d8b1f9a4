"""Compiles and runs the load generator.

The generator is written in C (see `generator/`), because the servers can handle requests faster
than a Python client can send them.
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
TLS_FLAGS = ("-DWITH_TLS", "-lssl", "-lcrypto")
LONGEST_S = 150.0
"""Timeout for the generator's process. The generator stops itself after 120 s."""


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a load."""

    seconds: float
    operations: int
    """Number of successful operations."""
    failed: int
    failure: str
    """The response to the first operation that failed."""
    ended: int
    """Number of completed operations, including the warm-up."""
    cpu_s: float
    """CPU time of the client."""
    percentiles_ms: dict[str, float]
    """Latencies by percentile, with keys such as ``"99"``."""


def built(directory: Path, *, has_tls: bool = False) -> Path:
    """Compile the generator into ``directory`` unless it is up to date, and return its path.

    ``has_tls`` requires the headers of OpenSSL. Raises `Refused` if there is no compiler or
    compilation fails.
    """
    program = directory / ("loadgen-tls" if has_tls else "loadgen")
    changed = max(path.stat().st_mtime for path in SOURCES.iterdir())
    if program.exists() and program.stat().st_mtime >= changed:
        return program
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise Refused("no C compiler found: the load generator needs one, such as gcc")
    directory.mkdir(parents=True, exist_ok=True)
    sources = sorted(str(path) for path in SOURCES.glob("*.c"))
    command = [compiler, *FLAGS, "-o", str(program), *sources, *(TLS_FLAGS if has_tls else ())]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode and "openssl/" in done.stderr:
        raise Refused("the headers of OpenSSL are missing: install libssl-dev or openssl-devel")
    if done.returncode:
        raise Refused(f"the load generator does not compile: {done.stderr.strip()}")
    return program


async def run(
    program: Path, system: str, operation: str, targets: Sequence[str], **options: object
) -> LoadResult:
    """Run the generator, and return its result.

    ``system`` is ``store``, ``etcd`` or ``valkey``, and ``operation`` is ``put`` or ``get``. The
    options are listed in `generator/loadgen.c`; write them with ``_`` instead of ``-``. Raises
    `Refused` if the servers cannot be reached.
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

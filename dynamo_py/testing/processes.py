"""Carries out standard runs, each in a process of its own, so that none can affect another.

An exception is a finding like a violation: a node has failed on a bug, or no task could go on.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import resource
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import IO, NoReturn

import msgspec

from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.testing.report import RunResult, StandardRun
from dynamo_py.testing.standard import run_standard

OUTPUT_CHARACTERS_MAX = 4096
"""How much is reported of what a process said that died."""
GC_ALLOCATIONS = 100_000
"""Allocations between two garbage collections. With Python's default they take 5 % of a run."""


def carry_out(run: StandardRun) -> RunResult:
    """Carries out ``run`` in this process. Raises nothing but `KeyboardInterrupt`."""
    wall_s, cpu_s = RealClock.monotonic(), _cpu_s()
    report, error = None, None
    try:
        report = run_standard(run)
    except BaseException as bug:  # noqa: ASYNC103 - Ctrl-C goes on, and all else is a result
        group = BaseExceptionGroup("", [bug])
        if group.subgroup(KeyboardInterrupt) is not None:
            raise KeyboardInterrupt from None
        error = "".join(traceback.format_exception(bug))
    verdict = "raised" if report is None else "violated" if report.violations else "passed"
    spent = RealClock.monotonic() - wall_s, _cpu_s() - cpu_s
    return RunResult(run, verdict, report, error, *spent)  # type: ignore[arg-type]


def carry_out_each(
    runs: Iterable[StandardRun], *, processes: int, run_limit_s: float
) -> Iterator[RunResult]:
    """Carries out each run in a fork of this process, and yields the results as they come.

    A run that takes longer than ``run_limit_s`` is ended, with the stacks of its threads.
    """
    waiting = iter(runs)
    children: dict[int, tuple[StandardRun, IO[bytes]]] = {}
    try:
        while True:
            for run in islice(waiting, processes - len(children)):
                output = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed once read
                child = os.fork()
                if not child:
                    _work(run, output, run_limit_s)
                children[child] = run, output
            if not children:
                return
            child, status = os.wait()
            yield _result_of(*children.pop(child), os.waitstatus_to_exitcode(status))
    finally:
        for child in children:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


def _work(run: StandardRun, output: IO[bytes], limit_s: float) -> NoReturn:
    """Writes the result as the last line of ``output``, which has all else that is printed."""
    status = 1
    try:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(output.fileno(), stream.fileno())
        faulthandler.dump_traceback_later(limit_s, exit=True)
        gc.freeze()
        gc.set_threshold(GC_ALLOCATIONS)
        result = carry_out(run)
        sys.stdout.flush()
        output.write(b"\n" + msgspec.json.encode(result))
        status = 0
    finally:
        os._exit(status)


def _result_of(run: StandardRun, output: IO[bytes], status: int) -> RunResult:
    with output:
        output.seek(0)
        said = output.read()
    if status == 0:
        return msgspec.json.decode(said.rpartition(b"\n")[2], type=RunResult)
    text = said.decode(errors="replace")[-OUTPUT_CHARACTERS_MAX:].rstrip()
    why = "it took too long" if "Timeout (" in text else f"status {status}"
    return RunResult(run, "died", None, f"{text}\nthe process of the run ended: {why}")


def _cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime

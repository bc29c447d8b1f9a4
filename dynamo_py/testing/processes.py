"""Executes standard runs, each in a separate process, so that they cannot affect each other.

An exception is reported as a failed run, like a violation. It means that a node failed because of a
bug, or that no task could make progress.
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
from typing import IO, Literal, NoReturn

import msgspec

from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.testing.report import Report, RunResult, StandardRun
from dynamo_py.testing.standard import run_standard

OUTPUT_CHARACTERS_MAX = 4096
"""Maximum amount of output that is reported for a process that died."""
GC_ALLOCATIONS = 100_000
"""Number of allocations between garbage collections. With Python's default, collections take 5 % of
a run's time."""


def carry_out(run: StandardRun) -> RunResult:
    """Execute ``run`` in this process.

    Any exception other than `KeyboardInterrupt` is reported in the result instead of being raised.
    """
    began_s = RealClock.monotonic()
    began_cpu_s = _cpu_s()
    report, error = None, None
    try:
        report = run_standard(run)
    except BaseException as bug:  # noqa: ASYNC103 - only Ctrl-C is re-raised
        # Wrapping lets `subgroup` find a Ctrl-C, whether it is bare or nested in a group.
        group = BaseExceptionGroup("", [bug])
        if group.subgroup(KeyboardInterrupt) is not None:
            raise KeyboardInterrupt from None
        error = "".join(traceback.format_exception(bug))
    wall_s = RealClock.monotonic() - began_s
    cpu_s = _cpu_s() - began_cpu_s
    return RunResult(run, _verdict_of(report), report, error, wall_s, cpu_s)


def _verdict_of(report: Report | None) -> Literal["raised", "violated", "passed"]:
    if report is None:
        return "raised"
    return "violated" if report.violations else "passed"


def carry_out_each(
    runs: Iterable[StandardRun], *, processes: int, run_limit_s: float
) -> Iterator[RunResult]:
    """Execute each run in a fork of this process, and yield the results as the runs finish.

    A run that takes longer than ``run_limit_s`` is killed, and its result includes the stacks of
    its threads.
    """
    waiting = iter(runs)
    children: dict[int, tuple[StandardRun, IO[bytes]]] = {}
    try:
        while True:
            for run in islice(waiting, processes - len(children)):
                output = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed once read
                child = os.fork()
                # `fork` returns 0 in the child, which never returns from this call.
                if not child:
                    _run_in_child(run, output, run_limit_s)
                children[child] = run, output
            if not children:
                return
            child, status = os.wait()
            finished, printed = children.pop(child)
            yield _result_of(finished, printed, os.waitstatus_to_exitcode(status))
    finally:
        # Children remain only if the caller stopped early, for example after Ctrl-C.
        for child in children:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


def _run_in_child(run: StandardRun, output: IO[bytes], limit_s: float) -> NoReturn:
    """Execute ``run`` in a forked child, and exit.

    ``output`` receives everything that the child prints, followed by the result as its last line.
    """
    status = 1
    try:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(output.fileno(), stream.fileno())
        faulthandler.dump_traceback_later(limit_s, exit=True)
        # Spend less time on garbage collection: skip inherited objects, and collect rarely.
        gc.freeze()
        gc.set_threshold(GC_ALLOCATIONS)
        result = carry_out(run)
        sys.stdout.flush()
        output.write(b"\n" + msgspec.json.encode(result))
        status = 0
    finally:
        # Exit without running the cleanup code that the child has inherited from its parent.
        os._exit(status)


def _result_of(run: StandardRun, output: IO[bytes], status: int) -> RunResult:
    """Return the result in the last line of a child's ``output``, or "died" if the child failed."""
    with output:
        output.seek(0)
        printed = output.read()
    if status == 0:
        return msgspec.json.decode(printed.rpartition(b"\n")[2], type=RunResult)
    text = printed.decode(errors="replace")[-OUTPUT_CHARACTERS_MAX:].rstrip()
    # `faulthandler` prints "Timeout (" when it ends a process at the time limit.
    why = "it took too long" if "Timeout (" in text else f"status {status}"
    return RunResult(run, "died", None, f"{text}\nthe process of the run ended: {why}")


def _cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime

"""The commands of `python -m dynamo_py.testing`: run one seed, run many seeds, check that runs
are deterministic, or measure a spike of load.

The exit status is 0 if all runs passed, 1 if any run failed, 2 for a usage error, and 130 after
Ctrl-C.
"""

from __future__ import annotations

import dataclasses
import gc
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import click
import msgspec

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.testing.logs import show_logs, silence_logs
from dynamo_py.testing.processes import GC_ALLOCATIONS, carry_out, carry_out_each
from dynamo_py.testing.report import RunResult, StandardRun, replay_command
from dynamo_py.testing.spikes.calls import KINDS
from dynamo_py.testing.spikes.measurement import Spike, run_spike
from dynamo_py.testing.standard import kinds_in
from dynamo_py.testing.topology import MIXED, TOPOLOGIES
from dynamo_py.testing.workloads import MIXES

INTERRUPTED = 130
RUN_WALL_S_MAX = 600.0
"""Default limit on a run's real time. A run that takes longer is assumed to hang."""
VIOLATIONS_SHOWN_MAX = 50
FAILED_SHOWN_MAX = 10
HASH_SEEDS = ("1", "2")
"""The values of ``PYTHONHASHSEED`` for the two runs of a seed. They differ because a run must not
depend on Python's hash values."""

Command = Callable[..., int]


def _check_faults(context: click.Context, option: click.Parameter, faults: str) -> str:
    """Validate ``--faults`` for click, so that an unknown kind is reported as a usage error."""
    try:
        kinds_in(faults)
    except InvalidRequest as error:
        raise click.BadParameter(error.message) from None
    return faults


POSITIVE = click.FloatRange(min=0, min_open=True)
ONE_RUN = (
    click.option(
        "--duration",
        "duration_s",
        type=POSITIVE,
        default=60.0,
        help="Duration of a run, in virtual seconds.",
    ),
    click.option("--nodes", type=click.IntRange(min=1), default=5, help="Number of nodes."),
    click.option(
        "--faults",
        callback=_check_faults,
        default="bounded",
        help="Faults to inject: none, bounded (all that the store promises to survive), unbounded,"
        " or a comma-separated list of fault kinds.",
    ),
    click.option(
        "--workloads",
        type=click.Choice(["standard", *MIXES]),
        default="standard",
        help="Client operations: standard (a mix), strong (only strong buckets and locks), listed"
        " (ordered scans and secondary index queries), bulk (backups, restores, bulk writes),"
        " sessions (expire against deletes), conflicts (concurrent and expiring values), holds"
        " (strong values that expire), or transactions.",
    ),
    click.option(
        "--topology",
        type=click.Choice(TOPOLOGIES),
        default=MIXED,
        help="Shape of the cluster: fixed (one region with a constant N), replicas (N changes),"
        " regions (several regions, whose N and home change; ignores --nodes), machines (3 to 5"
        " machines of 4 to 8 nodes, which fail as a whole; ignores --nodes), or mixed (each seed"
        " chooses).",
    ),
)
MANY_RUNS = (
    click.option("--from", "first", type=int, default=1, help="First seed to run."),
    click.option("--count", type=click.IntRange(min=1), default=300, help="Number of seeds."),
    click.option(
        "--run-limit",
        type=POSITIVE,
        default=RUN_WALL_S_MAX,
        help="Time limit for each run, in real seconds.",
    ),
    *ONE_RUN,
)
AS_JSON = click.option(
    "--json", "as_json", is_flag=True, help="Print the result as one JSON document."
)


def _with(*options: Callable[[Command], Command]) -> Callable[[Command], Command]:
    """Return a decorator that adds ``options`` to a command, in this order in its help."""

    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


@click.group(context_settings={"help_option_names": ["--help", "-h"], "show_default": True})
def cli() -> None:
    """Simulate a whole cluster in one process, in virtual time, and check it under faults.

    The same seed always produces the same run.
    """


@cli.command()
@_with(*ONE_RUN, AS_JSON)
@click.option("--seed", type=int, required=True, help="Seed that determines every event.")
@click.option("--log", "is_logged", is_flag=True, help="Show the nodes' logs on stderr.")
def one(*, seed: int, is_logged: bool, as_json: bool, **run: Any) -> int:
    """Run one seed, and show its faults, stats and violations."""
    if is_logged:
        show_logs()
    else:
        silence_logs()
    result = carry_out(StandardRun(seed, **run))
    if as_json:
        _print_json(_document_of(result))
    else:
        click.echo("\n".join(_lines_of(result)))
    return int(not result.is_passed)


@cli.command()
@_with(*MANY_RUNS, AS_JSON)
@click.option(
    "--processes", type=click.IntRange(min=1), default=2, help="Number of concurrent runs."
)
@click.option("--stop-at-first", is_flag=True, help="Start no more runs after a failure.")
def many(
    *,
    first: int,
    count: int,
    run_limit: float,
    processes: int,
    stop_at_first: bool,
    as_json: bool,
    **run: Any,
) -> int:
    """Run many seeds, and show which of them failed."""
    silence_logs()
    results: list[RunResult] = []
    failed: list[RunResult] = []

    # Runs are drawn one by one as processes become free, so this sees the failures so far.
    def remaining() -> Iterator[StandardRun]:
        for seed in range(first, first + count):
            if not (failed and stop_at_first):
                yield StandardRun(seed, **run)

    began_s = RealClock.monotonic()
    for result in carry_out_each(remaining(), processes=processes, run_limit_s=run_limit):
        results.append(result)
        if not result.is_passed:
            failed.append(result)
        if not as_json:
            _show_progress(len(results), count, failed)
    totals = totals_of(results, wall_s=RealClock.monotonic() - began_s)
    failed.sort(key=lambda result: result.run.seed)
    if as_json:
        _print_json({**totals, "failing": [_failing(result) for result in failed]})
    else:
        for result in failed:
            click.echo(f"seed {result.run.seed}, {result.verdict}: {result.violations[0]}")
            click.echo(f"  repeat: {replay_command(result.run)}")
        click.echo("\n".join(_table(totals)))
        click.echo(f"FAILED: {len(failed)} of {len(results)} seeds" if failed else "passed")
    return int(bool(failed))


FEWER = {"default_map": {"count": 50, "duration_s": 20.0}}
"""The smaller defaults of `same`, which runs each seed twice."""


@cli.command(context_settings=FEWER)
@_with(*MANY_RUNS, AS_JSON)
def same(*, count: int, as_json: bool, **options: Any) -> int:
    """Check that runs are deterministic.

    Runs each seed in two processes with different values of PYTHONHASHSEED, and compares the
    traces.
    """
    different = []
    runs = [results_with(salt, count=count, **options) for salt in HASH_SEEDS]
    for one, other in zip(*runs, strict=True):
        # A run without a report has ended with an error, and counts as different.
        if one.report is None or one.report != other.report:
            ends = [result.trace or result.violations[0] for result in (one, other)]
            different.append({"seed": one.run.seed, "ends": ends})
    if as_json:
        _print_json({"seeds": count, "same": count - len(different), "different": different})
    else:
        for each in different:
            click.echo(f"seed {each['seed']}: {' and then '.join(each['ends'])}")
        click.echo(f"{count - len(different)} of {count} the same")
    return int(bool(different))


def results_with(salt: str, **options: Any) -> Iterator[RunResult]:
    """Start a `worker` process with ``salt`` as its ``PYTHONHASHSEED``, and yield its results.

    ``options`` are the parameters of `worker`, which are passed as command-line options.
    """
    option_names = {"first": "from", "duration_s": "duration", "run_limit": "run-limit"}
    flags = [f"--{option_names.get(name, name)}={value}" for name, value in options.items()]
    command = [sys.executable, "-m", "dynamo_py.testing", "worker", *flags]
    environment = {**os.environ, "PYTHONHASHSEED": salt}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            yield msgspec.json.decode(line, type=RunResult)


@cli.command(hidden=True)
@_with(*MANY_RUNS)
def worker(*, first: int, count: int, run_limit: float, **run: Any) -> int:
    """Run seeds sequentially, and print each result as a line of JSON. Used by `same`."""
    silence_logs()
    runs = (StandardRun(seed, **run) for seed in range(first, first + count))
    for result in carry_out_each(runs, processes=1, run_limit_s=run_limit):
        _print_json(result)
    return 0


@cli.command()
@click.option(
    "--kind",
    "kinds",
    type=click.Choice(list(KINDS)),
    multiple=True,
    help="Kind of request. Repeat it for several spikes. The default is all kinds.",
)
@click.option("--factor", type=POSITIVE, default=10.0, help="Load, as a multiple of the capacity.")
@click.option("--duration", "duration_s", type=POSITIVE, default=10.0, help="In virtual seconds.")
@click.option("--clients", type=click.IntRange(min=1), default=1, help="Number of busy clients.")
@click.option("--slowdown", type=POSITIVE, help="Factor for CPU costs. Each kind has a default.")
@click.option("--kill", "kills", is_flag=True, help="Kill and restart a node during the spike.")
@click.option("--nodes", type=click.IntRange(min=1), default=3, help="Number of nodes.")
@click.option("--seed", type=int, default=1, help="Seed that determines every event.")
@click.option("--log", "is_logged", is_flag=True, help="Show the nodes' logs on stderr.")
def spike(*, kinds: Sequence[str], nodes: int, seed: int, is_logged: bool, **options: Any) -> int:
    """Overload slow nodes, and check that they keep serving and recover."""
    if is_logged:
        show_logs()
    else:
        silence_logs()
    gc.set_threshold(GC_ALLOCATIONS)
    status = 0
    for kind in kinds or KINDS:
        result = run_spike(Spike(kind, **options), seed=seed, nodes=nodes)
        click.echo(result)
        for error, count in result.errors.items():
            click.echo(f"  {count:,} {error}")
        for shortfall in result.shortfalls():
            click.echo(f"  FAILED: {shortfall}")
            status = 1
    return status


def run(arguments: Sequence[str]) -> int:
    """Run a command line, and return the exit status."""
    try:
        return int(cli.main(arguments, prog_name="dynamo_py.testing", standalone_mode=False) or 0)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort, KeyboardInterrupt:
        click.echo("interrupted", err=True)
        return INTERRUPTED


# --- output ---------------------------------------------------------------------------------------


def totals_of(results: Sequence[RunResult], *, wall_s: float) -> dict[str, float]:
    """Return the combined stats of ``results``, which together took ``wall_s`` of real time."""
    reports = [result.report for result in results if result.report is not None]
    outcomes = ("acknowledged", "unknown", "not_applied", "degraded")
    strong = ("strong_calls", "strong_unknown", "snapshots", "snapshots_failed")
    names = ("operations", *outcomes, *strong, "machine_faults", "virtual_s")
    sums = {name: sum(getattr(report, name) for report in reports) for name in names}
    cpu_s = sum(result.cpu_s for result in results)
    return {
        "seeds": len(results),
        "failed": sum(not result.is_passed for result in results),
        "violations": sum(len(result.violations) for result in results),
        **sums,
        # ``or 1`` avoids a division by zero, here and below.
        "acknowledged_share": round(sums["acknowledged"] / (sums["operations"] or 1), 4),
        "virtual_s": round(sums["virtual_s"], 3),
        "wall_s": round(wall_s, 3),
        "cpu_s": round(cpu_s, 3),
        "virtual_per_wall": round(sums["virtual_s"] / (wall_s or 1), 2),
        "operations_per_cpu_s": round(sums["operations"] / (cpu_s or 1), 1),
    }


def _table(totals: dict[str, float]) -> list[str]:
    return [f"{name.replace('_', ' '):<22}{value:,}" for name, value in totals.items()]


def _lines_of(result: RunResult) -> Iterator[str]:
    """Yield the text report of one run.

    The last line is ``trace HASH``, or ``trace none`` after an exception.
    """
    if result.report is None:
        yield (result.error or "").rstrip()
    else:
        yield from (f"{at_s:10.3f} s  {text}" for at_s, text in result.report.timeline)
        yield from _table(totals_of([result], wall_s=result.wall_s))
    if result.is_passed:
        yield "passed: no violation"
    else:
        shown = result.violations[:VIOLATIONS_SHOWN_MAX]
        yield from (f"violation: {violation}" for violation in shown)
        yield f"FAILED: {len(result.violations)} violations"
        yield f"repeat: {replay_command(result.run)}"
    yield f"trace {result.trace or 'none'}"


def _document_of(result: RunResult) -> dict[str, object]:
    """Return the document that `one --json` prints for a result."""
    fields = {each.name: getattr(result, each.name) for each in dataclasses.fields(result)}
    replay = None if result.is_passed else replay_command(result.run)
    return {**fields, "replay": replay, "trace": result.trace}


def _failing(result: RunResult) -> dict[str, object]:
    """Return the entry that `many --json` prints for a failed run."""
    return {
        "seed": result.run.seed,
        "verdict": result.verdict,
        "violations": result.violations,
        "error": result.error,
        "replay": replay_command(result.run),
    }


def _show_progress(done: int, count: int, failed: Sequence[RunResult]) -> None:
    """Write the progress to stderr.

    On a terminal, this overwrites the same line. Otherwise, it prints a line after each tenth of
    the runs.
    """
    text = f"{done} of {count}, {len(failed)} failed"
    if failed:
        seeds = [str(result.run.seed) for result in failed[:FAILED_SHOWN_MAX]]
        text += f": seed {', '.join(seeds)}"
        if len(failed) > FAILED_SHOWN_MAX:
            text += ", …"
    completes_a_tenth = done * 10 // count > (done - 1) * 10 // count
    if sys.stderr.isatty():
        click.echo(f"\r{text}", err=True, nl=done == count)
    elif completes_a_tenth:
        click.echo(text, err=True)


def _print_json(document: object) -> None:
    click.echo(msgspec.json.encode(document))

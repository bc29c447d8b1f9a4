"""The commands of `python -m dynamo_py.testing`: one run, many runs, the same runs twice.

The exit status is 0 if all runs passed, 1 if one failed, 2 for wrong usage, and 130 after Ctrl-C.
"""

from __future__ import annotations

import dataclasses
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
from dynamo_py.testing.processes import carry_out, carry_out_each
from dynamo_py.testing.report import RunResult, StandardRun, replay_command
from dynamo_py.testing.standard import kinds_in
from dynamo_py.testing.workloads import MIXES

INTERRUPTED = 130
RUN_WALL_S_MAX = 600.0
"""A run that takes longer is taken to hang."""
VIOLATIONS_SHOWN_MAX = 50
FAILED_SHOWN_MAX = 10
HASH_SEEDS = ("1", "2")
"""``PYTHONHASHSEED`` of the two runs of a seed: no run may depend on Python's hashes."""

Command = Callable[..., int]


def _check_faults(context: click.Context, option: click.Parameter, faults: str) -> str:
    try:
        kinds_in(faults)
    except InvalidRequest as error:
        raise click.BadParameter(error.message) from None
    return faults


POSITIVE = click.FloatRange(min=0, min_open=True)
ONE_RUN = (
    click.option("--duration", "duration_s", type=POSITIVE, default=60.0, help="virtual seconds"),
    click.option("--nodes", type=click.IntRange(min=1), default=5, help="size of the cluster"),
    click.option(
        "--faults",
        callback=_check_faults,
        default="bounded",
        help="none, bounded (what the store promises to survive), unbounded, or kinds with commas"
        " between",
    ),
    click.option(
        "--workloads",
        type=click.Choice(["standard", *MIXES]),
        default="standard",
        help="what clients do: a mix of everything; strong buckets and locks alone; pages of"
        " groups, and finds by a field; or backups, restorations and bulk writes",
    ),
)
MANY_RUNS = (
    click.option("--from", "first", type=int, default=1, help="the first seed"),
    click.option("--count", type=click.IntRange(min=1), default=300, help="number of seeds"),
    click.option(
        "--run-limit", type=POSITIVE, default=RUN_WALL_S_MAX, help="wall seconds for one run"
    ),
    *ONE_RUN,
)
AS_JSON = click.option("--json", "as_json", is_flag=True, help="one JSON document on stdout")


def _with(*options: Callable[[Command], Command]) -> Callable[[Command], Command]:
    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


@click.group(context_settings={"help_option_names": ["--help", "-h"], "show_default": True})
def cli() -> None:
    """Run a whole cluster in one process, in virtual time, from one seed."""


@cli.command()
@_with(*ONE_RUN, AS_JSON)
@click.option("--seed", type=int, required=True, help="decides everything that happens")
@click.option("--log", "is_logged", is_flag=True, help="show what the nodes log, on stderr")
def one(*, seed: int, is_logged: bool, as_json: bool, **run: Any) -> int:
    """Run one seed, and show its faults, figures and violations."""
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
@click.option("--processes", type=click.IntRange(min=1), default=2, help="runs at the same time")
@click.option("--stop-at-first", is_flag=True, help="begin no run after the first that failed")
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
    """Run many seeds, and show which failed."""
    silence_logs()
    results: list[RunResult] = []
    failed: list[RunResult] = []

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


@cli.command(context_settings=FEWER)
@_with(*MANY_RUNS, AS_JSON)
def same(*, count: int, as_json: bool, **options: Any) -> int:
    """Run each seed twice, in two processes with other hashes, and compare the traces."""
    different = []
    runs = [results_with(salt, count=count, **options) for salt in HASH_SEEDS]
    for one, other in zip(*runs, strict=True):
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
    """The results of a `worker` process with another ``PYTHONHASHSEED``."""
    names = {"first": "from", "duration_s": "duration", "run_limit": "run-limit"}
    flags = [f"--{names.get(name, name)}={value}" for name, value in options.items()]
    command = [sys.executable, "-m", "dynamo_py.testing", "worker", *flags]
    environment = {**os.environ, "PYTHONHASHSEED": salt}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            yield msgspec.json.decode(line, type=RunResult)


@cli.command(hidden=True)
@_with(*MANY_RUNS)
def worker(*, first: int, count: int, run_limit: float, **run: Any) -> int:
    """Run seeds one after the other, for `same`, and print each result as a line of JSON."""
    silence_logs()
    runs = (StandardRun(seed, **run) for seed in range(first, first + count))
    for result in carry_out_each(runs, processes=1, run_limit_s=run_limit):
        _print_json(result)
    return 0


def run(arguments: Sequence[str]) -> int:
    """Runs a command line, and returns the exit status."""
    try:
        return int(cli.main(arguments, prog_name="dynamo_py.testing", standalone_mode=False) or 0)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        click.echo("interrupted", err=True)
        return INTERRUPTED


# --- what is shown ------------------------------------------------------------------------------


def totals_of(results: Sequence[RunResult], *, wall_s: float) -> dict[str, float]:
    """The figures of all ``results``, which took ``wall_s`` together."""
    reports = [result.report for result in results if result.report is not None]
    outcomes = ("acknowledged", "unknown", "not_applied", "degraded")
    names = ("operations", *outcomes, "strong_calls", "strong_unknown", "virtual_s")
    sums = {name: sum(getattr(report, name) for report in reports) for name in names}
    cpu_s = sum(result.cpu_s for result in results)
    return {
        "seeds": len(results),
        "failed": sum(not result.is_passed for result in results),
        "violations": sum(len(result.violations) for result in results),
        **sums,
        "acknowledged_share": round(sums["acknowledged"] / (sums["operations"] or 1), 4),
        "virtual_s": round(sums["virtual_s"], 3),
        "wall_s": round(wall_s, 3),
        "cpu_s": round(cpu_s, 3),
        "virtual_per_wall": round(sums["virtual_s"] / (wall_s or 1), 2),
        "operations_per_cpu_s": round(sums["operations"] / (cpu_s or 1), 1),
    }


def _table(totals: dict[str, float]) -> list[str]:
    return [f"{name.replace('_', ' '):<22}{figure:,}" for name, figure in totals.items()]


def _lines_of(result: RunResult) -> Iterator[str]:
    """One run. The last line is ``trace HASH``, or ``trace none`` after an exception."""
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
    """A result as `one --json` prints it."""
    fields = {each.name: getattr(result, each.name) for each in dataclasses.fields(result)}
    replay = None if result.is_passed else replay_command(result.run)
    return {**fields, "replay": replay, "trace": result.trace}


def _failing(result: RunResult) -> dict[str, object]:
    """A failed run as `many --json` prints it."""
    return {
        "seed": result.run.seed,
        "verdict": result.verdict,
        "violations": result.violations,
        "error": result.error,
        "replay": replay_command(result.run),
    }


def _show_progress(done: int, count: int, failed: Sequence[RunResult]) -> None:
    """Writes to stderr how far it is: over the same line on a terminal, else at each tenth."""
    text = f"{done} of {count}, {len(failed)} failed"
    if failed:
        seeds = [str(result.run.seed) for result in failed[:FAILED_SHOWN_MAX]]
        text += f": seed {', '.join(seeds)}{', …' * (len(failed) > len(seeds))}"
    if sys.stderr.isatty():
        click.echo(f"\r{text}", err=True, nl=done == count)
    elif done * 10 // count > (done - 1) * 10 // count:
        click.echo(text, err=True)


def _print_json(document: object) -> None:
    click.echo(msgspec.json.encode(document))

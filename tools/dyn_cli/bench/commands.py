"""The command lines of `dyn-cli bench run` and `dyn-cli bench load`."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.bench.plans import LoadPlan, bucket_named
from dyn_cli.bench.records import RECORDS_MAX
from dyn_cli.bench.workloads import WORKLOADS, Choice
from dyn_cli.dev import DIRECTORY
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import CommandGroup, usage_error
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import ExitStatus, Refused
from dyn_cli.framework.options import REQUEST_TIMEOUT_S, SECONDS, Number, Settings, UserPath
from dyn_cli.framework.output import note, print_json, print_text
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dyn_cli.bench.loading import Loaded
    from dyn_cli.bench.results import ResultRow
    from dynamo_py.client.bucket import Store

VALUE_BYTES_MAX = 16_000_000
IN_FLIGHT_MAX = 10_000

_COUNT = Number(1, RECORDS_MAX)
_bucket_option = click.option(
    "--bucket",
    default=LoadPlan.bucket,
    help="The bucket's base name. The value size is appended, as in bench-100.",
)
_seed_option = click.option(
    "--seed",
    type=int,
    default=LoadPlan.seed,
    help="Random seed. The same seed produces the same operations and values.",
)


@click.group("bench", cls=CommandGroup)
def bench_commands() -> None:
    """Benchmark a cluster."""


# Options that are not parameters of `run` arrive in ``common``, named like the fields of
# `LoadPlan`.
@bench_commands.command("run")
@click.option(
    "--workload",
    "workloads",
    type=click.Choice(list(WORKLOADS)),
    multiple=True,
    default=("put", "get"),
    help="The workload: put, get, or one of the YCSB workloads a to f. May be repeated.",
)
@click.option(
    "--keys",
    "choice",
    type=click.Choice([each.value for each in Choice]),
    help="The key distribution: uniform, skewed (zipf), or skewed towards new records"
    " (latest).  [default: depends on the workload]",
)
@click.option(
    "--records",
    type=_COUNT,
    default=LoadPlan.records,
    help="Number of records in the bucket.",
)
@click.option("--sample", type=_COUNT, help="Use only this many of the records, evenly spaced.")
@click.option(
    "--value-bytes",
    "value_sizes",
    type=Number(1, VALUE_BYTES_MAX),
    multiple=True,
    default=(LoadPlan.value_bytes,),
    help="Size of each value in bytes. May be repeated.",
)
@click.option(
    "--overlap/--no-overlap",
    "overlaps",
    default=None,
    help="Allow concurrent writes to the same record, which create siblings.  [default:"
    " off for uniform keys, otherwise on]",
)
@_bucket_option
@click.option(
    "--prepare/--no-prepare",
    "prepares",
    default=True,
    help="Before the benchmark, write any missing records and read the context of every record.",
)
@_seed_option
@click.option(
    "--in-flight",
    "in_flights",
    type=Number(1, IN_FLIGHT_MAX),
    multiple=True,
    default=(LoadPlan.in_flight,),
    help="Number of concurrent requests. May be repeated.",
)
@click.option(
    "--separate",
    "is_separate",
    is_flag=True,
    help="Give each concurrent request its own client and connections.",
)
@click.option(
    "--rate",
    "rate_per_s",
    type=click.FloatRange(0, min_open=True),
    metavar="NUMBER",
    help="Start this many operations per second, without waiting for earlier ones to"
    " finish (an open loop). Overrides --in-flight.",
)
@click.option(
    "--seconds",
    type=SECONDS,
    default=LoadPlan.seconds,
    help="How long to measure.",
)
@click.option(
    "--operations", type=_COUNT, help="Measure this many operations, instead of --seconds."
)
@click.option(
    "--warm-up",
    "warm_up_s",
    type=click.FloatRange(0),
    metavar="SECONDS",
    default=LoadPlan.warm_up_s,
    help="How long to run the load before measuring.",
)
@click.option(
    "--turns",
    type=_COUNT,
    default=1,
    help="Number of times to run each measurement. The table shows the medians.",
)
@click.option(
    "--dir",
    "directory",
    type=UserPath(file_okay=False, path_type=Path),
    default=Path(DIRECTORY),
    help="If the target is a dev cluster, its directory. This is needed to report the"
    " nodes' resource usage.",
)
@click.option(
    "--output",
    type=UserPath(dir_okay=False, path_type=Path),
    help="Also write the results to this file, as JSON.",
)
def run(
    settings: Settings,
    workloads: tuple[str, ...],
    value_sizes: tuple[int, ...],
    in_flights: tuple[int, ...],
    turns: int,
    seed: int,
    choice: str | None,
    prepares: bool,
    directory: Path,
    output: Path | None,
    **common: Any,
) -> ExitStatus:
    """Benchmark puts, gets or the YCSB workloads.

    If you repeat options, every combination of their values is measured. Latencies are measured at
    the client.
    """
    if output is not None and not output.parent.is_dir():
        raise Refused(f"{output}: there is no directory {output.parent}")
    if (common["sample"] or 0) > common["records"]:
        raise usage_error("--sample is above --records")
    common["choice"] = None if choice is None else Choice(choice)
    common["timeout_s"] = settings.timeout_s or REQUEST_TIMEOUT_S
    plans = [
        LoadPlan(
            workload=WORKLOADS[workload],
            value_bytes=value_bytes,
            in_flight=in_flight,
            turn=turn,
            # Each repetition (turn) gets a seed of its own.
            seed=seed + turn - 1,
            **common,
        )
        # Loop over turns outermost, so that a change in the machine's speed affects all
        # combinations equally.
        for turn, value_bytes, in_flight, workload in product(
            range(1, turns + 1), value_sizes, in_flights, workloads
        )
    ]
    _warn_of_unused_options(plans)
    return _run(settings, plans, directory, output, prepares=prepares)


def _warn_of_unused_options(plans: list[LoadPlan]) -> None:
    if plans[0].operations is not None:
        without_effect("--seconds", reason="with --operations")
    # With --separate, --in-flight is still the number of clients.
    if plans[0].rate_per_s is not None and not plans[0].is_separate:
        without_effect("--in-flight", reason="with --rate")
    if all(plan.chosen_by is Choice.LATEST for plan in plans):
        without_effect("--sample", reason="on the key distribution latest")


def _run(
    settings: Settings,
    plans: list[LoadPlan],
    directory: Path,
    output: Path | None,
    *,
    prepares: bool,
) -> ExitStatus:
    """Measure each plan in turn, and print the results.

    The exit status is 1 if all operations of some plan failed.
    """
    if settings.data is not None:
        raise usage_error("benchmarks measure a cluster: give --node instead of --data")
    import msgspec

    from dyn_cli.bench.measuring import measure
    from dyn_cli.bench.results import Results, show, summary, this_machine, write
    from dyn_cli.bench.servers import servers_at
    from dynamo_py.runtime.loop.event_loop import run_alone

    access = settings.connect_options()

    async def measure_all() -> list[ResultRow]:
        servers = servers_at(directory, settings.nodes)
        if not servers:
            without_effect("--dir", reason="unless the measured cluster runs in that directory")
        rows = []
        for plan in plans:
            rows.append(
                await measure(plan, settings.nodes, servers, prepares=prepares, access=access)
            )
            if not settings.is_json:
                note(summary(rows[-1]))
        return rows

    # Any pause in this process would be measured as latency. `run_alone` is like `trio.run`, but
    # keeps the garbage collector's pauses short.
    rows = run_alone(measure_all)
    results = Results(machine=this_machine(), rows=tuple(rows))
    if output is not None:
        write(results, output)
    if settings.is_json:
        print_json(msgspec.to_builtins(results))
    else:
        show(rows)
    return ExitStatus.DONE if all(row.operations for row in rows) else ExitStatus.ANSWER_IS_NO


@bench_commands.command("load")
@click.option("--records", type=_COUNT, required=True, help="Number of records to write.")
@click.option(
    "--from",
    "begin",
    type=Number(0, RECORDS_MAX),
    default=0,
    help="Start with the record that has this number.",
)
@click.option(
    "--value-bytes",
    type=Number(1, VALUE_BYTES_MAX),
    default=LoadPlan.value_bytes,
    help="Size of each value in bytes.",
)
@click.option(
    "--in-flight",
    type=Number(1, IN_FLIGHT_MAX),
    default=2048,
    help="Number of records to write concurrently.",
)
@click.option("--again", is_flag=True, help="Overwrite existing records.")
@_bucket_option
@_seed_option
def load(
    settings: Settings,
    records: int,
    begin: int,
    value_bytes: int,
    in_flight: int,
    again: bool,
    bucket: str,
    seed: int,
) -> ExitStatus:
    """Fill a bucket with records for `bench run`.

    Records are written in the order in which nodes store them, because that is fastest.
    """
    import random
    import time

    from dyn_cli.bench.loading import load as load_records
    from dyn_cli.bench.records import Values

    end = begin + records
    if end > RECORDS_MAX:
        raise usage_error(f"--from and --records add up to more than {RECORDS_MAX:,}")

    async def work(store: Store) -> Loaded:
        with progress_line("looking for records that are there") as show:
            return await load_records(
                store,
                bucket_named(bucket, value_bytes),
                Values(value_bytes, random.Random(seed)),
                begin=begin,
                end=end,
                in_flight=in_flight,
                again=again,
                timeout_s=settings.timeout_s or REQUEST_TIMEOUT_S,
                on_records=lambda done: show(f"{done:,} of {records:,} records"),
            )

    started_s = time.monotonic()
    loaded = with_store_in_trio(settings, work, timeout_s=None)
    seconds = time.monotonic() - started_s
    if settings.is_json:
        print_json({"records": loaded.records, "seconds": seconds, "errors": loaded.errors})
    else:
        rate = loaded.records / seconds
        print_text(f"{loaded.records:,} records in {seconds:.1f} s, {rate:,.0f} per second")
        for kind, count in sorted(loaded.errors.items()):
            note(f"{count:,} records were not put: {kind}")
    return ExitStatus.NO_QUORUM_OR_TIMED_OUT if loaded.errors else ExitStatus.DONE

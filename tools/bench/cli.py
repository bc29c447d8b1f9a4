"""The command line of a workload: how it runs, and the options that the workloads share.

Each workload chooses the options that apply to it, and their defaults. An option's name, unit and
meaning are the same everywhere, and follow `dyn-cli bench run` if that command has the option too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import wraps
from inspect import iscoroutine
from pathlib import Path
from typing import Any

import click

from bench.clusters import ClusterSetup
from dyn_cli.dev import NODES, PARTITIONS
from dyn_cli.dev.temporary import PORT_MAX, until_signal
from dyn_cli.framework.failures import ExitStatus, Failed
from dynamo_py.runtime.loop.event_loop import run_alone

Main = Callable[..., object]
Decorator = Callable[[Main], Main]

BY_PART = "depends on the part"
"""Shown as the default of an option that is None, if each part then chooses its own value."""


def run[T](work: Awaitable[T]) -> T:
    """Run ``work`` in a new event loop. A signal cancels it, so that it can stop its nodes."""
    result: T = run_alone(until_signal, lambda: work)
    return result


class WorkloadCommand(click.Command):
    """A command whose function may be async."""

    def invoke(self, ctx: click.Context) -> None:
        """Run the function, and report a failure without a traceback."""
        try:
            if iscoroutine(work := super().invoke(ctx)):
                run(work)
        except Failed as error:
            raise click.ClickException(error.message) from error
        except KeyboardInterrupt:
            raise SystemExit(ExitStatus.INTERRUPTED) from None


def workload(**settings: Any) -> Callable[[Main], WorkloadCommand]:
    """Declare a workload's command. ``settings`` go to `click.command`."""
    return click.command(cls=WorkloadCommand, context_settings={"show_default": True}, **settings)


class SharedOption(click.Option):
    """An option that this module has declared."""


def _option(*names: str, **settings: Any) -> Decorator:
    settings.setdefault("show_default", True)
    return click.option(*names, cls=SharedOption, **settings)


@dataclass(frozen=True)
class NumericOption:
    """A shared option whose value is a number. Call it to get the decorator for a command."""

    flag: str
    help: str
    minimum: float = 1
    kind: Callable[..., click.ParamType[Any]] = click.IntRange

    def __call__(
        self,
        default: float | tuple[int, ...] | None,
        *,
        minimum: float | None = None,
        maximum: float | None = None,
        shown_default: str | None = None,
    ) -> Decorator:
        """Return the decorator. If ``default`` is a tuple, the option may be repeated."""
        is_repeatable = isinstance(default, tuple)
        return _option(
            self.flag,
            type=self.kind(self.minimum if minimum is None else minimum, maximum),
            default=default,
            multiple=is_repeatable,
            show_default=shown_default or True,
            help=f"{self.help} May be repeated." if is_repeatable else self.help,
        )


records_option = NumericOption("--records", "Number of keys that are stored before measuring.")
value_bytes_option = NumericOption("--value-bytes", "Size of each value.")
in_flight_option = NumericOption("--in-flight", "Number of concurrent requests.")
rate_option = NumericOption("--rate", "Operations that the client starts per second.")
seconds_option = NumericOption(
    "--seconds", "Duration of one measurement.", minimum=0.01, kind=click.FloatRange
)
warm_up_option = NumericOption(
    "--warm-up", "Seconds of load before each measurement.", minimum=0, kind=click.FloatRange
)
turns_option = NumericOption("--turns", "Repetitions of each measurement on the same nodes.")
runs_option = NumericOption("--runs", "Repetitions of all turns, each time on new nodes.")
seed_option = NumericOption("--seed", "Random seed. Each turn uses the next seed.", minimum=0)
nodes_option = NumericOption("--nodes", "Number of nodes in a cluster.")
partitions_option = NumericOption("--partitions", "Number of partitions in a cluster.")

publish_option = _option("--publish", is_flag=True, help="Write the tables into the manual.")
first_port_option = _option(
    "--first-port",
    type=click.IntRange(1024, PORT_MAX),
    show_default="any free ports",
    help="Lowest port that the nodes may use.",
)


def part_option(parts: Iterable[str]) -> Decorator:
    """Declare ``--part``. The command receives the chosen names as ``parts``."""
    names = tuple(parts)
    return _option(
        "--part",
        "parts",
        type=click.Choice(names),
        multiple=True,
        default=names,
        show_default="all",
        help="Measure only this part. May be repeated.",
    )


def than_option(shown_default: str) -> Decorator:
    """Declare ``--than``. ``shown_default`` says what the command compares with otherwise."""
    return _option(
        "--than",
        metavar="COMMIT",
        show_default=shown_default,
        help="Commit to compare the working tree with.",
    )


def dir_option(*, required: bool = False) -> Decorator:
    """Declare ``--dir``. The command receives it as ``data_parent``."""
    return _option(
        "--dir",
        "data_parent",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        required=required,
        show_default=False if required else "the temporary directory",
        help="Directory in which the nodes keep their data until the benchmark ends.",
    )


def output_dir_option(default: Path) -> Decorator:
    """Declare ``--output-dir``."""
    return _option(
        "--output-dir",
        type=click.Path(file_okay=False, path_type=Path),
        default=default,
        help="Directory for results and build products, which are kept.",
    )


def cluster_options(main: Main, partitions: int = PARTITIONS) -> Main:
    """Declare the options of a temporary cluster. The command receives them as ``setup``."""

    @nodes_option(NODES)
    @partitions_option(partitions)
    @first_port_option
    @dir_option()
    @wraps(main)
    def with_setup(
        *,
        nodes: int,
        partitions: int,
        first_port: int | None,
        data_parent: Path | None,
        **others: object,
    ) -> object:
        return main(setup=ClusterSetup(nodes, partitions, first_port, data_parent), **others)

    return with_setup

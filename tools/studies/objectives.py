"""Runs a study, and compares its measurements with their limits (objectives).

A study returns a list of objectives. They are printed as a table, and the exit status is 1 if any
objective is missed.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dyn_cli.framework.output import print_table, print_text
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.loop.event_loop import run_alone

MET, MISSED, INTERRUPTED = 0, 1, 130


class Objective(NamedTuple):
    """A measured value, and the maximum that is acceptable for it."""

    name: str
    measured: float
    """The measured value. A latency is infinite if requests failed."""
    limit: float
    unit: str = ""

    @property
    def is_met(self) -> bool:
        return self.measured <= self.limit

    def row(self) -> tuple[str, str, str, str]:
        """Return the name, the measured value, the limit and the verdict as text."""
        limit = f"at most {self._shown(self.limit)}"
        verdict = "met" if self.is_met else "MISSED"
        return self.name, self._shown(self.measured), limit, verdict

    def _shown(self, figure: float) -> str:
        if math.isinf(figure):
            return "failed"
        return f"{figure:,.{0 if figure == int(figure) else 2}f} {self.unit}".rstrip()


directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory for the nodes' data during the study.  [default: the temporary directory]",
)

Study = Callable[[], Awaitable[Sequence[Objective]]]


def run_study(study: Study) -> int:
    """Run a study, print its objectives, and return the exit status.

    A signal cancels the study, so that it can stop the processes that it started.
    """
    try:
        # A garbage collection pause in this process would be measured as latency of the nodes.
        return print_objectives(run_alone(until_signal, study))
    except (Failed, DynamoError) as error:
        print_progress(f"FAILED: {error}")
        return MISSED
    except KeyboardInterrupt:
        print_progress("interrupted")
        return INTERRUPTED


def print_objectives(objectives: Sequence[Objective]) -> int:
    """Print the objectives as a table, and return the exit status."""
    if objectives:
        print_text("")
        print_table(("objective", "measured", "limit", ""), [each.row() for each in objectives])
    return MET if all(objective.is_met for objective in objectives) else MISSED


def print_progress(text: str) -> None:
    """Print a line to stderr."""
    print(text, file=sys.stderr, flush=True)

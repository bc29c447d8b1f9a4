"""`python -m studies.ageing`: runs the simulated year, and prints its events and measurements."""

from __future__ import annotations

import sys
import time

import click

from dynamo_py.testing.logs import silence_logs
from studies.ageing.life import BASE_MONTH, AgeingRun, Calendar, age
from studies.ageing.verdict import failures, known_limits

HOLDERS_SHOWN = 8


@click.command()
@click.option("--months", default=12, type=click.IntRange(BASE_MONTH + 1), help="Of 30 days.")
@click.option("--seed", default=1)
def main(months: int, seed: int) -> None:
    """Age a simulated cluster. Exit with 1 if it loses data, or if its state or traffic grows."""
    silence_logs()
    calendar = Calendar(months)
    history = age(
        calendar, seed, lambda month: click.echo(f"month {month}: {time.process_time():.0f} s CPU")
    )
    _print_results(calendar, history)
    found = list(failures(calendar, history))
    click.echo("\n".join(f"FAILED: {each}" for each in found) or "passed")
    sys.exit(bool(found))


def _print_results(calendar: Calendar, history: AgeingRun) -> None:
    events, base, last = history
    for name, count in events.items():
        click.echo(f"{name:<36}{count:>10,}")
    click.echo(f"\n{'':<36}{f'month {BASE_MONTH}':>10}{f'month {calendar.months}':>10}   ratio")
    for name in sorted(base.figures | last.figures):
        before, after = base.figures[name], last.figures[name]
        ratio = f"{after / before:.2f}" if before else "-"
        note = "  (a known limit)" if name in known_limits(calendar) else ""
        click.echo(f"{name:<36}{before:>10,}{after:>10,}{ratio:>8}{note}")
    click.echo("\nThe attributes that have gained the most objects:")
    for holder, gain in (last.holders - base.holders).most_common(HOLDERS_SHOWN):
        click.echo(f"{holder:<46}{gain:>+10,}")


if __name__ == "__main__":
    main()

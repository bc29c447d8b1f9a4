"""Checks that `dyn-cli doctor` names the culprit of each incident, and raises no false alarms.

    python -m studies.incidents
    python -m studies.incidents --only hung_disk --only packet_loss --keep build/doctor
    python -m studies.incidents --healthy 30

The incidents with a small disk or a faulty network need Linux, root and iproute2. Dropping packets
also needs nftables. Without these, they are reported as "not run".
"""

from __future__ import annotations

from pathlib import Path

import click

from dyn_cli.dev.state import PORT_STEP
from dyn_cli.dev.temporary import free_base_port
from studies.incidents.catalogue import INCIDENTS
from studies.incidents.healthy import run_healthy
from studies.incidents.machine import isolate
from studies.incidents.scene import NODES_MAX, USERS
from studies.incidents.trials import run_incidents
from studies.objectives import run_study

PORTS = PORT_STEP * NODES_MAX


@click.command(context_settings={"show_default": True})
@click.option(
    "--only",
    type=click.Choice(list(INCIDENTS)),
    metavar="NAME",
    multiple=True,
    help=f"Run only this incident; can be repeated. The names are {', '.join(INCIDENTS)}.",
)
@click.option(
    "--patience",
    type=click.FloatRange(0, 3600),
    metavar="SECONDS",
    default=90.0,
    help="Time after a fault during which doctor is run again.",
)
@click.option(
    "--healthy",
    type=click.FloatRange(1, 600),
    metavar="MINUTES",
    help="Count the warnings about a healthy, busy cluster instead.",
)
@click.option(
    "--in-flight",
    type=click.IntRange(min=len(USERS)),
    default=64,
    help="Concurrent operations of both users together, with --healthy.",
)
@click.option(
    "--first-port",
    "port",
    type=click.IntRange(1024, 65536 - PORTS),
    help=f"First of the nodes' {PORTS} ports. By default, free ports are chosen.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="Save the JSON of each run of doctor in this directory.",
)
def main(
    *,
    only: tuple[str, ...],
    patience: float,
    healthy: float | None,
    in_flight: int,
    port: int | None,
    keep: Path | None,
) -> None:
    """Cause incidents on real nodes, and report whether doctor's first finding names the cause."""
    if only and healthy:
        raise click.UsageError("--only cannot be combined with --healthy")
    if keep:
        keep.mkdir(parents=True, exist_ok=True)
    isolate()
    base = port or free_base_port(NODES_MAX)
    if healthy:
        raise SystemExit(run_study(lambda: run_healthy(healthy, in_flight, base, keep)))
    names = only or tuple(INCIDENTS)
    raise SystemExit(run_study(lambda: run_incidents(names, patience, base, keep)))


if __name__ == "__main__":
    main()

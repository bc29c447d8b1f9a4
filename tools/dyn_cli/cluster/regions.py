"""The `region` commands. The nodes carry out each change, so a command can be run again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING

import click

from dyn_cli.cluster.membership import CHANGE_S
from dyn_cli.cluster.region_changes import Show, add_region, move_home, remove_region
from dyn_cli.framework.command import CommandGroup, answer_for_this_store
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import TimedOut
from dyn_cli.framework.options import Number, Settings
from dyn_cli.framework.output import Answer, TextTable
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.regions import Region


@click.group("region", cls=CommandGroup)
def region_commands() -> None:
    """List, add and remove regions, such as datacentres."""


@region_commands.command("list", timeout_s=CHANGE_S)
async def list_regions(store: Store, timeout_s: float) -> Answer:
    """Show the regions, and how far behind each one is.

    \b
    Columns:
      state  waiting (for `region add`), filling, active or leaving
      lag    the age of the oldest remote write that the region may be missing
      role   home (decides strong buckets), local (answered this command)
    """
    found = await store.admin.regions(timeout=timeout_s)
    return Answer({"regions": [each._asdict() for each in found]}, _text(found))


def _text(regions: list[Region]) -> Iterator[str | TextTable]:
    rows = [
        (
            region.name,
            region.state,
            f"{len(region.nodes) - len(region.down)} of {len(region.nodes)}",
            *_replicas_and_lag(region),
            _roles(region),
        )
        for region in regions
    ]
    yield TextTable(("region", "state", "nodes up", "replicas", "lag", "role"), rows)
    for region in regions:
        if region.down:
            yield f"{region.name}: cannot reach {', '.join(region.down)}"
        yield from (f"{region.name}: {reason}" for reason in region.waiting_for)


def _roles(region: Region) -> str:
    roles = []
    if region.is_home:
        roles.append("home")
    if region.is_local:
        roles.append("local")
    return ", ".join(roles)


def _replicas_and_lag(region: Region) -> tuple[str, str]:
    if region.state == "waiting":  # It has no data, so a lag of 0 would mislead.
        return "-", "-"
    replicas = str(region.replicas)
    if region.target_replicas != region.replicas:
        replicas += f" → {region.target_replicas}"
    return replicas, f"{region.lag_seconds:.1f} s"


@region_commands.command("add")
@click.argument("region")
@click.option(
    "--replicas",
    type=Number(min=1),
    help="The region's number of replicas of each key.  [default: as in the local region]",
)
def add(settings: Settings, region: str, replicas: int | None) -> Answer:
    """Add a region, and wait until it has all data.

    First start its nodes with `node run --region REGION` and a seed in the cluster. If you
    interrupt the command, the nodes continue; run it again to resume waiting.
    """
    return _change(
        settings,
        lambda store, show: add_region(store, region, replicas, show),
        f"region {region} is active",
    )


@region_commands.command("remove")
@click.argument("region")
@click.option(
    "--force",
    is_flag=True,
    help="Remove a lost region immediately. Writes that no other region has are lost.",
)
def remove(settings: Settings, region: str, force: bool) -> Answer:
    """Remove a region once the others have all its data.

    The region rejects clients from now on, and its nodes exit at the end. If you interrupt the
    command, the nodes continue; run it again to resume waiting. Run a forced removal in a region
    that stays.
    """
    return _change(
        settings,
        lambda store, show: remove_region(store, region, show, force=force),
        f"region {region} is no longer part of the cluster",
    )


@region_commands.command("home")
@click.argument("region")
def home(settings: Settings, region: str) -> Answer:
    """Make a region the home of strong buckets and locks.

    The command waits until the current home has handed over. No write is lost.
    """
    return _change(
        settings,
        lambda store, show: move_home(store, region, show),
        f"region {region} is the home of strong buckets",
    )


def _change(
    settings: Settings, change: Callable[[Store, Show], Awaitable[list[str]]], result: str
) -> Answer:
    """Run a change with a progress line. Raises `TimedOut` with the last reason for waiting."""
    pending = "no node has answered"
    with progress_line("connecting") as draw:

        def show(reason: str) -> None:
            nonlocal pending
            pending = reason
            draw(f"waiting: {reason}")

        try:
            done = with_store_in_trio(
                settings, lambda store: change(store, show), timeout_s=settings.timeout_s
            )
        except TimeoutError:
            if settings.timeout_s is None:
                raise
            raise TimedOut(
                f"not done within {settings.timeout_s:g} s: {pending}; run the command again to"
                " resume"
            ) from None
    return answer_for_this_store(Answer({"done": [*done, result]}, (*done, result)))

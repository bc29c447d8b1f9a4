"""Starts changes of regions and waits for them. Each change returns the node's report.

A region's state is "waiting" while its nodes run but the region is not part of the cluster. After
`region add` it is "filling" and then "active". During its removal it is "leaving".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import settings_of
from dyn_cli.framework.failures import Refused, message_of
from dyn_cli.framework.terminal import poll_until

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Status
    from dynamo_py.wire.client.regions import Region

POLL_S = 0.3
STARTING_S = 8.0
"""How long `region add` retries while the region's nodes may still be starting."""
LEAVING_S = 3.0
"""Timeout for each poll of a leaving region, whose nodes may have exited."""

Show = Callable[[str], None]
"""Receives the current reason for waiting."""


async def add_region(store: Store, name: str, replicas: int | None, show: Show) -> list[str]:
    """Add a region, and wait until it is active."""
    import trio

    from dynamo_py.errors import WrongState
    from dynamo_py.wire.reasons.compat import has_cause
    from dynamo_py.wire.reasons.kinds import Cause

    transient_causes = (Cause.TOO_FEW_NODES, Cause.MEMBERS_CHANGING)
    # Stop retrying before the command's timeout, which would hide the rejection.
    deadline = min(trio.current_time() + STARTING_S, trio.current_effective_deadline() - 1)
    while True:
        try:
            changed = await store.admin.add_region(name, replicas=replicas)
            break
        except WrongState as error:
            is_transient = any(has_cause(error, cause) for cause in transient_causes)
            if trio.current_time() >= deadline or not is_transient:
                raise
            show(message_of(error))
        await trio.sleep(POLL_S)
    await _wait_until(store, name, lambda region: region.state == "active", show)
    return changed.done


async def move_home(store: Store, name: str, show: Show) -> list[str]:
    """Move the home of strong buckets, and wait until the new home has taken over."""
    changed = await store.admin.set_home(name)
    await _wait_until(store, name, lambda region: region.is_home, show)
    return changed.done


async def remove_region(store: Store, name: str, show: Show, *, force: bool) -> list[str]:
    """Remove a region, and wait until it is gone."""
    if (await store.admin.ring()).region == name:
        return await _remove_own_region(store, name, show, force=force)
    changed = await store.admin.remove_region(name, force=force)
    # A forced removal takes effect immediately, so there is nothing to wait for.
    if not force:
        await _wait_until_gone(store, name, show)
    return changed.done


async def _remove_own_region(store: Store, name: str, show: Show, *, force: bool) -> list[str]:
    """Remove the region that ``store`` is connected to, and wait until it is gone.

    The region's nodes exit at the end, so they may stop answering before they report success. In
    that case, connect to another region to confirm the removal. Its addresses are fetched first.
    """
    import trio

    from dynamo_py.client.connecting import connect
    from dynamo_py.errors import DynamoError, NodeUnavailable

    others = [r for r in await store.admin.regions() if r.name != name and r.state == "active"]
    nodes = (await store.admin.status()).nodes
    changed = await store.admin.remove_region(name, force=force)
    try:
        while region := _named(await store.admin.regions(timeout=LEAVING_S), name):
            show(_reasons(region))
            await trio.sleep(POLL_S)
    except DynamoError:
        show(f"another region has to confirm that {name} is gone")
    else:
        return changed.done
    options = settings_of(click.get_current_context()).connect_options()
    for other in others:
        addresses = [node.address for node in nodes if node.name in other.nodes and node.address]
        try:
            if addresses:
                options["region"] = other.name
                async with connect(*addresses, **options) as remote:
                    await _wait_until_gone(remote, name, show)
                    return changed.done
        except NodeUnavailable as error:
            show(message_of(error))
    raise NodeUnavailable(
        f"the nodes of {name} have stopped answering, and no other region is reachable to confirm"
        " the removal: run `dyn-cli region list --node HOST:PORT` with a node of another region"
    )


async def _wait_until(
    store: Store, name: str, condition: Callable[[Region], bool], show: Show
) -> None:
    """Poll until the region ``name`` meets ``condition``. Raises `Refused` if it is removed."""

    async def is_done() -> bool:
        regions = await store.admin.regions()
        region = _named(regions, name)
        if region is None or region.state == "leaving":
            raise Refused(f"region {name} has been removed in the meantime")
        show(_reasons(region))
        return condition(region)

    await poll_until(is_done, show, poll_s=POLL_S)


async def _wait_until_gone(store: Store, name: str, show: Show) -> None:
    """Poll until the region is no longer listed, or is "waiting" and so outside the cluster."""

    async def is_gone() -> bool:
        region = _named(await store.admin.regions(), name)
        if region is None or region.state == "waiting":
            return True
        show(_reasons(region))
        return False

    await poll_until(is_gone, show, poll_s=POLL_S)


def _named(regions: list[Region], name: str) -> Region | None:
    return next((each for each in regions if each.name == name), None)


def _reasons(region: Region) -> str:
    return "; ".join(region.waiting_for) or f"the change of region {region.name} is in progress"


class CaughtUp:
    """The condition that every region has all writes from before the first poll."""

    def __init__(self) -> None:
        self._started_s: float | None = None

    async def pending(self, store: Store, status: Status) -> list[str]:
        """Return the reasons that a region has not caught up. Ignore regions not added yet."""
        import trio

        if self._started_s is None:
            self._started_s = trio.current_time()
        # With `compare_age`, a region keeps reporting reasons until it has all writes of at least
        # that age.
        regions = await store.admin.regions(compare_age=trio.current_time() - self._started_s)
        return [why for each in regions if each.state != "waiting" for why in each.waiting_for]

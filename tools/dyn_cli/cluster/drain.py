"""`cluster drain`: takes a node out of service, so that it can be stopped."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, counted
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.members import Drained


@command("drain")
@click.argument("node")
@click.option("--force", is_flag=True, help="Do it even if requests fail then.")
def drain(settings: Settings, node: str, force: bool) -> Answer:
    """Let NODE take no requests until it is restarted.

    Clients turn to other nodes, and NODE delivers the writes that it holds for others. When this
    command returns, NODE may be stopped; after a restart it serves as before.

    Refused if the other nodes would be too few for quorums.
    """

    async def drain_it(store: Store) -> Drained:
        with progress_line(f"draining {node}") as show:
            return await store.admin.drain(
                node,
                force=force,
                on_progress=lambda hints: show(f"{node} delivers {counted(hints, 'hint')}"),
            )

    done = with_store(settings, drain_it, timeout_s=settings.timeout_s)
    was = "was drained already" if done.already else "is drained"
    return Answer(
        {"node": node, "already": done.already, "left": [each._asdict() for each in done.left]},
        (
            f"{node} {was}: it takes no requests until it is restarted, and may be stopped",
            *(
                f"{counted(hints, 'hint')} for {target} stay on its disk: {target} {reason}"
                for target, hints, reason in done.left
            ),
        ),
    )

"""The `cluster drain` command, which takes a node out of service so that it can be stopped."""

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
@click.option(
    "--force", is_flag=True, help="Drain the node even if requests would fail without it."
)
def drain(settings: Settings, node: str, force: bool) -> Answer:
    """Take NODE out of service until it is restarted.

    Clients switch to other nodes, and NODE delivers its hints (the writes that it holds for other
    nodes). When the command returns, you can stop NODE. After a restart, it serves requests again.

    The command is rejected if too few nodes would remain to form quorums.
    """

    async def drain_node(store: Store) -> Drained:
        with progress_line(f"draining {node}") as show:
            return await store.admin.drain(
                node,
                force=force,
                on_progress=lambda hints: show(f"{node} delivers {counted(hints, 'hint')}"),
            )

    done = with_store(settings, drain_node, timeout_s=settings.timeout_s)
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

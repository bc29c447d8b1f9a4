"""The `cluster drain` command, which takes a node or machine out of service before a stop."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dyn_cli.cluster.machine_option import chosen_name, machine_option, note_other_nodes_in_ring
from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, counted
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.members import Drained


@command("drain")
@click.argument("node", required=False)
@machine_option(help="Drain all nodes of this machine together.")
@click.option(
    "--force", is_flag=True, help="Drain the node even if requests would fail without it."
)
def drain(settings: Settings, node: str | None, machine: str | None, force: bool) -> Answer:
    """Take NODE out of service until it is restarted.

    Clients switch to other nodes, and NODE delivers its hints (the writes that it holds for other
    nodes). When the command returns, you can stop NODE. After a restart, it serves requests again.
    Hints for nodes that are down stay on its disk.

    The command is rejected if too few nodes would remain to form quorums.
    """
    name = chosen_name(node, machine)
    return _drain_machine(settings, name, force) if machine else _drain_node(settings, name, force)


def _drain_node(settings: Settings, node: str, force: bool) -> Answer:
    async def drain_node(store: Store) -> Drained:
        await note_other_nodes_in_ring(store, node)
        with progress_line(f"draining {node}") as show:
            return await store.admin.drain(
                node,
                force=force,
                on_progress=lambda hints: show(f"{node} delivers {counted(hints, 'hint')}"),
            )

    done = with_store(settings, drain_node, timeout_s=settings.timeout_s)
    lines = [_headline(node, done.already), *_hint_lines(done, "its disk")]
    return Answer(_document(node, done), lines)


def _drain_machine(settings: Settings, machine: str, force: bool) -> Answer:
    subject = f"machine {machine}"

    async def drain_nodes(store: Store) -> dict[str, Drained | None]:
        with progress_line(f"draining {subject}") as show:
            return await store.admin.drain_machine(
                machine,
                force=force,
                on_progress=lambda hints: show(f"{subject} delivers {counted(hints, 'hint')}"),
            )

    results = with_store(settings, drain_nodes, timeout_s=settings.timeout_s)
    drained = {node: done for node, done in results.items() if done is not None}
    down = [node for node in results if node not in drained]
    already = all(done.already for done in drained.values())
    lines = [_headline(subject, already), *(f"{node} is down, and was skipped" for node in down)]
    for node, done in drained.items():
        lines += _hint_lines(done, node)
    nodes = [_document(node, done) for node, done in drained.items()]
    return Answer({"machine": machine, "already": already, "nodes": nodes, "down": down}, lines)


def _document(node: str, done: Drained) -> dict[str, object]:
    return {"node": node, "already": done.already, "left": [each._asdict() for each in done.left]}


def _headline(subject: str, already: bool) -> str:
    was = "was drained already" if already else "is drained"
    return f"{subject} {was}: it takes no requests until it is restarted, and may be stopped"


def _hint_lines(done: Drained, place: str) -> list[str]:
    return [
        f"{counted(hints, 'hint')} for {target} stay on {place}: {target} {reason}"
        for target, hints, reason in done.left
    ]

"""The option ``--machine``, with which a command acts on all nodes of a machine."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import usage_error
from dyn_cli.framework.output import counted, note

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import NodeStatus, RingNode

RING_S = 1.0
"""Timeout for finding out whether a node's name is also a machine's."""

machine_option = partial(click.option, "--machine", metavar="NAME")


def chosen_name(node: str | None, machine: str | None) -> str:
    """Return the name of the node or of the machine. Exactly one of them must be given."""
    if node is not None and machine is not None:
        raise usage_error("give either NODE or --machine, not both")
    name = node if machine is None else machine
    if name is None:
        raise usage_error("give NODE or --machine NAME")
    return name


def note_other_nodes(name: str, nodes: Iterable[NodeStatus | RingNode]) -> None:
    """Warn if the user may have meant the machine, which is named after its first node."""
    from dynamo_py.runtime.observability.shell import quoted

    on_machine = {node.name for node in nodes if node.machine == name}
    if on_machine > {name}:
        note(
            f"this applies only to the node {name}, but machine {name} has"
            f" {counted(len(on_machine), 'node')}: use --machine {quoted(name)} for all of them"
        )


async def note_other_nodes_in_ring(store: Store, name: str) -> None:
    """Call `note_other_nodes` with the ring, which does not have to ask every member."""
    from dynamo_py.errors import DynamoError

    with suppress(DynamoError):  # The command's own request reports any problem.
        note_other_nodes(name, (await store.admin.ring(timeout=RING_S)).nodes)

"""Changes of members: `cluster join`, `leave`, `remove`, `replace`, `commit` and `clear`.

The nodes decide whether a change may lose data, and refuse it with the reason.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.output import Answer, note

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.members import Changed, Loss

CHANGE_S = 20.0
"""For changes and plans: the node that is asked asks all others first."""

_stage = click.option(
    "--stage", "staged", is_flag=True, help="Do not start yet: wait for `dyn-cli cluster commit`."
)
_force = click.option("--force", is_flag=True, help="Do it even if data may be lost.")


@command("join", timeout_s=CHANGE_S)
@click.argument("node")
@click.argument("seed", required=False, expose_value=False)
@_stage
async def join(store: Store, timeout_s: float, node: str, staged: bool) -> Answer:
    """Let a node that waits to join become a member.

    NODE was started with --stage. Without --stage a node joins by itself, and this command is not
    needed. A NODE that is leaving stays a member instead. SEED has no effect.
    """
    done = await store.admin.join(node, staged=staged, timeout=timeout_s)
    return _answer(done, f"{node} is already {'staged or ' if staged else ''}a member")


@command("leave", timeout_s=CHANGE_S)
@click.argument("node")
@_stage
@_force
async def leave(store: Store, timeout_s: float, node: str, **options: Any) -> Answer:
    """Move a node's data to the others, then stop it.

    For a NODE that is up. Refused if fewer nodes than replicas would be left.
    """
    return _answer(await store.admin.leave(node, timeout=timeout_s, **options))


@command("remove", timeout_s=CHANGE_S)
@click.argument("node")
@_stage
@_force
async def remove(store: Store, timeout_s: float, node: str, **options: Any) -> Answer:
    """Remove a dead node for good.

    The other nodes take over its tokens, and copy its partitions from the replicas that are left.
    Writes that only NODE had are lost. Refused while NODE is up (use leave), while another node
    may need its data, and if fewer nodes than replicas would be left.

    Where most nodes are lost, the others go on once these are removed with --force. It says first
    what may be lost.
    """
    removing = store.admin.remove(node, timeout=timeout_s, **options)
    done = await _telling_loss(store, removing, node, is_forced=options["force"])
    return _answer(done, f"{node} is removed already")


@command("replace", timeout_s=CHANGE_S)
@click.argument("old")
@click.argument("new")
@_stage
@_force
async def replace(store: Store, timeout_s: float, old: str, new: str, **options: Any) -> Answer:
    """Remove a dead node for good, and give its tokens to another.

    NEW is a member, or waits to join since it was started with --stage. Refused as remove is.
    """
    replacing = store.admin.replace(old, new, timeout=timeout_s, **options)
    done = await _telling_loss(store, replacing, old, is_forced=options["force"])
    return _answer(done, f"{old} is replaced by {new} already")


@command("commit", timeout_s=CHANGE_S)
@_force
async def commit(store: Store, timeout_s: float, force: bool) -> Answer:
    """Start all staged changes."""
    committing = store.admin.commit(force=force, timeout=timeout_s)
    return _answer(await _telling_loss(store, committing, is_forced=force))


@command("clear", timeout_s=CHANGE_S)
async def clear(store: Store, timeout_s: float) -> Answer:
    """Drop all staged changes.

    Nodes that wait to join are turned away and stop. They can start again with an empty data
    directory.
    """
    return _answer(await store.admin.clear(timeout=timeout_s), "nothing was staged")


async def _telling_loss(
    store: Store, change: Awaitable[Changed], *nodes: str, is_forced: bool
) -> Changed:
    """Remove ``nodes``; say what may be lost, before it is done by force or when it is refused."""
    from dynamo_py.errors import WrongState

    if is_forced:
        await _tell_loss(store, *nodes)
        return await change
    try:
        return await change
    except WrongState as error:
        refusal = error
    await _tell_loss(store, *nodes)
    raise refusal


async def _tell_loss(store: Store, *nodes: str) -> None:
    from dynamo_py.errors import DynamoError

    try:
        for line in loss_lines(await store.admin.loss(*nodes)):
            note(line)
    except DynamoError as error:
        note(f"what may be lost is not known: {error.message}")


def loss_lines(loss: Loss) -> list[str]:
    """What may be lost, in words; empty if nothing was on the lost nodes."""
    nodes = ", ".join(loss.nodes)
    parts = (
        (loss.gone, "lost with {}: all copies of {}% of the keys, but for hints that others hold"),
        (loss.newest, "may be lost with {}: the newest writes of {}% of the keys"),
        (
            loss.touched,
            "may be lost with {}: of {}% of the keys, writes with a small w, and those made while"
            " other nodes were away",
        ),
    )
    shares = [
        (max(1, round(100 * count / loss.partitions)), text) for count, text in parts if count
    ]
    return [text.format(nodes, share) for share, text in shares]


def _answer(done: Changed, if_nothing: str = "nothing was changed") -> Answer:
    return Answer({"done": done.done, "staged": done.staged}, _text(done, if_nothing))


def _text(done: Changed, if_nothing: str) -> Iterator[str]:
    yield from done.done or [if_nothing]
    just_staged = {line.removeprefix("staged: ") for line in done.done}
    yield from (f"also staged: {line}" for line in done.staged if line not in just_staged)
    if done.staged:
        yield "next: dyn-cli cluster plan, then dyn-cli cluster commit or clear"
    elif any(not line.startswith("not staged") for line in done.done):
        yield "next: dyn-cli cluster transfers --follow"

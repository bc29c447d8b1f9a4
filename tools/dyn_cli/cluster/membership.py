"""The commands `cluster join`, `leave`, `remove`, `replace`, `commit` and `clear`.

The safety checks run on the nodes, which reject a change that may lose data and report why.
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
"""Default timeout for membership changes and plans. It is long because the node that receives the
request first contacts all other nodes."""

_stage = click.option(
    "--stage",
    "staged",
    is_flag=True,
    help="Only stage the change. `dyn-cli cluster commit` applies it.",
)
_force = click.option("--force", is_flag=True, help="Proceed even if data may be lost.")


@command("join", timeout_s=CHANGE_S)
@click.argument("node")
@click.argument("seed", required=False, expose_value=False)
@_stage
async def join(store: Store, timeout_s: float, node: str, staged: bool) -> Answer:
    """Admit a node that is waiting to join.

    This is needed only if NODE was started with --stage; other nodes join automatically. If NODE is
    leaving, the command cancels that and NODE remains a member. SEED is ignored.
    """
    done = await store.admin.join(node, staged=staged, timeout=timeout_s)
    return _answer(done, f"{node} is already {'staged or ' if staged else ''}a member")


@command("leave", timeout_s=CHANGE_S)
@click.argument("node")
@_stage
@_force
async def leave(store: Store, timeout_s: float, node: str, **options: Any) -> Answer:
    """Move a node's data to the other nodes, then stop it.

    NODE must be up. The command is rejected if fewer nodes than replicas would remain.
    """
    return _answer(await store.admin.leave(node, timeout=timeout_s, **options))


@command("remove", timeout_s=CHANGE_S)
@click.argument("node")
@_stage
@_force
async def remove(store: Store, timeout_s: float, node: str, **options: Any) -> Answer:
    """Permanently remove a dead node.

    The other nodes take over its tokens and copy its partitions from the remaining replicas. Writes
    that only NODE had are lost.

    The command is rejected if NODE is up (use `leave` instead), if another node may still need its
    data, or if fewer nodes than replicas would remain.

    If a majority of the nodes is lost, remove them with --force so that the rest can continue. The
    command first reports which data may be lost.
    """
    removing = store.admin.remove(node, timeout=timeout_s, **options)
    done = await _with_loss_report(store, removing, node, is_forced=options["force"])
    return _answer(done, f"{node} is removed already")


@command("replace", timeout_s=CHANGE_S)
@click.argument("old")
@click.argument("new")
@_stage
@_force
async def replace(store: Store, timeout_s: float, old: str, new: str, **options: Any) -> Answer:
    """Permanently remove a dead node and give its tokens to NEW.

    NEW must be a member, or a node that was started with --stage and is waiting to join. The
    command is rejected in the same cases as `remove`.
    """
    replacing = store.admin.replace(old, new, timeout=timeout_s, **options)
    done = await _with_loss_report(store, replacing, old, is_forced=options["force"])
    return _answer(done, f"{old} is replaced by {new} already")


@command("commit", timeout_s=CHANGE_S)
@_force
async def commit(store: Store, timeout_s: float, force: bool) -> Answer:
    """Apply all staged membership changes."""
    committing = store.admin.commit(force=force, timeout=timeout_s)
    return _answer(await _with_loss_report(store, committing, is_forced=force))


@command("clear", timeout_s=CHANGE_S)
async def clear(store: Store, timeout_s: float) -> Answer:
    """Discard all staged membership changes.

    Nodes that are waiting to join are rejected and shut down. You can start them again with an
    empty data directory.
    """
    return _answer(await store.admin.clear(timeout=timeout_s), "nothing was staged")


async def _with_loss_report(
    store: Store, change: Awaitable[Changed], *nodes: str, is_forced: bool
) -> Changed:
    """Await a change that removes ``nodes``, and report which data may be lost.

    The report is printed before a forced change, or after a change has been rejected.
    """
    from dynamo_py.errors import WrongState

    if is_forced:
        await _print_loss(store, *nodes)
        return await change
    try:
        return await change
    except WrongState as error:
        refusal = error
    await _print_loss(store, *nodes)
    raise refusal


async def _print_loss(store: Store, *nodes: str) -> None:
    """Print which data may be lost with ``nodes``. A failure only causes a warning."""
    from dynamo_py.errors import DynamoError

    try:
        lines = loss_lines(await store.admin.loss(*nodes))
        for line in lines:
            note(line)
        if lines and (await store.admin.ring()).has_other_regions:
            note("writes that have reached another region are copied back from there")
    except DynamoError as error:
        note(f"what may be lost is not known: {error.message}")


def loss_lines(loss: Loss) -> list[str]:
    """Describe the data that may be lost. Return [] if the lost nodes held no data.

    ``loss`` counts the partitions that lose all their replicas (``gone``), a majority of them
    (``newest``), or a minority (``touched``).
    """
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
    lines = []
    for partitions, text in parts:
        if partitions:
            # Never round a real loss down to 0%.
            percent = max(1, round(100 * partitions / loss.partitions))
            lines.append(text.format(nodes, percent))
    return lines


def _answer(done: Changed, no_change_text: str = "nothing was changed") -> Answer:
    return Answer({"done": done.done, "staged": done.staged}, _text(done, no_change_text))


def _text(done: Changed, no_change_text: str) -> Iterator[str]:
    """Yield the changes that were made, any others that are staged, and the next command to run."""
    from dynamo_py.wire.reasons.kinds import Kind
    from dynamo_py.wire.reasons.released import changes_of

    yield from done.done or [no_change_text]
    changes = changes_of(done)
    # `done.staged` lists all staged changes. Those of this command were already printed above.
    just_staged = {each.detail for each in changes if each.kind == Kind.JUST_STAGED}
    yield from (f"also staged: {line}" for line in done.staged if line not in just_staged)
    if done.staged:
        yield "next: dyn-cli cluster plan, then dyn-cli cluster commit or clear"
    # Discarding a staged change is the only kind of change that moves no data.
    elif any(each.kind != Kind.UNSTAGED for each in changes):
        yield "next: dyn-cli cluster transfers --follow"

"""The commands `cluster join`, `leave`, `remove`, `replace`, `commit` and `clear`.

The safety checks run on the nodes, which reject a change that may lose data and report why.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.cluster.machine_option import chosen_name, machine_option, note_other_nodes_in_ring
from dyn_cli.framework.command import answer_for_this_store, command, next_command, usage_error
from dyn_cli.framework.connection import ask
from dyn_cli.framework.failures import message_of
from dyn_cli.framework.options import Settings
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
@click.argument("seed", required=False)
@_stage
async def join(store: Store, timeout_s: float, node: str, seed: str | None, staged: bool) -> Answer:
    """Admit a node that is waiting to join.

    This is needed only if NODE was started with --stage; other nodes join automatically. If NODE is
    leaving, the command cancels that and NODE remains a member. SEED is ignored.
    """
    if seed is not None:
        note(f"SEED has no effect: only {node} is admitted, to the cluster of the connected node")
    done = await store.admin.join(node, staged=staged, timeout=timeout_s)
    return _answer(done, f"{node} is already {'staged or ' if staged else ''}a member")


@command("leave")
@click.argument("node", required=False)
@machine_option(help="Let all nodes of this machine leave, in one change.")
@_stage
@_force
def leave(settings: Settings, node: str | None, machine: str | None, **options: Any) -> Answer:
    """Move a node's data to the other nodes, then stop it.

    NODE must be up. The command is rejected if fewer nodes or machines than replicas would remain.
    """
    name = chosen_name(node, machine)

    async def change(store: Store, timeout_s: float) -> Answer:
        if not machine:
            await note_other_nodes_in_ring(store, name)
            return _answer(await store.admin.leave(name, timeout=timeout_s, **options))
        done = await store.admin.leave_machine(name, timeout=timeout_s, **options)
        return _answer(done, f"machine {name} is leaving or has left already")

    return ask(settings, change, timeout_s=CHANGE_S)


@command("remove")
@click.argument("node", required=False)
@machine_option(help="Remove all nodes of this machine, in one change.")
@_stage
@_force
def remove(settings: Settings, node: str | None, machine: str | None, **options: Any) -> Answer:
    """Permanently remove a dead node or machine.

    The other nodes take over its tokens and copy its partitions from the remaining replicas. Writes
    that only NODE had are lost.

    The command is rejected if NODE is up (use `leave` instead), if another node may still need its
    data, or if fewer nodes or machines than replicas would remain.

    If a majority of the machines is lost, remove them with --force so that the rest can continue.
    The command first reports which data may be lost.
    """
    name = chosen_name(node, machine)

    async def change(store: Store, timeout_s: float) -> Answer:
        if not machine:
            await note_other_nodes_in_ring(store, name)
        call = store.admin.remove_machine if machine else store.admin.remove
        removing = call(name, timeout=timeout_s, **options)
        done = await _with_loss_report(store, removing, node, machine, is_forced=options["force"])
        return _answer(done, f"{'machine ' if machine else ''}{name} is removed already")

    return ask(settings, change, timeout_s=CHANGE_S)


@command("replace")
@click.argument("old", required=False)
@click.argument("new", required=False)
@machine_option(
    nargs=2,
    metavar="OLD NEW",
    help="Replace all nodes of machine OLD by the staged nodes of machine NEW, in one change.",
)
@_stage
@_force
def replace(
    settings: Settings,
    old: str | None,
    new: str | None,
    machine: tuple[str, str] | None,
    **options: Any,
) -> Answer:
    """Permanently remove a dead node and give its tokens to NEW.

    NEW must be a member, or a node that was started with --stage and is waiting to join. The
    command is rejected in the same cases as `remove`.

    With --machine, the two machines may have different numbers of processes. The command is
    rejected until all processes of the new machine are waiting to join.
    """
    dead, successor = machine or (old, new)
    if dead is None or successor is None or (machine and old is not None):
        raise usage_error("give either two nodes as OLD NEW, or two machines as --machine OLD NEW")

    async def change(store: Store, timeout_s: float) -> Answer:
        if not machine:
            await note_other_nodes_in_ring(store, dead)
        call = store.admin.replace_machine if machine else store.admin.replace
        replacing = call(dead, successor, timeout=timeout_s, **options)
        done = await _with_loss_report(
            store, replacing, old, dead if machine else None, is_forced=options["force"]
        )
        subject = f"machine {dead}" if machine else dead
        return _answer(done, f"{subject} is replaced by {successor} already")

    return ask(settings, change, timeout_s=CHANGE_S)


@command("commit", timeout_s=CHANGE_S)
@_force
async def commit(store: Store, timeout_s: float, force: bool) -> Answer:
    """Apply all staged membership changes.

    The exit status is 5 if nothing is staged.
    """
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
    store: Store,
    change: Awaitable[Changed],
    node: str | None = None,
    machine: str | None = None,
    *,
    is_forced: bool,
) -> Changed:
    """Await the removal of a node, a machine or the staged nodes, and report what may be lost.

    The report is printed before a forced change, or after a change has been rejected.
    """
    from dynamo_py.errors import WrongState

    if is_forced:
        await _print_loss(store, node, machine)
        return await change
    try:
        return await change
    except WrongState as error:
        refusal = error
    await _print_loss(store, node, machine)
    raise refusal


async def _print_loss(store: Store, node: str | None, machine: str | None) -> None:
    """Print which data a removal may lose. A failure only causes a warning."""
    from dynamo_py.errors import DynamoError, WrongState
    from dynamo_py.wire.machine_names import nodes_on

    nodes = [] if node is None else [node]
    try:
        if machine is not None:
            status = await store.admin.status()
            try:
                nodes = [each.id for each in nodes_on(status, machine)]
            except WrongState:
                return  # The reply to the change explains what is wrong with the name.
        lines = loss_lines(await store.admin.loss(*nodes))
        for line in lines:
            note(line)
        if lines and (await store.admin.ring()).has_other_regions:
            note("writes that have reached another region are copied back from there")
    except DynamoError as error:
        note(f"what may be lost is not known: {message_of(error)}")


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
    document = {"done": done.done, "staged": done.staged}
    return answer_for_this_store(Answer(document, _text(done, no_change_text)))


def _text(done: Changed, no_change_text: str) -> Iterator[str]:
    """Yield the changes that were made, any others that are staged, and the next command to run."""
    from dynamo_py.wire.reasons.compat import changes_of
    from dynamo_py.wire.reasons.kinds import Kind

    yield from done.done or [no_change_text]
    changes = changes_of(done)
    # `done.staged` lists all staged changes. Those of this command were already printed above.
    just_staged = {each.detail for each in changes if each.kind == Kind.JUST_STAGED}
    yield from (f"also staged: {line}" for line in done.staged if line not in just_staged)
    if done.staged:
        plan = next_command("cluster plan")
        yield f"next: {plan}, then {next_command('cluster commit')} or clear"
    # Discarding a staged change is the only kind of change that moves no data.
    elif any(each.kind != Kind.UNSTAGED for each in changes):
        yield f"next: {next_command('cluster transfers', follow=True)}"

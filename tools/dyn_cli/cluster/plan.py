"""The `cluster plan` command, which previews the staged membership changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dyn_cli.cluster.membership import CHANGE_S
from dyn_cli.framework.command import answer_for_this_store, command, next_command
from dyn_cli.framework.output import Answer, TextTable, counted, known, size

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.members import Plan


@command("plan", timeout_s=CHANGE_S)
async def plan(store: Store, timeout_s: float) -> Answer:
    """Show which data the staged changes would move.

    A value that would change is shown as "current → planned". If nothing is staged, the plan shows
    the data that a change in progress still has to move.
    """
    found = await store.admin.plan(timeout=timeout_s)
    sizes = ("bytes", "bytes_after")
    document = {
        "staged": found.staged,
        "problem": found.problem or None,
        "nodes": [
            node._asdict() | {name: known(getattr(node, name)) for name in sizes}
            for node in found.nodes
        ],
        "moves": [
            {
                "token": move.token,
                "from": move.giver,
                "to": move.receiver,
                "bytes": known(move.bytes),
            }
            for move in found.moves
        ],
        "copies": found.copies,
        "bytes": found.bytes,
        "unsized": found.unsized,
        "partitions": found.partitions,
        "replicas": found.replicas,
        "zones": found.zones,
        "in_distinct_zones": found.spread,
        "silent": found.silent,
    }
    return answer_for_this_store(Answer(document, _text(found)))


def _text(found: Plan) -> Iterator[str | TextTable]:
    """Yield the output of `cluster plan`. A *token* is a part of the ring that one node owns."""
    yield from (f"staged: {change}" for change in found.staged)
    if not found.staged:
        running = "a change is in progress" if found.moves else "nothing has to move"
        yield f"nothing is staged; {running}"
    yield _node_table(found)
    if found.moves:
        yield f"{counted(len(found.moves), 'token')} to move:"
        yield _move_table(found)
    # `copies` counts the replicas that nodes must fetch. A token may need several, or none.
    if found.copies:
        unsized = f", plus {found.unsized} of unknown size" if found.unsized else ""
        copies = counted(found.copies, "partition copy", "partition copies")
        yield f"{copies} to make: {size(found.bytes)}{unsized}"
    if found.replicas == 1:
        yield "each partition has 1 replica"
    else:
        yield (
            f"{found.spread} of {counted(found.partitions, 'partition')} have their"
            f" {found.replicas} replicas in different zones ({counted(found.zones, 'zone')} in all)"
        )
    yield from (
        f"{name} does not answer: the size of its data is not known" for name in found.silent
    )
    if found.problem:
        yield f"a commit would be refused now: {found.problem}"
    elif found.staged:
        yield f"next: {next_command('cluster commit')} or clear"


def _node_table(plan: Plan) -> TextTable:
    rows = [
        (
            node.name,
            node.zone,
            node.weight,
            _before_and_after(node.membership, node.membership_after),
            _before_and_after(str(node.tokens), str(node.tokens_after)),
            _before_and_after(size(node.bytes), size(node.bytes_after)),
        )
        for node in plan.nodes
    ]
    return TextTable(("node", "zone", "weight", "membership", "tokens", "size of replicas"), rows)


def _move_table(plan: Plan) -> TextTable:
    """Return a table with one row for each pair of nodes between which tokens move."""
    sizes_by_pair: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for move in plan.moves:
        sizes_by_pair[move.giver, move.receiver].append(move.bytes)
    rows = []
    for (giver, receiver), sizes in sorted(sizes_by_pair.items()):
        total_bytes = -1 if min(sizes) < 0 else sum(sizes)  # A negative size is unknown.
        rows.append((giver, receiver, len(sizes), size(total_bytes)))
    return TextTable(("from", "to", "tokens", "size"), rows)


def _before_and_after(before: str, after: str) -> str:
    return before if before == after else f"{before} → {after}"

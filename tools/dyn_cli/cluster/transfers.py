"""The `cluster transfers` command, which shows the progress of partitions moving between nodes."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.cluster.jobs import job_lines
from dyn_cli.framework.command import answer_for_this_store, command
from dyn_cli.framework.connection import ask, with_store_in_trio
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import (
    Answer,
    TextTable,
    counted,
    is_terminal,
    print_json,
    print_text,
    size,
    span,
    text_of,
)
from dyn_cli.framework.terminal import poll_until, screen

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Status, TransferFigures, Transfers

COPIED = "copied"
"""The state of a transfer whose data has been copied, but whose token has not changed owner yet."""
POLL_S = 0.5
POLLS_PER_ESTIMATE = 4
"""Number of polls after which `--follow` fetches the rates and remaining times again."""
NONE_RUNNING = "no transfers are running"


@command("transfers")
@click.option("--follow", is_flag=True, help="Show progress until all transfers are complete.")
def transfers(settings: Settings, follow: bool) -> Answer | None:
    """Show data that is moving between nodes.

    Adding or removing a node moves tokens and their partitions. Each partition is first copied to
    its new nodes. Then its token changes owner, and nodes that no longer need the partition delete
    it.
    """
    if not follow:
        found = ask(settings, lambda store, timeout_s: store.admin.transfers(timeout=timeout_s))
        return answer_for_this_store(Answer(_document(found), _text(found)))
    if settings.is_json or not is_terminal(sys.stdout):
        _follow(settings, _changes(settings.is_json))
        return None
    with screen("") as draw:
        _follow(settings, lambda found, pending: draw(text_of(_progress(found, pending))))
    print_text(NONE_RUNNING)
    return None


def _document(found: Transfers) -> dict[str, object]:
    """Return the transfers as a JSON document. Unknown rates and time estimates are null."""
    documents = []
    for each in found.transfers:
        per_second, left_s = rate(each), eta_s(each)
        documents.append(
            {
                "partition": each.partition,
                "from": each.giver,
                "to": each.receiver,
                "keys": each.keys,
                "keys_total": each.keys_total,
                "bytes": each.bytes,
                "bytes_total": each.bytes_total,
                "age_s": each.age_ms / 1000,
                "bytes_per_second": None if per_second is None else round(per_second),
                "eta_s": None if left_s is None else round(left_s, 1),
                "state": each.state,
            }
        )
    return {
        "transfers": documents,
        "tokens_left": dict(found.left),
        "partitions_to_clean": dict(found.cleaning),
        "silent": found.silent,
    }


def rate(each: TransferFigures) -> float | None:
    """Return the average bytes per second, or None if copying has not started or has finished."""
    if each.state == COPIED or not each.bytes or not each.age_ms:
        return None
    return each.bytes * 1000 / each.age_ms


def eta_s(each: TransferFigures) -> float | None:
    """Estimate the seconds until the partition is copied. Return None if there is no rate yet."""
    if each.state == COPIED:
        return 0.0
    per_second = rate(each)
    return None if per_second is None else max(0, each.bytes_total - each.bytes) / per_second


def _table(found: Transfers) -> TextTable:
    rows = []
    for transfer in found.transfers:
        per_second, left_s = rate(transfer), eta_s(transfer)
        rows.append(
            (
                transfer.partition,
                transfer.giver,
                transfer.receiver,
                f"{transfer.keys} of {transfer.keys_total}",
                f"{size(transfer.bytes)} of {size(transfer.bytes_total)}",
                "" if per_second is None else f"{size(per_second)}/s",
                "?" if left_s is None else span(left_s),
                transfer.state,
            )
        )
    return TextTable(
        ("partition", "from", "to", "keys", "size", "rate", "time left", "state"), rows
    )


def _text(found: Transfers) -> Iterator[str | TextTable]:
    if found.transfers:
        yield _table(found)
    yield from _other_pending(found)
    if not _unfinished(found):
        yield NONE_RUNNING


# --- pending work ---------------------------------------------------------------------------------


def _unfinished(found: Transfers) -> list[str]:
    """Return the reasons why the reported transfers are not complete yet, if any."""
    copying = counted(len(found.transfers), "partition")
    return ([f"copying {copying}"] if found.transfers else []) + _other_pending(found)


def _other_pending(found: Transfers) -> list[str]:
    """Describe the remaining work other than copying, and the nodes that did not respond."""
    tokens = [f"{name} has {counted(count, 'token')} to hand over" for name, count in found.left]
    cleaning = [
        f"{name} has {counted(count, 'old partition')} to delete" for name, count in found.cleaning
    ]
    silent = [f"{name} does not answer: its transfers are not known" for name in found.silent]
    planning = ["the nodes have yet to decide which tokens move"] if found.planning else []
    return planning + tokens + cleaning + silent


async def pending_changes(store: Store, status: Status, ignored: Collection[str] = ()) -> list[str]:
    """Return the reasons why membership changes, including staged joins, are not complete yet."""
    from msgspec.structs import replace

    joining = [
        f"{node.name} is waiting to join" for node in status.nodes if node.membership == "joining"
    ]

    async def reported() -> Transfers:
        found = await store.admin.transfers()
        return replace(found, silent=[name for name in found.silent if name not in ignored])

    pending = await _pending_transfers(store, await reported()) + joining
    # The last token may have moved after the first report, and left a replica to delete.
    return pending or _unfinished(await reported())


async def _pending_transfers(store: Store, found: Transfers) -> list[str]:
    """Return the reasons why the committed membership changes are not complete yet, if any."""
    from dynamo_py.wire.reasons.compat import waits_of
    from dynamo_py.wire.reasons.kinds import Kind

    if pending := _unfinished(found):
        return pending
    status = await store.admin.status()
    pending = [f"{node.name} is leaving" for node in status.nodes if node.membership == "leaving"]
    pending += [
        f"{node.name} is still copying {counted(node.incomplete, 'partition')}"
        for node in status.nodes
        if node.incomplete > 0
    ]
    pending += [each.text for each in waits_of(status) if each.kind == Kind.REPLICAS_CHANGING]
    if pending:
        return pending
    # Right after a commit, no transfer has started yet. The plan shows whether any will.
    plan = await store.admin.plan(sized=False)
    # With staged changes, the plan describes those, and they move nothing until a commit.
    if plan.staged:
        return []
    if plan.moves:
        down = {node.name for node in status.nodes if node.state == "down"}
        involved = {name for move in plan.moves for name in (move.giver, move.receiver)}
        awaited = sorted(down & involved)
        remedy = f": bring back {', '.join(awaited)}" if awaited else ""
        return [f"{counted(len(plan.moves), 'token')} to move{remedy}"]
    # If the plan copies partitions but moves no token, the cluster is going to spread its replicas
    # across zones. It does that only once all members are up.
    is_spreading = plan.copies and all(node.state == "up" for node in status.nodes)
    return [f"{counted(plan.copies, 'replica')} to move to another zone"] if is_spreading else []


# --- --follow -------------------------------------------------------------------------------------


def _follow(settings: Settings, show: Callable[[Transfers, list[str]], None]) -> None:
    """Poll until all committed changes are complete, passing each result to ``show``."""
    from dynamo_py.server.diagnosis.condensing import is_large

    async def follow(store: Store) -> None:
        polls = itertools.count()
        jobs: list[str] = []

        async def is_complete() -> bool:
            found = await store.admin.transfers()
            pending = await _pending_transfers(store, found)
            lines = [f"waiting: {reason}" for reason in pending]
            # The jobs' rates and remaining times need another request, so fetch them less often.
            if pending and not settings.is_json and next(polls) % POLLS_PER_ESTIMATE == 0:
                status = await store.admin.status()
                jobs[:] = job_lines(status, is_summed=is_large(status.nodes))
            show(found, lines + jobs if pending else [])
            return not pending

        # Retryable errors are not shown. The next poll simply tries again.
        await poll_until(is_complete, lambda error: None, poll_s=POLL_S)

    with_store_in_trio(settings, follow, timeout_s=settings.timeout_s)


def _changes(is_json: bool) -> Callable[[Transfers, list[str]], None]:
    """Return a callback for `_follow` that prints only what differs from its previous call.

    It prints lines of text or, with ``is_json``, JSON documents.
    """
    last: list[Any] = []

    def show(found: Transfers, pending: list[str]) -> None:
        now: list[Any] = [_document(found)] if is_json else list(_lines(found, pending))
        for output in now:
            if output in last:
                continue
            if is_json:
                print_json(output)
            else:
                print_text(output)
        last[:] = now

    return show


def _lines(found: Transfers, pending: list[str]) -> Iterator[str]:
    for each in found.transfers:
        yield (
            f"partition {each.partition} from {each.giver} to {each.receiver}:"
            f" {each.keys} of {each.keys_total} keys,"
            f" {size(each.bytes)} of {size(each.bytes_total)}, {each.state}"
        )
    yield from pending or [NONE_RUNNING]


def _progress(found: Transfers, pending: list[str]) -> Iterator[str | TextTable]:
    yield from pending
    if found.transfers:
        yield from ("", _table(found))

"""The command `scrub`, which verifies the data on the nodes' disks."""

from __future__ import annotations

from collections.abc import Iterator

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.estimates import ProgressEstimate
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.framework.options import REQUEST_TIMEOUT_S, Settings
from dyn_cli.framework.output import Answer, counted
from dyn_cli.framework.rules import OPTIONAL
from dyn_cli.framework.terminal import progress_line
from dynamo_py.client import scrubbing
from dynamo_py.errors import DynamoError
from dynamo_py.storage.engine import is_caused_by_damage
from dynamo_py.wire.client.scrub import NodeScrub, ScrubReport


@command("scrub", rules={"node": OPTIONAL})
@click.argument("node", required=False)
def scrub(settings: Settings, node: str | None) -> Answer:
    """Verify the stored data of all nodes, or of NODE, now.

    Nodes also do this by themselves once a day. The exit status is 1 if a node has found damage.
    --timeout limits only the wait for a node that does not answer. If a node could not be scrubbed
    and no damage was found, the exit status is 4.
    """
    estimate = ProgressEstimate()
    with progress_line("scrubbing") as show:
        try:
            report = with_store(
                settings,
                lambda store: scrubbing.scrub(
                    store.low_level.requests,
                    [node] if node else [],
                    wait_s=settings.timeout_s or REQUEST_TIMEOUT_S,
                    on_progress=lambda share: show(f"{share:.0%} verified{estimate.suffix(share)}"),
                ),
                timeout_s=None,
            )
        except DynamoError as error:
            if settings.data is None or not is_caused_by_damage(error):
                raise
            # The embedded store is too damaged to open. Report that like any other damage.
            found = NodeScrub(
                node=str(settings.data),
                run=0,
                is_finished=True,
                rows=0,
                rows_total=0,
                damage=[error.message],
                repaired=[],
                advice="",
            )
            report = ScrubReport(nodes=[found], older=[], silent=[])
    # `repaired` lists damage that a node has found and has already begun to repair.
    is_damaged = any(each.damage or each.repaired for each in report.nodes)
    document = {
        "is_damaged": is_damaged,
        "nodes": [
            {name: getattr(each, name) for name in ("node", "rows", "damage", "repaired", "advice")}
            for each in report.nodes
        ],
        "not_scrubbed": sorted([*report.older, *report.silent]),
    }
    status = ExitStatus.NO_QUORUM_OR_TIMED_OUT if document["not_scrubbed"] else ExitStatus.DONE
    return Answer(document, _lines(report), ExitStatus.ANSWER_IS_NO if is_damaged else status)


def _lines(report: ScrubReport) -> Iterator[str]:
    for each in report.nodes:
        verdict = "damage found" if each.damage or each.repaired else "no damage"
        yield f"{each.node}: {counted(each.rows, 'row')} verified, {verdict}"
        yield from (f"  {line}" for line in each.damage)
        yield from (f"  {line}, and the node is repairing that" for line in each.repaired)
        if each.advice:
            yield f"  {each.advice}"
    yield from (f"{name}: not scrubbed, because it runs an older release" for name in report.older)
    for name in report.silent:
        yield f"{name}: not scrubbed, because it does not answer, or has logged a disk error"

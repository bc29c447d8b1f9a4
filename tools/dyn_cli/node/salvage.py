"""The command `salvage`, which copies the intact rows of a damaged data directory."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, note
from dyn_cli.framework.rules import FOLDER
from dyn_cli.framework.terminal import progress_line
from dynamo_py.cluster.changes.loss import HALF_APPLIED_WARNING
from dynamo_py.node import salvage as salvaging
from dynamo_py.storage.engine import Space

_DIRECTORY = click.Path(readable=False, path_type=Path)
_NOUNS = {Space.RECORDS: "records", Space.HINTS: "hints", Space.META: "metadata rows"}


@command("salvage", acts_on="DAMAGED_DIR", rules={"damaged_dir": FOLDER, "new_dir": FOLDER})
@click.argument("damaged_dir", type=_DIRECTORY)
@click.argument("new_dir", type=_DIRECTORY)
@click.option(
    "--unlisted",
    is_flag=True,
    help="Also copy records for which the damage hides whether they are outdated or deleted.",
)
def salvage(settings: Settings, damaged_dir: Path, new_dir: Path, unlisted: bool) -> Answer:
    """Copy the intact rows of a damaged store into a new directory.

    Stop the node first. DAMAGED_DIR is not changed. Exits with 1 if any row is lost. To read a
    store that was set aside, name its file instead of DAMAGED_DIR.
    """
    with progress_line("reading") as show:
        result = salvaging.salvage(
            damaged_dir,
            new_dir,
            random.SystemRandom(),
            lambda share: show(f"{share:.0%} read"),
            copies_unlisted=unlisted,
        )
    rows = result.rows
    # `doubts` counts the places that may hold records which were not copied.
    if rows.doubts and not (unlisted or result.is_complete):
        note("--unlisted may find more records, but they may be outdated or deleted")
    if result.has_transactions and not result.is_complete:
        note(HALF_APPLIED_WARNING)
    document = {
        "is_complete": result.is_complete,
        "tables": {
            space.name.lower(): {
                "copied": rows.copied[space].rows,
                "expected": rows.expected[space].rows if space in rows.expected else None,
            }
            for space in Space
        },
        "log": {"copied": rows.batches, "expected": rows.batches + rows.lost_batches},
        "records": result.records,
        "is_new_cluster": result.is_new_cluster,
    }
    status = ExitStatus.DONE if result.is_complete else ExitStatus.ANSWER_IS_NO
    return Answer(document, _lines(result, new_dir), status)


def _lines(result: salvaging.Salvaged, directory: Path) -> Iterator[str]:
    """Yield the summary of a salvage: how many rows were copied, and whether any are lost."""
    rows = result.rows
    for space, noun in _NOUNS.items():
        total = rows.expected[space].rows if space in rows.expected else "an unknown number of"
        yield f"copied {rows.copied[space].rows} of {total} {noun} from the tables"
    batches = rows.batches + rows.lost_batches
    yield f"copied {rows.batches} of {batches} batches of writes from the commit log"
    if result.is_new_cluster:
        yield (
            "the members, bucket properties and users are lost, so this is now a cluster of one"
            " node: set the properties and add the users again"
        )
    verdict = "nothing is lost" if result.is_complete else "some keys may be missing or outdated"
    yield f"{directory} has {result.records} records, and {verdict}"

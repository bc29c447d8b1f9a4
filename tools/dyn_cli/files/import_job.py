"""Runs an import from a file or from another store, and prints its summary."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dyn_cli.bulk_options import WAIT_S
from dyn_cli.command import Settings, usage_error
from dyn_cli.connection import with_store
from dyn_cli.failures import AnswerIsNo, ExitStatus
from dyn_cli.output import Answer, counted, note
from dyn_cli.terminal import progress_line

if TYPE_CHECKING:
    from dyn_cli.files.columns import Columns
    from dyn_cli.files.importing import RowSource
    from dyn_cli.files.ledger import Ledger
    from dyn_cli.files.plans import Wishes


def import_file(settings: Settings, path: Path, bucket: str | None, wishes: Wishes) -> Answer:
    from dyn_cli.files.columns import choose_columns
    from dyn_cli.files.ledger import ImportProgress, Ledger
    from dyn_cli.files.plans import FileSource, find_plan

    found = path.stat()
    ledger = Ledger(path, (found.st_size, found.st_mtime_ns, bucket, wishes), "line")
    plan = ledger.done.plan
    if plan is None:
        with progress_line(f"looking at {path}"):
            plan, guesses = find_plan(path, wishes)
        if guesses:
            note(f"{path} is read as: {', '.join(guesses)}")
        ledger.done = ImportProgress(plan=plan)
    columns = choose_columns(path, plan, wishes)
    return _run(settings, ledger, FileSource(path, plan), columns, bucket)


def import_server(settings: Settings, scheme: str, url: str, bucket: str | None) -> Answer:
    from dyn_cli.files.columns import Columns
    from dyn_cli.files.ledger import Ledger

    server: Any
    if scheme in ("redis", "rediss"):
        from dyn_cli.files.redis_server import RedisServer

        server = RedisServer(url)
    elif scheme == "riak":
        from dyn_cli.files.riak_server import RiakServer

        server = RiakServer(url, bucket)
    else:
        raise usage_error(f"{scheme}:// is neither redis:// nor riak://")
    with closing(server):
        ledger = Ledger(Path(server.name), (server.id, bucket), "key")
        return _run(settings, ledger, server, Columns(None, None), bucket)


def _run(
    settings: Settings, ledger: Ledger, source: RowSource, columns: Columns, bucket: str | None
) -> Answer:
    """Import the rows that are left, and say what became of all."""
    from dyn_cli.files.importing import Importer

    unit = ledger.unit
    if ledger.done.end:
        note(f"going on after {counted(ledger.done.rows, unit)}")
    with progress_line(f"importing {ledger.path}") as show:
        importer = Importer(
            ledger,
            source,
            columns,
            bucket,
            wait_s=settings.timeout_s or WAIT_S,
            on_done=lambda done: show(f"{counted(done.stored, unit)} stored"),
        )
        done = with_store(settings, importer.run, timeout_s=None)
    if not done.rows:
        raise AnswerIsNo(f"{ledger.path} has no {unit}s to store: nothing was imported")
    document: dict[str, object] = {"stored": done.stored, "rejected": done.rejected}
    if done.expired:
        document["expired"] = done.expired
    if done.rejected:
        document["rejected_file"] = str(ledger.rejected_path)
        document["reasons"] = {reason: count for reason, (count, _) in done.reasons.items()}

    def text() -> Iterator[str]:
        yield f"{counted(done.stored, unit)} stored"
        if done.repeated:
            note(f"{done.repeated} of them had the key of a later one, which replaced them")
        if done.expired:
            note(f"{counted(done.expired, unit)} not stored, since their time to live is over")
        if done.rejected:
            note(f"{counted(done.rejected, unit)} not stored, see {ledger.rejected_path}")
        for reason, (count, first) in done.reasons.items():
            note(f"{count} of them, first {first}: {reason}")

    return Answer(document, text(), ExitStatus.ANSWER_IS_NO if done.rejected else ExitStatus.DONE)

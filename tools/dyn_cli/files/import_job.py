"""Runs an import from a file or from another database, and prints its summary."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from dyn_cli.files.columns import Columns, choose_columns
from dyn_cli.files.importing import Importer, RowSource
from dyn_cli.files.ledger import Ledger
from dyn_cli.files.plans import FileSource, ImportOptions, ReadingPlan, find_plan
from dyn_cli.framework.bulk_options import WAIT_S, reporting_aborts
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import usage_error
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.failures import AnswerIsNo, ExitStatus
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, counted, note
from dyn_cli.framework.terminal import progress_line
from dynamo_py.backup.restore.expected import as_os_errors
from dynamo_py.client.bucket import Store

_UNUSED_OPTIONS = {
    "csv": ("--unwrap",),
    "jsonl": ("--delimiter", "--quoting", "--decimal", "--text"),
    "parquet": ("--encoding", "--delimiter", "--quoting", "--decimal", "--unwrap"),
}


def import_file(
    settings: Settings, path: Path, bucket: str | None, options: ImportOptions
) -> Answer:
    """Import the rows of a file, and return the summary.

    If ``bucket`` is None, each row that `export` wrote goes to the bucket named in the row.
    """
    before = path.stat()
    # Include ctime, because a program can reset a file's modification time but not its ctime.
    version = (before.st_ino, before.st_size, before.st_mtime_ns, before.st_ctime_ns)
    ledger = Ledger(path, (version, bucket, options), unit="line")
    # An interrupted run has saved how it read the file, which spares detecting that again.
    plan = ledger.done.plan
    if plan is None:
        with progress_line(f"looking at {path}"):
            plan, guesses = find_plan(path, options)
        if guesses:
            note(f"{path} is read as: {', '.join(guesses)}")
        ledger.done.plan = plan
    columns = choose_columns(path, plan, options)
    _report_unused_options(path, plan, options)
    skipped = plan.layout.skipped if plan.layout else []
    for line, excerpt in skipped:
        note(f"line {line} is skipped as a title above the header (--header-line): {excerpt!r}")
    for line, label in plan.layout.totals if plan.layout else []:
        note(
            f"line {line} looks like a row of totals ({label!r}), but is read like any other row:"
            " if it is not data, remove the line, import again, and delete its key"
        )
    _run(settings, ledger, FileSource(path, plan), columns, bucket)
    answer = _summary(ledger, [line for line, _ in skipped])
    after = path.stat() if path.exists() else before
    if (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
        note(f"{path} has changed while it was read, so rows may be missing: import it again")
        answer = answer._replace(status=ExitStatus.ANSWER_IS_NO)
    # This advice is set only if rows with the same key are different records, so data is lost.
    if ledger.done.replaced and columns.unique_key_advice:
        note(
            f"the key is not unique, so {counted(ledger.done.replaced, 'row')} of {path} may be"
            f" missing. {columns.unique_key_advice}"
        )
        answer = answer._replace(status=ExitStatus.ANSWER_IS_NO)
    return answer


def _report_unused_options(path: Path, plan: ReadingPlan, options: ImportOptions) -> None:
    """Warn of each option that does not apply to the file's format."""
    unused = list(_UNUSED_OPTIONS[plan.format])
    if options.format not in (None, plan.format):  # Parquet is recognized by its content.
        unused.append("--format")
    without_effect(*unused, reason=f"for {path}, which is read as {plan.format}")
    if plan.is_exported:
        conversions = [each for each in ("--decimal", "--text", "--unwrap") if each not in unused]
        without_effect(*conversions, reason="for a file that `export` wrote")
    elif plan.format == "csv" and options.is_text:
        without_effect("--decimal", reason="with --text")


def import_server(settings: Settings, scheme: str, url: str, bucket: str | None) -> Answer:
    """Import the keys of a Redis or Riak server, and return the summary."""
    server: Any
    if scheme in ("redis", "rediss"):
        from dyn_cli.files.redis.server import RedisServer

        server = RedisServer(url)
    elif scheme == "riak":
        from dyn_cli.files.riak.server import RiakServer

        server = RiakServer(url, bucket)
    else:
        raise usage_error(f"{scheme}:// is neither redis:// nor riak://")
    with closing(server):
        ledger = Ledger(Path(server.name), (server.id, bucket), unit="key")
        _run(settings, ledger, server, Columns(key=None, value=None), bucket)
    return _summary(ledger, skipped_lines=[])


def _run(
    settings: Settings, ledger: Ledger, source: RowSource, columns: Columns, bucket: str | None
) -> None:
    """Import the rows that no earlier run has imported.

    The ``ledger`` keeps the counts and the position. It resumes an earlier run only if the cluster
    still has the keys that the run stored.
    """
    unit = ledger.unit
    importer: Importer | None = None

    def partial_state() -> str:
        if not (ledger.done.stored or (importer and importer.has_sent_rows)):
            return ""
        return (
            "the import is unfinished, so the store may hold partial data:"
            f" at least {counted(ledger.done.stored, unit)} stored so far"
        )

    async def run(store: Store) -> None:
        nonlocal importer
        wait_s = settings.timeout_s or WAIT_S
        importer = Importer(store, ledger, source, columns, bucket, wait_s=wait_s)
        with progress_line("checking the progress of an earlier run"):
            await ledger.open(store.low_level.requests.cluster_id, importer.is_in_cluster)
        if ledger.was_outdated:
            note("starting again, because the result of the interrupted run has changed")
        elif ledger.done.rows:
            note(f"going on after {counted(ledger.done.rows, unit)}")
        with progress_line(f"importing {ledger.path}") as show:
            await importer.run(lambda: show(f"{counted(ledger.done.rows, unit)} read"))

    with as_os_errors(), closing(ledger), reporting_aborts(partial_state):
        with_store(settings._replace(may_create_store=True), run, timeout_s=None)


def _summary(ledger: Ledger, skipped_lines: list[int]) -> Answer:
    """Return the summary of an import: how many rows were stored, replaced, expired or rejected."""
    done, unit = ledger.done, ledger.unit
    if not done.rows:
        raise AnswerIsNo(f"{ledger.path} has no {unit}s to store: nothing was imported")
    is_complete = not (done.rejected or done.incomplete)
    document: dict[str, object] = {
        "read": done.rows,
        "stored": done.stored,
        "replaced": done.replaced,
        "expired": done.expired,
        "rejected": done.rejected,
        "incomplete": done.incomplete,
    }
    if skipped_lines:
        document["skipped_title_lines"] = skipped_lines
    if not is_complete:
        document["rejected_file"] = str(ledger.rejected_path)
        document["reasons"] = {reason: count for reason, (count, _) in done.reasons.items()}

    def text() -> Iterator[str]:
        yield f"{counted(done.stored, unit)} stored"
        if done.rows != done.stored:
            note(
                f"{counted(done.rows, unit)} read = {done.stored} stored + {done.replaced} replaced"
                f" by a later {unit} + {done.expired} expired + {done.rejected} rejected"
            )
        if done.replaced:
            note(f"{counted(done.replaced, unit)} had the key of a later one")
        if done.rejected:
            note(f"{counted(done.rejected, unit)} not stored, see {ledger.rejected_path}")
        if done.incomplete:
            note(f"{counted(done.incomplete, unit)} stored in part, see {ledger.rejected_path}")
        for reason, (count, first) in done.reasons.items():
            note(f"{count} of them, first {first}: {reason}")

    return Answer(document, text(), ExitStatus.DONE if is_complete else ExitStatus.ANSWER_IS_NO)

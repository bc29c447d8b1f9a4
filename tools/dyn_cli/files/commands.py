"""The options and argument checks of the `export` and `import` commands."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.bulk_options import DEGRADED, WAIT_S, lag_fields, note_lag
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.estimates import ProgressEstimate
from dyn_cli.framework.failures import AnswerIsNo, ExitStatus, Refused
from dyn_cli.framework.key_options import bucket_option, checked_bucket_if_any
from dyn_cli.framework.options import FormerlySingle, Settings, UserPath
from dyn_cli.framework.output import Answer, counted, note
from dyn_cli.framework.rules import LITERAL, strict
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dyn_cli.files.exporting import Exported

FORMATS = ("jsonl", "csv", "parquet")
_NOT_FOR_FILES = ("idna", "punycode", "unicode-escape", "raw-unicode-escape", "utf-7")
"""Python codecs that ``--encoding`` rejects, because they are not meant for files or because they
buffer an unlimited amount of input."""
_FILE_OPTIONS = (
    *("--key", "--value", "--format", "--encoding", "--delimiter", "--columns", "--header-line"),
    *("--quoting", "--decimal", "--text", "--unwrap"),
)

_format = click.option(
    "--format",
    type=click.Choice(FORMATS),
    help="The file format.  [default: based on the extension]",
)


def _checked_encoding(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Return the canonical name of the codec in ``--encoding``, as a click callback."""
    import codecs

    if value is None:
        return None
    try:
        name = codecs.lookup(value).name
        "a".encode(name)  # Fails for codecs that are not text encodings, such as hex.
    except LookupError, ValueError:
        name = None
    if name is None or name in _NOT_FOR_FILES:
        raise click.BadParameter(f"there is no encoding {value}", ctx, param)
    return name


def _checked_delimiter(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Return the character that ``--delimiter`` names, as a click callback."""
    if value is None:
        return None
    if value in ("tab", r"\t"):
        return "\t"
    is_surrogate = "\ud800" <= value <= "\udfff"  # Stands for a byte that is not UTF-8.
    if len(value) != 1 or value in '"\r\n' or is_surrogate:
        raise click.BadParameter("one character, or tab", ctx, param)
    return value


def _checked_columns(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> tuple[str, ...] | None:
    """Split the value of ``--columns`` into distinct names, as a click callback."""
    if value is None:
        return None
    names = tuple(name.strip() for name in value.split(","))
    if not all(names) or len(set(names)) < len(names) or not "".join(names).isprintable():
        raise click.BadParameter("distinct names between commas, such as id,name", ctx, param)
    return names


def _check_is_file(path: Path) -> None:
    """Reject directories, pipes and devices. An interrupted command can only resume in a regular
    file."""
    if path.is_dir():
        raise Refused(f"{path} is a directory: name a file in it")
    if str(path) == "-" or (path.exists() and not path.is_file()):
        raise Refused(f"{path} is no file: name one, so that the command can go on in it")


# With only the last of several buckets, the file would lack keys that the user has named.
@command("export", rules={"--bucket": strict(LITERAL)})
@click.argument("file", type=UserPath(path_type=Path))
@bucket_option
@click.option(
    "--prefix",
    "prefixes",
    cls=FormerlySingle,
    multiple=True,
    help="Export only keys with this prefix. May be repeated.",
)
@_format
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option("--snapshot", is_flag=True, help="Export one consistent state, or fail.")
def export(
    settings: Settings,
    file: Path,
    bucket: str,
    prefixes: tuple[str, ...],
    format: Any,
    force: bool,
    snapshot: bool,
) -> Answer:
    """Export the keys of a bucket to a file.

    The format depends on FILE's extension: .jsonl (JSON Lines), .csv or .parquet. Use .tsv or .tab
    for tab-separated columns, and add .gz to compress JSON Lines or CSV.

    The file contains every value with its metadata, and `import` restores both. Writes made during
    the export may or may not be included.

    FILE appears only when the export is complete. After an interruption, run the same command again
    to resume.

    With --snapshot, the file shows the bucket at one moment, with each transaction whole or absent.
    Such an export cannot resume, so it always starts from the beginning.

    \b
    Example:
      dyn-cli export carts.jsonl --bucket carts
    """
    from dyn_cli.files.exporting import Exporter
    from dyn_cli.files.plans import format_of
    from dynamo_py.backup.format import without_overlaps

    _check_is_file(file)
    if file.exists() and not force:
        raise Refused(f"{file} exists: name another file, or write over it with --force")
    chosen = format or format_of(file)
    if chosen is None:
        raise usage_error(f"{file}: end its name in .jsonl, .csv or .parquet, or add --format")
    estimate = ProgressEstimate()
    with progress_line(f"exporting bucket {bucket}") as show:
        exporter = Exporter(
            file,
            chosen,
            bucket,
            *map(os.fsencode, without_overlaps(prefixes) or [""]),
            wait_s=settings.timeout_s or WAIT_S,
            is_snapshot=snapshot,
            on_progress=lambda done: show(
                f"{counted(done.keys, 'key')} written{estimate.suffix(done.share, done.keys)}"
            ),
        )
        done = with_store(settings, exporter.run, timeout_s=None)
    return _export_answer(done, file, bucket, prefixes)


def _export_answer(done: Exported, file: Path, bucket: str, prefixes: tuple[str, ...]) -> Answer:
    """Warn if keys may be missing, and describe the finished export."""
    note_lag(done.lag)
    if done.is_damaged:
        note("keys may be missing or outdated, because the store is damaged: run `dyn-cli scrub`")
    elif done.degraded:
        note(DEGRADED)
    if not done.keys:
        begin = f" that begin with {' or '.join(prefixes)}" if prefixes else ""
        result = f"{file} is unchanged" if file.exists() else "there is no file"
        raise AnswerIsNo(f"bucket {bucket} has no keys{begin}: {result}")
    text = f"{counted(done.keys, 'key')} of bucket {bucket} written to {file}"
    document = {"file": str(file), "bucket": bucket, "keys": done.keys, "degraded": done.degraded}
    status = ExitStatus.ANSWER_IS_NO if done.is_damaged else ExitStatus.DONE
    return Answer(document | lag_fields(done.lag), (text,), status)


@command("import")
@click.argument("source", metavar="FILE|URL")
@click.option(
    "--bucket",
    callback=checked_bucket_if_any,
    help="The bucket to import into.  [default: the bucket recorded in each exported row,"
    " otherwise 'default']",
)
@click.option(
    "--key",
    metavar="COLUMN",
    help="The column that holds the key. It can also be a dotted path (a.b), or several"
    " columns (a,b).",
)
@click.option(
    "--value",
    metavar="COLUMN",
    help="The column or dotted path to store as the value. A single dot selects the whole"
    " row.  [default: the whole row]",
)
@_format
@click.option(
    "--encoding", callback=_checked_encoding, help="The file's text encoding, such as cp1250."
)
@click.option(
    "--delimiter", callback=_checked_delimiter, help="The CSV delimiter: one character, or 'tab'."
)
@click.option(
    "--columns",
    metavar="A,B,C",
    callback=_checked_columns,
    help="Column names for a CSV file without a header.",
)
@click.option(
    "--header-line",
    type=click.IntRange(min=1),
    metavar="N",
    help="The line number of the CSV header. Earlier lines are skipped.",
)
@click.option(
    "--quoting",
    type=click.Choice(("double", "none", "backslash")),
    help="How CSV cells are escaped: with double quotes, not at all, or with backslashes"
    " as in psql.",
)
@click.option(
    "--decimal", type=click.Choice((".", ",")), help="The decimal separator in CSV numbers."
)
@click.option(
    "--text",
    "is_text",
    is_flag=True,
    help="In CSV, keep numbers as strings. In Parquet, read binary columns and NaN as strings.",
)
@click.option(
    "--unwrap",
    type=click.Choice(("mongodb", "dynamodb", "none")),
    help="The kind of type annotations to remove from JSON.  [default: detected automatically]",
)
def import_(settings: Settings, source: str, bucket: str | None, **options: Any) -> Answer:
    """Import the rows of a file, or the keys of another store.

    FILE can be JSON Lines, CSV or Parquet. JSON and CSV may be compressed (.gz). Rows written by
    `export` are restored unchanged. For other files, --key names the column that holds the key, and
    the whole row becomes the value. Existing keys are overwritten.

    \b
    Other stores:
      redis://HOST:PORT/DB    Redis or Valkey
      riak://HOST:PORT        Riak KV, over HTTP

    Rows that cannot be stored are written to FILE.rejected with their line number and the reason,
    and the exit status is 1. After an interruption, run the same command again to resume.

    \b
    Examples:
      dyn-cli import people.csv --key email --bucket people
      dyn-cli import redis://127.0.0.1:6379/0 --bucket sessions
    """
    from dyn_cli.files.import_job import import_file, import_server
    from dyn_cli.files.plans import ImportOptions

    scheme, is_url, _ = source.partition("://")
    if is_url:
        without_effect(*_FILE_OPTIONS, reason="for a server, whose keys are stored as they are")
        return import_server(settings, scheme, source, bucket)
    path = UserPath(readable=False, path_type=Path).convert(source, None, None)
    _check_is_file(path)
    return import_file(settings, path, bucket, ImportOptions(**options))

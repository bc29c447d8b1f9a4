"""`get`, `set`, `put`, `delete` and `scan`."""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import click

from dyn_cli.data.data_types import bytes_of, document_of
from dyn_cli.framework.command import command
from dyn_cli.framework.connection import GRACE_S, with_store
from dyn_cli.framework.failures import AnswerIsNo, ExitStatus, Refused, SeveralValues
from dyn_cli.framework.key_options import (
    CONTEXT,
    DEFAULT_BUCKET,
    bucket_option,
    one_key,
    quorum_options,
    value_to_store,
    write_options,
)
from dyn_cli.framework.options import SECONDS, Number, Settings
from dyn_cli.framework.output import (
    PROGRAM,
    Answer,
    counted,
    is_terminal,
    line_of,
    note,
    print_bytes,
    print_json,
    print_text,
    shown,
    typed,
)

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket, Store
    from dynamo_py.client.results import Fetched, Stored
    from dynamo_py.client.scans.scanned import Scanned

PREVIEW_BYTES = 60
"""How much of each value is shown where a key has several."""
COUNT_S = GRACE_S / 2
"""How long `put` may take beyond its timeout to find out how many values a key has."""
CONCURRENT = "another client has written the key too"

_ttl = click.option("--ttl", type=SECONDS, help="Let the value expire after this many seconds.")

# These commands read and write bytes, whatever codec the bucket has.


@command("get")
@one_key
@quorum_options(
    r="How many replicas must answer.  [default: the bucket's, else a majority]",
    pr="How many of them must be primaries, the nodes that normally hold the key.",
)
@click.option("--sibling", type=Number(min=1), help="If there are several values, print this one.")
@click.option("--from", "node", metavar="NODE", help="Read only the copy that this node has.")
async def get(
    store: Store, timeout_s: float, key: bytes, bucket: str, sibling: int | None, **options: Any
) -> Answer:
    """Print the value of a key.

    Writes that did not know of each other leave a key with several values. They are listed on
    stderr then, and the exit status is 1, as for a key that does not exist.

    \b
    Examples:
      dyn-cli get alice
      dyn-cli get logo > logo.png
    """
    found = await store.bucket(bucket, codec="raw").get(key, timeout=timeout_s, **options)
    values = found.values
    if sibling is not None and found.exists:
        if sibling > len(values):
            count = counted(len(values), "value")
            raise AnswerIsNo(f"there is no value {sibling}: the key has {count}")
        values = (values[sibling - 1],)
    document = {
        "bucket": bucket,
        "key": shown(key),
        **found_document(found, values),
        "degraded": found.degraded,
        "replied": found.replied,
    }
    status = ExitStatus.DONE if found.exists else ExitStatus.ANSWER_IS_NO
    return Answer(document, _value(bucket, key, found, values), status)


def found_document(found: Fetched, values: Iterable[object]) -> dict[str, object]:
    """What a key has, or some of its ``values``, for a JSON document."""
    return {
        "exists": found.exists,
        "values": list(map(document_of, values)),
        "context": context_text(found),
    }


def _value(bucket: str, key: bytes, found: Fetched, values: tuple[bytes, ...]) -> Iterator[bytes]:
    if found.degraded:
        note("newer writes may be missing: too few complete replicas have answered")
    if not found.exists:
        raise AnswerIsNo(f"key {typed(key)} not found in bucket {bucket}")
    if len(values) > 1 and not found.are_equal:
        _list_siblings(found)
        raise SeveralValues(
            f"the key has {len(values)} values: print one with --sibling NUMBER, or store one in"
            f" place of them: {PROGRAM} put --context {context_text(found)}"
            f" {_typed(bucket, key)} VALUE"
        )
    yield bytes_of(values[0])
    if is_terminal(sys.stdout) or not isinstance(values[0], bytes):
        yield b"\n"


def _list_siblings(found: Fetched) -> None:
    from datetime import UTC, datetime

    for number, sibling in enumerate(found.siblings, 1):
        when = datetime.fromtimestamp(sibling.timestamp, UTC).isoformat(timespec="milliseconds")
        value = bytes_of(sibling.value)
        preview = value[:PREVIEW_BYTES].decode(errors="backslashreplace")
        dots = "…" if len(value) > PREVIEW_BYTES else ""
        click.echo(f"{number}  {when}  {counted(len(value), 'byte')}  {preview!r}{dots}", err=True)


@command("put")
@one_key
@value_to_store(lambda: note("nothing came from standard input: the value is empty"))
@click.option(
    "--context",
    type=CONTEXT,
    help="Replace the values that this context covers. get --json prints one. In a strong bucket,"
    " fail if the key was written since.",
)
@write_options
@click.option(
    "--if-absent",
    is_flag=True,
    help="Fail if the key has a value. Two clients at the same moment may both succeed, unless the"
    " bucket is strong.",
)
@_ttl
async def put(
    store: Store, timeout_s: float, key: bytes, bucket: str, value: bytes, **options: Any
) -> Answer:
    """Add a value: VALUE, a file, or stdin.

    A put replaces only what its --context covers, which get --json prints. Without --context it
    replaces nothing: a key that has a value has two afterwards. To replace whatever is there, use
    set.

    \b
    Examples:
      dyn-cli put alice apples
      dyn-cli put alice pears --context CONTEXT
    """
    raw = store.bucket(bucket, codec="raw")
    done = await raw.put(key, value, timeout=timeout_s, **options)
    values = await _count_values(raw, key, done)

    def text() -> Iterator[str]:
        yield from _stored_text(done, "stored")
        if values > 1:
            nothing = "a put without --context replaces nothing"
            note(
                f"{CONCURRENT if options['context'] else nothing}: the key now has {values} values."
                f" To store one in place of them: {PROGRAM} set {_typed(bucket, key)} VALUE"
            )

    return Answer(stored_document(done), text())


async def _count_values(raw: Bucket, key: bytes, done: Stored) -> int:
    """How many values the key has after a write, as far as a read finds out."""
    from dynamo_py.errors import DynamoError

    if done.siblings_count <= 1:
        return 1
    try:
        return len((await raw.get(key, timeout=COUNT_S)).values)
    except DynamoError:  # The write is done, and that is what the user has to know.
        return done.siblings_count


def _refuse_nothing() -> NoReturn:
    """It would replace a value that is there, as where the program before a pipe has failed."""
    raise Refused(
        "nothing came from standard input, so nothing was stored: for an empty value write"
        f" {PROGRAM} set KEY ''"
    )


@command("set")
@one_key
@value_to_store(_refuse_nothing)
@_ttl
async def set_value(
    store: Store, timeout_s: float, key: bytes, bucket: str, value: bytes, ttl: float | None
) -> Answer:
    """Store a value in place of whatever is there.

    The value is VALUE, a file, or stdin. In a bucket that has a codec it must be of that format.

    \b
    Examples:
      dyn-cli set alice apples
      dyn-cli set logo --file logo.png
      date | dyn-cli set started --ttl 60
    """
    properties = await store.admin.bucket(bucket, timeout=timeout_s)
    _check_readable(value, bucket, properties.codec)
    raw = store.bucket(bucket, codec="raw")
    done = await raw.overwrite(key, value, ttl=ttl, timeout=timeout_s)
    return Answer(stored_document(done), _stored_text(done, "stored", _typed(bucket, key)))


def _check_readable(data: bytes, bucket: str, codec: str | None) -> None:
    """Raise `Refused` for a value that programs which use the bucket's codec could not read."""
    from dynamo_py.client.values.codecs import codec_named
    from dynamo_py.errors import InvalidRequest

    if codec is None:
        return
    try:
        codec_named(codec).decode(data)
    except InvalidRequest:
        advice = """: a text needs quotes, as in '"apples"'""" if codec == "json" else ""
        raise Refused(
            f"bucket {bucket} holds {codec.upper()}, which this value is not{advice}"
        ) from None


@command("delete")
@one_key
@click.option(
    "--context",
    type=CONTEXT,
    help="Delete only the values that this context covers. get --json prints one.",
)
@write_options
async def delete(store: Store, timeout_s: float, key: bytes, bucket: str, **options: Any) -> Answer:
    """Delete a key.

    Succeeds also if the key does not exist. A value that another client puts at the same moment is
    kept.
    """
    done = await store.bucket(bucket, codec="raw").delete(key, timeout=timeout_s, **options)
    return Answer(stored_document(done), _stored_text(done, "deleted", _typed(bucket, key)))


def _stored_text(done: Stored, what: str, conflict_at: str = "") -> Iterator[str]:
    """Where a write is stored, and of a conflict how to see the key at ``conflict_at``."""
    if not done.acked:
        yield "nothing to delete"
        return
    yield f"{what} on {', '.join(done.acked)}"
    for hinted in done.hinted:
        note(f"{hinted.holder} holds it as a hint for {hinted.target}, which did not answer")
    if done.degraded:
        note("a read may miss it until hints are delivered: fewer than W primaries have it")
    if done.siblings_count > 1 and conflict_at:
        note(f"{CONCURRENT}: {PROGRAM} get {conflict_at} shows what it has")


def _typed(bucket: str, key: bytes) -> str:
    """The bucket and the key for a suggested command."""
    option = "" if bucket == DEFAULT_BUCKET else f"--bucket {typed(bucket.encode())} "
    return f"{option}{'-- ' if key.startswith(b'-') else ''}{typed(key)}"


def stored_document(done: Stored) -> dict[str, object]:
    """The document of `put --json`, `set --json` and `delete --json`."""
    return {
        "context": context_text(done),
        "acked": done.acked,
        "hinted": [{"holder": each.holder, "for": each.target} for each in done.hinted],
        "degraded": done.degraded,
    }


def context_text(result: Fetched | Stored) -> str:
    """The context as URL-safe base64, which needs no quotes in a shell."""
    return base64.urlsafe_b64encode(result.context.to_bytes()).decode()


@command("scan")
@click.argument("start_of_keys", metavar="[PREFIX]", default="")
@bucket_option
@click.option("--prefix", default="", help="The same as PREFIX.")
@click.option("--start", metavar="KEY", help="Only keys from this one on.")
@click.option("--stop", metavar="KEY", help="Only keys that come before this one.")
@click.option("--reverse", is_flag=True, help="The last key first, in a group of a sorted bucket.")
@click.option("--values", is_flag=True, help="Show the values, too.")
@click.option("--limit", type=Number(min=1), help="Stop after this many keys.")
@click.option("--cursor", help="Continue after an earlier scan, which printed this cursor.")
def scan(
    settings: Settings,
    bucket: str,
    start_of_keys: str,
    prefix: str,
    start: str | None,
    stop: str | None,
    **options: Any,
) -> None:
    """List the keys of a bucket, one per line.

    In a bucket whose name begins with sorted/, the keys with the same text before their first /
    come in order. All others are unsorted.

    A key that is no plain line of text is shown as a shell reads it: $'new\\nline'. With --values a
    tab and the value follow. When --limit ends the list, stderr shows the --cursor to continue
    with. With --json, each key's document has the cursor to continue after it.

    \b
    Examples:
      dyn-cli scan a --bucket users
      dyn-cli scan ann/ --bucket sorted/orders --reverse --limit 20 --values
    """
    if start_of_keys and prefix:
        raise click.UsageError("write PREFIX or --prefix, not both")

    def scanned(store: Store) -> Scanned:
        return store.bucket(bucket, codec="raw").scan(
            os.fsencode(start_of_keys or prefix),
            start=None if start is None else os.fsencode(start),
            stop=None if stop is None else os.fsencode(stop),
            timeout=settings.timeout_s,
            **options,
        )

    with_store(
        settings,
        lambda store: list_keys(scanned(store), bucket, is_json=settings.is_json),
        timeout_s=settings.timeout_s,
    )


async def list_keys(scan: Scanned, bucket: str, *, is_json: bool, has_values: bool = True) -> None:
    """Show what a scan returns; ``has_values`` says whether to show values that it has."""
    from dynamo_py.client.results import Fetched

    count = 0
    async for each in scan:
        found = each if isinstance(each, Fetched) else None
        key = each if found is None else found.key
        raw = key if isinstance(key, bytes) else key.encode()
        if is_json:
            is_shown = found is not None and has_values
            document = found_document(found, found.values) if found and is_shown else {}
            print_json({"bucket": bucket, "key": shown(raw), **document, "cursor": scan.cursor})
        else:
            name = typed(raw) if is_terminal(sys.stdout) else line_of(raw)
            if found is None or not has_values:
                print_text(name)
            else:
                print_bytes(b"".join(_lines(name, found)))
        count += 1
    if not count and is_terminal(sys.stdout):
        note(f"no such keys in bucket {bucket}")
    if scan.cursor is not None and not is_json:
        note(f"there are more keys: continue with --cursor {scan.cursor}")


def _lines(name: str, found: Fetched) -> Iterator[bytes]:
    """A line for each value of a key: nearly always one."""
    for value in found.values[:1] if found.are_equal else found.values:
        yield f"{name}\t{line_of(bytes_of(value))}\n".encode()

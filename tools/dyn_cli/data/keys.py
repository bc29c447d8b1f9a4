"""The commands `get`, `set`, `put`, `delete`, `scan` and `count`."""

from __future__ import annotations

import base64
import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import click

from dyn_cli.data.data_types import bytes_of, document_of
from dyn_cli.framework.checks import is_given, without_effect
from dyn_cli.framework.command import command, next_command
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
from dyn_cli.framework.options import TTL, Number, Settings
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
from dyn_cli.framework.rules import OPTIONAL

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket, Store
    from dynamo_py.client.properties import TtlLike
    from dynamo_py.client.results import Fetched, Stored
    from dynamo_py.client.scans.scanned import Scanned

PREVIEW_BYTES = 60
"""Maximum number of bytes shown of each value when siblings are listed."""
COUNT_S = GRACE_S / 2
"""Timeout of the extra read with which `put` counts siblings. It may run past ``--timeout``."""
CONCURRENT = "another client has written the key too"
DEGRADED_READ = "newer writes may be missing: too few complete replicas have answered"

_ttl = click.option(
    "--ttl",
    type=TTL,
    help="Expire the value after this many seconds, or never.  [default: the bucket's ttl]",
)

# These commands read and write raw bytes, regardless of the bucket's codec.


@command("get", rules={"--from": OPTIONAL})
@one_key
@quorum_options(
    r="Number of replicas that must respond.  [default: the bucket's r, otherwise a majority]",
    pr="Number of responses that must come from primaries, the nodes that normally hold the key.",
)
@click.option(
    "--sibling", type=Number(min=1), help="If the key has siblings, print the one with this number."
)
@click.option("--from", "node", metavar="NODE", help="Read only this node's replica.")
async def get(
    store: Store, timeout_s: float, key: bytes, bucket: str, sibling: int | None, **options: Any
) -> Answer:
    """Print the value of a key.

    Concurrent writes can leave a key with several values, called siblings. In that case they are
    listed on stderr and the exit status is 1. The exit status is also 1 if the key does not exist.
    A set is printed with one member per line, and a map as JSON.

    \b
    Examples:
      dyn-cli get alice
      dyn-cli get logo > logo.png
    """
    options["node"] = options["node"] or None
    if options["node"] is not None:
        without_effect("--r", "--pr", reason="with --from, which reads one replica")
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
    """Return the JSON fields for the result of a read. ``values`` are the siblings to include."""
    return {
        "exists": found.exists,
        "values": list(map(document_of, values)),
        "context": context_text(found),
    }


def _value(bucket: str, key: bytes, found: Fetched, values: tuple[bytes, ...]) -> Iterator[bytes]:
    """Yield the output of `get`. Raises an error if the key is missing or its siblings differ."""
    if found.degraded:
        note(DEGRADED_READ)
    if not found.exists:
        raise AnswerIsNo(f"key {typed(key)} not found in bucket {bucket}")
    if len(values) > 1 and not found.are_equal:
        _list_siblings(found)
        put = _key_command("put", bucket, key, "VALUE", context=context_text(found))
        raise SeveralValues(
            f"the key has {len(values)} values: print one with --sibling NUMBER, or store one in"
            f" place of them: {put}"
        )
    yield bytes_of(values[0])
    # Raw bytes go to a pipe or file unchanged. Counters, sets and maps always end their line.
    if is_terminal(sys.stdout) or not isinstance(values[0], bytes):
        yield b"\n"


def _list_siblings(found: Fetched) -> None:
    """Print each sibling's number, time, size and first bytes to stderr."""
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
    help="Replace the values that this context, from `get --json`, covers. In a strong"
    " bucket this is a compare-and-set, which fails if the key has changed since the read.",
)
@write_options
@click.option(
    "--if-absent",
    is_flag=True,
    help="Fail if the key already has a value. Two concurrent clients may both succeed,"
    " unless the bucket is strong.",
)
@_ttl
async def put(
    store: Store, timeout_s: float, key: bytes, bucket: str, value: bytes, **options: Any
) -> Answer:
    """Add a value to a key, optionally replacing earlier values.

    The value comes from VALUE, --file or stdin.

    A put replaces only the values that its --context covers. A context identifies the values that a
    read has seen, and `get --json` prints it. Without --context, existing values are kept and the
    new value becomes their sibling. To overwrite a key regardless of its values, use `set`.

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
            why = CONCURRENT if options["context"] else "a put without --context replaces nothing"
            note(
                f"{why}: the key now has {values} values."
                f" To store one in place of them: {_key_command('set', bucket, key, 'VALUE')}"
            )

    return Answer(stored_document(done), text())


async def _count_values(raw: Bucket, key: bytes, done: Stored) -> int:
    """Count the key's values after a write. If the write reported siblings, read the key."""
    from dynamo_py.errors import DynamoError

    if done.siblings_count <= 1:
        return 1
    try:
        return len((await raw.get(key, timeout=COUNT_S)).values)
    except DynamoError:  # The write succeeded, so a failed read must not fail the command.
        return done.siblings_count


def _reject_empty_input() -> NoReturn:
    """Reject empty stdin, so that a failed command in a pipeline does not erase a stored value."""
    raise Refused(
        "nothing came from standard input, so nothing was stored: for an empty value write"
        f" {PROGRAM} set KEY ''"
    )


@command("set")
@one_key
@value_to_store(_reject_empty_input)
@_ttl
async def set_value(
    store: Store, timeout_s: float, key: bytes, bucket: str, value: bytes, ttl: TtlLike
) -> Answer:
    """Store a value, overwriting any existing values.

    The value comes from VALUE, --file or stdin. If the bucket has a codec, the value must be valid
    in that format.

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
    return Answer(stored_document(done), _stored_text(done, "stored", (bucket, key)))


def _check_readable(data: bytes, bucket: str, codec: str | None) -> None:
    """Raise `Refused` if the bucket's codec cannot decode the value, because clients would then
    fail to read it."""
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
    help="Delete only the values that this context, from `get --json`, covers.",
)
@write_options
async def delete(store: Store, timeout_s: float, key: bytes, bucket: str, **options: Any) -> Answer:
    """Delete a key.

    Deleting a key that does not exist is not an error. A value that another client writes
    concurrently is kept.
    """
    done = await store.bucket(bucket, codec="raw").delete(key, timeout=timeout_s, **options)
    return Answer(stored_document(done), _stored_text(done, "deleted", (bucket, key)))


def _stored_text(
    done: Stored, what: str, conflict_at: tuple[str, bytes] | None = None
) -> Iterator[str]:
    """Yield the line that names the nodes that stored a write, and print warnings to stderr.

    If the write left siblings, suggest a `get` of the bucket and key in ``conflict_at``.
    """
    if not done.acked:  # Only a delete that found no value succeeds without writing.
        yield "nothing to delete"
        return
    yield f"{what} on {', '.join(done.acked)}"
    for hinted in done.hinted:
        note(f"{hinted.holder} holds it as a hint for {hinted.target}, which did not answer")
    if done.degraded:
        note("a read may miss it until hints are delivered: fewer than W primaries have it")
    if done.siblings_count > 1 and conflict_at:
        note(f"{CONCURRENT}: {_key_command('get', *conflict_at)} shows what it has")


def _key_command(name: str, bucket: str, key: bytes, *values: str, **options: object) -> str:
    """Format a suggested command for a key."""
    options["bucket"] = None if bucket == DEFAULT_BUCKET else bucket
    if b"\0" in key:  # No argument of a program can contain NUL.
        key, options["key_base64"] = base64.b64encode(key), True
    return next_command(name, key, *values, **options)


def stored_document(done: Stored) -> dict[str, object]:
    """Return the JSON output of `put`, `set` and `delete`."""
    return {
        "context": context_text(done),
        "acked": done.acked,
        "hinted": [{"holder": each.holder, "for": each.target} for each in done.hinted],
        "degraded": done.degraded,
    }


def context_text(result: Fetched | Stored) -> str:
    """Encode the result's context as URL-safe base64, which needs no quoting in a shell."""
    return base64.urlsafe_b64encode(result.context.to_bytes()).decode()


@command("scan")
@click.argument("start_of_keys", metavar="[PREFIX]", default="")
@bucket_option
@click.option("--prefix", default="", help="List only keys with this prefix (the same as PREFIX).")
@click.option("--start", metavar="KEY", help="List only keys greater than or equal to KEY.")
@click.option("--stop", metavar="KEY", help="List only keys less than KEY.")
@click.option(
    "--reverse", is_flag=True, help="List a group of a sorted bucket in descending order."
)
@click.option("--values", is_flag=True, help="Print a tab and the value after each key.")
@click.option("--limit", type=Number(min=1), help="Stop after this many keys.")
@click.option("--cursor", help="Resume from the cursor that an earlier scan printed.")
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

    Keys are unordered, except in sorted buckets, whose names start with sorted/. There, keys that
    share the text before their first / form a group, and each group is listed in order.

    Keys with unprintable characters are quoted for the shell, as in $'new\\nline'. If --limit cuts
    the list short, the --cursor for the next page is printed to stderr. With --json, each key's
    document contains the cursor that resumes after that key.

    \b
    Examples:
      dyn-cli scan a --bucket users
      dyn-cli scan ann/ --bucket sorted/orders --reverse --limit 20 --values
    """
    if start_of_keys and prefix:
        raise click.UsageError("write PREFIX or --prefix, not both")

    def scanned(store: Store) -> Scanned:
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            found = store.bucket(bucket, codec="raw").scan(
                os.fsencode(start_of_keys or prefix),
                start=None if start is None else os.fsencode(start),
                stop=None if stop is None else os.fsencode(stop),
                timeout=settings.timeout_s,
                **options,
            )
        for warning in caught:
            note(str(warning.message))
        return found

    with_store(
        settings,
        lambda store: list_keys(scanned(store), bucket, is_json=settings.is_json),
        timeout_s=settings.timeout_s,
    )


@command("count")
@click.argument("prefix", default="")
@bucket_option
def count_keys(settings: Settings, bucket: str, prefix: str) -> Answer:
    """Print the number of keys in a bucket that start with PREFIX.

    \b
    Example:
      dyn-cli count ann/ --bucket sorted/orders
    """
    start, timeout_s = os.fsencode(prefix), settings.timeout_s

    async def count(store: Store) -> int:
        scan, number = store.bucket(bucket).scan(start, timeout=timeout_s), 0
        async for _ in scan:
            number += 1
        _note_if_degraded(scan)
        if not number:
            _note_if_default_bucket()
        return number

    number = with_store(settings, count, timeout_s=timeout_s)
    return Answer({"bucket": bucket, "prefix": shown(start), "count": number}, (str(number),))


def _note_if_degraded(scan: Scanned) -> None:
    if scan.degraded:
        note("keys may be missing: too few replicas in sync have answered")


def _note_if_default_bucket() -> None:
    """Explain an empty result, because the user may have given a bucket's name as the prefix."""
    if not is_given("--bucket"):
        note(f"no such keys in bucket {DEFAULT_BUCKET}: name another bucket with --bucket")


async def list_keys(scan: Scanned, bucket: str, *, is_json: bool, has_values: bool = True) -> None:
    """Print the keys that a scan returns. With ``has_values``, also print any fetched values."""
    from dynamo_py.client.results import Fetched

    count = 0
    async for each in scan:
        key = each.key if isinstance(each, Fetched) else each
        raw = key if isinstance(key, bytes) else key.encode()
        fetched = each if isinstance(each, Fetched) and has_values else None
        if is_json:
            document = found_document(fetched, fetched.values) if fetched else {}
            print_json({"bucket": bucket, "key": shown(raw), **document, "cursor": scan.cursor})
        else:
            name = typed(raw) if is_terminal(sys.stdout) else line_of(raw)
            if fetched is None:
                print_text(name)
            else:
                print_bytes(b"".join(value_lines(name, fetched)))
        count += 1
    _note_if_degraded(scan)
    if not count and is_given("--bucket") and is_terminal(sys.stdout):
        note(f"no such keys in bucket {bucket}")
    elif not count and not is_given("--cursor"):
        _note_if_default_bucket()
    # A cursor remains only if --limit ended the scan early. JSON output has already shown it.
    if scan.cursor is not None and not is_json:
        note(f"there are more keys: continue with --cursor {typed(scan.cursor.encode())}")


def value_lines(name: str, found: Fetched) -> Iterator[bytes]:
    """Yield an output line for each value of a key. Only keys with siblings have several."""
    for value in found.values[:1] if found.are_equal else found.values:
        yield f"{name}\t{line_of(bytes_of(value))}\n".encode()

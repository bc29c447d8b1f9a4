"""The `bucket` commands, which list, configure, index and drop buckets."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.command import CommandGroup, next_command, usage_error
from dyn_cli.framework.connection import ask, with_store, with_store_in_trio
from dyn_cli.framework.failures import AnswerIsNo, Refused
from dyn_cli.framework.key_options import checked_bucket, quorum
from dyn_cli.framework.options import Settings, seconds
from dyn_cli.framework.output import Answer, TextTable, counted, is_terminal, note, size
from dyn_cli.framework.terminal import progress_line, progress_text

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.properties import BucketProperties
    from dynamo_py.client.scans.partition_walk import WorkProgress
    from dynamo_py.client.scans.whole_buckets import BucketSizes

UNSET = "none"
NEVER = "never"
QUORUMS = ("r", "w", "dw", "pr", "pw")
CHOICES = {"resolver": ("last_write_wins", "union", "cart", "fields"), "codec": ("json", "cbor")}
PROPERTIES = (*QUORUMS, *CHOICES, "ttl", "index")
SUGGEST_S = 5.0
"""Timeout for listing all buckets in order to suggest a correction for a mistyped name."""

_bucket = click.argument("bucket", callback=checked_bucket)


@click.group("bucket", cls=CommandGroup)
def bucket_commands() -> None:
    """List, configure and drop buckets.

    You do not need to create a bucket before using it. A bucket's properties are defaults: they
    apply to every request that does not set the option itself.
    """


@bucket_commands.command("list")
@click.option(
    "--all",
    "is_all",
    is_flag=True,
    help="Also list buckets without properties, and count the keys of each bucket.",
)
def list_buckets(settings: Settings, is_all: bool) -> Answer:
    """List the buckets that have properties.

    With --all, list every bucket that has keys or properties, with its number of keys and its size.
    To count them, the nodes read one replica of all data in the background. This takes about 10 s
    of CPU time per million keys, and runs more slowly while clients keep the nodes busy.

    Each key and value is counted once, regardless of the number of replicas. Deleted keys and
    expired values are not counted. The counts are exact if no client is writing and no node has
    missed a write. Concurrent writes may or may not be counted. A bucket that you may read only in
    part is not counted.
    """
    if is_all:
        return _all_buckets(*with_store(settings, _sizes, timeout_s=settings.timeout_s))
    every = ask(settings, lambda store, timeout_s: store.admin.buckets(timeout=timeout_s))
    found = _with_properties(every)
    document = {"buckets": [_document(name, each) for name, each in found.items()]}
    rows = [(name, *asdict(each).values()) for name, each in found.items()]
    table = TextTable(("bucket", *PROPERTIES), rows)
    return Answer(document, (table if found else "no bucket has properties",))


def _with_properties(buckets: dict[str, BucketProperties]) -> dict[str, BucketProperties]:
    """Select the buckets that have at least one property set."""
    return {name: each for name, each in buckets.items() if any(asdict(each).values())}


async def _sizes(store: Store) -> tuple[dict[str, BucketProperties], BucketSizes, set[str]]:
    """Return the buckets' properties and sizes, and the buckets that the user may not count."""
    from dynamo_py.client.scans.whole_buckets import unreadable_buckets

    with progress_line("counting keys") as show:
        sizes = await store.admin.bucket_sizes(
            on_progress=lambda progress: show(progress_text(progress, "counted"))
        )
    properties = await store.admin.buckets()
    without_keys = _with_properties(properties).keys() - sizes.by_bucket.keys()
    return properties, sizes, await unreadable_buckets(store.low_level.requests, without_keys)


def _all_buckets(
    properties: dict[str, BucketProperties], sizes: BucketSizes, unreadable: set[str]
) -> Answer:
    """Build the output of `bucket list --all`: every bucket that has keys or properties."""
    from msgspec import structs

    from dynamo_py.client.properties import BucketProperties
    from dynamo_py.client.scans.whole_buckets import BucketSize

    documents = []
    rows = []
    for name in sorted({*_with_properties(properties), *sizes.by_bucket}):
        bucket_size = sizes.by_bucket.get(name, BucketSize())
        bucket_properties = properties.get(name, BucketProperties())
        figures = structs.asdict(bucket_size)
        cells: tuple[object, ...] = (bucket_size.keys, size(bucket_size.bytes))
        if name in unreadable:
            figures, cells = dict.fromkeys(figures), (None, None)
        documents.append(_document(name, bucket_properties) | figures)
        rows.append((name, *cells, *asdict(bucket_properties).values()))

    def text() -> Iterator[str | TextTable]:
        table = TextTable(("bucket", "keys", "size", *PROPERTIES), rows)
        yield table if rows else "no bucket has keys or properties"
        if unreadable:
            note(f"{counted(len(unreadable), 'bucket')} not counted: you may not read all keys")
        if sizes.uncounted_partitions:
            partitions = counted(sizes.uncounted_partitions, "partition")
            note(
                f"the nodes that hold {partitions} are down, not in sync or damaged: the keys"
                " there are not counted"
            )

    uncounted = sizes.uncounted_partitions
    return Answer({"buckets": documents, "uncounted_partitions": uncounted}, text())


@bucket_commands.command("drop")
@_bucket
@click.option("--force", is_flag=True, help="Do not ask for confirmation.")
def drop_bucket(settings: Settings, bucket: str, force: bool) -> Answer:
    """Delete all keys and properties of a bucket.

    You must confirm by typing the bucket's name. Without a terminal, pass --force instead. After an
    error or an interruption, run the command again to delete the remaining keys.

    Values that are written while the command runs may survive. The exit status is 1 if the bucket
    has neither keys nor properties. A node that was down does not bring the deleted keys back.
    """
    if not force and not is_terminal(sys.stdin):
        raise usage_error(
            f"this deletes all keys of bucket {bucket}: add --force, since there is no terminal"
            " to ask for the name again"
        )
    with_store_in_trio(
        settings, lambda store: _check_exists(store, bucket), timeout_s=settings.timeout_s
    )
    if not force:
        from dynamo_py.runtime.observability.printable import printable

        again = click.prompt(
            f"This deletes all keys and properties of bucket {printable(bucket)}, on all nodes."
            " Type its name to go on",
            err=True,
        )
        if again != bucket:
            raise Refused(f"{again!r} is not {bucket!r}: nothing was deleted")
    keys = with_store(settings, lambda store: _drop(store, bucket), timeout_s=settings.timeout_s)
    done = f"bucket {bucket} is dropped: {counted(keys, 'key')} deleted"
    return Answer({"bucket": bucket, "keys": keys}, (done,))


async def _check_exists(store: Store, bucket: str) -> None:
    """Raise `AnswerIsNo` if the bucket has no keys or properties, suggesting a similar name."""
    import difflib

    import trio

    from dynamo_py.client.routing.everywhere import confirm_prefix
    from dynamo_py.wire.keys import bucket_prefix

    properties = await store.admin.buckets()
    known = set(_with_properties(properties))
    if bucket in known:
        return
    scan = store.bucket(bucket).scan()
    # A single key proves that the bucket exists.
    async for _ in scan:
        return
    # Too few replicas answered, so the bucket may have keys after all. Let the drop go ahead: it
    # waits for the replicas, or reports that keys may be left.
    if scan.degraded:
        return
    type_prefix = bucket[: bucket.find("/") + 1]  # Such as "strong/", or "" without a type.
    inherited = properties.get(type_prefix)
    # If the bucket's type writes to all regions, an earlier drop may have failed after emptying
    # only this region. Wait until the other regions have those deletes too.
    if inherited and inherited.w == "everywhere":
        await confirm_prefix(store.low_level.requests, bucket_prefix(bucket))
    with trio.move_on_after(SUGGEST_S):
        known.update(await store.admin.bucket_names())
    nearest = difflib.get_close_matches(bucket, sorted(known), n=1)
    hint = f": did you mean {nearest[0]}?" if nearest else ""
    raise AnswerIsNo(f"no bucket {bucket} has keys or properties{hint}")


async def _drop(store: Store, bucket: str) -> int:
    """Drop the bucket with a progress line, and return the number of deleted keys."""
    from dynamo_py.errors import PermissionDenied

    latest: WorkProgress | None = None

    def on_progress(progress: WorkProgress) -> None:
        nonlocal latest
        latest = progress  # The same object keeps being updated after this call.
        show(progress_text(progress, "deleted"))

    # A drop cannot see writes that exist only as hints, so warn afterwards if there were any.
    has_hints = False
    with suppress(PermissionDenied):  # The bucket's admin may not see the state of the cluster.
        has_hints = bool((await store.admin.hints()).kept)
    try:
        with progress_line(f"deleting the keys of {bucket}") as show:
            deleted = await store.admin.drop_bucket(bucket, on_progress=on_progress)
    except BaseException as error:
        if isinstance(error, PermissionDenied) and error.outcome == "not_applied":
            raise  # Nothing was deleted, and the same command would fail again.
        deleted = 0 if latest is None else latest.keys
        note(
            f"bucket {bucket} is not dropped yet: {counted(deleted, 'key')} deleted so far;"
            " give the command again to go on"
        )
        raise
    if has_hints:
        note(
            "some nodes held hints for others: writes that only these contain are not deleted."
            f" Wait with `{next_command('cluster wait --for hints')}`, and give the command again"
        )
    return deleted


@bucket_commands.command("get")
@_bucket
async def get_bucket(store: Store, timeout_s: float, bucket: str) -> Answer:
    """Show the properties of a bucket."""
    return _properties(bucket, await store.admin.bucket(bucket, timeout=timeout_s))


@bucket_commands.command("set")
@_bucket
@click.argument(
    "properties",
    nargs=-1,
    required=True,
    metavar="NAME=VALUE…",
    callback=lambda ctx, param, given: _read_all(given),
)
async def set_bucket(
    store: Store, timeout_s: float, bucket: str, properties: dict[str, Any]
) -> Answer:
    """Change the properties of a bucket on all nodes.

    Properties that you do not name keep their values. NAME=none removes a property.

    \b
    Quorums (a number, quorum or all):
      r         replicas that must respond to a read
      w         replicas that must acknowledge a write
      dw        replicas that must have a write on disk
      pr        primaries that must respond to a read
      pw        primaries that must acknowledge a write

    \b
    Other properties:
      resolver  how siblings are merged: last_write_wins, fields, union or cart
      codec     how values are encoded: json or cbor
      ttl       seconds until a value expires, or never
      index     fields with a secondary index for `find`, such as city,age

    \b
    Example:
      dyn-cli bucket set sessions codec=json ttl=3600
    """
    done = await store.admin.set_bucket(bucket, **properties, timeout=timeout_s)
    # Indexes from `bucket ensure-index` survive this command, even if the user left them out.
    if "index" in properties and done.index:
        listed = {name.strip() for name in (properties["index"] or "").split(",")}
        if kept := ", ".join(name for name in done.index.split(",") if name not in listed):
            drop = next_command("bucket drop-index", bucket, "FIELD")
            note(f"ensured indexes stay ({kept}): remove them with {drop}")
    return _properties(bucket, done)


@bucket_commands.command("ensure-index")
@_bucket
@click.argument("field")
@click.option(
    "--codec",
    type=click.Choice(CHOICES["codec"]),
    help="How the values are encoded, if the bucket has no codec property yet.",
)
async def ensure_index(
    store: Store, timeout_s: float, bucket: str, field: str, codec: str | None
) -> Answer:
    """Add a secondary index, and keep the other indexes.

    Nothing changes if the index exists. Existing values are indexed in the background.

    \b
    Example:
      dyn-cli bucket ensure-index people city --codec json
    """
    await store.bucket(bucket, codec=codec).ensure_index(field, timeout=timeout_s)
    return Answer({"bucket": bucket, "index": field}, (f"bucket {bucket} has the index {field}",))


@bucket_commands.command("drop-index")
@_bucket
@click.argument("field")
async def drop_index(store: Store, timeout_s: float, bucket: str, field: str) -> Answer:
    """Remove a secondary index, and keep the other indexes.

    Nothing changes if the index does not exist. No values are deleted.
    """
    await store.bucket(bucket).drop_index(field, timeout=timeout_s)
    return Answer({"bucket": bucket, "index": field}, (f"bucket {bucket} has no index {field}",))


def _document(bucket: str, properties: BucketProperties) -> dict[str, object]:
    """Return a bucket's properties as a JSON document, with null for unset properties."""
    return {"bucket": bucket, **asdict(properties)}


def _properties(bucket: str, found: BucketProperties) -> Answer:
    return Answer(
        _document(bucket, found),
        (f"{name}={UNSET if value is None else value}" for name, value in asdict(found).items()),
    )


def _read_all(texts: Iterable[str]) -> dict[str, Any]:
    """Parse all ``NAME=VALUE``. Several ``index`` are combined. Otherwise, the last one wins."""
    properties: dict[str, Any] = {}
    for name, value in map(_read, texts):
        earlier = properties.setdefault(name, value)
        if earlier == value:
            continue
        if name != "index" or None in (earlier, value):
            note(f"{name} has several values, and only the last one is used")
            properties[name] = value
        else:
            properties[name] = ",".join(dict.fromkeys(f"{earlier},{value}".split(",")))
    return properties


def _read(text: str) -> tuple[str, object]:
    """Parse ``NAME=VALUE``. If it is invalid, raise a usage error that lists the valid choices."""
    name, equals, value = text.partition("=")
    if name not in PROPERTIES or not equals:
        raise usage_error(f"{text!r}: write NAME=VALUE, with one of {', '.join(PROPERTIES)}")
    if value == UNSET:
        return name, None
    if (name, value.lower()) == ("ttl", NEVER):
        from dynamo_py.client.values.markers import Never

        return name, Never.NEVER
    if name == "index":
        if not value.strip(", "):
            note(f"{text!r} names no field, so it removes the indexes: write index=none for that")
            return name, None
        return name, value
    # `possible` describes the valid values for the error message. It starts as the text for `ttl`,
    # the only property that reaches the end of the block.
    possible = f"{NEVER}, a number of seconds above 0"
    try:
        if name in CHOICES:
            possible = ", ".join(CHOICES[name])
            if value not in CHOICES[name]:
                raise ValueError(value)
            return name, value
        if name in QUORUMS:
            possible = "a number from 1, quorum, all"
            return name, quorum(value)
        ttl = seconds(value)
        return name, int(ttl) if ttl.is_integer() else ttl
    except ValueError:
        raise usage_error(f"{text!r}: the value must be {possible} or {UNSET}") from None

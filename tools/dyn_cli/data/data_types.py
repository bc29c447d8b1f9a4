"""The commands `incr`, `sadd` and `srem`, and the formatting of counters, sets and maps."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.key_options import one_key
from dyn_cli.framework.options import TTL
from dyn_cli.framework.output import Answer, shown

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.data_types import Member
    from dynamo_py.client.properties import TtlLike

_members = click.argument("members", metavar="MEMBER...", nargs=-1, required=True)


# click must pass on a negative AMOUNT. The framework rejects all other unknown options.
@command("incr", context_settings={"ignore_unknown_options": True})
@one_key
@click.argument("amount", type=int, default=1)
@click.option(
    "--ttl",
    type=TTL,
    help="Reset the counter to 0 this many seconds after the first increment, or never.",
)
@click.option("--minimum", type=int, help="Fail if the new value would be lower (strong buckets).")
@click.option("--maximum", type=int, help="Fail if the new value would be higher (strong buckets).")
async def incr(
    store: Store, timeout_s: float, key: bytes, bucket: str, amount: int, **options: Any
) -> Answer:
    """Add AMOUNT to a counter and print its new value.

    AMOUNT defaults to 1 and may be negative.

    \b
    Examples:
      dyn-cli incr visits
      dyn-cli incr stock -3
      dyn-cli incr tea -1 --minimum 0 --bucket strong/stock
    """
    value = await store.bucket(bucket).counter(key).add(amount, timeout=timeout_s, **options)
    return Answer({"bucket": bucket, "key": shown(key), "value": value}, (str(value),))


@command("sadd")
@one_key
@_members
@click.option("--ttl", type=TTL, help="Expire the whole set after this many seconds, or never.")
async def sadd(
    store: Store,
    timeout_s: float,
    key: bytes,
    bucket: str,
    members: Sequence[str],
    ttl: TtlLike,
) -> Answer:
    """Add members to a set.

    \b
    Example:
      dyn-cli sadd tags red green
    """
    given = list(map(_member, members))
    await store.bucket(bucket).set_of(key).add(*given, ttl=ttl, timeout=timeout_s)
    return _changed(bucket, key, "added", given)


@command("srem")
@one_key
@_members
async def srem(
    store: Store, timeout_s: float, key: bytes, bucket: str, members: Sequence[str]
) -> Answer:
    """Remove members from a set.

    Members that are not in the set are ignored.
    """
    given = list(map(_member, members))
    await store.bucket(bucket).set_of(key).remove(*given, timeout=timeout_s)
    return _changed(bucket, key, "removed", given)


def _changed(bucket: str, key: bytes, done: str, members: Sequence[Member]) -> Answer:
    document = {"bucket": bucket, "key": shown(key), done: list(map(document_of, members))}
    return Answer(document, (f"{done} {', '.join(map(_text_of, members))}",))


def _member(argument: str) -> Member:
    """Convert an argument to a set member: a string if it is valid UTF-8, otherwise bytes."""
    data = os.fsencode(argument)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def bytes_of(value: Any) -> bytes:
    """Format a value for `get`. A set has one member per line, and a map is printed as JSON."""
    from dynamo_py.client.values.standard_json import standard_json

    if isinstance(value, bytes):
        return value
    if isinstance(value, frozenset):
        return "\n".join(sorted(map(_text_of, value))).encode()
    return standard_json(json.dumps(document_of(value), ensure_ascii=False).encode())


def document_of(value: Any) -> Any:
    """Convert a value of any type to a form that can be encoded as JSON."""
    match value:
        case bytes():
            return shown(value)
        case frozenset():
            return [document_of(member) for member in sorted(value, key=_text_of)]
        case list() | tuple():
            return [document_of(each) for each in value]
        case dict():
            return {str(name): document_of(each) for name, each in value.items()}
    return value


def _text_of(member: Member) -> str:
    return member.decode(errors="backslashreplace") if isinstance(member, bytes) else str(member)

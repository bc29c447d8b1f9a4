"""The commands `expire` and `ttl`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from dyn_cli.data.keys import DEGRADED_READ
from dyn_cli.framework.command import command
from dyn_cli.framework.failures import AnswerIsNo, ExitStatus
from dyn_cli.framework.key_options import one_key
from dyn_cli.framework.options import TTL
from dyn_cli.framework.output import Answer, note, shown, typed

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.properties import TtlLike


def _unless_never(ctx: click.Context, _: click.Parameter, seconds: TtlLike) -> TtlLike:
    """Check that exactly one of SECONDS and ``--never`` is given, as a click callback.

    The check is skipped during shell completion (``resilient_parsing``).
    """
    is_never = bool(ctx.params.get("never"))
    has_seconds = seconds is not None
    if is_never == has_seconds and not ctx.resilient_parsing:
        raise click.UsageError("write either SECONDS or --never", ctx)
    return seconds


@command("expire")
@one_key
@click.argument("seconds", type=TTL, required=False, callback=_unless_never)
@click.option("--never", is_flag=True, is_eager=True, help="Remove the key's expiry time.")
async def expire(
    store: Store, timeout_s: float, key: bytes, bucket: str, seconds: TtlLike, never: bool
) -> Answer:
    """Make a key expire SECONDS from now.

    The value is not written again, so a concurrent delete always wins. The exit status is 1 if the
    key does not exist.

    \b
    Examples:
      dyn-cli expire session 1800
      dyn-cli expire session --never
    """
    ttl_s = seconds if isinstance(seconds, float) else None  # SECONDS may also be "never".
    exists = await store.bucket(bucket, codec="raw").expire(key, ttl_s, timeout=timeout_s)
    text = "never expires" if ttl_s is None else f"expires in {ttl_s:.10g} s"
    return _answer(bucket, key, ttl_s, text, exists=exists)


@command("ttl")
@one_key
async def ttl(store: Store, timeout_s: float, key: bytes, bucket: str) -> Answer:
    """Print the seconds until a key expires, or "never".

    The exit status is 1 if the key does not exist.
    """
    from dynamo_py.client.updates.expiry import ttl_of

    found = await store.bucket(bucket, codec="raw").get(key, timeout=timeout_s)
    if found.degraded:
        note(DEGRADED_READ)
    left_s = ttl_of(found)
    text = "never" if left_s is None else str(math.ceil(left_s))
    return _answer(bucket, key, left_s, text, exists=found.exists)


def _answer(bucket: str, key: bytes, ttl_s: float | None, text: str, *, exists: bool) -> Answer:
    """Return the result of `expire` or `ttl`. For a missing key, text output raises an error, while
    JSON output says ``"exists": false``."""

    def lines() -> Iterator[str]:
        if not exists:
            raise AnswerIsNo(f"key {typed(key)} not found in bucket {bucket}")
        yield text

    document = {"bucket": bucket, "key": shown(key), "exists": exists}
    status = ExitStatus.DONE if exists else ExitStatus.ANSWER_IS_NO
    return Answer(document | {"ttl": ttl_s if exists else None}, lines(), status)

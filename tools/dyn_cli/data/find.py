"""`find`: the keys of values that have a field."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import click

from dyn_cli.data.keys import list_keys
from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.key_options import bucket_option
from dyn_cli.framework.options import Number, Settings


def _value(context: click.Context, argument: click.Parameter, typed: str | None) -> Any:
    """A number, true, false or a text in quotes, as in JSON; anything else is a text as it is."""
    if typed is not None:
        with suppress(ValueError):
            value = json.loads(typed)
            return value if isinstance(value, int | float | str) else typed
        if typed.startswith("-"):  # Unknown options are let through for negative numbers.
            raise click.UsageError(f"no option {typed}: for a text write '\"{typed}\"'", context)
    return typed


@command("find", context_settings={"ignore_unknown_options": True})
@click.argument("field")
@click.argument("value", required=False, callback=_value)
@click.argument("to", required=False, callback=_value)
@bucket_option
@click.option("--reverse", is_flag=True, help="The greatest value first.")
@click.option("--values", is_flag=True, help="Show the values, too.")
@click.option("--limit", type=Number(min=1), help="Stop after this many keys.")
@click.option("--cursor", help="Continue after an earlier find, which printed this cursor.")
def find(
    settings: Settings, field: str, value: Any, to: Any, bucket: str, values: bool, **options: Any
) -> None:
    """List the keys whose values have a FIELD, in its order.

    With VALUE only those that have it, with TO all from VALUE to there, both included. A number is
    a number: write '"30"' for the text. The field needs an index.

    \b
    Examples:
      dyn-cli bucket set people codec=json index=city,age
      dyn-cli find city Paris --bucket people
      dyn-cli find age 30 39 --bucket people --reverse --limit 10 --values
      dyn-cli find balance -Infinity -0.01 --bucket people
    """
    asked = [each for each in (value, to) if each is not None]
    with_store(
        settings,
        lambda store: list_keys(
            store.bucket(bucket, codec="raw").find(
                field, *asked, timeout=settings.timeout_s, **options
            ),
            bucket,
            is_json=settings.is_json,
            has_values=values,
        ),
        timeout_s=settings.timeout_s,
    )

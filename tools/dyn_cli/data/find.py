"""The `find` command, which looks up keys in a secondary index."""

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
    """Parse a JSON number, boolean or quoted string. Treat any other argument as a plain string."""
    if typed is not None:
        with suppress(ValueError):
            value = json.loads(typed)
            return value if isinstance(value, int | float | str) else typed
        # To allow negative numbers, click passes unknown options on as arguments.
        if typed.startswith("-"):
            raise click.UsageError(f"no option {typed}: for a text write '\"{typed}\"'", context)
    return typed


@command("find", context_settings={"ignore_unknown_options": True})
@click.argument("field")
@click.argument("value", required=False, callback=_value)
@click.argument("to", required=False, callback=_value)
@bucket_option
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option("--values", is_flag=True, help="Print the values as well.")
@click.option("--limit", type=Number(min=1), help="Stop after this many keys.")
@click.option("--cursor", help="Resume from the cursor that an earlier find printed.")
def find(
    settings: Settings, field: str, value: Any, to: Any, bucket: str, values: bool, **options: Any
) -> None:
    """Look up keys in the secondary index on FIELD.

    Keys are listed in the order of the field's values. With VALUE, list only the keys whose field
    equals VALUE. With VALUE and TO, list that range, including both ends.

    An argument that looks like a number is a number. To search for the string 30, write '"30"'.
    FIELD must be listed in the bucket's index property.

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

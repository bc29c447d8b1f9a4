"""The `find` command, which looks up keys in a secondary index."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import click

from dyn_cli.data.keys import list_keys
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.key_options import bucket_option
from dyn_cli.framework.options import Number, Settings
from dyn_cli.framework.output import note
from dyn_cli.framework.rules import CONTENT

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.scans.finding import IndexScan

_BARE_FRACTION = re.compile(r"-?\.[0-9]+([eE][+-]?[0-9]+)?")


def _note_bare_fractions(*arguments: str | None) -> None:
    """Warn of an argument such as ``.05``, which a CSV import would store as a number.

    The argument stays a text, because scripts may search for such texts, which the imports of
    release 0.6 have stored.
    """
    for typed in filter(_BARE_FRACTION.fullmatch, filter(None, arguments)):
        number = typed.replace(".", "0.")
        note(f"{typed} is taken as a string: write {number} for the number, or '\"{typed}\"'")


def _value(typed: str) -> object:
    """Parse a JSON number, boolean or quoted string. Treat any other argument as a plain string."""
    with suppress(ValueError, RecursionError):
        value = json.loads(typed)
        return value if isinstance(value, int | float | str) else typed
    return typed


def _range(
    field: str, value: str | None, start: str | None, to: str | None, *, parse: bool
) -> list[Any]:
    """Return the positional arguments of `Bucket.find` that follow the field.

    The result is ``[]`` for all keys, ``[value]`` for one value, or ``[lower, upper]`` for a range,
    in which None is an open end. ``start`` is the option ``--from``.
    """
    from dynamo_py.client.scans.written_queries import written_range
    from dynamo_py.wire.terms import fields_of

    if value is not None and start is not None:
        raise click.UsageError("give either VALUE or --from, not both")
    is_array = any(each and each.startswith("[") for each in (value, start, to))
    if parse or (is_array and len(fields_of(field)) > 1):  # An array for a compound index.
        return written_range(field, value, start, to)
    if start is None and to is None:
        return [] if value is None else [_value(value)]
    lower = start if value is None else value
    return [None if bound is None else _value(bound) for bound in (lower, to)]


def _where(texts: tuple[str, ...], *, parse: bool) -> dict[str, object]:
    """Return the ``where`` of `Bucket.find`. Its values are read like the argument VALUE."""
    from dynamo_py.client.scans.written_queries import written_value, written_where

    def read(field: str, typed: str) -> object:
        # `written_value` also parses times, decimals, and the arrays of compound indexes.
        return written_value(field, typed) if parse or typed.startswith("[") else _value(typed)

    return written_where(texts, read)


def _may_need_parse(asked: list[Any], typed: tuple[str | None, ...], warning: str) -> bool:
    """Return whether to advise the user to add ``--parse``, if the arguments were not parsed.

    ``asked`` is the result of `_range`, and ``typed`` has the arguments as the user wrote them. The
    advice is given if a node's ``warning`` says that the query cannot match any value, or if an end
    of a range looks like a time.
    """
    from dynamo_py.wire.terms import TimeText, parse_text

    if not asked or isinstance(asked[0], tuple):  # Parsed arguments are tuples.
        return False
    has_time = any(isinstance(parse_text(each or ""), TimeText) for each in typed)
    return bool(warning) or (has_time and len(asked) == 2)


@command(
    "find",
    context_settings={"ignore_unknown_options": True},
    rules={
        "--from": CONTENT,
        "--prefix": CONTENT._replace(warning_if_empty="it matches every text, but no other value"),
    },
)
@click.argument("field")
@click.argument("value", required=False)
@click.argument("to", required=False)
@bucket_option
@click.option("--from", "start", metavar="VALUE", help="List from this value onwards.")
@click.option("--to", "end", metavar="VALUE", help="List up to this value.")
@click.option("--prefix", help="List the texts that start with this prefix.")
@click.option(
    "--where",
    multiple=True,
    metavar="FIELD=VALUE",
    help="List only the keys whose other field has this value. Can be repeated.",
)
@click.option("--parse", is_flag=True, help="Compare times and decimals by value, not as text.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option("--values", is_flag=True, help="Print the values as well.")
@click.option("--limit", type=Number(min=1), help="Stop after this many keys.")
@click.option("--cursor", help="Resume from the cursor that an earlier find printed.")
def find(
    settings: Settings,
    field: str,
    value: str | None,
    to: str | None,
    start: str | None,
    end: str | None,
    bucket: str,
    where: tuple[str, ...],
    parse: bool,
    values: bool,
    **options: Any,
) -> None:
    """Look up keys in the secondary index on FIELD.

    Keys are listed in the order of the field's values. With VALUE, list only the keys whose field
    equals VALUE. With VALUE and TO, list that range, including both ends.

    An argument that is a JSON number is a number. To search for the string 30, write '"30"'.
    FIELD must be listed in the bucket's index property. For a compound index, VALUE and TO are JSON
    arrays with the values of the leading fields, and imply --parse.

    \b
    Examples:
      dyn-cli bucket ensure-index people city --codec json
      dyn-cli find city Paris --bucket people
      dyn-cli find city Paris --where age=31 --bucket people
      dyn-cli find age 30 39 --bucket people --reverse --limit 10 --values
      dyn-cli find balance --to -0.01 --bucket people
      dyn-cli find created --from 2027-01-05T12:00:00Z --parse --bucket orders
      dyn-cli find state+created '["new"]' --reverse --bucket orders
    """
    if to is not None and end is not None:
        raise click.UsageError("give either TO or --to, not both")
    if value is start is to is end is None and not where:
        without_effect("--parse", reason="without a value to compare")
    _note_bare_fractions(value, to, start, end, *(each.partition("=")[2] for each in where))
    asked = _range(field, value, start, end if to is None else to, parse=parse)
    options["where"] = _where(where, parse=parse)

    async def list_matches(store: Store) -> None:
        raw = store.bucket(bucket, codec="raw")
        finding = raw.find(field, *asked, timeout=settings.timeout_s, **options)
        await list_keys(finding, bucket, is_json=settings.is_json, has_values=values)
        warning = cast("IndexScan", finding).warning
        if _may_need_parse(asked, (value, start, to, end), warning):
            note("to compare times and decimals by value instead of as text, add --parse")

    with_store(settings, list_matches, timeout_s=settings.timeout_s)

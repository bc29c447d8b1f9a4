"""Chooses the columns of an imported file that hold the key and the value, and extracts both from
each row.

Instead of a column name, the user may specify a dotted path into a column, such as ``user.id``. A
key may also combine several columns, such as ``customer,date``.

A cell of the type `Raw` holds undecoded JSON text, whose first byte shows its type. A cell is
`UNSET` if the row lacks it, and `REPEATED` if its name occurs twice in one JSON object.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, Raw

from dyn_cli.files.csv.layout import NO_HEADER_ADVICE
from dyn_cli.files.json.layout import SAMPLED_BYTES_MAX, SAMPLED_ROWS_MAX, WHOLE_ROW
from dyn_cli.files.json.type_annotations import DYNAMODB_TYPES, ITEM
from dyn_cli.files.json_values import (
    REPEATED,
    cbor_of,
    first_byte,
    members_of,
    repeated_name,
    text_of,
)
from dyn_cli.files.plans import ImportOptions, ReadingPlan, read_plan
from dyn_cli.files.rows import Fields
from dyn_cli.files.saved import check_readable
from dyn_cli.framework.failures import Refused
from dynamo_py.client.values.codecs import codec_named
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.shell import quoted

_SHOWN_MAX = 20
_NAME_CHARACTERS_MAX = 200
"""Column names longer than this are truncated in messages."""
_encode = msgspec.json.Encoder().encode


class Columns(NamedTuple):
    """The columns from which an import takes each row's key and value."""

    key: str | None
    """The key column, or None if the rows were written by `export` and need no column choice."""
    value: str | None
    """The value column, or None if the whole row becomes the value."""
    further_keys: tuple[str, ...] = ()
    """The remaining columns of a key that combines several columns."""
    is_value_guessed: bool = False
    """Whether the value column was chosen automatically, because the first rows have only the key
    column and a column named "value"."""
    unique_key_advice: str = ""
    """Advice on how to choose a unique key. It is set only if rows with the same key would be
    different records, not versions of one record."""


def choose_columns(path: Path, plan: ReadingPlan, options: ImportOptions) -> Columns:
    """Return the key and value columns. Both are None for a file that `export` wrote.

    Raises `Refused` if a column does not exist, or if the first rows show that the key is not
    unique among DynamoDB items or MongoDB documents.
    """
    key, value, columns = options.key, options.value, plan.columns
    if plan.is_exported and key in (None, "key") and value in (None, "value"):
        # An explicit "--value value" allows rows with members that `export` does not write.
        if plan.json:
            plan.json.drops_other_members = value is not None
        return Columns(None, None)
    # Even if `export` wrote the file, the user has chosen other columns, so read it as any table.
    plan.is_exported = False
    has_mongodb_id = plan.json is not None and "_id" in columns
    if key is None and "key" not in columns and not has_mongodb_id:
        raise Refused(
            f"which column has the key? Say it by --key: {path} has {_describe_columns(plan)}"
        )
    if not key:
        key = "key" if "key" in columns else "_id"
    # If the only other column is called "value", store that column instead of the whole row.
    is_value_guessed = value is None and {key, "value"} == set(columns)
    if is_value_guessed:
        value = "value"
    elif value == WHOLE_ROW and value not in columns:
        value = None
    advice = ""
    # In these two cases, the chosen key may be only a part of a row's identity, or unrelated to it.
    # Setting `advice` also turns on the check for duplicate keys.
    if plan.json and plan.json.unwrap == "dynamodb":
        with_sort_key = f"{key.split(',')[0]},SORT_KEY"
        advice = f"If the table has a sort key, name it too: --key {quoted(with_sort_key)}"
    elif has_mongodb_id and key == "key" and options.key is None:
        advice = "Give --key _id to keep all documents, or --key key to keep the last of each key"
    are_plain_columns = key in columns and (value is None or value in columns)
    if are_plain_columns and not advice:
        return Columns(key, value, (), is_value_guessed)

    # Dotted paths and the uniqueness of the key can only be checked against actual rows.
    rows = _first_rows(path, plan)
    # A comma separates the columns of a combined key, unless it is part of one column's name.
    parts = [key] if _resolve_column(key, plan, rows) else key.split(",")
    first, *further = (_require_column("--key", each, path, plan, rows) for each in parts)
    if value is not None:
        value = _require_column("--value", value, path, plan, rows)
    chosen = Columns(first, value, tuple(further), is_value_guessed, advice)
    if advice:
        _check_unique(path, rows, chosen)
    return chosen


def _describe_columns(plan: ReadingPlan) -> str:
    """List the file's first column names for an error message, with advice for its format."""
    names = ", ".join(name[:_NAME_CHARACTERS_MAX] for name in plan.columns[:_SHOWN_MAX])
    more = ", …" if len(plan.columns) > _SHOWN_MAX else ""
    advice = ""
    if plan.json:
        advice = plan.json.advice
    elif plan.layout:
        advice = f". {NO_HEADER_ADVICE}"
    return f"{names or 'no columns'}{more}{advice}"


def _first_rows(path: Path, plan: ReadingPlan) -> list[Fields]:
    """Return a bounded sample of the readable rows at the start of the file."""
    found: list[Fields] = []
    size_bytes = 0
    for row in islice(read_plan(path, plan, end=0, line=1), SAMPLED_ROWS_MAX):
        if isinstance(row.content, Fields):
            found.append(row.content)
            size_bytes += len(row.content.document)
        if size_bytes > SAMPLED_BYTES_MAX:
            break
    return found


def _resolve_column(name: str, plan: ReadingPlan, rows: list[Fields]) -> str | None:
    """Resolve the user's ``name`` to an existing column or dotted path, or return None.

    ``name`` may still include MongoDB or DynamoDB type annotations that the import removes.
    """
    unwrap = plan.json.unwrap if plan.json else "none"
    for spelling in _spellings(name, unwrap):
        if spelling in plan.columns:
            return spelling
        for row in rows:
            with suppress(InvalidRequest):
                if _cell(row.values, spelling) is not UNSET:
                    return spelling
    return None


def _spellings(name: str, unwrap: str) -> list[str]:
    """Return the dotted path ``name``, followed by its forms without type annotations."""
    spellings = [name]
    if unwrap == "mongodb":  # As in _id.$oid.
        spellings.append(name.partition(".$")[0])
    elif unwrap == "dynamodb":  # Names and types alternate, as in user.M.id.S or Item.id.S.
        steps = name.split(".")
        starts = (0, 1) if steps[0] == ITEM else (0,)
        for start in starts:
            names, types = steps[start::2], steps[start + 1 :: 2]
            if all(each in DYNAMODB_TYPES for each in types):
                spellings.append(".".join(names))
    return spellings


def _require_column(
    option: str, name: str, path: Path, plan: ReadingPlan, rows: list[Fields]
) -> str:
    """Like `_resolve_column`, but raise `Refused` with a similar name instead of returning None."""
    if (found := _resolve_column(name, plan, rows)) is not None:
        return found
    names = plan.columns
    # For a path such as user.idd, also consider the members of "user" in the first row.
    outer = name.rpartition(".")[0]
    if outer and rows:
        with suppress(InvalidRequest):
            members = _members(_cell(rows[0].values, outer))
            names = [*names, *(f"{outer}.{member}" for member in members)]
    by_lower_case = {each.lower(): each for each in names if len(each) <= _NAME_CHARACTERS_MAX}
    nearest = difflib.get_close_matches(name.lower(), by_lower_case, n=1, cutoff=0.5)
    hint = f": did you mean {by_lower_case[nearest[0]]}?" if nearest else "."
    raise Refused(f"{option}: {path} has no column {name}{hint} It has {_describe_columns(plan)}")


def _check_unique(path: Path, rows: list[Fields], columns: Columns) -> None:
    """Raise `Refused` if two different rows have the same key and would overwrite each other."""
    documents: dict[bytes, bytes] = {}
    for row in rows:
        with suppress(InvalidRequest):
            key = _key_of(row, columns)
            if documents.setdefault(key, row.document) != row.document:
                raise Refused(
                    f"--key: several rows of {path} have the key"
                    f" {key[:_NAME_CHARACTERS_MAX].decode(errors='replace')}, and would replace"
                    f" each other. {columns.unique_key_advice}"
                )


def key_and_value(row: Fields, columns: Columns, codec: str | None) -> tuple[bytes, bytes]:
    """Return a row's key, and its value encoded with the bucket's codec.

    Raises `InvalidRequest` if the row has no usable key or value.
    """
    key = _key_of(row, columns)
    if columns.value is None:
        return key, cbor_of(row.document) if codec == "cbor" else row.document
    # Storing only the guessed column would silently drop the other columns of this row.
    if columns.is_value_guessed and not row.values.keys() <= {columns.key, columns.value}:
        raise InvalidRequest(
            f"earlier rows have only the columns {columns.key} and value, and this one has"
            f" more: --value {WHOLE_ROW} stores whole rows, --value value only that column"
        )
    cell = _cell(row.values, columns.value)
    if cell is UNSET:
        raise InvalidRequest(f"there is no column {columns.value}")
    if isinstance(cell, bytes):  # A binary column of a Parquet file.
        if codec == "cbor":
            return key, codec_named(codec).encode(cell)
        check_readable(cell, codec)
        return key, cell
    if codec is None:  # A string is stored as plain text, without the quotes of JSON.
        if isinstance(cell, str):
            return key, cell.encode()
        if isinstance(cell, Raw) and first_byte(cell) == b'"':
            return key, text_of(cell)
    document = bytes(cell) if isinstance(cell, Raw) else _encode(cell)
    return key, cbor_of(document) if codec == "cbor" else document


def _key_of(row: Fields, columns: Columns) -> bytes:
    """Return a row's key. The cells of a key with several columns are joined with slashes."""
    assert columns.key is not None, "only exported rows name no column"
    if not columns.further_keys:
        return _key_part(row, columns.key)
    *leading, last = (_key_part(row, name) for name in (columns.key, *columns.further_keys))
    # Escape slashes, so that the parts ("a/b", "c") and ("a", "b/c") produce different keys.
    escaped = [part.replace(b"%", b"%25").replace(b"/", b"%2F") for part in leading]
    return b"/".join([*escaped, last])


def _key_part(row: Fields, name: str) -> bytes:
    """Return the cell ``name`` as part of a key: a string as UTF-8, or a number as it is
    written."""
    cell = _cell(row.values, name)
    key = b""
    if isinstance(cell, Raw):
        if first_byte(cell) not in b"{[tfn":  # Not an object, a list, true, false or null.
            key = text_of(cell) if first_byte(cell) == b'"' else bytes(cell)
    elif not (cell is None or cell is UNSET or isinstance(cell, bool | dict | list)):
        key = cell if isinstance(cell, bytes) else str(cell).encode()
    if key:
        return key
    # The cell is no usable key. If it is an object, suggest its first member instead.
    inner = next(iter(_members(cell)), None)
    if inner is None:
        raise InvalidRequest(f"there is no key in column {name}")
    inner_path = f"{name}.{inner[:_NAME_CHARACTERS_MAX]}"
    raise InvalidRequest(
        f"there is no key in column {name}, but an object: name a path into it, such as"
        f" --key {quoted(inner_path)}"
    )


def _cell(values: Mapping[str, Any], name: str) -> Any:
    """Return the cell at a dotted path, or `UNSET` if there is none.

    A column whose own name contains the dots takes precedence over a nested member.
    """
    cell = values.get(name, UNSET)
    # Split the name at each dot, from the last to the first, into a column and a path inside it.
    dot = len(name)
    while cell is UNSET and (dot := name.rfind(".", 0, dot)) >= 0:
        outer = values.get(name[:dot])
        if outer is REPEATED:
            raise repeated_name(name[:dot])
        if members := _members(outer):
            cell = _cell(members, name[dot + 1 :])
    if cell is REPEATED:
        raise repeated_name(name)
    return cell


def _members(cell: Any) -> Mapping[str, Any]:
    """Return the members of a cell that is a JSON object, or an empty mapping for any other
    cell."""
    if isinstance(cell, Raw) and first_byte(cell) == b"{":
        return members_of(cell)
    return cell if isinstance(cell, dict) else {}

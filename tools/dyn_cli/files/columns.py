"""Chooses the columns that hold the key and the value, and takes both from each row."""

from __future__ import annotations

import difflib
import json
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from dyn_cli.failures import Refused
from dyn_cli.files.plans import ReadingPlan, Wishes
from dyn_cli.files.rows import Fields
from dyn_cli.files.saved import check_readable
from dynamo_py.client.values import codec_named
from dynamo_py.errors import InvalidRequest

_encode = msgspec.json.Encoder().encode


class Columns(NamedTuple):
    """Where the key and the value of a row stand."""

    key: str | None
    """None where `export` wrote the rows."""
    value: str | None
    """None: the value is the whole row."""


def choose_columns(path: Path, plan: ReadingPlan, wishes: Wishes) -> Columns:
    """The columns of the key and of the value, which is the whole row where there is none.

    Both are None for what `export` wrote. Raises `Refused` for columns that are not there.
    """
    key, value, columns = wishes.key, wishes.value, plan.columns
    if plan.is_exported and key in (None, "key") and value in (None, "value"):
        return Columns(None, None)
    plan.is_exported = False
    advice = plan.json.advice if plan.json else ""
    known = ", ".join(columns[:20]) + (", …" if len(columns) > 20 else "")
    if key is None and "key" not in columns:
        raise Refused(f"which column has the key? Say it by --key: {path} has {known}{advice}")
    key = key or "key"
    if value is None and {key, "value"} == set(columns):
        value = "value"
    for option, name in (("--key", key), ("--value", value)):
        if name is not None and name not in columns:
            by_small = {each.lower(): each for each in columns}
            nearest = difflib.get_close_matches(name.lower(), by_small, n=1, cutoff=0.5)
            hint = f": did you mean {by_small[nearest[0]]}?" if nearest else "."
            raise Refused(f"{option}: {path} has no column {name}{hint} It has {known}{advice}")
    return Columns(key, value)


def key_and_value(row: Fields, columns: Columns, codec: str | None) -> tuple[bytes, bytes]:
    """The key of a row, and its value in the bucket's codec."""
    name, value = columns
    assert name is not None, "only exported rows name no column"
    key = _plain(row.values.get(name))
    if isinstance(key, bool | dict | list) or key is None or key in ("", b""):
        raise InvalidRequest(f"there is no key in column {name}")
    key = key if isinstance(key, bytes) else str(key).encode()
    document = row.document
    if value is not None:
        if value not in row.values:
            raise InvalidRequest(f"there is no column {value}")
        cell = row.values[value]
        if isinstance(cell, bytes):  # A binary column of a Parquet file.
            if codec == "cbor":
                return key, codec_named(codec).encode(cell)
            check_readable(cell, codec)
            return key, cell
        if codec is None and isinstance(text := _plain(cell), str):
            return key, text.encode()
        document = bytes(cell) if isinstance(cell, Raw) else _encode(cell)
    if codec == "cbor":
        document = codec_named(codec).encode(json.loads(document))
    return key, document


def _plain(cell: Any) -> Any:
    """A cell as a value of Python; a number as it is written."""
    if not isinstance(cell, Raw):
        return cell
    data = bytes(cell)
    return msgspec.json.decode(data) if data[:1] in b'"{[tfn' else data.decode()

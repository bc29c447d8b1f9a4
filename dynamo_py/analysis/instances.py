"""Converts a row of a table to an instance of a bucket's model, without changing its data.

Models are validated from JSON, which has no bytes and no infinity. msgspec expects bytes as base64
and pydantic as text, so the instance has to be compared with the row.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from dynamo_py.client.parts.columns import plain_column
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key


def instance_of(typed: Codec, key: str | bytes, row: Any) -> Any:
    """Validate a row with the model. Raises `InvalidRequest` if data would be lost or changed."""
    try:
        return _validated(typed, key, row)
    except InvalidRequest:
        # A table has nulls for missing fields, and the names of fields instead of their aliases.
        # Accept any form of the row from which the model reads exactly the same data.
        present = _without_nulls(row)
        for form in (row, present):
            for convert in (_json, _json_with_bytes_as_text):
                with suppress(UnreadableValue, UnicodeDecodeError):
                    instance = typed.decode(convert(form))
                    if _without_nulls(plain_column([instance])[0]) == present:
                        return instance
        raise


def _validated(typed: Codec, key: str | bytes, row: Any) -> Any:
    document = _json(row)
    try:
        instance = typed.decode(document)
    except UnreadableValue as error:
        raise naming_key(error, key) from None
    stored = typed.encode(instance)
    if typed.keep_unknown is not None and typed.keep_unknown(stored, [document]) != stored:
        raise InvalidRequest(
            f"the row of {key!r} has fields that the bucket's model lacks: drop those columns"
        )
    cells = Counter(_not_json(row))
    if cells and cells - Counter(_not_json(plain_column([instance]))):
        raise InvalidRequest(
            f"the row of {key!r} has bytes or an infinite number that the bucket's model would"
            " change: convert that column"
        )
    return instance


def _not_json(cell: Any) -> Iterator[bytes | float]:
    """Yield the bytes and infinite numbers in ``cell``, at any depth."""
    if isinstance(cell, dict | list):
        for each in (*cell, *cell.values()) if isinstance(cell, dict) else cell:
            yield from _not_json(each)
    elif isinstance(cell, bytes) or (isinstance(cell, float) and math.isinf(cell)):
        yield cell


def _without_nulls(cell: Any) -> Any:
    if isinstance(cell, dict):
        return {name: _without_nulls(each) for name, each in cell.items() if each is not None}
    return list(map(_without_nulls, cell)) if isinstance(cell, list) else cell


def _json(row: Any) -> bytes:
    return msgspec.json.encode(row, enc_hook=_iso_time)


def _json_with_bytes_as_text(row: Any) -> bytes:
    def as_text(cell: Any) -> Any:
        if isinstance(cell, dict):
            return {as_text(name): as_text(each) for name, each in cell.items()}
        if isinstance(cell, list):
            return list(map(as_text, cell))
        return cell.decode() if isinstance(cell, bytes) else cell

    return _json(as_text(row))


def _iso_time(cell: Any) -> Any:
    """Format the timestamps and durations of pandas, which msgspec does not recognize."""
    if not hasattr(cell, "isoformat"):
        raise InvalidRequest(f"cannot store a {type(cell).__name__}: convert that column")
    return cell.isoformat()

"""Compares an instance of a model with the instance that a read would return for it.

``==`` alone is too strict. A class may not define it, pydantic includes private attributes in it,
and NaN is not equal to itself.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Any

_ABSENT = object()


def first_difference(written: Any, read: Any, path: str = "") -> tuple[str, str] | None:
    """Return the path of the first field that would change and the reason, or None if none would.

    The reason never contains a value, which may be confidential.
    """
    with suppress(TypeError, ValueError, ArithmeticError):  # An array has no single truth value.
        if written == read:
            return None
    if read is _ABSENT:
        return path, "the model has no such field, or does not store it"
    before, after = _parts(written), _parts(read)
    if before is None or after is None or _kind(written) is not _kind(read):
        return None if _is_equivalent(written, read) else (path, _reason(written, read))
    if _kind(written) is list and len(before) != len(after):
        return path, "it would be read back with a different length"
    for name, part in before.items():  # A read may add defaults, which loses nothing.
        inner = f"{path}[{name}]" if isinstance(name, int) else f"{path}.{name}".removeprefix(".")
        if difference := first_difference(part, after.get(name, _ABSENT), inner):
            return difference
    return None


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields or elements of ``value`` by name or index, or None if it has none."""
    kind = type(value)
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    elif hasattr(kind, "__pydantic_generic_metadata__"):
        names = kind.model_fields
    else:
        return None
    fields = {name: getattr(value, name) for name in names if hasattr(value, name)}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def _kind(value: Any) -> type:
    """Return the class of ``value``, ignoring type arguments and the kind of list or mapping."""
    if isinstance(value, Mapping):
        return dict
    if isinstance(value, list | tuple):
        return list
    return getattr(type(value), "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _is_equivalent(written: Any, read: Any) -> bool:
    """Return whether two values that are not equal nevertheless hold the same data."""
    if isinstance(written, datetime) and isinstance(read, datetime):
        # A time in the repeated hour at the end of summer time equals no time in another zone.
        return written.isoformat() == read.isoformat()
    if type(written) is not type(read):
        return False
    if hasattr(written, "tolist"):  # An array.
        return first_difference(written.tolist(), read.tolist()) is None
    if isinstance(written, float | Decimal):
        return str(written) == str(read)  # Both are NaN.
    # If a class offers no comparison, its serializer has to be trusted.
    has_comparison = any("__eq__" in vars(kind) for kind in type(written).__mro__[:-1])
    return not has_comparison and not isinstance(written, Enum)


def _reason(written: Any, read: Any) -> str:
    if hasattr(written, "get_secret_value"):
        return (
            "pydantic would store asterisks instead of the secret. Add a field_serializer that"
            " returns get_secret_value()"
        )
    if type(written) is not type(read):
        return f"it has type {type(written).__name__}, but would be read as {type(read).__name__}"
    return "it would be read back changed, because it is excluded or a validator changes it"

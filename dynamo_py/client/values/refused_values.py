"""Explains why a codec cannot encode a value: which part is at fault, and how to convert it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any

DEPTH_MAX = 100
"""Maximum nesting depth at which to look for the part that cannot be encoded."""

_BY_ATTRIBUTE = {
    "model_dump": '{}.model_dump(mode="json")',  # pydantic
    "__struct_fields__": "msgspec.to_builtins({})",
    "__attrs_attrs__": "attrs.asdict({})",
    "tolist": "{}.tolist()",  # numpy and others
    "to_dict": "{}.to_dict()",  # pandas
    "total_seconds": "{}.total_seconds()",
    "isoformat": "{}.isoformat()",
    "__next__": "list({})",
    "__reversed__": "list({})",  # Dict views, such as `dict.keys()`.
}
"""Expressions that convert an object to plain values, by an attribute that identifies its type."""
_MODEL_ATTRIBUTES = ("model_dump", "__struct_fields__", "__attrs_attrs__", "__dataclass_fields__")
"""Attributes that identify a class which a typed bucket can store."""
_STRING_MODULES = ("decimal", "uuid", "pathlib", "ipaddress", "fractions")
"""Modules whose objects can be stored as `str(value)` and parsed again."""


def reason_and_advice(
    value: Any,
    can_encode: Callable[[Any], bool],
    *,
    cbor_can_encode: Callable[[Any], bool] | None = None,
) -> str:
    """Return a message that names the unsupported part of ``value``, its type, and a conversion.

    ``can_encode`` tests whether the codec can encode a value. ``cbor_can_encode`` is the same test
    for the "cbor" codec, if that is worth suggesting as an alternative. The message is empty if the
    failure is not caused by an unsupported type.
    """
    path, part = _refused_part(value, can_encode)
    # Every codec supports these types, so the cause is something else, such as a key of a dict.
    if isinstance(part, str | dict | list | tuple):
        return ""
    # If the codec takes a time with a zone, the missing zone must be the cause.
    if isinstance(part, datetime) and can_encode(datetime.fromtimestamp(0, UTC)):
        return f"{path} has no time zone: use datetime.now(UTC), or {path}.astimezone()"
    options = []
    if conversion := _conversion(path, part):
        options.append(f"store {conversion}")
    if cbor_can_encode is not None and cbor_can_encode(part):
        options.append('use codec="cbor", which takes it')
    # A model helps only if the whole value is at fault, not a part of it.
    if path == "value" and any(hasattr(type(part), name) for name in _MODEL_ATTRIBUTES):
        options.append(f"use store.bucket(name, model={type(part).__name__})")
    options = options or ["make dicts, lists, texts and numbers of it"]
    return f"{path} is of type {_name_of(type(part))}: {', or '.join(options)}"


def _refused_part(value: Any, can_encode: Callable[[Any], bool]) -> tuple[str, Any]:
    """Return the path, such as ``value["a"][0]``, and the innermost part that cannot be encoded."""
    path = "value"
    for _ in range(DEPTH_MAX):
        inner: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, dict):
            inner = value.items()
        elif isinstance(value, list | tuple):
            inner = enumerate(value)
        found = next(((key, each) for key, each in inner if not can_encode(each)), None)
        if found is None:
            break
        key, value = found
        path += f"[{json.dumps(key) if isinstance(key, str) else repr(key)}]"
    return path, value


def _conversion(path: str, part: Any) -> str:
    """Return an expression that converts ``part`` to a storable value, or "" if none is known."""
    kind = type(part)
    if is_dataclass(part):
        return f"dataclasses.asdict({path})"
    if isinstance(part, Enum):
        return f"{path}.value"
    if hasattr(kind, "item") and getattr(part, "ndim", None) == 0:  # A NumPy scalar.
        return f"{path}.item()"
    if kind.__module__.partition(".")[0] in _STRING_MODULES:
        return f"str({path})"
    template = next((text for name, text in _BY_ATTRIBUTE.items() if hasattr(kind, name)), "")
    return template.format(path)


def _name_of(kind: type) -> str:
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"

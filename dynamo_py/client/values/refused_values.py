"""What to store in place of a value that a codec cannot write, and where in the value it is."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any

DEPTH_MAX = 100
"""How deep a refused part is looked for."""

_BY_ATTRIBUTE = {
    "model_dump": '{}.model_dump(mode="json")',  # pydantic
    "__struct_fields__": "msgspec.to_builtins({})",
    "__attrs_attrs__": "attrs.asdict({})",
    "tolist": "{}.tolist()",  # numpy and others
    "to_dict": "{}.to_dict()",  # pandas
    "total_seconds": "{}.total_seconds()",
    "isoformat": "{}.isoformat()",
    "__next__": "list({})",
    "__reversed__": "list({})",  # What `dict.keys()` and its like return.
}
"""What gives plain values, by an attribute of the type."""
_TEXTS = ("decimal", "uuid", "pathlib", "ipaddress", "fractions")
"""Modules whose values have a text that can be read again."""


def reason_and_advice(
    value: Any, is_taken: Callable[[Any], bool], *, by_cbor: Callable[[Any], bool] | None = None
) -> str:
    """Which part of a value is refused, of what type it is, and what to store in its place.

    ``is_taken`` says whether the codec can write something, and ``by_cbor`` whether the codec
    "cbor" can, where that is another one. Empty where the type is not the reason.
    """
    place, part = _refused_part(value, is_taken)
    if isinstance(part, str | dict | list | tuple):
        return ""
    if isinstance(part, datetime) and is_taken(datetime.fromtimestamp(0, UTC)):
        return f"{place} has no time zone: use datetime.now(UTC), or {place}.astimezone()"
    options = [f"store {instead}"] if (instead := _instead(place, part)) else []
    if by_cbor is not None and by_cbor(part):
        options.append('use codec="cbor", which takes it')
    options = options or ["make dicts, lists, texts and numbers of it"]
    return f"{place} is of type {_name_of(type(part))}: {', or '.join(options)}"


def _refused_part(value: Any, is_taken: Callable[[Any], bool]) -> tuple[str, Any]:
    """The innermost part that is refused, and how a program writes it."""
    place = "value"
    for _ in range(DEPTH_MAX):
        inner: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, dict):
            inner = value.items()
        elif isinstance(value, list | tuple):
            inner = enumerate(value)
        found = next(((key, each) for key, each in inner if not is_taken(each)), None)
        if found is None:
            break
        key, value = found
        place += f"[{json.dumps(key) if isinstance(key, str) else repr(key)}]"
    return place, value


def _instead(place: str, part: Any) -> str:
    """An expression for what to store; empty if there is none for this type."""
    kind = type(part)
    if is_dataclass(part):
        return f"dataclasses.asdict({place})"
    if isinstance(part, Enum):
        return f"{place}.value"
    if hasattr(kind, "item") and getattr(part, "ndim", None) == 0:
        return f"{place}.item()"
    if kind.__module__.partition(".")[0] in _TEXTS:
        return f"str({place})"
    template = next((text for name, text in _BY_ATTRIBUTE.items() if hasattr(kind, name)), "")
    return template.format(place)


def _name_of(kind: type) -> str:
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"

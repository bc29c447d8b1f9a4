"""Warns of the unknown fields of a msgspec struct with ``array_like=True``.

Such a struct is stored as an array. A model that lacks the last fields skips them when it reads, so
its update shortens the array.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, TypeShape
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.values.array_structs")


def is_array_struct(shape: TypeShape) -> bool:
    """Return whether ``shape`` is a struct that is stored as an array."""
    return getattr(getattr(shape.kind, "__struct_config__", None), "array_like", False)


def warn_of_longer_arrays(model: TypeShape, stored: Iterable[bytes]) -> None:
    """Warn once for each struct that has fewer fields than its array in the ``stored`` JSON."""
    for data in stored:
        try:
            document = json.loads(data)
        except ValueError:  # The model cannot have read this sibling either.
            continue
        for kind in set(_shorter_structs(model, document)):
            _warn_once(kind)


def _shorter_structs(shape: TypeShape, document: Any) -> Iterator[Any]:
    """Yield the classes of the structs in ``document`` that lack stored fields."""
    for member in shape.members():
        parts = list(member.elements(document))
        if is_array_struct(member):
            values = _field_values(member, document)
            if len(values) > len(member.fields):
                yield member.kind
            parts = list(zip((each for _, each in member.fields), values, strict=False))
        elif isinstance(document, dict):
            parts += [(each, document.get(field.json_name)) for field, each in member.fields]
        for inner, part in parts:
            if isinstance(part, dict | list):
                yield from _shorter_structs(inner, part)


def _field_values(struct: TypeShape, document: Any) -> list[Any]:
    """Return the stored fields of an array struct, or none if ``document`` has another type."""
    if not isinstance(document, list):
        return []
    kind: Any = struct.kind
    if (tag := kind.__struct_config__.tag) is None:
        return document
    return document[1:] if document[:1] == [tag] else []


@lru_cache(CLASSES_CACHED_MAX)
def _warn_once(kind: type) -> None:
    log.warning(
        "an update cannot keep the stored fields that a struct with array_like=True does not know:"
        " add them to the struct",
        struct=kind.__name__,
    )

"""Looks up the type that a model declares for an indexed field.

JSON stores both a `Decimal` and a `str` as text. Only the model knows whether ``"10"`` is a price,
which sorts after ``"9.50"``, or a code, which sorts before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Annotated, Any, Generic, get_args, get_origin, get_type_hints

import msgspec

from dynamo_py.wire.terms import fields_of

_WRAPPED = ("__supertype__", "__value__")
"""The attributes that hold the type inside a `NewType` and inside a type alias."""
_NESTING_MAX = 8
"""Maximum depth to which an annotation is unwrapped. A type alias can refer to itself."""


def declared_types(model: object, index: object) -> tuple[type | None, ...]:
    """Return `Decimal`, `str` or None (another or unknown type) for each field of an index."""
    if model is None or not isinstance(index, str):
        return ()
    try:
        return _declared_types(model, index)
    except (TypeError, NameError):  # The model is not hashable, or has an unresolvable annotation.
        return ()


@lru_cache(maxsize=1024)
def _declared_types(model: object, index: str) -> tuple[type | None, ...]:
    found: list[type | None] = []
    for field in fields_of(index):
        types = list(_unwrapped(model))
        for step in field.split("."):
            types = [each for owner in types for each in _unwrapped(_annotation(owner, step))]
        found.append(Decimal if Decimal in types else str if str in types else None)
    return tuple(found)


def unknown_field(model: object, index: str) -> str:
    """Return the first field of an index that the model does not have, or "" if there is none."""
    try:
        return "" if model is None else _unknown_field(model, index)
    except (TypeError, NameError):
        return ""


@lru_cache(maxsize=1024)
def _unknown_field(model: object, index: str) -> str:
    owners = list(_unwrapped(model))

    def has(name: str) -> bool:
        return any(owner is dict or _annotation(owner, name) is not None for owner in owners)

    if has(index):
        return ""
    return next((f for f in fields_of(index) if not (has(f) or has(f.partition(".")[0]))), "")


def _unwrapped(annotation: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the types inside unions, lists, aliases and `Annotated`."""
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        inner = inner[:1]
    elif isinstance(origin, type) and Generic in origin.__mro__:  # A generic model.
        annotation, inner = origin, ()
    elif getattr(annotation, "__pydantic_root_model__", False):
        inner = (annotation.model_fields["root"].annotation,)
    elif origin is None:
        inner = tuple(filter(None, (getattr(annotation, each, None) for each in _WRAPPED)))
    if not inner or (isinstance(origin, type) and issubclass(origin, Mapping)):
        yield annotation
    elif depth < _NESTING_MAX:
        for each in inner:
            yield from _unwrapped(each, depth + 1)


def _annotation(owner: Any, name: str) -> Any:
    """Return the annotation of the field that is stored under ``name``, or None."""
    if arguments := get_args(owner):  # A mapping.
        return arguments[-1]
    if not isinstance(owner, type):
        return None
    if issubclass(owner, msgspec.Struct):
        return next((f.type for f in msgspec.structs.fields(owner) if f.encode_name == name), None)
    fields = getattr(owner, "__pydantic_fields__", None) or getattr(owner, "model_fields", {})
    for attribute, field in fields.items():  # The fields of a pydantic model or dataclass.
        if name in (attribute, field.serialization_alias):
            return field.annotation
    if (computed := getattr(owner, "model_computed_fields", None)) is None:
        return get_type_hints(owner).get(name)
    return getattr(computed.get(name), "return_type", None)

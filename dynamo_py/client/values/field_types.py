"""Looks up the fields of an index in a model.

JSON stores both a `Decimal` and a `str` as text. Only the model knows whether ``"10"`` is a price,
which sorts after ``"9.50"``, or a code, which sorts before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache

from dynamo_py.client.values.shapes import TypeShape, shape_of
from dynamo_py.wire.terms import fields_of, paths_of


def declared_types(model: object, index: object) -> tuple[type | None, ...]:
    """Return `Decimal`, `str` or None (another or unknown type) for each field of an index."""
    if model is None or not isinstance(index, str):
        return ()
    return _declared_types(shape_of(model), index)


@lru_cache(maxsize=1024)
def _declared_types(model: TypeShape, index: str) -> tuple[type | None, ...]:
    """Implement `declared_types`. A name such as ``a.b`` may be one field or a nested path."""
    found: list[type | None] = []
    for field in fields_of(index):
        paths = ((field,), *paths_of(field))
        shapes = [each for path in paths for each in _at(model, path, by_attribute=True)]
        if any(shape.kind is Decimal for shape in shapes):
            found.append(Decimal)
        elif any(shape.kind is str for shape in shapes):
            found.append(str)
        else:
            found.append(None)
    return tuple(found)


def why_not_stored(model: object, index: str) -> str:
    """Explain why a model stores no field for an index. Return "" if it may store all of them."""
    return "" if model is None else _why_not_stored(shape_of(model), index)


@lru_cache(maxsize=1024)
def _why_not_stored(model: TypeShape, index: str) -> str:
    """Implement `why_not_stored`.

    A name such as ``a.b+c`` may be that of a single field. Otherwise it is a compound of ``a.b``
    and ``c``, and ``a.b`` may in turn be one field or a nested path.
    """
    if _at(model, (index,)):
        return ""
    for field in fields_of(index):
        if not any(_at(model, path) for path in ((field,), *paths_of(field))):
            return _explained(model, field)
    return ""


def _explained(model: TypeShape, missing: str) -> str:
    """Explain the first step of the path ``missing`` that the model does not store."""
    # If the name can be split in two ways, use the one that respects quoted steps.
    path = paths_of(missing)[-1]
    depth = next(depth for depth in range(len(path)) if not _at(model, path[: depth + 1]))
    for owner in _at(model, path[:depth]):
        for field, _ in owner.fields:
            if field.attribute == path[depth] and field.stored:
                return f"the model stores the field {field.attribute!r} as {field.stored!r}"
            if field.attribute == path[depth]:
                return f"the model does not store the field {field.attribute!r}"
    return f"the model has no field {missing!r}"


def _at(model: TypeShape, path: Sequence[str], *, by_attribute: bool = False) -> list[TypeShape]:
    """Return the types of the elements that are stored at the end of a path.

    ``by_attribute`` also accepts the Python names of fields, which some models store too.
    """
    shapes = _elements(model)
    for step in path:
        named = (inner for owner in shapes for inner in _named(owner, step, by_attribute))
        shapes = [each for inner in named for each in _elements(inner)]
    return shapes


def _elements(shape: TypeShape) -> list[TypeShape]:
    """Return the members of a type, with each list replaced by its elements."""
    shapes = shape.members()
    for container in shapes:  # The list grows, so nested lists are visited too.
        if not container.is_a(Mapping):
            inner = [member for item in container.items for member in item.members()]
            shapes += [member for member in inner if member not in shapes]
    return [each for each in shapes if each.is_a(Mapping) or not each.items]


def _named(owner: TypeShape, name: str, by_attribute: bool) -> Iterator[TypeShape]:
    """Yield the type of the field that is stored under ``name``, if there can be one."""
    shapes = [shape for field, shape in owner.fields if field.stored == name]
    if not shapes and by_attribute:
        shapes = [shape for field, shape in owner.fields if field.attribute == name]
    yield from shapes
    # The owner may also store fields that it does not declare. They have the type of a mapping's
    # values, or otherwise any type.
    if owner.is_open or name == owner.tag_field:
        yield owner.items[-1] if owner.items else shape_of(object)

"""Records which library's form a value of a plain dataclass or TypedDict has.

One field with a pydantic type makes pydantic convert the whole class. msgspec stores bytes as
base64 and pydantic as text, and ``"abcd"`` is valid in both forms. msgspec also cannot read the
years in pydantic's durations. A reader therefore has to know which library wrote a value.

The JSON itself cannot change, because clients of release 0.4 expect the form of their own library.
The form is instead marked by two whitespace characters before the last bracket, which every JSON
parser ignores. A client of release 0.4 drops the mark when it writes its own form.
"""

from __future__ import annotations

from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import Any

from dynamo_py.client.values.shapes import (
    CLASSES_CACHED_MAX,
    TypeShape,
    is_from_pydantic,
    is_plain_class,
    is_typed_dict,
    pydantic_decorators,
)


class Form(Enum):
    """A library's way to store bytes and durations. The value is the form's mark."""

    MSGSPEC = b" \t"
    PYDANTIC = b"\t "


_FORMS = {form.value: form for form in Form}


def marked_form(data: bytes) -> Form | None:
    """Return the form with which the JSON ``data`` is marked, if any."""
    return _FORMS.get(data[-3:-1])


def with_mark(data: bytes, form: Form | None) -> bytes:
    """Mark the JSON ``data``, which has no mark yet. A scalar has no fields and needs no mark."""
    if form is None or not data.endswith((b"}", b"]")):
        return data
    return b"".join((data[:-1], form.value, data[-1:]))


def kinds_with_forms(model: TypeShape) -> set[type | None]:
    """Return the classes in a model whose form a new field in a plain class could change."""
    found = [model]
    for shape in found:
        is_encoded = any(hasattr(each, "encoder") for each in shape.metadata)  # `Base64Bytes`.
        if not (is_encoded or is_from_pydantic(shape.kind)):
            inner = [*shape.options, *shape.items, *(each for _, each in shape.fields)]
            found += [each for each in inner if each not in found]
    kinds = {shape.kind for shape in found}
    return kinds if any(map(is_plain_class, kinds)) else set()


def predates_pydantic(model: TypeShape, document: Any) -> bool:
    """Return whether a document shows that it was written before the model had pydantic types.

    That is so if each pydantic type belongs to a dataclass field which the document lacks, because
    pydantic writes all fields. An unknown field may have had a pydantic type, so it leaves doubt.
    """
    return _has_pydantic_type(model) and _lacks_pydantic_fields(model, document)


def _lacks_pydantic_fields(shape: TypeShape, document: Any) -> bool:
    if not _has_pydantic_type(shape):
        return True
    inner_types = [each for each in shape.options if each.kind is not NoneType]
    if any(map(is_from_pydantic, (shape.kind, *shape.metadata))) or len(inner_types) > 1:
        return False
    if inner_types:
        return _lacks_pydantic_fields(inner_types[0], document)
    if shape.items:
        elements = list(shape.elements(document))
        has_all_types = set(filter(_has_pydantic_type, shape.items)) <= {e for e, _ in elements}
        return has_all_types and all(_lacks_pydantic_fields(*each) for each in elements)
    if not isinstance(document, dict) or document.keys() - {f.attribute for f, _ in shape.fields}:
        return False
    return all(
        _lacks_pydantic_fields(inner, document[field.attribute])
        if field.attribute in document
        else bool(field.stored) and _writes_all_fields(shape.kind)
        for field, inner in shape.fields
        if _has_pydantic_type(inner)
    )


@lru_cache(CLASSES_CACHED_MAX)
def _writes_all_fields(kind: Any) -> bool:
    decorators = (type(each).__name__ for each in pydantic_decorators(kind).values())
    return not is_typed_dict(kind) and "ModelSerializerDecoratorInfo" not in decorators


@lru_cache(CLASSES_CACHED_MAX)
def _has_pydantic_type(shape: TypeShape) -> bool:
    parts = (part for each in shape.all_shapes() for part in (each.kind, *each.metadata))
    return any(map(is_from_pydantic, parts))

"""Records which library's form a model's value has.

One field with a pydantic type makes pydantic convert the whole class. msgspec stores bytes as
base64 and pydantic as text, and ``"abcd"`` is valid in both forms. msgspec also cannot read the
years in pydantic's durations. A reader therefore has to know which library wrote a value.

The JSON itself cannot change, because clients of release 0.4 expect the form of their own library.
The form is instead marked by two whitespace characters before the last bracket, which every JSON
parser ignores. A client of release 0.4 drops the mark when it writes its own form.

Only a plain dataclass or TypedDict can be read in either form. Other classes with bytes mark their
values too, and warn if they read the other form.

A value without a mark is read as release 0.4 reads it, in the form of the reader's own library.
Its fields cannot show which library wrote it, because any program may have written them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from enum import Enum

from dynamo_py.client.values.differences import parts_of
from dynamo_py.client.values.shapes import (
    TypeShape,
    is_from_pydantic,
    is_plain_class,
    is_pydantic_1,
)
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.values.stored_forms")


class Form(Enum):
    """A library's way to store bytes and durations. The value is the form's mark."""

    MSGSPEC = b" \t"
    PYDANTIC = b"\t "


_FORMS = {form.value: form for form in Form}
_BASE64 = re.compile(rb"[A-Za-z0-9+/]+={0,2}")


def marked_form(data: bytes) -> Form | None:
    """Return the form with which the JSON ``data`` is marked, if any."""
    return _FORMS.get(data[-3:-1])


def with_mark(data: bytes, form: Form | None) -> bytes:
    """Mark the JSON ``data``, which has no mark yet. A scalar has no fields and needs no mark."""
    if form is None or not data.endswith((b"}", b"]")):
        return data
    return b"".join((data[:-1], form.value, data[-1:]))


def merged_form(forms: Iterable[Form | None]) -> Form | None:
    """Return the form for a value that takes fields from siblings with ``forms``, oldest first."""
    known = [form for form in forms if form is not None]
    if len(set(known)) > 1:
        log.warning("siblings store bytes in different forms, which an update cannot convert")
    return known[-1] if known else None


def keep_mark(data: bytes, replaced: Sequence[bytes]) -> bytes:
    """Mark the result of an update without a model, which has passed the stored strings on."""
    return with_mark(data, merged_form(map(marked_form, replaced)))


def has_bytes(model: TypeShape) -> bool:
    """Return whether a model has bytes at any depth."""
    return any(each.kind is bytes for each in model.all_shapes())


def has_bytes_in_pydantic_class(model: TypeShape) -> bool:
    """Return whether a model has bytes that pydantic reads in its own form, whatever the mark."""
    classes = (s for s in model.all_shapes() if is_from_pydantic(s.kind) or is_pydantic_1(s.kind))
    return any(map(has_bytes, classes))


def has_undecoded_base64(value: object, data: bytes) -> bool:
    """Return whether ``value`` has bytes that are a base64 string of the JSON ``data``, as is."""
    if isinstance(value, bytes):
        return len(value) % 4 == 0 and bool(_BASE64.fullmatch(value)) and b'"%s"' % value in data
    parts = value if isinstance(value, set | frozenset) else (parts_of(value) or {}).values()
    return any(has_undecoded_base64(each, data) for each in parts)


def warn_if_misread(model: str, value: object, data: bytes) -> bool:
    """Warn if ``value`` has wrong bytes, because its model cannot read the form of ``data``.

    Returns whether it has warned.
    """
    if marked_form(data) is Form.PYDANTIC:
        cause = "text was read as base64, because a class with bytes no longer uses pydantic"
    elif has_undecoded_base64(value, data):
        cause = "base64 was read as text, because a class with bytes has become a pydantic class"
    else:
        return False
    advice = "read the values with the earlier class, and write them to another bucket"
    log.warning(f"{cause}: {advice}", model=model)
    return True


def kinds_with_forms(model: TypeShape) -> set[type | None]:
    """Return the classes of those parts of a model that either library may have written.

    The library changes if a plain dataclass or TypedDict gets a field with a pydantic type. The
    content of pydantic's own classes, and explicitly encoded bytes, always have the same form.
    """
    found = [model]
    for shape in found:  # The list grows during the loop.
        is_encoded = any(hasattr(each, "encoder") for each in shape.metadata)  # `Base64Bytes`.
        if not (is_encoded or is_from_pydantic(shape.kind)):
            inner = [*shape.options, *shape.items, *(each for _, each in shape.fields)]
            found += [each for each in inner if each not in found]
    kinds = {shape.kind for shape in found}
    # Without a plain class, the same library always converts the model.
    return kinds if any(map(is_plain_class, kinds)) else set()

"""Finds out whether the application has set a field of an instance, or the model has filled it in.

Most libraries do not record that. This module therefore decodes the value without the field, and
compares the result. A *generated* default, such as `uuid4`, differs every time, so two of its
results show which parts of it vary.
"""

from __future__ import annotations

import dataclasses
import json
from enum import Enum, auto
from typing import Any

from dynamo_py.causality.field_changes import Digests
from dynamo_py.causality.field_merge import mark_of, members_of, object_of
from dynamo_py.causality.field_times import field_id
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.shapes import fields_of_class
from dynamo_py.errors import InvalidRequest


class Origin(Enum):
    """The source of a field's content."""

    SET = auto()
    CONSTANT = auto()
    """The field equals its default."""
    GENERATED = auto()
    """The field looks like a result of its generated default."""
    DOUBTFUL = auto()
    """The field has a generated default, but does not look like its results."""


def origin_of(codec: Codec, value: Any, data: bytes, digests: Digests, name: str) -> Origin:
    """Return the origin of the JSON field ``name`` in an instance of the codec's model.

    The instance ``value`` is stored as ``data``, and has these ``digests``.
    """
    assert codec.digests is not None, "only a model has defaults"
    field, without = field_id(name), _without(data, name)
    try:
        samples = [codec.decode(without)]
        if (digest := (codec.digests(samples[0]) or {}).get(field)) is None:
            return Origin.SET
        if digest == digests[field]:
            return Origin.CONSTANT
        samples.append(codec.decode(without))
        attribute = _attribute_of(type(value), name)
        varies = digest != (codec.digests(samples[1]) or {}).get(field)
        if not (varies or _has_factory(type(value), attribute)):
            return Origin.SET
        first, second = (json.loads(codec.encode(each)).get(name) for each in samples)
    except InvalidRequest:  # The field has no default, or the model rejects it in this instance.
        return Origin.SET
    # A factory such as `list` is constant, but `date.today` only gives the same result for a while.
    is_scalar = bool(first) and not isinstance(first, dict | list)
    if not (varies or is_scalar):
        return Origin.SET
    # pydantic knows which fields were passed. It does not notice a change inside a nested object.
    if is_scalar and (passed := _passed_fields(value)) is not None:
        return Origin.SET if attribute in passed else Origin.GENERATED
    own = json.loads(data)[name]
    return Origin.GENERATED if _resembles(own, first, second) else Origin.DOUBTFUL


def _without(data: bytes, name: str) -> bytes:
    members = (members_of(data) or {}).items()
    return object_of({other: text for other, text in members if other != name}, mark_of(data))


def _resembles(content: Any, first: Any, second: Any) -> bool:
    """Return whether ``content`` differs from two samples only as they differ from each other."""
    if first == second:
        return bool(content == first)
    if not type(content) is type(first) is type(second):
        return False
    if isinstance(content, dict):
        is_same_class = content.keys() == first.keys() == second.keys()
        return is_same_class and all(_resembles(content[n], first[n], second[n]) for n in content)
    if isinstance(content, list):
        is_as_long = len(content) == len(first) == len(second)
        return is_as_long and all(map(_resembles, content, first, second))
    return not isinstance(content, str) or len(content) in (len(first), len(second))


def _attribute_of(kind: type, name: str) -> str:
    fields = fields_of_class(kind) or ()
    return next((each.attribute for each in fields if each.json_name == name), name)


def _passed_fields(value: Any) -> set[str] | None:
    """Return the fields that a pydantic model was given, or None for any other value."""
    if hasattr(value, "__pydantic_fields_set__"):
        return set(value.__pydantic_fields_set__)
    return getattr(value, "__fields_set__", None)


def _has_factory(kind: Any, attribute: str) -> bool:
    """Return whether a function provides the default of a field, in any library."""
    described = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__fields__", {})
    if attribute in described:
        return described[attribute].default_factory is not None
    if dataclasses.is_dataclass(kind):
        made = (f for f in dataclasses.fields(kind) if f.default_factory is not dataclasses.MISSING)
        return any(each.name == attribute for each in made)
    defaults = {each.name: each.default for each in getattr(kind, "__attrs_attrs__", ())}
    if hasattr(kind, "__struct_defaults__"):  # They belong to the last fields of a msgspec struct.
        names, values = kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1]
        defaults = dict(zip(names, values, strict=False))
    return hasattr(defaults.get(attribute), "factory")

"""Finds out whether the application has set a field of an instance, or the model has filled it in.

No library records that reliably. This module therefore decodes the value without the field, and
compares the result. A *generated* default, such as `uuid4`, differs every time, so two of its
results show which parts of it vary.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from enum import Enum, auto
from itertools import takewhile
from typing import Any

import msgspec

from dynamo_py.causality.field_changes import Digests
from dynamo_py.causality.field_merge import mark_of, members_of, object_of
from dynamo_py.causality.field_times import field_id
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.shapes import fields_of_class, is_pydantic_1
from dynamo_py.errors import InvalidRequest

DRIFT_CHARACTERS = 8
"""Number of characters by which a generated value may differ earlier than two samples do. A time
that was generated a few seconds before the samples has other last digits."""


class Origin(Enum):
    """The source of a field's content."""

    SET = auto()
    CONSTANT = auto()
    """The field equals its default."""
    GENERATED = auto()
    """The field looks like a result of its generated default."""
    PASSED = auto()
    """The field looks like its default, but pydantic says that it was passed. The application may
    have chosen it, or copied it from another instance."""
    DOUBTFUL = auto()
    """The field has a generated default, but does not look like its results."""


def origins_of(
    codec: Codec, value: Any, data: bytes, digests: Digests, names: Sequence[str]
) -> dict[str, Origin]:
    """Return the origin of the JSON fields ``names`` in an instance of the codec's model.

    The instance ``value`` is stored as ``data``, and has these ``digests``.
    """
    assert codec.digests is not None, "only a model has defaults"
    if not names:
        return {}
    rest = _without(data, set(names))
    try:
        sample = codec.decode(rest)
        texts = codec.encode(sample), codec.encode(codec.decode(rest))
    except InvalidRequest:  # A field has no default, or the model rejects it in this instance.
        if len(names) == 1:
            return {names[0]: Origin.SET}
        halves = names[: len(names) // 2], names[len(names) // 2 :]
        first_half, second_half = (origins_of(codec, value, data, digests, h) for h in halves)
        return first_half | second_half
    own, first, second = map(json.loads, (data, *texts))
    filled = codec.digests(sample) or {}
    attributes = _attributes_of(value)
    # A validator that fills a field in makes it count as passed, also in the sample.
    passed = _passed_fields(value) - _passed_fields(sample)

    def origin_of(name: str) -> Origin:
        field, attribute = field_id(name), attributes.get(name, name)
        if field not in filled:
            return Origin.SET
        if filled[field] == digests[field]:
            return Origin.PASSED if attribute in passed else Origin.CONSTANT
        samples = first.get(name), second.get(name)
        if samples[0] == samples[1] and not _may_change_later(sample, attribute, samples[0]):
            return Origin.SET
        if _resembles(own[name], *samples):
            return Origin.PASSED if attribute in passed else Origin.GENERATED
        return Origin.SET if attribute in passed else Origin.DOUBTFUL

    return {name: origin_of(name) for name in names}


def _without(data: bytes, names: set[str]) -> bytes:
    members = (members_of(data) or {}).items()
    return object_of({name: text for name, text in members if name not in names}, mark_of(data))


def _attributes_of(value: Any) -> dict[str, str]:
    """Return the Python name of each field, by its name in JSON."""
    kind: Any = type(value)
    return {each.json_name: each.attribute for each in fields_of_class(kind) or ()}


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
    if isinstance(content, str) and len(content) not in (len(first), len(second)):
        return False
    pairs = zip(str(first), str(second), strict=False)
    common = "".join(each for each, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
    return str(content).startswith(common[:-DRIFT_CHARACTERS])


def records_passed_fields(value: Any) -> bool:
    """Return whether ``value`` knows which of its fields the application has passed."""
    return hasattr(value, "__pydantic_fields_set__") or hasattr(value, "__fields_set__")


def _passed_fields(value: Any) -> set[str]:
    """Return the fields that a pydantic model was given. Other libraries do not record them."""
    if hasattr(value, "__pydantic_fields_set__"):
        return set(value.__pydantic_fields_set__)
    return set(getattr(value, "__fields_set__", ()))


def _may_change_later(sample: Any, attribute: str, content: Any) -> bool:
    """Return whether code has computed a default that only stays the same for a while.

    That applies to `date.today`, but not to a factory of containers or empty values, like `list`.
    """
    if not content or isinstance(content, dict | list):
        return False
    declared = _declared_defaults(type(sample))
    return attribute in declared and bool(declared[attribute] != getattr(sample, attribute))


def fields_with_defaults(value: Any) -> set[str]:
    """Return the JSON names of the fields for which the class of ``value`` declares a default."""
    required = _required_fields(type(value))
    return {name for name, attribute in _attributes_of(value).items() if attribute not in required}


def _required_fields(kind: Any) -> set[str]:
    """Return the Python names of the fields that have neither a default nor a factory."""
    if described := getattr(kind, "__pydantic_fields__", None):
        return {name for name, each in described.items() if each.is_required()}
    if is_pydantic_1(kind):
        return {name for name, each in kind.__fields__.items() if each.required}
    if dataclasses.is_dataclass(kind):
        fields, missing = dataclasses.fields(kind), dataclasses.MISSING
        return {f.name for f in fields if f.init and f.default is f.default_factory is missing}
    if issubclass(kind, msgspec.Struct):
        return {each.name for each in msgspec.structs.fields(kind) if each.required}
    # This is `attrs.NOTHING`, which is recognized without importing attrs.
    return {name for name, each in _declared_defaults(kind).items() if repr(each) == "NOTHING"}


def _declared_defaults(kind: Any) -> dict[str, object]:
    """Return the defaults in a class of any library. A factory yields some placeholder."""
    if described := getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__fields__", None):
        return {name: each.default for name, each in described.items()}
    if dataclasses.is_dataclass(kind):
        return {each.name: each.default for each in dataclasses.fields(kind)}
    if hasattr(kind, "__struct_defaults__"):  # They belong to the last fields of a msgspec struct.
        return dict(zip(kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1], strict=False))
    return {each.name: each.default for each in getattr(kind, "__attrs_attrs__", ())}

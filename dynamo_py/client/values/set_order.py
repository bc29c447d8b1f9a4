"""Sorts the arrays that a model reads as sets, whose order differs from process to process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

from dynamo_py.causality.field_changes import canonical_json
from dynamo_py.client.values.shapes import TypeShape


def with_sorted_sets(shapes: Sequence[TypeShape], document: Any) -> Any:
    """Return the JSON ``document``, which has one of the types ``shapes``, with its sets sorted."""
    if not (shapes and isinstance(document, dict | list)):
        return document
    kinds = [kind for shape in shapes for kind in shape.members()]
    if isinstance(document, dict):
        return {
            name: with_sorted_sets(_of_field(kinds, name), each) for name, each in document.items()
        }
    # Collect the types that this JSON array may stand for. It is sorted only if all are sets.
    arrays = [kind for kind in kinds if any(map(kind.is_a, (AbstractSet, list, tuple)))]
    # Any other container that is not a mapping, such as `Sequence[int]`, is an array too.
    arrays += [kind for kind in kinds if kind.items and not (kind in arrays or kind.is_a(Mapping))]
    elements = [
        with_sorted_sets(_of_element(arrays, index), each) for index, each in enumerate(document)
    ]
    is_set = arrays and all(kind.is_a(AbstractSet) for kind in arrays)
    return sorted(elements, key=canonical_json) if is_set else elements


def _of_element(arrays: Sequence[TypeShape], index: int) -> list[TypeShape]:
    """Return an element's possible types. A list has one type, and a tuple one for each index."""
    return [kind.items[index % len(kind.items)] for kind in arrays if kind.items]


def _of_field(kinds: Sequence[TypeShape], name: str) -> list[TypeShape]:
    """Return the possible types of the entry ``name``, as a field or as a value of a mapping."""
    declared = [shape for kind in kinds for field, shape in kind.fields if field.json_name == name]
    return declared + [shape for kind in kinds if kind.is_a(Mapping) for shape in kind.items[1:]]

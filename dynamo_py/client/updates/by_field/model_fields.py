"""Describes the top-level fields of a model by their ids, as baselines name them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from dynamo_py.causality.field_times import field_id
from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, TypeShape, shape_of


class ModelFields(NamedTuple):
    """The top-level fields of a model. A codec without a model has none, and is open."""

    declared: frozenset[bytes]
    computed: frozenset[bytes]
    is_open: bool
    """Whether an instance can also have fields of any other name."""
    nested: Mapping[bytes, bytes]
    """For each field that contains a class, a note that identifies the fields of that class. The
    entries of a dict share the id `ENTRIES`."""

    def unknown_among(self, ids: set[bytes]) -> set[bytes]:
        """Return the ``ids`` of the fields that no instance can have."""
        return set() if self.is_open else ids - self.declared

    def note_of(self, field: bytes) -> bytes | None:
        """Return the note for the classes inside a field, or None if it contains no class."""
        return self.nested.get(field if field in self.declared else ENTRIES)


ENTRIES = b""
_NO_MODEL = ModelFields(frozenset(), frozenset(), is_open=True, nested={})


def fields_of_model(model: object) -> ModelFields:
    """Describe ``model``, which is None for a codec without a model."""
    return _NO_MODEL if model is None else _described(shape_of(model))


@lru_cache(CLASSES_CACHED_MAX)
def _described(model: TypeShape) -> ModelFields:
    kinds = model.members()  # A model may be a union of several types.
    fields = [each for kind in kinds for each in kind.fields]
    inner = [(field_id(field.json_name), shape) for field, shape in fields]
    inner += [(ENTRIES, shape) for kind in kinds for shape in kind.items]
    names: dict[bytes, set[str]] = {}
    for owner, shape in inner:
        found = {field.json_name for each in shape.all_shapes() for field, _ in each.fields}
        names.setdefault(owner, set()).update(found)
    return ModelFields(
        frozenset(field_id(name) for f, _ in fields for name in (f.json_name, f.attribute)),
        frozenset(field_id(field.json_name) for field, _ in fields if field.is_computed),
        any(kind.is_open for kind in kinds),
        {
            owner: field_id("\0".join(["", owner.hex(), *sorted(found)]))
            for owner, found in names.items()
            if found
        },
    )

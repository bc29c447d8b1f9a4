"""Warns of the unknown fields of a msgspec struct with ``array_like=True``.

Such a struct is stored as an array. A model that lacks the last fields skips them when it reads, so
its update shortens the array.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import lru_cache

from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, TypeShape
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.values.array_structs")


def warn_of_longer_arrays(model: TypeShape, stored: Iterable[bytes]) -> None:
    """Warn once for each struct that has fewer fields than its array in the ``stored`` JSON."""
    for data in stored:
        try:
            document = json.loads(data)
        except ValueError:  # The model cannot have read this sibling either.
            continue
        for shape, part in model.parts_in(document):
            if len(shape.field_values(part)) > len(shape.fields):
                _warn_once(shape.kind)


@lru_cache(CLASSES_CACHED_MAX)
def _warn_once(kind: type) -> None:
    log.warning(
        "an update cannot keep the stored fields that a struct with array_like=True does not know:"
        " add them to the struct",
        struct=kind.__name__,
    )

"""Warns about models whose computed fields can be outdated after a merge by field."""

from __future__ import annotations

from functools import lru_cache

from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, shape_of
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.updates.by_field.computed")


def check_computed_fields(model: object) -> None:
    """Warn once about each class of ``model`` that stores a computed field at its top level."""
    for each in shape_of(model).members():
        if any(field.is_computed and field.stored for field, _ in each.fields):
            _warn_once(repr(each.kind))


@lru_cache(CLASSES_CACHED_MAX)
def _warn_once(model: str) -> None:
    log.warning(
        "the model has a computed field, which can be outdated in indexes, HTTP and exports after a"
        " merge by field: use the fields from which it is computed, or a strong bucket",
        model=model,
    )

"""Chooses the Arrow type of a column of decimals from the digits that its sample needs.

Arrow gives a product as many digits as both factors have together, and fails if the type has no
room for them. A narrow type therefore allows arithmetic, but may not hold a value that was not
sampled. ``decimal256`` has room for both, but Polars and DuckDB cannot read it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo_py.client.parts.columns import DECIMAL_DIGITS_MAX, pyarrow

Sizing = Callable[[int, int], Any]
"""Returns a type for decimals with the given number of digits before and after the point."""

PLACES = 9
"""Number of digits after the point, unless the sample needs more or leaves no room."""
DIGITS_128_MAX = 38
"""Maximum precision of Arrow's ``decimal128``."""
FACTOR_DIGITS_MAX = 18
"""Maximum precision of a ``decimal128`` that can be multiplied by an ``int64``."""
USUAL_WHOLE_DIGITS = 18
"""Number of digits before the point with which a ``decimal256`` allows ``price * count * rate``."""
LARGE_WHOLE_DIGITS = 28
"""Number of digits before the point with which a ``decimal256`` still allows ``price * rate``."""
SPARE_DIGITS_MIN = 6
"""Minimum number of digits that `USUAL_WHOLE_DIGITS` must have beyond those of the sample."""


def for_engines(whole: int, places: int) -> Any:
    """Return a type for Dask and Ray, which compute with pyarrow."""
    is_usual = whole + SPARE_DIGITS_MIN <= USUAL_WHOLE_DIGITS
    whole = max(whole, USUAL_WHOLE_DIGITS if is_usual else LARGE_WHOLE_DIGITS)
    places = max(places, PLACES)
    return pyarrow.decimal256(min(whole + places, DECIMAL_DIGITS_MAX), places)


def for_sample(whole: int, places: int) -> Any:
    """Return a type for any program, with all possible room for the values outside the sample."""
    if whole + places > DIGITS_128_MAX:
        return pyarrow.decimal256(whole + places, places)
    return pyarrow.decimal128(DIGITS_128_MAX, max(places, min(PLACES, DIGITS_128_MAX - whole)))


def for_all_values(whole: int, places: int) -> Any:
    """Return a type for any program, with room for arithmetic if the values allow that."""
    if whole + places > FACTOR_DIGITS_MAX:
        return for_sample(whole, places)
    places = max(places, min(PLACES, FACTOR_DIGITS_MAX - whole))
    return pyarrow.decimal128(FACTOR_DIGITS_MAX, places)


def sized(kind: Any, sizing: Sizing) -> Any:
    """Return the inferred type ``kind`` with ``sizing`` applied to each decimal in it."""
    if pyarrow.types.is_decimal(kind):
        return sizing(kind.precision - kind.scale, kind.scale)
    if pyarrow.types.is_map(kind):
        return pyarrow.map_(sized(kind.key_type, sizing), sized(kind.item_type, sizing))
    if pyarrow.types.is_list(kind):
        return pyarrow.list_(sized(kind.value_type, sizing))
    if pyarrow.types.is_struct(kind):
        return pyarrow.struct({field.name: sized(field.type, sizing) for field in kind})
    return kind

"""Chooses the Arrow type of a column of decimals from the digits that its sample needs.

Arrow gives a product as many digits as both factors have together, and fails if the type has no
room for them. A narrow type therefore allows arithmetic, but may not hold a value that was not
sampled. ``decimal256`` has more room, but Polars and DuckDB cannot read it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from dynamo_py.client.parts.columns import pyarrow

PLACES = 9
"""Number of digits after the point, unless the sample needs more or leaves no room."""
DIGITS_128_MAX = 38
"""Maximum precision of Arrow's ``decimal128``, and the precision that release 0.4 always used."""
NARROW_DIGITS_128 = 18
"""Maximum precision of a ``decimal128`` that can be multiplied by an ``int64``."""
NARROW_DIGITS_256 = 27
"""Maximum precision of a ``decimal256`` that allows ``price * count * rate``."""


class Sizing(NamedTuple):
    """The facts that decide the type, apart from the digits in the sample."""

    is_for_engine: bool
    """Whether the reader is Dask or Ray, which compute with pyarrow and so can use 256 bits."""
    has_seen_all_keys: bool = False
    """Whether the sample is the whole bucket. Only then is a narrow type safe."""

    def type_for(self, whole: int, places: int) -> Any:
        """Return a type for decimals with these numbers of digits before and after the point."""
        narrow = NARROW_DIGITS_256 if self.is_for_engine else NARROW_DIGITS_128
        is_narrow = self.has_seen_all_keys and whole + places <= narrow
        digits = narrow if is_narrow else max(DIGITS_128_MAX, whole + places)
        has_256_bits = self.is_for_engine or digits > DIGITS_128_MAX
        decimal = pyarrow.decimal256 if has_256_bits else pyarrow.decimal128
        # Use spare digits for up to `PLACES` places, in case other values need more than these.
        scale = max(places, min(PLACES, digits - whole))
        return decimal(digits, scale)


def sized(kind: Any, sizing: Sizing) -> Any:
    """Return the inferred type ``kind`` with ``sizing`` applied to each decimal in it."""
    if pyarrow.types.is_decimal(kind):
        return sizing.type_for(kind.precision - kind.scale, kind.scale)
    if pyarrow.types.is_map(kind):
        return pyarrow.map_(sized(kind.key_type, sizing), sized(kind.item_type, sizing))
    if pyarrow.types.is_list(kind):
        return pyarrow.list_(sized(kind.value_type, sizing))
    if pyarrow.types.is_struct(kind):
        return pyarrow.struct({field.name: sized(field.type, sizing) for field in kind})
    return kind

"""Converts the columns of Arrow and pandas tables to Python values that mean the same.

Arrow's own conversion returns the storage of a type that it does not know, such as the number of a
pandas period, and the codecs round nanoseconds. Here, every cell either keeps its meaning or is
rejected with the reason.

In Arrow, a cell is a *scalar*. An *extension type* gives a meaning to the values of an ordinary
type, its *storage*. A *converter* is a function that takes a scalar and returns its Python value.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

from dynamo_py.client.parts.columns import plain_column, pyarrow
from dynamo_py.errors import InvalidRequest

types = pyarrow.types

_Convert = Callable[[Any], Any]
"""Converts an Arrow scalar."""
_BASIC = frozenset({str, int, float, bool, bytes, type(None)})
_MICROSECOND_NS = 1000
_MINUTE = timedelta(minutes=1)
_SHORTER_THAN_A_DAY = ("h", "min", "s", "ms", "us", "ns")
_NANOSECONDS = (
    "it has nanoseconds, but times are stored to the microsecond: round the column, as with"
    ' dt.round("us"), or convert it to strings'
)


def cells_of(table: Any, name: str) -> list[Any]:
    """Return a column of an Arrow table or a pandas frame. Raises `InvalidRequest` for a loss."""
    is_arrow = isinstance(table, pyarrow.Table)
    column = table[name]
    try:
        if is_arrow:
            return _arrow_cells(column, table.schema.field(name))
        if hasattr(column.dtype, "pyarrow_dtype"):
            return _arrow_cells(
                pyarrow.array(column), pyarrow.field(name, column.dtype.pyarrow_dtype)
            )
        return _pandas_cells(column)
    except (ValueError, TypeError, OverflowError, pyarrow.ArrowException) as error:
        kind = column.type if is_arrow else column.dtype
        reason = "a time is outside Python's range" if type(error) is OverflowError else error
        raise InvalidRequest(f"cannot store the column {name!r} of type {kind}: {reason}") from None


# --- Arrow ----------------------------------------------------------------------------------------


def _arrow_cells(column: Any, field: Any) -> list[Any]:
    convert = _converter(field)
    return list(column.to_pylist() if convert is _as_py else map(convert, column))


def _as_py(scalar: Any) -> Any:
    return scalar.as_py()


def _converter(field: Any) -> _Convert:
    """Return a function that converts a scalar of the Arrow ``field`` to its Python value.

    The result is `_as_py` itself if Arrow's own conversion loses nothing. Callers test for that,
    because they can then convert a whole column at once.
    """
    kind, metadata = field.type, field.metadata or {}
    if isinstance(kind, pyarrow.BaseExtensionType):
        convert = _extension(kind)
    elif name := metadata.get(b"ARROW:extension:name"):  # The type is not registered here.
        parameters = metadata.get(b"ARROW:extension:metadata", b"")
        convert = _from_storage(name.decode(), parameters, kind)
    elif kind.num_fields or types.is_dictionary(kind):
        convert = _nested(kind)
    elif types.is_interval(kind):
        convert = _calendar_interval
    elif getattr(kind, "unit", None) == "ns":
        convert = _in_microseconds(kind)
    elif getattr(kind, "tz", None) not in (None, "UTC"):
        convert = _zoned_time
    else:
        convert = _as_py
    if convert is _as_py:
        return _as_py
    return lambda scalar: convert(scalar) if scalar.is_valid else None


def _for_type(kind: Any) -> _Convert:
    return _converter(pyarrow.field("", kind))


def _nested(kind: Any) -> _Convert:
    """Return a function that converts a scalar of a list, struct, map or similar type."""
    # These two types only compress a column. Each scalar wraps a value of another type.
    if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
        decoded = _for_type(kind.value_type)
        return _as_py if decoded is _as_py else lambda scalar: decoded(scalar.value)
    if types.is_map(kind):
        key, item = _converter(kind.key_field), _converter(kind.item_field)
        return lambda scalar: _dict_of((key(pair[0]), item(pair[1])) for pair in scalar.values)
    fields = [kind.field(at) for at in range(kind.num_fields)]
    inner = list(map(_converter, fields))
    names = [each.name for each in fields]
    if types.is_struct(kind) and len(set(names)) < len(names):
        raise ValueError("a struct has two fields with the same name")
    if all(each is _as_py for each in inner):
        return _as_py
    if types.is_struct(kind):
        return lambda scalar: {name: inner[at](scalar[at]) for at, name in enumerate(names)}
    if types.is_union(kind):
        return lambda scalar: inner[kind.type_codes.index(scalar.type_code)](scalar.value)
    # The remaining types are lists, whose only field describes their elements.
    return lambda scalar: list(map(inner[0], scalar.values))


def _dict_of(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Build a dict from the entries of a map. Raises `ValueError` instead of losing an entry."""
    found = {}
    for key, item in pairs:
        if isinstance(key, dict | list):
            raise ValueError("the keys of a map are lists or structs, which a dict cannot have")
        if key in found:
            raise ValueError("a map has the same key twice")
        found[key] = item
    return found


def _extension(kind: Any) -> _Convert:
    """Return a function that converts a scalar of a registered extension type to a Python value."""
    name = kind.extension_name
    if name == "arrow.fixed_shape_tensor":
        return lambda scalar: _python_value(scalar.to_numpy())
    if name in ("arrow.json", "arrow.uuid", "arrow.bool8"):
        return _as_py
    parameters = b""
    # A type that is defined in Python may have its own scalar class, with its own conversion.
    if isinstance(kind, pyarrow.ExtensionType):
        if kind.__arrow_ext_scalar_class__() is not pyarrow.ExtensionScalar:
            return lambda scalar: _python_value(scalar.as_py())  # Its library knows the meaning.
        parameters = kind.__arrow_ext_serialize__()
    convert = _from_storage(name, parameters, kind.storage_type)
    return lambda scalar: convert(scalar.value)


def _from_storage(name: str, parameters: bytes, storage: Any) -> _Convert:
    """Return a function that converts a stored scalar of the extension type ``name`` to Python.

    The scalar has the Arrow type ``storage``, and ``parameters`` is the extension's serialized
    metadata, such as the frequency of a period. Only pandas' periods and intervals are known. Any
    other extension raises `ValueError`.
    """
    stored = _for_type(storage)
    if name == "pandas.period":
        import pandas

        frequency = json.loads(parameters)["freq"]
        return lambda scalar: _python_value(pandas.Period(ordinal=stored(scalar), freq=frequency))
    if name == "pandas.interval":
        closed = json.loads(parameters)["closed"]
        return lambda scalar: stored(scalar) | {"closed": closed}
    raise ValueError(
        f"the meaning of the extension type {name} is unknown: cast it to {storage} to store its"
        " underlying values"
    )


def _calendar_interval(scalar: Any) -> dict[str, int]:
    return dict(zip(("months", "days", "nanoseconds"), scalar.as_py(), strict=True))


def _in_microseconds(kind: Any) -> _Convert:
    """Return a function that converts a time or duration in nanoseconds to a Python value.

    Python has only microseconds, so the function raises `ValueError` if it would have to round.
    """
    if types.is_timestamp(kind):
        coarse = pyarrow.timestamp("us", kind.tz)
    else:
        coarse = pyarrow.duration("us") if types.is_duration(kind) else pyarrow.time64("us")
    convert_coarse = _for_type(coarse)

    def convert(scalar: Any) -> Any:
        microseconds, rest = divmod(scalar.value, _MICROSECOND_NS)
        if rest:
            raise ValueError(_NANOSECONDS)
        return convert_coarse(pyarrow.scalar(microseconds, coarse))

    return convert


def _zoned_time(scalar: Any) -> datetime:
    return _with_storable_offset(scalar.as_py())


def _with_storable_offset(moment: datetime) -> datetime:
    """Convert a time to UTC if its offset has seconds, as in some zones before 1972."""
    offset = moment.utcoffset()
    return moment.astimezone(UTC) if offset and offset % _MINUTE else moment


# --- pandas and NumPy -----------------------------------------------------------------------------


def _pandas_cells(column: Any) -> list[Any]:
    """Convert each cell alone, because Arrow would coerce objects, such as datetimes to dates."""
    missing = column.isna().tolist()
    pairs = zip(column.tolist(), missing, strict=True)
    return [None if is_missing else _python_value(cell) for cell, is_missing in pairs]


def _python_value(cell: Any) -> Any:
    """Replace the arrays and scalars of NumPy and pandas in an object, and turn sets into lists."""
    if type(cell) in _BASIC:
        return cell
    if isinstance(cell, dict):
        return _dict_of((_python_key(name), _python_value(each)) for name, each in cell.items())
    if isinstance(cell, set | frozenset | bytearray | memoryview):
        cell = plain_column([cell])[0]
    if hasattr(cell, "columns"):
        raise ValueError("a cell holds a whole table")
    if isinstance(cell, list | tuple) or getattr(cell, "ndim", 0) > 0:
        return list(map(_python_value, cell))
    if isinstance(cell, complex):
        raise ValueError("no codec stores complex numbers: store their real and imaginary parts")
    if isinstance(cell, pyarrow.Scalar):
        return _for_type(cell.type)(cell)
    library = type(cell).__module__.partition(".")[0]
    if library in ("numpy", "pandas"):
        return _from_numpy(cell) if library == "numpy" else _from_pandas(cell)
    return _with_storable_offset(cell) if isinstance(cell, datetime) else cell


def _python_key(name: Any) -> Any:
    return name if isinstance(name, tuple) else _python_value(name)


def _from_numpy(cell: Any) -> Any:
    """Convert a NumPy scalar to a Python value. NaN and masked values become None."""
    import pandas

    if type(cell).__name__ == "MaskedConstant":
        return None
    kind = cell.dtype.kind
    is_string_or_record = kind in "SUV"  # NumPy's codes for bytes, text and records.
    if hasattr(cell, "__len__") and cell.shape == () and not is_string_or_record:
        return _python_value(cell[()])  # An array without dimensions.
    if cell.dtype.names:
        return {name: _python_value(cell[name]) for name in cell.dtype.names}
    if kind == "M":  # datetime64
        moment = _python_value(pandas.Timestamp(cell))
        is_day = cell.dtype.name == "datetime64[D]"
        return moment.date() if moment and is_day else moment
    if kind == "m":  # timedelta64
        return _python_value(pandas.Timedelta(cell))
    if kind == "f":
        if cell != cell:  # NaN
            return None
        if float(cell) != cell:
            raise ValueError("a number has more digits than a float: convert it to float64")
        return float(cell)
    return _python_value(complex(cell) if kind == "c" else cell.item())


def _from_pandas(cell: Any) -> Any:
    """Convert a pandas scalar to a value that codecs can store, or raise `ValueError`."""
    import pandas

    if cell is pandas.NA or cell is pandas.NaT:
        return None
    # A day or a longer period becomes its label, such as "2024Q1". A shorter period becomes its
    # start time.
    if isinstance(cell, pandas.Period):  # As `dyn-cli import` stores it.
        if cell.freq.rule_code not in _SHORTER_THAN_A_DAY:
            return str(cell)
        return str(cell.start_time.isoformat())
    if isinstance(cell, pandas.Interval):
        left, right = _python_value(cell.left), _python_value(cell.right)
        return {"left": left, "right": right, "closed": cell.closed}
    if isinstance(cell, pandas.Timestamp):
        if cell.nanosecond:
            raise ValueError(_NANOSECONDS)
        return _with_storable_offset(cell.to_pydatetime())
    if isinstance(cell, pandas.Timedelta):
        if cell.nanoseconds:
            raise ValueError(_NANOSECONDS)
        return cell.to_pytimedelta()
    raise ValueError(f"no codec stores a {type(cell).__name__} of pandas: convert it to a string")

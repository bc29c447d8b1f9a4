"""A column of every Arrow and pandas type, with the value that its first cell means.

The second cell is missing if the type allows that. `Refused` names the reason for which a writer
has to reject a column.
"""

from __future__ import annotations

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa


class Refused(NamedTuple):
    reason: str


NOON = datetime(2026, 1, 2, 12, 0, 1)
NOON_UTC = NOON.replace(tzinfo=UTC)
PRICE = Decimal("9.50")
NANOSECONDS = Refused("nanoseconds")
MONTH = pd.Period("2026-01", "M")


class Celsius(pa.ExtensionType):
    """An extension type whose meaning the writers cannot know."""

    def __init__(self) -> None:
        super().__init__(pa.int64(), "example.celsius")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, parameters: bytes) -> Celsius:
        return cls()


def _arrow(kind: Any, cell: Any, meaning: Any = None) -> tuple[Any, Any]:
    array = pa.array([cell, None], getattr(kind, "storage_type", kind))
    if isinstance(kind, pa.BaseExtensionType):
        array = pa.ExtensionArray.from_storage(kind, array)
    return array, cell if meaning is None else meaning


def arrow_columns() -> list[tuple[Any, Any]]:
    """Return a column of each type that has no other column inside it."""
    integers = [getattr(pa, f"{sign}int{bits}")() for sign in ("", "u") for bits in (8, 16, 32, 64)]
    decimals = (pa.decimal32, pa.decimal64, pa.decimal128, pa.decimal256)
    mean_time = datetime(1900, 1, 1, tzinfo=UTC)
    return [
        (pa.nulls(2), None),
        _arrow(pa.bool_(), True),
        *(_arrow(each, 2 ** (each.bit_width - 1) - 1) for each in integers),
        _arrow(pa.uint64(), 2**64 - 1),
        *(_arrow(each, 1.5) for each in (pa.float16(), pa.float32(), pa.float64())),
        *(_arrow(each(9, 2), PRICE) for each in decimals),
        *(_arrow(each, "é") for each in (pa.string(), pa.large_string(), pa.string_view())),
        *(_arrow(each, b"\xff") for each in (pa.binary(), pa.large_binary(), pa.binary_view())),
        _arrow(pa.binary(1), b"\xff"),
        *(_arrow(each, NOON.date()) for each in (pa.date32(), pa.date64())),
        *(_arrow(pa.time32(unit), NOON.time()) for unit in ("s", "ms")),
        *(_arrow(pa.time64(unit), time(1, 2, 3, 4)) for unit in ("us", "ns")),
        *(_arrow(pa.timestamp(unit), NOON) for unit in ("s", "ms", "us", "ns")),
        *(_arrow(pa.timestamp("ns", zone), NOON_UTC) for zone in ("UTC", "Asia/Tokyo", "+05:30")),
        _arrow(pa.timestamp("s", "Europe/Paris"), mean_time),
        *(_arrow(pa.duration(unit), -timedelta(400, 1)) for unit in ("s", "ms", "us", "ns")),
        _arrow(pa.timestamp("ns", "UTC"), 1, NANOSECONDS),
        _arrow(pa.duration("ns"), 1, NANOSECONDS),
        _arrow(pa.time64("ns"), 1, NANOSECONDS),
        _arrow(pa.timestamp("s", "UTC"), 10**12, Refused("range")),
        _arrow(pa.date32(), 10**7, Refused("range")),
        _arrow(pa.month_day_nano_interval(), (1, 2, 3), {"months": 1, "days": 2, "nanoseconds": 3}),
        _arrow(pa.uuid(), UUID(int=1).bytes, UUID(int=1)),
        _arrow(pa.json_(), "[1]"),
        _arrow(pa.bool8(), 1, True),
        _arrow(pa.fixed_shape_tensor(pa.int8(), [2, 2]), [1, 2, 3, 4], [[1, 2], [3, 4]]),
        _arrow(pa.opaque(pa.int8(), "point", "vendor"), 1, Refused("extension type arrow.opaque")),
        _arrow(Celsius(), 1, Refused("extension type example.celsius")),
        (pa.array(pd.Series([MONTH, None])), "2026-01"),
        (
            pa.array(pd.Series([pd.Interval(0.5, 1.5), None])),
            {"left": 0.5, "right": 1.5, "closed": "right"},
        ),
        _arrow(pa.map_(pa.string(), pa.int8()), [("a", 1), ("a", 2)], Refused("same key twice")),
        _arrow(pa.map_(pa.list_(pa.int8()), pa.int8()), [([1], 1)], Refused("keys of a map")),
        (
            pa.StructArray.from_arrays([[1, 1], [2, 2]], ["a", "a"]),
            Refused("two fields with the same name"),
        ),
    ]


def nested_columns(array: Any, meaning: Any) -> list[tuple[Any, Any]]:
    """Return ``array`` inside each of Arrow's nested and encoded types."""
    ends, second = [0, 2, 2], pa.array([False, True])
    codes, positions = pa.array([1, 1], pa.int8()), pa.array([0, 1], pa.int32())
    pair = [meaning, None]
    columns = [
        (pa.ListArray.from_arrays(ends, array, mask=second), pair),
        (pa.LargeListArray.from_arrays(ends, array, mask=second), pair),
        (pa.ListViewArray.from_arrays([0, 0], [2, 0], array, mask=second), pair),
        (pa.LargeListViewArray.from_arrays([0, 0], [2, 0], array, mask=second), pair),
        (pa.FixedSizeListArray.from_arrays(array, 1, mask=second), [meaning]),
        (pa.StructArray.from_arrays([array], ["f"], mask=second), {"f": meaning}),
        (
            pa.MapArray.from_arrays(ends, ["a", "b"], array, mask=second),
            {"a": meaning, "b": None},
        ),
        (pa.DictionaryArray.from_arrays(pa.array([0, None], pa.int8()), array), meaning),
        (pa.RunEndEncodedArray.from_arrays([1, 2], array), meaning),
        (pa.UnionArray.from_sparse(codes, [pa.array([0, 0]), array]), meaning),
        (pa.UnionArray.from_dense(codes, positions, [pa.array([0]), array]), meaning),
    ]
    return [(each, meaning if type(meaning) is Refused else nested) for each, nested in columns]


def unregistered_periods() -> Any:
    """Return a table with months, as a process sees it that has not registered pandas' types."""
    metadata = {
        "ARROW:extension:name": "pandas.period",
        "ARROW:extension:metadata": json.dumps({"freq": "M"}),
    }
    schema = pa.schema([("key", pa.string()), pa.field("v", pa.int64(), metadata=metadata)])
    return pa.table({"key": ["a", "b"], "v": [MONTH.ordinal, None]}, schema)


def pandas_columns() -> list[tuple[Any, Any]]:
    """Return a Series of each dtype, and of each kind of object that NumPy and pandas have."""
    periods = {
        "Y": "2026",
        "Q": "2026Q1",
        "M": "2026-01",
        "W": "2025-12-29/2026-01-04",
        "D": "2026-01-02",
        "h": "2026-01-02T12:00:00",
        "s": "2026-01-02T12:00:01",
    }
    span = pd.Interval(pd.Timestamp(NOON_UTC), pd.Timestamp(NOON_UTC), "both")
    cells = [
        *((each, 7, 7) for each in ("Int8", "Int64", "UInt64")),
        *((each, 1.5, 1.5) for each in ("float32", "float64", "Float32", "Float64")),
        *((each, "é", "é") for each in ("str", "string[python]", "string[pyarrow]")),
        ("Sparse[float64]", 1.5, 1.5),
        ("boolean", True, True),
        ("Int64", 2**62 + 1, 2**62 + 1),
        ("complex128", 1j, Refused("complex")),
        *((f"datetime64[{unit}]", NOON, NOON) for unit in ("s", "ns")),
        ("datetime64[ns, Asia/Tokyo]", NOON_UTC, NOON_UTC),
        ("datetime64[ns, UTC]", pd.Timestamp(1, tz="UTC"), NANOSECONDS),
        ("timedelta64[ns]", -timedelta(400, 1), -timedelta(400, 1)),
        ("timedelta64[ns]", pd.Timedelta(1), NANOSECONDS),
        *((f"period[{unit}]", pd.Period(NOON, unit), text) for unit, text in periods.items()),
        (None, pd.Interval(0.5, 1.5, "left"), {"left": 0.5, "right": 1.5, "closed": "left"}),
        (None, span, {"left": NOON_UTC, "right": NOON_UTC, "closed": "both"}),
    ]
    columns = [(pd.Series([cell, None], dtype=kind), meaning) for kind, cell, meaning in cells]
    unhashable = ("Sparse[float64]", "complex128")
    columns += [
        (column.astype("category"), meaning)
        for (column, meaning), (kind, _, _) in zip(columns, cells, strict=True)
        if kind not in unhashable
    ]
    columns += [(pd.Series([1, 1], dtype=each), 1) for each in ("int8", "uint64", "Sparse[int]")]
    columns.append((pd.Series([1.5, None], dtype="float16"), 1.5))
    columns.append((pd.Series(pd.Categorical([2**62 + 1, None])), 2**62 + 1))
    columns.append((pd.Series([True, True]), True))
    objects = [
        *((cell, meaning) for _, cell, meaning in cells),
        (np.int8(1), 1),
        (np.bool_(True), True),
        (np.float32(1.5), 1.5),
        (np.str_("a"), "a"),
        (np.bytes_(b"a"), b"a"),
        (np.datetime64("2026-01-02"), date(2026, 1, 2)),
        (np.datetime64(NOON, "ns"), NOON),
        (np.timedelta64(1, "D"), timedelta(1)),
        (np.timedelta64(1, "ns"), NANOSECONDS),
        (np.array(5), 5),
        (np.eye(2, dtype=int), [[1, 0], [0, 1]]),
        (np.ma.array([1, 2], mask=[False, True]), [1, None]),
        (np.array([(1, 2)], [("x", "i1"), ("y", "i1")]), [{"x": 1, "y": 2}]),
        ([pd.NA, pd.NaT, np.datetime64("NaT", "s")], [None, None, None]),
        (pd.Series([MONTH]), ["2026-01"]),
        ({MONTH: PRICE}, {"2026-01": PRICE}),
        (pd.offsets.MonthEnd(), Refused("MonthEnd")),
        (pd.DataFrame({"a": [1]}), Refused("table")),
    ]
    if np.finfo(np.longdouble).eps < np.finfo(float).eps:
        objects.append((np.longdouble(1) / 3, Refused("more digits")))
    for cell, meaning in objects:
        nested = meaning if type(meaning) is Refused else {"in": [meaning]}
        for each, expected in ((cell, meaning), ({"in": [cell]}, nested)):
            column = np.array([None, None])
            column[0] = each
            columns.append((pd.Series(column, dtype=object), expected))
    return columns


def _leaves(value: Any) -> list[Any]:
    if isinstance(value, dict | list):
        parts = value.values() if isinstance(value, dict) else value
        return [leaf for each in parts for leaf in _leaves(each)]
    return [value]


def why_not_encodable(codec: str, value: Any) -> str:
    """Return a pattern for the reason why a codec rejects ``value``, or "" if it does not."""
    for leaf in _leaves(value):
        if codec == "json" and not isinstance(leaf, str | int | float | None):
            return f"of type (\\w+\\.)?{type(leaf).__name__}"
        if isinstance(leaf, time | timedelta):
            return f"of type datetime.{type(leaf).__name__}"
        if isinstance(leaf, datetime) and leaf.tzinfo is None:
            return "no time zone"
    return ""

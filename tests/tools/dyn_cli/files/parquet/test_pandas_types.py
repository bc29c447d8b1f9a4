"""An import keeps the parts of a data frame that a Parquet file has only in its metadata."""

from __future__ import annotations

import json
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from dyn_cli.files.columns import choose_columns, key_and_value
from dyn_cli.files.plans import ImportOptions, find_plan, read_plan


@pytest.fixture(autouse=True)
def without_the_types_of_pandas():
    """The command never imports pandas, but other tests make it register its types with Arrow."""
    module = sys.modules.get("pandas.core.arrays.arrow.extension_types")
    types = []
    if module is not None:
        types = [module.ArrowPeriodType("D"), module.ArrowIntervalType(pa.int64(), "left")]
    for each in types:
        pa.unregister_extension_type(each.extension_name)
    yield
    for each in types:
        pa.register_extension_type(each)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "frame.parquet"


def read(path, end=0):
    """Return the rows, with None for a rejected one, and the notes."""
    plan, notes = find_plan(path, ImportOptions())
    contents = (row.content for row in read_plan(path, plan, end, 1))
    rows = [None if isinstance(each, str) else json.loads(each.document) for each in contents]
    return rows, " ".join(notes)


def write_frame(path, **index):
    """Write six rows in three row groups, with the index 10, 7, 4 and so on."""
    index = {"kind": "range", "name": "id", "start": 10, "stop": -6, "step": -3} | index
    table = pa.table(
        {"v": list("abcdef")}, metadata={"pandas": json.dumps({"index_columns": [index]})}
    )
    pq.write_table(table, path, row_group_size=2, write_page_checksum=True)


ROWS = [{"id": 10 - 3 * at, "v": letter} for at, letter in enumerate("abcdef")]


@pytest.mark.parametrize("end", range(7))
def test_a_range_index_is_a_column_wherever_the_import_resumes(path, end):
    write_frame(path)
    assert read(path, end) == (ROWS[end:], "")


def test_a_damaged_row_group_does_not_shift_the_index(path):
    write_frame(path)
    column = pq.read_metadata(path).row_group(1).column(0)
    data = bytearray(path.read_bytes())
    data[column.dictionary_page_offset + column.total_compressed_size - 1] ^= 0xFF
    path.write_bytes(data)
    assert read(path)[0] == [*ROWS[:2], None, None, *ROWS[4:]]


@pytest.mark.parametrize("value", ["v", "id"])
def test_the_index_can_be_the_key_and_the_value(path, value):
    write_frame(path)
    wishes = ImportOptions(key="id", value=value)
    plan, _ = find_plan(path, wishes)
    columns = choose_columns(path, plan, wishes)
    stored = [key_and_value(row.content, columns, None) for row in read_plan(path, plan, 0, 1)]
    assert stored == [(b"%d" % row["id"], str(row[value]).encode()) for row in ROWS]


@pytest.mark.parametrize(
    ("index", "first", "note"),
    [
        ({"name": "v"}, {"v_2": 10, "v": "a"}, "renamed to v_2"),
        ({"name": 0}, {"0": 10, "v": "a"}, ""),
        ({"name": None}, {"v": "a"}, "has no name"),
        ({"name": None, "start": 0, "stop": 6, "step": 1}, {"v": "a"}, ""),
        ({"stop": -9}, {"v": "a"}, "does not match the number of rows"),
        ({"step": 0}, {"v": "a"}, "does not match the number of rows"),
        ({"start": "x"}, {"v": "a"}, "metadata is unreadable"),
    ],
)
def test_an_unusual_index_never_hides_a_column_or_gives_wrong_numbers(path, index, first, note):
    write_frame(path, **index)
    rows, notes = read(path)
    assert rows[0] == first
    assert note in notes if note else not notes


def extension_field(name, kind, **parameters):
    metadata = {"ARROW:extension:name": name, "ARROW:extension:metadata": json.dumps(parameters)}
    return pa.field("p", kind, metadata=metadata)


def write_column(path, field, cells):
    pq.write_table(pa.table([cells], schema=pa.schema([field])), path)


@pytest.mark.parametrize(
    ("frequency", "count", "text"),
    [
        ("Y-DEC", 54, "2024"),
        ("A-JUN", -1, "1969"),
        ("Q-DEC", 217, "2024Q2"),
        ("M", 648, "2024-01"),
        ("2M", -1, "1969-12"),
        ("W-SUN", 1, "1969-12-29/1970-01-04"),
        ("W-WED", 1, "1970-01-01/1970-01-07"),
        ("B", 2, "1970-01-05"),
        ("D", 19_724, "2024-01-02"),
        ("h", 25, "1970-01-02T01:00:00"),
        ("15T", -1, "1969-12-31T23:59:00"),
        ("ns", 1, "1970-01-01T00:00:00.000000001"),
    ],
)
def test_a_period_is_stored_as_text(path, frequency, count, text):
    write_column(path, extension_field("pandas.period", pa.int64(), freq=frequency), [count, None])
    assert read(path) == ([{"p": text}, {"p": None}], "")


def test_a_registered_period_is_also_formatted_inside_a_list(path):
    class Period(pa.ExtensionType):
        def __init__(self):
            super().__init__(pa.int64(), "pandas.period")

        def __arrow_ext_serialize__(self):
            return b'{"freq":"M"}'

        @classmethod
        def __arrow_ext_deserialize__(cls, storage_type, serialized):
            return cls()

    item = extension_field("pandas.period", pa.int64(), freq="M")
    write_column(path, pa.field("p", pa.list_(item)), [[648]])
    unregistered = read(path)
    pa.register_extension_type(Period())
    try:
        assert read(path) == unregistered == ([{"p": ["2024-01"]}], "")
    finally:
        pa.unregister_extension_type("pandas.period")


@pytest.mark.parametrize(
    ("field", "cell"),
    [
        (extension_field("pandas.period", pa.int64(), freq="SM"), 1),
        (extension_field("pandas.period", pa.string(), freq="M"), "x"),
        (extension_field("pandas.interval", pa.struct([("left", pa.int64())])), {"left": 1}),
        (pa.field("p", pa.fixed_shape_tensor(pa.int64(), [1, 2])), [1, 2]),
    ],
)
def test_an_unknown_extension_type_is_reported(path, field, cell):
    write_column(path, field, [cell])
    rows, notes = read(path)
    assert rows == [{"p": cell}]
    assert "unknown types p (" in notes


def test_a_categorical_column_of_durations_keeps_its_unit(path):
    durations = pa.array([1500, None], pa.duration("ms")).dictionary_encode()
    nested = pa.StructArray.from_arrays([[1, 2], durations], ["n", "d"])
    pq.write_table(pa.table({"in": nested, "d": durations}), path)
    rows = [{"in": {"n": 1, "d": "PT1.5S"}, "d": "PT1.5S"}, {"in": {"n": 2, "d": None}, "d": None}]
    assert read(path) == (rows, "")


def test_an_8_bit_boolean_is_a_boolean(path):
    field = pa.field("p", pa.bool8())
    write_column(path, field, pa.array([0, 2], pa.int8()).cast(field.type))
    assert json.dumps(read(path)) == '[[{"p": false}, {"p": true}], ""]'


def test_nan_in_the_metadata_does_not_hide_the_index(path):
    write_frame(path, attributes=float("nan"))
    assert read(path) == (ROWS, "")

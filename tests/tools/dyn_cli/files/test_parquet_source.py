"""The Parquet reader: every row is accounted for, and no value changes silently."""

from __future__ import annotations

import json
from base64 import b64encode
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from dyn_cli.files.columns import Columns, choose_columns, key_and_value
from dyn_cli.files.json.layout import WHOLE_ROW
from dyn_cli.files.parquet import cells as parquet_cells
from dyn_cli.files.parquet import file as parquet_file
from dyn_cli.files.plans import FileSource, ImportOptions, find_plan
from dyn_cli.files.saved import Saved
from dyn_cli.framework.failures import Refused

EPOCH = datetime(1970, 1, 1)
LAST_SECOND = 253_402_300_799


@pytest.fixture
def path(tmp_path):
    return tmp_path / "table.parquet"


def read(path, end=0, **wishes):
    plan, notes = find_plan(path, ImportOptions(**wishes))
    return list(FileSource(path, plan).rows(end, 1)), " ".join(notes)


def document(row):
    return json.loads(row.content.document, parse_float=Decimal)


def as_json(value):
    """Return a Python value as msgspec writes it, which is the format of earlier releases."""
    return json.loads(msgspec.json.encode(value), parse_float=Decimal)


def same(value):
    return value, as_json(value)


def random_moment(random):
    return EPOCH + timedelta(seconds=random.randrange(10**10), milliseconds=random.randrange(3))


def random_decimal(random):
    number = Decimal(random.randrange(-(10**27), 10**27)).scaleb(-10)
    return number, number


SCALARS = (
    (pa.int64(), lambda random: same(random.randrange(-(2**63), 2**63))),
    (pa.uint64(), lambda random: same(random.randrange(2**64))),
    (pa.bool_(), lambda random: same(random.random() < 0.5)),
    (pa.float64(), lambda random: same(random.random() * 10 ** random.randint(-300, 300))),
    (pa.float32(), lambda random: same(random.randrange(2**24) / 1024)),
    (pa.decimal128(38, 10), random_decimal),
    (pa.string(), lambda random: same("".join(random.choices('a"\\\0ä😀', k=3)))),
    (pa.large_string(), lambda random: same("x" * random.randrange(3))),
    (pa.dictionary(pa.int32(), pa.string()), lambda random: same(random.choice("abc"))),
    (pa.binary(), lambda random: same(random.randbytes(random.randrange(4)))),
    (pa.binary(3), lambda random: same(random.randbytes(3))),
    (pa.date32(), lambda random: same(date.fromordinal(random.randint(1, 3_652_059)))),
    (pa.time64("ns"), lambda random: same(time(random.randrange(24), 0, 1, random.randrange(2)))),
    (pa.time32("ms"), lambda random: same(random_moment(random).time())),
    (pa.duration("us"), lambda random: same(random_moment(random) - random_moment(random))),
    (pa.timestamp("ms"), lambda random: same(random_moment(random))),
    (pa.timestamp("us"), lambda random: same(random_moment(random))),
)
"""Types, each with a function that returns a random cell and the JSON that it must become."""


def random_type(random, depth):
    """Return a type and a function as in `SCALARS`."""
    shape = random.choice(("scalar", "scalar", "list", "struct", "map")) if depth else "scalar"
    if shape == "scalar":
        kind, cell = random.choice(SCALARS)
    else:
        (first, one), (second, other) = (random_type(random, depth - 1) for _ in range(2))
        kind = {
            "list": random.choice((pa.list_, pa.large_list))(first),
            "struct": pa.struct([("a", first), ("b", second)]),
            "map": pa.map_(pa.int32(), first),
        }[shape]

        def cell(random):
            if shape == "struct":
                pairs = zip(one(random), other(random), strict=True)
                return tuple({"a": a, "b": b} for a, b in pairs)
            items = [one(random) for _ in range(random.randrange(4))]
            if shape == "map":
                items = [((7, value), [7, expected]) for value, expected in items]
            return [value for value, _ in items], [expected for _, expected in items]

    return kind, lambda random: (None, None) if random.random() < 0.15 else cell(random)


def write_random_table(random, path):
    """Write a table with page checksums, and return its rows as JSON."""
    count, arrays, expected = random.randint(1, 60), {}, {}
    for name in "abcd"[: random.randint(1, 4)]:
        kind, cell = random_type(random, 2)
        cells, expected[name] = zip(*(cell(random) for _ in range(count)), strict=True)
        arrays[name] = pa.array(cells, kind)
    pq.write_table(
        pa.table(arrays),
        path,
        row_group_size=random.choice((7, 25, 100)),
        compression=random.choice(("none", "snappy", "zstd")),
        use_dictionary=random.random() < 0.5,
        data_page_version=random.choice(("1.0", "2.0")),
        write_page_checksum=True,
    )
    return [dict(zip(expected, row, strict=True)) for row in zip(*expected.values(), strict=True)]


def check_random_table(seed, path):
    random = Random(seed)
    expected = write_random_table(random, path)
    rows, _ = read(path)
    assert [(document(row), row.loss) for row in rows] == [(each, "") for each in expected], seed
    end = random.randint(0, len(rows))
    assert [row[:3] for row in read(path, end)[0]] == [row[:3] for row in rows[end:]], seed

    # Page headers have no checksum, so this damages the last byte of a page's content.
    metadata, data = pq.read_metadata(path), bytearray(path.read_bytes())
    index = random.randrange(metadata.num_row_groups)
    column = metadata.row_group(index).column(random.randrange(metadata.num_columns))
    start = column.dictionary_page_offset or column.data_page_offset
    data[start + column.total_compressed_size - 1] ^= 0x10
    path.write_bytes(data)
    rows, _ = read(path)
    group_rows = metadata.row_group(0).num_rows
    assert [row.line for row in rows] == list(range(1, len(expected) + 1)), seed
    assert any(isinstance(row.content, str) for row in rows), seed
    for number, (row, cells) in enumerate(zip(rows, expected, strict=True)):
        if isinstance(row.content, str):
            assert number // group_rows == index, seed
        else:
            assert document(row) == cells, seed

    for _ in range(3):  # Damage anywhere, including the footer, must not crash the reader.
        data[random.randrange(len(data))] = random.randrange(256)
    path.write_bytes(data)
    try:
        rows, _ = read(path)
    except Refused:
        return
    assert len(rows) == len(expected) or any(isinstance(row.content, str) for row in rows), seed


@pytest.mark.slow
@pytest.mark.parametrize("batch_bytes", [1, 4 * 1024 * 1024])
def test_random_tables_keep_their_values_and_account_for_damaged_rows(
    path, monkeypatch, batch_bytes
):
    monkeypatch.setattr(parquet_file, "_BATCH_BYTES", batch_bytes)
    for seed in range(batch_bytes, batch_bytes + 10):
        check_random_table(seed, path)


@pytest.mark.parametrize(
    ("kind", "count", "text"),
    [
        (pa.timestamp("ns"), 1_700_000_000_123_456_789, "2023-11-14T22:13:20.123456789"),
        (pa.timestamp("ns", "UTC"), -1, "1969-12-31T23:59:59.999999999Z"),
        (pa.timestamp("ms", "-03:30"), 0, "1969-12-31T20:30:00-03:30"),
        (pa.timestamp("us", "+01:00"), LAST_SECOND * 10**6, "9999-12-31T23:59:59Z"),
        (pa.timestamp("ms", "No/Where"), 0, "1970-01-01T00:00:00Z"),
        (pa.timestamp("ms", "Europe/Berlin"), -(10**13), "1653-02-10T06:13:20Z"),
        (pa.timestamp("us"), 2**63 - 1, "+294247-01-10T04:00:54.775807"),
        (pa.date32(), -719_529, "-0001-12-31"),
        (pa.time64("ns"), 1, "00:00:00.000000001"),
        (pa.duration("ns"), -1, "-PT0.000000001S"),
    ],
)
def test_times_keep_their_precision_in_any_year(path, kind, count, text):
    integers = pa.array([count], pa.int32() if kind.bit_width == 32 else pa.int64())
    pq.write_table(pa.table({"at": integers.view(kind)}), path)
    assert document(read(path)[0][0]) == {"at": text}


def test_a_timestamp_as_the_key_keeps_the_form_of_earlier_releases(path):
    moment = datetime(2024, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    pq.write_table(pa.table({"at": [moment]}), path)
    (row,), _ = read(path, key="at")
    key, value = key_and_value(row.content, Columns("at", None), None)
    assert (key.decode(), json.loads(value)) == (str(moment), {"at": moment.isoformat()})


def test_int96_times_do_not_wrap_around(path):
    far = pa.array([[LAST_SECOND * 10**6 + 5, None, -(10**16)]], pa.list_(pa.timestamp("us")))
    fine = pa.array([-1], pa.timestamp("ns"))
    table = pa.table({"far": far, "fine": fine})
    pq.write_table(table, path, use_deprecated_int96_timestamps=True)
    assert document(read(path)[0][0]) == {
        "far": ["9999-12-31T23:59:59.000005", None, "1653-02-10T06:13:20"],
        "fine": "1969-12-31T23:59:59.999999999",
    }


def test_binary_cells_are_unchanged_as_key_or_value_and_announced_in_json(path):
    pq.write_table(pa.table({"id": [b"\xffa"], "name": [b"ann"], "other": [float("nan")]}), path)
    (row,), notes = read(path, key="name", value="id")
    assert key_and_value(row.content, Columns("name", "id"), None) == (b"ann", b"\xffa")
    assert (notes, row.loss) == ("", "")
    (row,), notes = read(path, key="id")
    assert document(row)["name"] == b64encode(b"ann").decode()
    assert "id, name as base64" in notes
    (row,), notes = read(path, key="name", is_text=True)
    assert document(row)["name"] == "ann"
    assert "column id has bytes that are not UTF-8" in row.loss


def test_paths_and_combined_keys_find_their_columns(path):
    pq.write_table(pa.table({"a": [b"x"], "s": [{"n": 1, "v": "y"}]}), path)

    def stored(key, value):
        wishes = ImportOptions(key=key, value=value)
        plan, _ = find_plan(path, wishes)
        columns = choose_columns(path, plan, wishes)
        (row,) = FileSource(path, plan).rows(0, 1)
        return key_and_value(row.content, columns, None)

    assert stored("a,s.n", "s.v") == (b"x/1", b"y")
    assert stored("s.n", WHOLE_ROW) == (b"1", b'{"a":"eA==","s":{"n":1,"v":"y"}}')
    with pytest.raises(Refused, match="has no column"):
        stored("missing", "absent")


def test_uuids_are_text_and_fixed_size_lists_are_arrays(path):
    pairs = pa.array([[1, 2], [3, 4]], pa.list_(pa.int8(), 2))
    pq.write_table(pa.table({"id": pa.array([bytes(16)] * 2, pa.uuid()), "pair": pairs}), path)
    assert document(read(path)[0][1]) == {"id": str(UUID(int=0)), "pair": [3, 4]}


@pytest.mark.parametrize("kind", [pa.float16(), pa.float32(), pa.float64()])
def test_nan_and_infinities_are_stored_as_text_and_reported(path, kind):
    numbers = pa.array([[1.5], [float("nan"), float("-inf")]]).cast(pa.list_(kind))
    pq.write_table(pa.table({"x": numbers}), path)
    (finite, odd), _ = read(path)
    assert (document(finite), finite.loss) == ({"x": [1.5]}, "")
    assert document(odd) == {"x": ["NaN", "-Infinity"]}
    assert "--text" in odd.loss
    assert not read(path, is_text=True)[0][1].loss


def test_duplicate_names_are_numbered_and_announced(path):
    inner = pa.StructArray.from_arrays([pa.array([4]), pa.array([5])], names=["x", "x"])
    pq.write_table(pa.table([[1], [2], [3], inner], names=["a", "a", "a_2", "s"]), path)
    (row,), notes = read(path)
    assert document(row) == {"a": 1, "a_3": 2, "a_2": 3, "s": {"x": 4, "x_2": 5}}
    assert "a_3, s.x_2" in notes


def test_text_that_is_not_utf8_rejects_only_its_row(path):
    pq.write_table(pa.table({"a": pa.array([b"x", b"\xff", b"y"]).view(pa.string())}), path)
    (first, broken, last), _ = read(path)
    assert (document(first), document(last)) == ({"a": "x"}, {"a": "y"})
    assert broken.content == "column a has text that is not UTF-8"


def test_a_row_that_is_too_large_is_rejected_before_it_is_converted(path, monkeypatch):
    monkeypatch.setattr(parquet_file, "_PLAIN_ROW_BYTES_MAX", 100_000)
    monkeypatch.setattr(parquet_file, "_BATCH_BYTES", 10_000)
    lists = [[1], [2], [0] * 10_000, [3]]
    pq.write_table(pa.table({"a": pa.array(lists, pa.list_(pa.int8()))}), path)
    rows, _ = read(path)
    assert "too large" in rows.pop(2).content
    assert [document(row)["a"] for row in rows] == [[1], [2], [3]]


def test_a_huge_row_in_a_group_of_its_own_is_not_read(path, monkeypatch):
    monkeypatch.setattr(parquet_file, "_PLAIN_ROW_BYTES_MAX", 1000)
    monkeypatch.setattr(parquet_file._Reader, "_group", lambda *_: pytest.fail("it was read"))
    pq.write_table(pa.table({"a": ["x" * 3000]}), path)
    assert "too large" in read(path)[0][0].content


def test_int96_times_before_1970_from_an_older_arrow_are_recognised():
    assert parquet_cells._has_negative_int96("parquet-cpp-arrow version 22.0.0")
    assert not parquet_cells._has_negative_int96("parquet-cpp-arrow version 23.0.1")
    assert not parquet_cells._has_negative_int96("parquet-mr version 1.13.1 (build db41)")


def test_damage_in_an_export_is_detected(path):
    parquet_file.write_rows(path, [Saved("b", "k", text="some text that is stored")])
    path.write_bytes(path.read_bytes().replace(b"some text", b"same text"))
    (row,), _ = read(path)
    assert "cannot be read" in row.content
    assert parquet_file.buckets_of(path) == {"b"}


@pytest.mark.slow
def test_a_categorical_column_does_not_enlarge_the_batches_of_other_columns(path):
    table = pa.table({"doc": ["x"] * 3000 + ["y" * 50_000] * 1000, "c": ["a"] * 4000})
    table = table.set_column(1, "c", table["c"].dictionary_encode())
    pq.write_table(table, path, use_dictionary=["c"], compression="zstd", write_batch_size=8)
    del table
    before = pa.total_allocated_bytes()
    for row in parquet_file.read_rows(path, parquet_file.ParquetLayout(), 0, is_exported=False):
        assert list(row.content.values) == ["doc", "c"]
        assert pa.total_allocated_bytes() - before < 16 * 2**20


def test_a_repeated_string_is_measured_before_it_is_expanded(path):
    cells = pa.DictionaryArray.from_arrays([0] * 1001, ["z" * 100_000])
    table = pa.table({"v": pa.ListArray.from_arrays([0, 1000, 1001], cells)})
    pq.write_table(table, path, store_schema=False)
    before = pa.total_allocated_bytes()
    rows = parquet_file.read_rows(path, parquet_file.ParquetLayout(), 0, is_exported=False)
    assert "DYN_IMPORT_LIMITS" in next(rows).content
    assert pa.total_allocated_bytes() - before < 16 * 2**20
    assert document(next(rows)) == {"v": ["z" * 100_000]}


def test_all_kinds_of_strings_can_be_read_as_dictionaries(path):
    columns = {
        "map": pa.array([[("a", "b")]], pa.map_(pa.string(), pa.string())),
        "large": pa.array(["a"], pa.large_string()),
        "pair": pa.array([["a", "b"]], pa.list_(pa.string(), 2)),
        "null": pa.array([None], pa.string()),
    }
    pq.write_table(pa.table(columns), path)
    expected = {"map": [["a", "b"]], "large": "a", "pair": ["a", "b"], "null": None}
    assert document(read(path)[0][0]) == expected


@pytest.mark.parametrize(("in_column", "in_group"), [(77, 7), (77, 0), (77, 2**50), (2**50, 2**50)])
def test_false_row_counts_are_reported_once(path, in_column, in_group):
    def field(number):
        """Return a 64-bit integer in Thrift's compact protocol."""
        groups = [2 * number >> shift & 127 for shift in range(0, number.bit_length() + 1, 7)]
        return bytes([0x16, *(each | 128 for each in groups[:-1]), groups[-1]])

    pq.write_table(pa.table({"key": list(map(str, range(77)))}), path, write_statistics=False)
    data = path.read_bytes()
    start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
    a, b, c, d = data[start:-8].split(field(77))
    footer = a + field(0) + b + field(in_column) + c + field(in_group) + d
    path.write_bytes(data[:start] + footer + len(footer).to_bytes(4, "little") + b"PAR1")
    *rows, report = read(path)[0]
    assert "row group 1" in report.content
    assert [document(row)["key"] for row in rows] == list(map(str, range(min(77, in_group))))


def test_column_metadata_that_contradicts_the_schema_does_not_abort_the_process(path):
    pq.write_table(pa.table({"name": ["a"]}), path)
    optional, required = b"\x25\x02\x18\x04name", b"\x25\x00\x18\x04name"
    path.write_bytes(path.read_bytes().replace(optional, required))
    assert "damaged" in read(path)[0][0].content


@pytest.mark.parametrize("kind", [pa.string(), pa.binary()])
def test_a_struct_with_a_required_field_may_be_null_throughout_a_group(path, kind):
    address = pa.struct([pa.field("city", kind, nullable=False)])
    pq.write_table(pa.table({"key": ["a", "b"], "address": pa.array([None] * 2, address)}), path)
    assert [document(row)["address"] for row in read(path)[0]] == [None, None]

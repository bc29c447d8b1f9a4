"""Writing Arrow tables to a bucket, as the tasks of Dask and Ray do."""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any, NewType, TypeAliasType

import msgspec
import pyarrow as pa
import pydantic
import pydantic.v1
import pytest
from typing_extensions import TypedDict

from dynamo_py import InvalidRequest, sync
from dynamo_py.analysis.tasks import TableWriter


@dataclass
class Total:
    city: str
    amount: int


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with (
        sync.open_node(tmp_path_factory.mktemp("node"), partitions=4, listen="127.0.0.1:0") as node,
        sync.connect(node.addresses["client"], codec="json") as store,
    ):
        yield store


@pytest.mark.slow
@pytest.mark.parametrize("name", ["totals", "strong/totals"])
def test_writing_a_table_twice_leaves_one_value_for_each_key(store, name):
    bucket = store.bucket(name)
    writer, table = TableWriter(bucket, "id", None, 600), pa.table({"id": [1, 2], "n": [5, None]})
    assert writer.write(table) == writer.write(table) == 2
    found = {each.key: each.values for each in bucket.scan(values=True)}
    assert found == {"1": ({"n": 5},), "2": ({"n": None},)}
    assert 0 < bucket.ttl("1") <= 600


def test_a_writer_in_another_process_overrides_the_ttl_of_the_bucket(store):
    store.admin.set_bucket("archive", ttl=600)
    bucket = store.bucket("archive")
    writer = pickle.loads(pickle.dumps(TableWriter(bucket, "id", None, sync.NEVER)))
    writer.write(pa.table({"id": [1, 2], "n": [5, 6]}))
    assert [each.siblings[0].ttl for each in bucket.scan(values=True)] == [None, None]


def test_a_model_validates_rows_and_drops_no_column(store):
    bucket = store.bucket("typed", model=Total)
    writer, columns = TableWriter(bucket, "city", None, None), {"city": ["Oslo"], "amount": [3]}
    writer.write(pa.table(columns))
    for wrong in ({"amount": ["many"]}, {"other": [1]}):
        with pytest.raises(InvalidRequest, match="Oslo"):
            writer.write(pa.table(columns | wrong))
    assert bucket.get("Oslo").one() == Total("Oslo", 3)


@pytest.mark.parametrize("columns", [{"id": ["a", "a"]}, {"id": ["a", None]}, {"name": ["a"]}])
def test_a_table_with_duplicate_or_missing_keys_is_not_written(store, columns):
    bucket = store.bucket("rejected")
    with pytest.raises(InvalidRequest, match="key"):
        TableWriter(bucket, "id", None, None).write(pa.table(columns))
    assert bucket.count() == 0


class Cat(msgspec.Struct, tag=True):
    age: int


class Dog(Cat):
    pass


class File(pydantic.BaseModel):
    data: bytes
    owner: str = pydantic.Field("", alias="Owner")


@pytest.mark.parametrize(
    ("model", "first", "second"),
    [
        (Cat | Dog, Cat(1), Dog(1)),
        (File, File(data=b"hi", Owner="ann"), File(data=b"")),
        (dict[str, int], {"x": 1}, {"y": 2}),
    ],
)
def test_instances_survive_a_round_trip(store, model, first, second):
    bucket = store.bucket("instances", model=model)
    bucket.overwrite_many({"a": first, "b": second})
    table = pa.Table.from_batches(bucket.parts(1)[0].batches())
    TableWriter(bucket, "key", None, None).write(table)
    assert [bucket.get(key).one() for key in "ab"] == [first, second]


@pytest.mark.parametrize("cell", [b"bytes", float("inf")])
def test_a_model_never_changes_a_cell_that_json_lacks(store, cell):
    bucket = store.bucket("changed", model=dict[str, str | float | None])
    with pytest.raises(InvalidRequest, match="would change"):
        TableWriter(bucket, "key", None, None).write(pa.table({"key": ["k"], "v": [cell]}))


@pytest.mark.parametrize(
    "cells",
    [
        [date(2026, 1, 2), datetime(2026, 1, 2, 12, tzinfo=UTC)],
        ["text", b"bytes"],
        [{"x": 1}, {"y": 2}],
        [2**70, None],
    ],
)
def test_the_objects_in_a_pandas_column_are_not_coerced(store, cells):
    frame = pytest.importorskip("pandas").DataFrame({"key": ["a", "b"], "v": cells}, dtype=object)
    bucket = store.bucket("objects", codec="cbor")
    TableWriter(bucket, "key", None, None).write(frame)
    assert [bucket.get(key).one()["v"] for key in "ab"] == cells


class Keyed(msgspec.Struct, tag=True):
    key: str = ""


class Tally(pydantic.BaseModel):
    counts: dict[bytes, int]


class Named(pydantic.BaseModel):
    key: str = ""
    name: str


class Open(pydantic.BaseModel, extra="allow"):
    size: int


class KeyedDict(TypedDict, total=False):
    key: str


class OldRoot(pydantic.v1.BaseModel):
    __root__: dict[str, int]


class Digest(pydantic.BaseModel, ser_json_bytes="hex", val_json_bytes="hex"):
    data: bytes


class Buffer(msgspec.Struct):
    data: bytearray


class Line(pydantic.BaseModel):
    unit_price: int = pydantic.Field(alias="unitPrice")
    parts: list[Line] = pydantic.Field([])

    @pydantic.computed_field(alias="Total")
    def total(self) -> int:
        return 2 * self.unit_price


@dataclass
class Login:
    salt: bytes
    site: pydantic.HttpUrl | None = None


def local_model_and_value():
    class Inner(pydantic.BaseModel):
        size: int

    class Outer(pydantic.BaseModel):
        inner: Inner
        key: str = ""

    return Outer, Outer(inner=Inner(size=1), key="k")


NAMED = Named(key="k", name="ann")
Document = pydantic.RootModel[dict[str, Any]]


@pytest.mark.parametrize(
    ("model", "value"),
    [
        (Keyed | Cat, Keyed("k")),
        (Keyed | Cat, Cat(1)),
        (Keyed | None, Keyed("k")),
        (KeyedDict | None, {"key": "k"}),
        (pydantic.RootModel[Named], pydantic.RootModel[Named](NAMED)),
        (pydantic.RootModel[Named | Open], pydantic.RootModel[Named | Open](NAMED)),
        (TypeAliasType("Alias", Named), NAMED),
        (NewType("New", Named), NAMED),
        (Named | Open, Open(size=1)),
        local_model_and_value(),
        (OldRoot, OldRoot(__root__={"x": 1})),
        (Digest, Digest(data=b"\xff")),
        (Buffer, Buffer(bytearray(b"hi"))),
        (Tally, Tally(counts={b"hi": 1})),
        (Document, Document({"x": 1})),
        (Line, Line(unitPrice=2, parts=[Line(unitPrice=1)])),
        (Login, Login(b"abcd")),
        (Login, Login(b"abcd", pydantic.HttpUrl("http://localhost/"))),
    ],
)
def test_key_fields_binary_names_and_root_models_survive_a_round_trip(store, model, value):
    bucket = store.bucket("unusual", model=model)
    bucket.overwrite("k", value)
    table = pa.Table.from_batches(bucket.parts(1)[0].batches())
    TableWriter(bucket, "key", None, None).write(table)
    assert bucket.get("k").one() == value


def test_a_bytearray_is_stored_like_bytes(store):
    columns = {"key": ["k"], "data": [bytearray(b"hi")], "owner": ["ann"]}
    frame = pytest.importorskip("pandas").DataFrame(columns)
    bucket = store.bucket("files", model=File)
    TableWriter(bucket, "key", None, None).write(frame)
    assert bucket.get("k").one().data == b"hi"


class DatedFile(File):
    day: date = date(2026, 1, 1)


def write_file(bucket, cells):
    table = pa.Table.from_pylist([{"key": "k", "data": b"hi", **cells}])
    TableWriter(bucket, "key", None, None).write(table)


@pytest.mark.parametrize("cells", [{}, {"owner": ""}, {"Owner": ""}, {"day": "2026-01-01"}])
def test_a_row_with_bytes_may_omit_columns_that_have_defaults(store, cells):
    bucket = store.bucket("dated", model=DatedFile)
    write_file(bucket, cells)
    assert bucket.get("k").one() == DatedFile(data=b"hi")


@pytest.mark.parametrize("cells", [{"day": None}, {"Owner": None}, {"Owner": b"a"}, {"other": 1}])
def test_a_row_with_bytes_is_rejected_if_a_cell_would_change(store, cells):
    with pytest.raises(InvalidRequest):
        write_file(store.bucket("dated", model=DatedFile), cells)


@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_columns_of_aliased_and_computed_fields_allow_the_conversion_of_other_cells(store, extra):
    class Line(pydantic.BaseModel, extra=extra):
        due_day: date = pydantic.Field(alias="dueDay")

        @pydantic.computed_field(alias="dueYear")
        def due_year(self) -> int:
            return self.due_day.year

    class Order(Line):
        lines: list[Line]

    bucket, line = (
        store.bucket(f"due-{extra}", model=Order),
        {"due_day": "2026-01-02", "due_year": 1},
    )
    writer, row = TableWriter(bucket, "id", None, None), {"id": "a", "lines": [line], **line}
    writer.write(pa.Table.from_pylist([row]))
    assert bucket.get("a").one() == Order(dueDay="2026-01-02", lines=[Line(dueDay="2026-01-02")])
    for other in ("dueDay", "unknown"):
        with pytest.raises(InvalidRequest):
            writer.write(pa.Table.from_pylist([row | {other: "2027-01-01"}]))

"""Arrow batches hold exactly the stored values, or raise an error that names the key."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Context, Decimal
from uuid import UUID

import msgspec
import pytest

from dynamo_py import InvalidRequest, SiblingsFound, UnreadableValue, sync
from dynamo_py.client.parts.part import schema_of

pa = pytest.importorskip("pyarrow", exc_type=ImportError)

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


@dataclass
class Order:
    id: UUID
    price: Decimal
    placed: datetime
    tags: set[str]
    note: str | None = None


@pytest.fixture
def store(address):
    with sync.connect(address) as store:
        yield store


@pytest.fixture
def bucket(store, name):
    return store.bucket(name[-60:], codec="cbor")


def table(bucket, *schema, **options):
    parts = bucket.parts(6)
    return pa.Table.from_batches(b for part in parts for b in part.batches(*schema, **options))


def test_all_parts_have_the_fields_of_all_values(bucket):
    bucket.overwrite_many({"a": {"n": 1, "in": [{"x": 1}]}, "b": {"n": 0.5, "in": [{"y": "z"}]}})
    bucket.put("c", {"by_id": {1: "one"}})
    assert sorted(table(bucket).to_pylist(), key=lambda row: row["key"]) == [
        {"key": "a", "n": 1, "in": [{"x": 1, "y": None}], "by_id": None},
        {"key": "b", "n": 0.5, "in": [{"x": None, "y": "z"}], "by_id": None},
        {"key": "c", "n": None, "in": None, "by_id": [(1, "one")]},
    ]


@pytest.mark.parametrize(
    ("value", "column"),
    [
        (1.5, pa.int64()),
        (2**70, pa.int64()),
        (True, pa.float64()),
        (2**53 + 1, pa.float64()),
        (0.1, pa.float32()),
        ("text", pa.binary()),
        (b"text", pa.string()),
        ("text", pa.list_(pa.string())),
        ([1.5], pa.list_(pa.int64())),
        ({"x": 1, "y": 2}, pa.struct({"x": pa.int64()})),
        (5, pa.timestamp("us")),
        (NOON, pa.timestamp("us")),
        (NOON, pa.date32()),
        (date(2026, 1, 2), pa.int64()),
        (Decimal("0.123"), pa.decimal128(9, 2)),
        (1, pa.null()),
    ],
)
def test_a_value_is_never_coerced(bucket, value, column):
    bucket.put("odd", {"f": value})
    with pytest.raises(UnreadableValue) as caught:
        table(bucket, pa.schema({"f": column}))
    assert (caught.value.key, caught.value.field) == ("odd", "f")


@pytest.mark.slow
def test_a_field_outside_the_sample_is_dropped_only_on_request(bucket):
    bucket.overwrite_many({"a": {"x": 1}, "b": {"y": 2}})
    part = bucket.parts(1)[0]
    with pytest.raises(UnreadableValue, match="sample=None"):
        table(bucket, part.schema(sample=1))
    assert table(bucket, part.schema(sample=None)).shape == (2, 3)
    assert table(bucket, part.schema(sample=0, types={"x": "int8", "y": "int8"})).shape == (2, 3)
    assert table(bucket, columns=["x"]).shape == (2, 1)


@pytest.mark.slow
def test_a_model_declares_columns_that_have_no_values(store, name):
    orders = store.bucket(name, model=Order)
    assert table(orders).schema.field("note").type == pa.string()
    order = Order(UUID(int=1), Decimal("1.10"), NOON, {"b", "a"})
    orders.put("k", order)
    row = vars(order) | {"key": "k", "id": str(order.id), "tags": ["a", "b"]}
    assert table(orders).to_pylist() == [row]


def test_a_pydantic_model_has_a_column_for_each_field(store, name):
    model = pytest.importorskip("pydantic").create_model("Item", count=(int, ...))
    items = store.bucket(name, model=model)
    items.put("k", model(count=2))
    assert table(items).to_pylist() == [{"key": "k", "count": 2}]


@pytest.fixture
def lines(store, name):
    pydantic = pytest.importorskip("pydantic")

    class Line(pydantic.BaseModel):
        unit_price: int = pydantic.Field(alias="unitPrice")
        parts: list[Line] = pydantic.Field([])

        @pydantic.computed_field(alias="Total")
        def total(self) -> int:
            return 2 * self.unit_price

    bucket = store.bucket(name[-60:], model=Line)
    bucket.put("k", Line(unitPrice=5, parts=[Line(unitPrice=1)]))
    return bucket


def test_a_computed_field_is_a_column_at_every_depth(lines):
    parts = [{"unit_price": 1, "parts": [], "total": 2}]
    assert table(lines).to_pylist() == [{"key": "k", "unit_price": 5, "parts": parts, "total": 10}]


def test_a_schema_may_leave_out_computed_fields(lines):
    parts = pa.list_(pa.struct({"unit_price": pa.int8(), "parts": pa.list_(pa.null())}))
    schema = pa.schema({"unit_price": pa.int8(), "parts": parts})
    assert table(lines, schema)["parts"].to_pylist() == [[{"unit_price": 1, "parts": []}]]


@pytest.mark.parametrize(
    ("column", "cell"), [("unit_price", 5), ("unitPrice", 5), ("total", 10), ("Total", 10)]
)
def test_a_column_can_be_named_as_in_python_or_as_in_json(lines, column, cell):
    assert table(lines, columns=[column]).to_pylist() == [{column: cell}]
    whole = table(lines, lines.parts(1)[0].schema(types={column: "int8"}))
    assert (whole.num_columns, whole[column].to_pylist()) == (4, [cell])


def test_a_renamed_field_of_a_struct_can_be_named_as_in_python(store, name):
    model = msgspec.defstruct("Line", [("unit_price", int)], rename="camel")
    bucket = store.bucket(name[-60:], model=model)
    bucket.put("k", model(5))
    assert table(bucket).to_pylist() == [{"key": "k", "unitPrice": 5}]
    assert table(bucket, columns=["unit_price"]).to_pylist() == [{"unit_price": 5}]


@dataclass
class Square:
    side: int

    @property
    def area(self) -> int:
        return self.side**2


def test_a_column_that_the_model_lacks_is_null_unless_it_names_a_property(store, name, caplog):
    bucket = store.bucket(name[-60:], model=Square)
    bucket.put("k", Square(2))
    (part,) = bucket.parts(1)
    (batch,) = part.batches(part.schema(types={"other": "int8"}))
    assert batch.to_pylist() == [{"key": "k", "side": 2, "other": None}]
    assert "the model has no such field" in caplog.text
    with pytest.raises(InvalidRequest, match="'area' is a property"):
        part.schema(types={"area": "int8"})


def engine_table(bucket, sample=None):
    (part,) = bucket.parts(1)
    schema = schema_of(part, None, None, "key", sample, is_for_engine=True)
    return pa.Table.from_batches(part.batches(schema))


@pytest.mark.parametrize(
    ("read", "price"),
    [
        *((table, each) for each in ("9.50", "0.000", "123456789012.34", "-0.000000000001")),
        *((engine_table, each) for each in ("9.50", "1E+24", "-1E-12", "999999999999999999.999")),
    ],
)
def test_a_column_of_decimals_holds_its_values_and_leaves_room_for_arithmetic(bucket, read, price):
    compute = pytest.importorskip("pyarrow.compute")
    price = Decimal(price)
    bucket.put("k", {"price": price, "count": 2, "in": [{"price": price}], "by": {price: 1}})
    found = read(bucket)
    nested = found["in"].combine_chunks().flatten().field("price")
    for prices in (found["price"], nested, found["by"].combine_chunks().keys):
        assert compute.add(prices, prices).to_pylist() == [2 * price]
        assert compute.multiply(prices, found["count"]).to_pylist() == [2 * price]
        assert compute.multiply(prices, prices).to_pylist() == [Context(76).multiply(price, price)]


def test_an_engine_can_multiply_a_price_by_a_count_and_a_rate(bucket):
    multiply = pytest.importorskip("pyarrow.compute").multiply
    bucket.put("k", {"price": Decimal("9.50"), "count": 2, "rate": Decimal("1.19")})
    found = engine_table(bucket)
    gross = multiply(multiply(found["price"], found["count"]), found["rate"])
    assert gross.to_pylist() == [Decimal("22.61")]


@pytest.mark.parametrize("large", ["1E+18", "-" + "9" * 29 + "." + "9" * 9])
def test_an_engine_reads_every_unsampled_decimal_that_release_0_4_read(bucket, large):
    multiply = pytest.importorskip("pyarrow.compute").multiply
    bucket.overwrite_many({key: {"price": Decimal("9.50"), "count": 1} for key in "abc"})
    *_, last = bucket.parts(1)[0]
    bucket.overwrite(last.key, {"price": Decimal(large), "count": 1})
    found = engine_table(bucket, sample=1)
    assert multiply(found["price"], found["count"]).to_pylist() == [9.5, 9.5, Decimal(large)]


def test_the_decimals_of_a_part_have_128_bits_and_room_for_values_outside_the_sample(bucket):
    bucket.put("k", {"price": Decimal("9.50")})
    (part,) = bucket.parts(1)
    assert part.schema().field("price").type == pa.decimal128(18, 9)
    assert part.schema(sample=1).field("price").type == pa.decimal128(38, 9)
    bucket.put("large", {"price": Decimal("1E+28")})
    assert part.schema().field("price").type == pa.decimal128(38, 9)


def test_a_set_under_a_binary_key_becomes_a_sorted_list(bucket):
    bucket.set_of(b"\xff").add("b", "a")
    assert table(bucket).to_pylist() == [{"key": b"\xff", "value": ["a", "b"]}]


def test_siblings_need_a_resolver(store, bucket):
    bucket.put("k", 1)
    bucket.put("k", 2)
    with pytest.raises(SiblingsFound):
        table(bucket)
    resolved = store.bucket(bucket.name, codec="cbor", resolver=sum)
    assert table(resolved).to_pylist() == [{"key": "k", "value": 3}]


def test_the_keys_do_not_replace_a_field_of_the_same_name(bucket):
    bucket.put("song", {"key": "C major"})
    with pytest.raises(UnreadableValue, match="rename"):
        table(bucket)
    assert table(bucket, key="id").to_pylist() == [{"id": "song", "key": "C major"}]


@pytest.mark.parametrize(
    "options",
    [{"columns": "x"}, {"columns": []}, {"columns": ["x"]}, {"types": {"x": int}}, {"sample": -1}],
)
def test_an_invalid_option_is_named(bucket, options):
    with pytest.raises(InvalidRequest, match=next(iter(options))):
        bucket.parts(1)[0].schema(**options)


@pytest.mark.slow
def test_batches_that_read_ahead_keep_the_order_of_an_iteration(bucket):
    bucket.overwrite_many({f"k{n}": n for n in range(2000)})
    part = bucket.parts(1)[0]
    rows = pa.Table.from_batches(part.batches()).to_pylist()
    assert rows == [{"key": each.key, "value": each.one()} for each in part]
    assert len(rows) == 2000

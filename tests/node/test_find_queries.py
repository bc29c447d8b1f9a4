"""Queries on nested fields, compound indexes, times and decimals, compared with a naive model."""

from __future__ import annotations

import itertools
import math
import random
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Generic, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
import trio

import dynamo_py
from dynamo_py.client.values.field_types import declared_types
from dynamo_py.errors import DeadlineExceeded, InvalidRequest
from dynamo_py.requests.coordinator.multi_key import find as coordinator
from dynamo_py.storage.replica.index import index, search
from dynamo_py.storage.replica.index.entries import TERM_BYTES_MAX

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)
HALF = NOON + timedelta(seconds=0.5)
TIMES = {
    "2027-01-05T12:00:00Z": NOON,
    "2027-01-05T14:00:00+02:00": NOON,
    "2027-01-05T12:00:00.5Z": HALF,
    "2027-01-05T11:00:00": NOON - timedelta(hours=1),
    "2027-01-04T23:00:00-14:00": NOON + timedelta(hours=1),
    "2027-01-05": NOON - timedelta(hours=12),
}
DECIMALS = {text: Decimal(text) for text in ("9.50", "9.5", "10.00", "-1", "1E+30")}
LONG = "x" * 300
TEXTS = ["", "a", "a\0", "ab", "01", "2027-01", LONG + "1", LONG + "2", *TIMES, *DECIMALS]
NUMBERS = [-1, 2, 9.5, 10, 10**30, 10**30 + 1, math.inf]
ELEMENTS = [*TEXTS, *NUMBERS, True, None, math.nan, {}]
BOUNDS = {
    "text": TEXTS,
    "number": NUMBERS,
    "decimal": [*DECIMALS.values()],
    "time": [*TIMES.values()],
}
MISSING = (0, 0)


@pytest.fixture
async def node():
    async with dynamo_py.open_node(data_dir=None, partitions=4) as opened:
        yield opened


async def indexed(node, fields: str, *, codec="json", **options):
    await node.store.admin.set_bucket("b", codec=codec, index=fields)
    return node.store.bucket("b", **options)


async def keys(bucket, *asked, limit=None, **options) -> list[str]:
    """Return all keys that match, resuming from a cursor after every ``limit`` keys."""
    found, cursor = [], None
    while True:
        page = bucket.find(*asked, limit=limit, cursor=cursor, **options)
        found += [each.key async for each in page]
        if (cursor := page.cursor) is None:
            return found


# --- the model ------------------------------------------------------------------------------------


def rank(value, reading: str):
    """Return the sort key of a value, or None if a query of this reading does not see it."""
    is_text = isinstance(value, str)
    if is_text and value in TIMES and reading in ("time", "times", "parsed"):
        value = TIMES[value]
    if is_text and value in DECIMALS and reading in ("decimal", "parsed"):
        value = DECIMALS[value]
    if isinstance(value, datetime):
        kinds, key = "time", (2, value.strftime("%Y-%m-%dT%H:%M:%S.%f"))
    elif isinstance(value, str):
        kinds, key = "text", (2, value)
    elif isinstance(value, bool):
        kinds, key = "boolean", (3, value)
    elif isinstance(value, int | float | Decimal) and not math.isnan(value):
        kinds, key = "number decimal", (1, value)
    else:
        return None
    return key if reading in (*kinds.split(), "literal", "times", "parsed") else None


def listed(value) -> list:
    return value if isinstance(value, list) else [value]


def rows_of(document: dict, name: str) -> list[list[list]]:
    """Return the elements of each field of an index, once for each element of ``in``."""
    return [
        [
            [
                element
                for owner in (
                    ([inner] if name.count("in.") > 1 else listed(document.get("in")))
                    if "." in field
                    else [document]
                )
                if isinstance(owner, dict)
                for element in listed(owner.get(field.removeprefix("in.")))
            ]
            for field in name.split("+")
        ]
        for inner in listed(document.get("in")) or [None]
    ]


def expected(documents, name, readings, is_match, reverse) -> list[str]:
    entries = []
    for key, document in documents.items():
        for columns in rows_of(document, name):
            ranks = []
            for at, (column, reading) in enumerate(zip(columns, readings, strict=True)):
                is_missing = at and not any(rank(each, "literal") for each in column)
                if is_missing:
                    ranks.append([MISSING] if reading in ("literal", "parsed") else [])
                else:
                    ranks.append(list(filter(None, (rank(each, reading) for each in column))))
            entries += [(each, key) for each in itertools.product(*ranks) if is_match(each)]
    return list(dict.fromkeys(key for _, key in sorted(entries, reverse=reverse)))


def random_fields(choice: random.Random) -> dict:
    def value():
        pool = choice.choice((ELEMENTS, ["a", "9.50", 10]))
        return choice.choice(pool) if choice.random() < 0.6 else choice.choices(pool, k=3)

    return {name: value() for name in "ab" if choice.random() < 0.85}


def random_query(choice: random.Random, count: int):
    """Return the arguments of a find, the reading of each field, and a test for an entry."""
    readings = ["times", *["parsed"] * (count - 1)]
    form = choice.choice(["equal", "range", "from", "to", "prefix", *["across"] * (count > 1)])
    if form == "across":
        ends = [(choice.choice(TEXTS), choice.choice(NUMBERS)) for _ in range(2)]
        low, high = sorted(ends)
        readings[:2] = "text", "number" if low[0] == high[0] else "literal"
        first, last = (tuple(rank(each, "literal") for each in end) for end in (low, high))
        return (low, high), {}, readings, lambda entry: first <= entry[:2] <= last
    at = choice.randrange(count + (form == "equal"))
    leading = tuple(choice.choice(["a", "9.50", 10, Decimal("9.5"), NOON]) for _ in range(at))
    for position, value in enumerate(leading):
        readings[position] = next(r for r in BOUNDS if type(value) is type(BOUNDS[r][0]))
    pinned = tuple(map(rank, leading, readings))
    if form == "equal":
        return (leading,), {}, readings, lambda entry: entry[:at] == pinned
    readings[at] = reading = "text" if form == "prefix" else choice.choice(list(BOUNDS))
    low, high = sorted(choice.choices(BOUNDS[reading], k=2))
    if form == "prefix":
        start = low[: choice.choice((1, 4, 400))]
        is_in = lambda key: key[1].startswith(start)  # noqa: E731
        asked, options = (leading,), {"prefix": start}
    else:
        low, high = None if form == "to" else low, None if form == "from" else high
        first, last = rank(low, reading) or (0,), rank(high, reading) or (9,)
        is_in = lambda key: first <= key <= last  # noqa: E731
        asked, options = ((*leading, low), (*leading, high)), {}
    return asked, options, readings, lambda entry: entry[:at] == pinned and is_in(entry[at])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "entries_max", "oversized_max"), [(1, 1000, 256), (2, 12, 256), (3, 12, 1)]
)
async def test_queries_return_what_the_model_returns(
    node, monkeypatch, seed, entries_max, oversized_max
):
    """The three cases: stored entries, a search by the replica, and a scan of the bucket."""
    monkeypatch.setattr(index, "ENTRIES_MAX", entries_max)
    monkeypatch.setattr(index, "OVERSIZED_KEYS_MAX", oversized_max)
    monkeypatch.setattr(search, "STEP_ELEMENTS", 2 if seed == 3 else 4096)
    choice, names = random.Random(seed), ["a", "in.a", "a+b", "in.a+b+in.b", "b+in.a"]
    documents = {f"k{number:02}": random_fields(choice) for number in range(20)}
    for document in documents.values():
        inner = [random_fields(choice) for _ in range(2)]
        document["in"] = choice.choice((inner, inner[0], [7, inner[0]], [], "a"))
    bucket = await indexed(node, ",".join(names))
    await bucket.overwrite_many(documents)
    matches = 0
    for _ in range(200 if seed == 1 else 40):
        name, reverse = choice.choice(names), choice.random() < 0.5
        asked, options, readings, is_match = random_query(choice, name.count("+") + 1)
        wanted = expected(documents, name, readings, is_match, reverse)
        limit = choice.choice((None, 3))
        found = await keys(bucket, name, *asked, reverse=reverse, limit=limit, **options)
        assert found == wanted, (name, asked, options, reverse)
        matches += len(found)
    assert matches > 100


# --- examples -------------------------------------------------------------------------------------


class State(Enum):
    NEW = "new"
    PAID = "paid"


@dataclass
class Order:
    state: State
    created: datetime
    day: date
    price: Decimal | None
    customer: UUID
    code: str


class PydanticOrder(pydantic.BaseModel):
    state: State
    created: datetime
    day: date
    price: Decimal | None
    customer: UUID
    code: str


StructOrder = msgspec.defstruct("StructOrder", list(Order.__annotations__.items()), module=__name__)
ORDERS = {
    "c": (State.NEW, NOON, date(2027, 1, 5), Decimal("9.50"), UUID(int=1), "10"),
    "b": (State.NEW, HALF, date(2027, 1, 6), Decimal("10.00"), UUID(int=2), "8"),
    "a": (
        State.PAID,
        datetime(2027, 1, 5, 5, tzinfo=timezone(timedelta(hours=-8))),
        *(date(2027, 1, 7), Decimal(100), UUID(int=2), "9"),
    ),
}


@pytest.mark.parametrize("model", [Order, PydanticOrder, StructOrder, "cbor"])
async def test_python_objects_are_found_and_sorted_by_value(node, model):
    names = "state+created,state+price,state+code,created,day,price,customer,code"
    rows = {key: dict(zip(Order.__annotations__, row, strict=True)) for key, row in ORDERS.items()}
    if model == "cbor":
        orders = await indexed(node, names, codec="cbor")
        await orders.overwrite_many({k: r | {"state": r["state"].value} for k, r in rows.items()})
    else:
        orders = await indexed(node, names, model=model)
        await orders.overwrite_many({key: model(**row) for key, row in rows.items()})
    for name in ("created", "day", "price", "code"):
        assert await keys(orders, name, limit=1) == ["c", "b", "a"], name
    for name in ("state+created", "state+price", "state+code"):
        assert await keys(orders, name, (State.NEW,), reverse=True) == ["b", "c"], name
    assert await keys(orders, "created", HALF, None) == ["b", "a"]
    assert await keys(orders, "state+created", ("new", None), ("new", NOON)) == ["c"]
    assert await keys(orders, "day", date(2027, 1, 6)) == ["b"]
    assert await keys(orders, "price", Decimal("9.5")) == await keys(orders, "price", 9.5) == ["c"]
    assert await keys(orders, "price", 5, 20) == ["c", "b"]
    assert await keys(orders, "customer", UUID(int=2)) == ["a", "b"]


class Line(msgspec.Struct, rename="camel"):
    unit_price: Annotated[Decimal, "in euros"] | None


class Invoice(TypedDict):
    lines: list[Line]
    taxes: dict[str, Decimal]
    number: str


def test_declared_types_are_found_through_lists_mappings_and_renamed_fields():
    types = declared_types(Invoice, "lines.unitPrice+taxes.vat+number+other")
    assert types == (Decimal, Decimal, str, None)


T = TypeVar("T")


@dataclass
class GenericItem(Generic[T]):
    price: Decimal
    extra: T


@pydantic.dataclasses.dataclass
class AliasedItem:
    amount: Decimal = pydantic.Field(alias="price")


@pytest.mark.parametrize(
    "model", [GenericItem[int], AliasedItem, pydantic.RootModel[dict[str, Decimal]]]
)
def test_declared_types_are_found_in_generic_aliased_and_root_models(model):
    assert declared_types(model, "price") == (Decimal,)


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_a_quoted_step_finds_a_name_with_a_separator(node, codec):
    values = {
        'tags."http.method"': {"tags": {"http.method": 1}},
        "tags.http.method": {"tags": {"http": {"method": 1}}},
        '"a.b".c."d.e"': {"a.b": [{"c": {"d.e": [2, 1]}}]},
        r'tags."c\u002b\u002b"': {"tags": {"c++": 1}},
        r'"x\u002cy"': {"x,y": 1},
        r'tags."say \"no.\""': {"tags": {'say "no."': 1}},
        'n+tags."k.v"': {"n": 1, "tags": {"k.v": 2}},
        'tags."plain"': {"tags": {'"plain"': 1}},
        'tags."open.end': {"tags": {'"open': {"end": 1}}},
    }
    bucket = await indexed(node, ",".join(values), codec=codec)
    await bucket.overwrite_many(values | {"unquoted": {"tags": {"plain": 1}}})
    for name in values:
        assert [each.key async for each in bucket.find(name, 1)] == [name]
    assert [each.key async for each in bucket.find('n+tags."k.v"', (1, 2))] == ['n+tags."k.v"']


async def test_a_name_with_quotes_keeps_its_literal_meaning(node):
    name = 'a."b.c"'
    bucket = await indexed(node, name)
    await bucket.put("top", {name: 1, "a": {"b.c": 2}})
    await bucket.put("nested", {"a": {'"b': {'c"': 1}, "b.c": 2}})
    assert [each.key async for each in bucket.find(name, 1)] == ["nested", "top"]
    assert [each.key async for each in bucket.find(name, 2)] == []


class Priced(pydantic.BaseModel):
    unit_price: Decimal = pydantic.Field(alias="unitPrice")

    @pydantic.computed_field(alias="Total")
    def total(self) -> Decimal:
        return self.unit_price * 10


@pydantic.dataclasses.dataclass
class PricedDataclass:
    unit_price: Decimal = pydantic.Field(alias="unitPrice")

    @pydantic.computed_field(alias="Total")
    def total(self) -> Decimal:
        return self.unit_price * 10


@dataclass
class PricedPlain:
    unit_price: Annotated[Decimal, pydantic.Field(alias="unitPrice")]

    @pydantic.computed_field(alias="Total")
    def total(self) -> Decimal:
        return self.unit_price * 10


@pytest.mark.parametrize("model", [Priced, PricedDataclass, PricedPlain])
async def test_computed_and_aliased_fields_are_indexed_like_other_fields(node, model, caplog):
    order = make_dataclass("Order", [("line", model)])
    bucket = await indexed(node, "line.unitPrice,line.Total,line.total", model=order)
    for price in ("10", "9.5"):
        line = pydantic.TypeAdapter(model).validate_python({"unitPrice": price})
        await bucket.put(price, order(line))
    for name in ("line.unitPrice", "line.Total"):
        assert [each.key async for each in bucket.find(name)] == ["9.5", "10"]
    assert [each.key async for each in bucket.find("line.Total", 95)] == ["9.5"]
    assert not caplog.text
    assert [each async for each in bucket.find("line.total", 95)] == []
    assert "the model stores the field 'total' as 'Total'" in caplog.text


async def test_a_query_by_a_computed_field_that_is_not_stored_logs_the_reason(node, caplog):
    class Closed(Priced, extra="forbid"):
        pass

    bucket = await indexed(node, "total", model=Closed)
    await bucket.put("k", Closed(unitPrice=1))
    assert [each async for each in bucket.find("total", 10)] == []
    assert "the model does not store the field 'total'" in caplog.text


async def test_fields_are_paired_within_a_nested_list_and_within_a_second_list(node):
    bucket = await indexed(node, "o.id+o.in.a+o.in.b,p.a+q.a+p.b+q.b")
    pairs = [{"a": 1, "b": 1}, {"a": 2, "b": 2}]
    await bucket.overwrite("k", {"o": [{"id": 1, "in": pairs}], "p": pairs, "q": pairs})
    for a, b, c, d in itertools.product((1, 2), repeat=4):
        assert await keys(bucket, "o.id+o.in.a+o.in.b", (a, b, c)) == ["k"] * (a == 1 and b == c)
        assert await keys(bucket, "p.a+q.a+p.b+q.b", (a, b, c, d)) == ["k"] * ((a, b) == (c, d))


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_times_whose_utc_is_outside_the_calendar_are_found(node, codec):
    bucket, east = await indexed(node, "a", codec=codec), timedelta(hours=5)
    first = datetime.min.replace(tzinfo=timezone(east))
    last = datetime.max.replace(tzinfo=timezone(-east))
    for key, moment in (("first", first), ("last", last)):
        await bucket.overwrite(key, {"a": moment if codec == "cbor" else moment.isoformat()})
        assert await keys(bucket, "a", moment) == [key]
    assert await keys(bucket, "a", date.min, date.max) == ["first"] * (codec == "json")


async def test_a_top_level_field_with_a_plus_keeps_the_order_and_cursors_of_0_3(node):
    bucket, codes = await indexed(node, "a+b"), ["01234", "1.10", "1.9", "10", "9"]
    await bucket.overwrite_many({code: {"a+b": code} for code in codes})
    assert await keys(bucket, "a+b", limit=2) == codes
    old = bucket.find("a+b", limit=2)
    old._asked = msgspec.structs.replace(old._asked, conditions=[])
    assert [each.key async for each in old] == codes[:2]
    assert [each.key async for each in bucket.find("a+b", cursor=old.cursor)] == codes[2:]


@pytest.mark.parametrize("name", ["a + b", "a+b+c+d+e"])
async def test_a_mistaken_compound_index_logs_a_warning(node, caplog, name):
    bucket = await indexed(node, name)
    await bucket.overwrite("k", dict.fromkeys("abcde", 1))
    assert await keys(bucket, name, 1) == []
    assert "joins up to 4 fields with + and without spaces" in caplog.text


async def test_texts_that_look_like_numbers_or_times_are_still_texts(node):
    bucket = await indexed(node, "a")
    values = ["10.00", "2027-01-05T12:00:00+00:00", "2027-01-05T12:00:00Z", "9.5", "9.50", "z"]
    await bucket.overwrite_many({value: {"a": value} for value in values})
    assert await keys(bucket, "a") == await keys(bucket, "a", "1", "z") == values
    for value in values:
        assert await keys(bucket, "a", value) == [value]
    assert await keys(bucket, "a", 9.5) == []
    assert await keys(bucket, "a", NOON.replace(tzinfo=None)) == values[1:3]


async def test_a_top_level_field_takes_precedence_over_a_path_or_a_compound(node):
    bucket = await indexed(node, "a.b,a+c,c++")
    await bucket.overwrite("top", {"a.b": 1, "a+c": 1, "c++": 1, "a": {"b": 2}, "c": 2})
    await bucket.overwrite("null", {"a.b": None, "a+c": None, "a": [2, {"b": 2}], "c": 2})
    for name in ("a.b", "a+c", "c++"):
        assert await keys(bucket, name, 1) == await keys(bucket, name) == ["top"]
        assert await keys(bucket, name, 2) == []


async def test_none_in_a_tuple_matches_a_missing_field(node):
    bucket = await indexed(node, "a+b")
    await bucket.overwrite_many({"1": {"a": 1, "b": 0}, "2": {"a": 1}, "3": {"a": 1, "b": None}})
    assert await keys(bucket, "a+b", (1, None)) == ["2", "3"]
    assert await keys(bucket, "a+b", 1, limit=1) == ["2", "3", "1"]


async def test_two_long_lists_in_a_compound_are_searched_without_combining_them(node):
    bucket = await indexed(node, "a+b")
    await bucket.overwrite("k", {"a": list(range(20_000)), "b": list(range(20_000))})
    assert await keys(bucket, "a+b", (19_999, 19_999)) == ["k"]
    assert await keys(bucket, "a+b", (19_999, 20_000)) == []


@pytest.mark.parametrize(
    ("asked", "options"),
    [
        (("a", None), {}),
        (("a", math.nan), {}),
        (("a", Decimal("sNaN")), {}),
        (("a", [1]), {}),
        (("a", (1, 2)), {}),
        (("a", "x"), {"prefix": "x"}),
        (("a",), {"prefix": b"x"}),
        (("a+b", (None, 1)), {}),
        (("a+b", (1, 3), (1, 2)), {}),
        (("a+b", (1,), (2,)), {"prefix": "x"}),
    ],
)
async def test_an_invalid_query_is_rejected(node, asked, options):
    with pytest.raises(InvalidRequest):
        node.store.bucket("b").find(*asked, **options)


@pytest.mark.parametrize(
    ("asked", "warning"),
    [
        (("a", 30), "a holds only text, which no number query can match; to compare its texts as"),
        (("b", NOON, None), "b holds only numbers, which no time query can match"),
        (("a+b", ("30", "1")), "b holds only numbers, which no text query can match"),
        (("a", "31"), ""),
        (("a", Decimal(31)), ""),
        (("a+b", ("30", 2)), ""),
    ],
)
async def test_a_query_that_can_never_match_logs_a_warning(node, caplog, asked, warning):
    bucket = await indexed(node, "a,b,a+b")
    await bucket.overwrite("k", {"a": "30", "b": 1})
    assert await keys(bucket, *asked) == []
    assert ("find cannot match" in caplog.text) == bool(warning)
    assert warning in caplog.text


@dataclass
class Booking:
    state: str


@pytest.mark.parametrize(
    ("model", "index", "missing"),
    [
        (Booking, "stat", "stat"),
        (Booking, "state+craeted", "craeted"),
        (Booking, "state", ""),
        (dict[str, str], "stat", ""),
    ],
)
async def test_a_query_warns_if_the_model_lacks_its_field(node, caplog, model, index, missing):
    typed = node.store.bucket((await indexed(node, index)).name, model=model)
    assert await keys(typed, index, "new") == []
    assert ("has no field" in caplog.text) == bool(missing)
    assert missing in caplog.text


async def test_texts_that_are_longer_than_an_entry_are_matched_exactly(node):
    bucket, start = await indexed(node, "a,a+b"), "x" * TERM_BYTES_MAX
    values = {key: {"a": f"{start}{n}", "b": -n} for n, key in enumerate("dcba")}
    await bucket.overwrite_many(values | {"e": {"a": start * 20}})
    assert await keys(bucket, "a", limit=1) == list("abcde")
    assert await keys(bucket, "a", start + "1") == await keys(bucket, "a+b", start + "1") == ["c"]
    assert await keys(bucket, "a", start + "1", start + "2", limit=1) == ["b", "c"]
    assert await keys(bucket, "a", prefix=start + "x") == ["e"]
    assert await keys(bucket, "a+b", (start + "0", 5), (start + "3", -9), limit=1) == ["b", "c"]


async def test_pages_are_cut_by_their_size(node, monkeypatch):
    monkeypatch.setattr(coordinator, "PAGE_BYTES_MAX", 2500)
    bucket = await indexed(node, "a")
    await bucket.overwrite_many({f"{n:02}": {"a": 1, "text": "x" * 1000} for n in range(12)})
    found = bucket.find("a", 1)
    await found._fetch_next()
    assert len(found._found) == 2
    assert [each.key async for each in found] == [f"{n:02}" for n in range(12)]


async def test_a_find_waits_for_a_slow_build_without_reading_the_bucket(node, monkeypatch):
    monkeypatch.setattr(coordinator, "BUILD_WAIT_S", 0.03)
    monkeypatch.setattr(coordinator.FindCoordinator, "_read_all", None)
    parts, has_started, may_finish = node.node.copies.index.parts, trio.Event(), trio.Event()

    async def build_slowly():
        has_started.set()
        while not may_finish.is_set():
            parts.progress += 1
            await trio.lowlevel.checkpoint()

    node.node.background.index_builder._permit_to_build = build_slowly
    await node.store.bucket("b", codec="json").overwrite("k", {"a": 1})
    bucket = await indexed(node, "a")
    await has_started.wait()
    found = bucket.find("a", 1)
    await found._fetch_next()
    found._left_s = 0
    with pytest.raises(DeadlineExceeded, match="index a of b is still being built"):
        await anext(found)
    # On a busy machine, the real build may not advance within the short wait.
    monkeypatch.setattr(coordinator, "BUILD_WAIT_S", 60.0)
    may_finish.set()
    assert await keys(bucket, "a", 1) == ["k"]

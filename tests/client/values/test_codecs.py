"""Codecs: a value is decoded to what was put, or refused when it is put."""

from __future__ import annotations

import dataclasses
import enum
import json
import re
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.client.values.codecs import CBOR_DEPTH_MAX, codec_named
from dynamo_py.errors import InvalidRequest

RAW, JSON, CBOR = codec_named("raw"), codec_named("json"), codec_named("cbor")

scalars = st.none() | st.booleans() | st.integers() | st.text() | st.floats(allow_nan=False)
json_values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)
cbor_values = st.recursive(
    scalars | st.binary(),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text() | st.integers() | st.binary(), inner, max_size=4)
        | st.frozensets(st.integers(), max_size=4).map(set)
    ),
    max_leaves=12,
)


def nested(depth: int) -> list[object]:
    """``depth`` lists, each in the next."""
    outer: list[object] = []
    inner = outer
    for _ in range(depth - 1):
        inner.append([])
        inner = inner[0]  # type: ignore[assignment]
    return outer


@given(st.binary())
def test_bytes_are_stored_as_they_are(value):
    assert RAW.decode(RAW.encode(value)) == value
    assert type(RAW.encode(bytearray(value))) is bytes
    assert RAW.encode(memoryview(value)) == value


@pytest.mark.slow
@given(json_values)
def test_a_json_value_is_decoded_to_what_was_put(value):
    assert JSON.decode(JSON.encode(value)) == value


@given(cbor_values)
def test_a_cbor_value_is_decoded_to_what_was_put(value):
    assert CBOR.decode(CBOR.encode(value)) == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32-be"])
@pytest.mark.parametrize("text", ["12", " 12", "12\n", '{"é": [12]}'])
def test_json_of_other_programs_is_read_with_blanks_and_in_any_encoding(text, encoding):
    assert JSON.decode(text.encode(encoding)) == json.loads(text)


def test_json_is_compact_utf8():
    assert JSON.encode({"é": [1, 2]}) == '{"é":[1,2]}'.encode()


@pytest.mark.parametrize("value", ["text", 1, None, [b"x"], {}])
def test_without_a_codec_only_bytes_are_accepted(value):
    with pytest.raises(InvalidRequest, match='codec="json"'):
        RAW.encode(value)


@pytest.mark.parametrize(
    "value", [b"bytes", {1, 2}, object(), {"a": object()}, "\ud800", {(1,): 2}]
)
def test_a_value_that_json_cannot_hold_is_refused(value):
    with pytest.raises(InvalidRequest, match="cannot be written as JSON"):
        JSON.encode(value)


@pytest.mark.parametrize("value", [object(), [object()], "\ud800"])
def test_a_value_that_cbor_cannot_hold_is_refused(value):
    with pytest.raises(InvalidRequest, match="cannot be written as CBOR"):
        CBOR.encode(value)


def test_a_time_without_a_zone_is_refused_with_what_to_use():
    with pytest.raises(InvalidRequest, match=r"use datetime\.now\(UTC\)"):
        CBOR.encode(datetime(2026, 1, 1))


class Price:
    """As a scalar of numpy."""

    ndim = 0

    def item(self) -> float:
        return 1.5

    tolist = item


class Model:
    """As one of pydantic."""

    def model_dump(self, mode: str) -> dict[str, float]:
        return {"price": 1.5}


@dataclasses.dataclass
class Order:
    price: float = 1.5


class Colour(enum.Enum):
    RED = "red"


@pytest.mark.parametrize(
    "value",
    [
        *(Price(), Model(), Order(), Colour.RED, timedelta(hours=1), Path("a"), {1: 2}.keys()),
        *(datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 1, 1), date(2026, 1, 1), time(12)),
        *(Decimal("1.5"), UUID(int=1), iter([1]), {1}, b"1"),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.parametrize("name", ["json", "cbor", "raw"])
def test_what_the_error_for_a_refused_value_advises_is_taken(name, value):
    """It is carried out as a program would do it, as often as there is an error."""
    names = {"dataclasses": dataclasses, "datetime": datetime, "UTC": UTC}
    orders = {"orders": [0, value]}
    for _ in range(3):
        try:
            codec_named(name).encode(orders)
            return
        except InvalidRequest as error:
            said = str(error)
        if stored := re.search(r"(?:store|, or) ((?!use )[^,]+)", said):
            orders["orders"][1] = eval(stored[1], names, {"value": orders})
        if advised := re.search(r'codec="(\w+)"', said):
            name = advised[1]
    pytest.fail(said)


def test_an_error_for_a_refused_value_says_where_that_is():
    with pytest.raises(InvalidRequest, match=r'value\["a"\]\[3\] is of type object'):
        JSON.encode({"b": 1, "a": [0, 1, 2, object()]})
    with pytest.raises(InvalidRequest, match=r"value\[7\] has no time zone"):
        CBOR.encode({7: datetime(2026, 1, 1)})


@pytest.mark.parametrize("codec", [RAW, JSON, CBOR], ids=lambda codec: codec.name)
def test_a_forgotten_await_is_named_where_its_coroutine_is_the_value(codec):
    async def fetch() -> None: ...

    with pytest.raises(InvalidRequest, match="write `await`"):
        codec.encode(fetch())


def test_a_value_that_contains_itself_is_refused():
    value: list[object] = []
    value.append(value)
    for codec in (JSON, CBOR):
        with pytest.raises(InvalidRequest):
            codec.encode(value)


def test_a_value_too_deep_to_be_read_is_refused_when_it_is_put():
    assert CBOR.decode(CBOR.encode(nested(CBOR_DEPTH_MAX))) == nested(CBOR_DEPTH_MAX)
    for depth in (CBOR_DEPTH_MAX + 1, 50_000):
        with pytest.raises(InvalidRequest, match="deep"):
            CBOR.encode(nested(depth))
    assert JSON.decode(JSON.encode(nested(1000))) == nested(1000)
    assert JSON.encode(["[" * 2000, *[[]] * 2000])
    for depth in (1001, 20_000, 500_000):
        with pytest.raises(InvalidRequest):
            JSON.encode(nested(depth))


@pytest.mark.parametrize("data", [b"", b"{", b"\xff", b"[1] 2", b"[" * 100_000])
def test_a_stored_value_that_is_not_json_is_refused(data):
    with pytest.raises(InvalidRequest, match="not JSON"):
        JSON.decode(data)


@pytest.mark.parametrize("data", [b"", b"\x82\x01", b"\x01\x01", b"\xff", b"\x81" * 100_000])
def test_a_stored_value_that_is_not_cbor_is_refused(data):
    with pytest.raises(InvalidRequest, match="not CBOR"):
        CBOR.decode(data)


@given(st.binary(max_size=30))
def test_any_stored_bytes_are_decoded_or_refused(data):
    for codec in (JSON, CBOR):
        try:
            codec.decode(data)
        except InvalidRequest:
            continue


def test_an_unknown_codec_is_refused():
    with pytest.raises(InvalidRequest, match="'pickle'"):
        codec_named("pickle")

"""An update keeps the stored digits of the numbers that it does not change."""

from __future__ import annotations

import json
from decimal import Decimal

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.client.values.codecs import codec_named
from dynamo_py.sync import open_store

JSON = codec_named("json")
NUMBERS = str.maketrans({"A": "1.000000000000000001", "B": "1.000000000000000002"})
"""Two numbers whose float is 1.0."""


def expanded(text: str) -> bytes:
    return text.translate(NUMBERS).encode()


def written(value: object, *stored: bytes) -> bytes:
    return JSON.keep_unknown(JSON.encode(value), stored)


@pytest.mark.parametrize(
    "number",
    ["12345678901234567.89", "0.10000000000000001", "9007199254740993.0", "1e400", "-1E-400"],
)
@pytest.mark.parametrize("form", ["%s", '{"a":[%s]}', '[NaN,%s,1e+16,"é"]', '{"a":%s \t}'])
def test_an_unchanged_value_keeps_its_text(form, number):
    stored = (form % number).encode()
    assert written(JSON.decode(stored), stored) == stored


@pytest.mark.parametrize(
    ("stored", "value", "expected"),
    [
        ('{"a":A,"b":B,"c":1.0}', {"c": 1.0, "b": 1.0, "a": 1.0}, '{"c":1.0,"b":B,"a":A}'),
        ('{"a":A,"b":B}', {"a": 2.0, "b": 1}, '{"a":2.0,"b":1}'),
        ('{"a":A}', {"a": 1.0, "new": 1.0}, '{"a":A,"new":1.0}'),
        ('{"a":A}', {"moved": [1.0]}, '{"moved":[1.0]}'),
        ('{"a":A,"b":3.0}', {"a": 0.25, "b": 1.0}, '{"a":0.25,"b":1.0}'),
        ("[[1,A],[2,0.5]]", [[2, 0.5], [3, 1.0]], "[[2,0.5],[3,1.0]]"),
        ("[[1,A],[2,B]]", [[3, 1.0], [4, 1.0], [5, 1.0]], "[[3,A],[4,B],[5,1.0]]"),
        ('{"a":A,"b":B}', {"either": 1.0}, '{"either":1.0}'),
        ("[A]", [5, 1.0, 1.0], "[5,A,1.0]"),
        ("[[1,A],[2,B]]", [[2, 1.0]], "[[2,B]]"),
        ("[[1,A],[2,B]]", [[2, 1.0], [1, 1.0]], "[[2,B],[1,A]]"),
        ("[[1,A],[2,B]]", [[3, 1.0], [4, 1.0]], "[[3,A],[4,B]]"),
        ("[[1,A],[2,B]]", [[3, 1.0]], "[[3,A]]"),
        ("[A,1e-400]", [1.0, -0.0], "[A,-0.0]"),
        ("no JSON: A", [1.0], "[1.0]"),
        ("[1e-99999999999999999999]", [1.0], "[1.0]"),
    ],
)
def test_digits_stay_with_their_own_number(stored, value, expected):
    assert written(value, expanded(stored)) == expanded(expected)


def test_the_newest_sibling_with_a_number_supplies_its_digits():
    siblings = expanded('{"a":A,"b":A}'), expanded('{"b":B}')
    assert written({"a": 1.0, "b": 1.0}, *siblings) == expanded('{"a":A,"b":B}')


def test_digits_are_kept_at_the_maximum_depth():
    stored = expanded("[" * 1000 + "A" + "]" * 1000)
    assert written(JSON.decode(stored), stored) == stored


@given(st.lists(st.floats()))
def test_a_value_with_ordinary_floats_is_not_encoded_again(floats):
    data = JSON.encode(floats)
    assert JSON.keep_unknown(data, [json.dumps(floats).encode()]) is data


def test_an_update_and_a_transaction_keep_the_digits_of_other_fields():
    with open_store("memory:") as store:
        raw, bucket = store.bucket("strong/b", codec="raw"), store.bucket("strong/b", codec="json")
        raw.overwrite("k", expanded('{"n":0,"a":A}'))
        bucket.update("k", lambda value: value | {"n": 1})
        assert raw.get("k").one() == expanded('{"n":1,"a":A}')
        store.transaction(lambda tx: tx.write(bucket, "k", tx.read(bucket, "k") | {"n": 2}))
        assert raw.get("k").one() == expanded('{"n":2,"a":A}')


def test_an_update_by_field_keeps_the_digits_inside_a_changed_field():
    with open_store("memory:") as store:
        raw, bucket = store.bucket("b"), store.bucket("b", codec="json", resolver="fields")
        raw.overwrite("k", expanded('{"list":[A]}'))
        bucket.update("k", lambda value: {"list": [*value["list"], 2]})
        assert expanded("[A,2]") in raw.get("k").one()


def test_cbor_keeps_all_digits_of_a_decimal_fraction():
    codec, stored = codec_named("cbor"), cbor2.dumps(Decimal("1." + "123456789" * 5))
    assert codec.encode(codec.decode(stored)) == stored

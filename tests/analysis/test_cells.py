"""A cell of any Arrow or pandas type keeps its meaning in a bucket, or the error says why not."""

from __future__ import annotations

from dataclasses import make_dataclass
from datetime import datetime
from typing import Any

import pandas as pd
import pyarrow as pa
import pydantic
import pytest

from column_types import (
    Refused,
    arrow_columns,
    nested_columns,
    pandas_columns,
    unregistered_periods,
    why_not_encodable,
)
from dynamo_py import DynamoError, InvalidRequest, sync
from dynamo_py.analysis.cells import cells_of
from dynamo_py.analysis.tasks import TableWriter

KEYS = ["a", "b"]
TABLES = [
    *((pa.table({"key": KEYS, "v": array}), meaning) for array, meaning in arrow_columns()),
    *((pd.DataFrame({"key": KEYS, "v": series}), meaning) for series, meaning in pandas_columns()),
    (unregistered_periods(), "2026-01"),
]


@pytest.fixture(scope="module")
def store():
    with sync.open_node(None, partitions=1) as node:
        yield node.store


def assert_meaning(table: Any, meaning: Any) -> None:
    if type(meaning) is Refused:
        with pytest.raises(InvalidRequest, match=f"(?s)column 'v'.*{meaning.reason}"):
            cells_of(table, "v")
        return
    first, second = cells_of(table, "v")
    assert first == meaning, table
    assert type(first) is type(meaning), table
    assert second in (None, first), table


def test_the_columns_cover_every_type_of_arrow():
    ids = {
        each.type.id
        for array, meaning in arrow_columns()
        for each, _ in nested_columns(array, meaning)
    }
    ids |= {array.type.id for array, _ in arrow_columns()}
    known = {name: number for name, number in vars(pa.lib).items() if name.startswith("Type_")}
    # pyarrow cannot create the arrays of these two.
    assert {name for name in known if known[name] not in ids} <= {
        "Type_INTERVAL_MONTHS",
        "Type_INTERVAL_DAY_TIME",
    }


@pytest.mark.parametrize(
    ("array", "meaning"), arrow_columns(), ids=lambda each: str(getattr(each, "type", ""))
)
def test_an_arrow_type_keeps_its_meaning_in_every_nested_type_and_in_pandas(array, meaning):
    for column, expected in [(array, meaning), *nested_columns(array, meaning)]:
        assert_meaning(pa.table({"v": column}), expected)
        assert_meaning(pd.DataFrame({"v": pd.arrays.ArrowExtensionArray(column)}), expected)


def test_every_dtype_and_object_of_pandas_keeps_its_meaning():
    for series, meaning in pandas_columns():
        assert_meaning(series.to_frame("v"), meaning)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["json", "cbor"])
def test_a_codec_stores_the_meaning_of_a_cell_or_names_its_type(store, codec):
    bucket = store.bucket(codec, codec=codec)
    writer = TableWriter(bucket, "key", None, None)
    for table, meaning in TABLES:
        reason = meaning.reason if type(meaning) is Refused else why_not_encodable(codec, meaning)
        if reason:
            with pytest.raises(DynamoError, match=reason):
                writer.write(table[:1])
        else:
            writer.write(table[:1])
            assert bucket.get("a").one() == {"v": meaning}


@pytest.mark.slow
@pytest.mark.parametrize("library", ["msgspec", "pydantic"])
def test_a_model_stores_the_meaning_of_every_scalar(store, library):
    for table, meaning in TABLES:
        if not isinstance(meaning, Refused | dict | list):
            fields = [("v", type(meaning))]
            if library == "pydantic":
                fields.append(("site", pydantic.HttpUrl | None, None))
            bucket = store.bucket(library, model=make_dataclass("Row", fields))
            writer = TableWriter(bucket, "key", None, None)
            if library == "pydantic" and meaning == b"\xff":  # pydantic stores bytes as UTF-8 text.
                with pytest.raises(InvalidRequest, match="has bytes"):
                    writer.write(table[:1])
            else:
                writer.write(table[:1])
                assert bucket.get("a").one().v == meaning


def test_a_period_is_a_key_and_never_becomes_a_time_in_1970(store):
    frame = pd.DataFrame({"key": pd.period_range("2026-01", periods=2, freq="M")})
    frame["v"] = frame.key
    months = store.bucket("months", codec="json")
    TableWriter(months, "key", "v", None).write(frame)
    assert sorted(months.scan()) == ["2026-01", "2026-02"]
    times = store.bucket("times", model=pydantic.create_model("Row", v=(datetime, ...)))
    with pytest.raises(InvalidRequest, match="field 'v'"):
        TableWriter(times, "key", None, None).write(frame)

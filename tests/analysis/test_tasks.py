"""Writing Arrow tables to a bucket, as the tasks of Dask and Ray do."""

from __future__ import annotations

from dataclasses import dataclass

import pyarrow as pa
import pytest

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


@pytest.mark.parametrize("name", ["totals", "strong/totals"])
def test_writing_a_table_twice_leaves_one_value_for_each_key(store, name):
    bucket = store.bucket(name)
    writer, table = TableWriter(bucket, "id", None, 600), pa.table({"id": [1, 2], "n": [5, None]})
    assert writer.write(table) == writer.write(table) == 2
    found = {each.key: each.values for each in bucket.scan(values=True)}
    assert found == {"1": ({"n": 5},), "2": ({"n": None},)}
    assert 0 < bucket.ttl("1") <= 600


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

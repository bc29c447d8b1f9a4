"""Dask and Ray with two worker processes and a secure cluster. `test_engines.py` runs this file."""

from __future__ import annotations

import json
import os
import pickle
import signal
import sys
from collections import Counter
from contextlib import ExitStack, suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from tempfile import TemporaryDirectory

import pytest
import trio

from dyn_cli.dev.temporary import cluster_directory, start_on_free_ports
from dynamo_py import InvalidRequest, PermissionDenied, UnreadableValue, sync
from loopback import MARKER

pytestmark = pytest.mark.skipif(MARKER not in os.environ, reason="run test_engines.py instead")

ORDERS = {f"o{n:04}": {"city": f"city {n % 7}", "amount": n} for n in range(3000)}


@pytest.fixture(scope="module")
def cluster():
    with cluster_directory() as directory, ExitStack() as ports:
        start = partial(start_on_free_ports, directory, ports, partitions=8, is_secure=True)
        cluster = trio.run(start)
        yield cluster
        trio.run(cluster.down)


@pytest.fixture(scope="module")
def store(cluster):
    with sync.connect(*cluster.addresses, codec="json", **cluster.access) as store:
        store.admin.add_user("analyst")
        store.admin.grant("analyst", "read", bucket="orders")
        store.bucket("orders").overwrite_many(ORDERS, timeout=60)
        yield store


@pytest.fixture(scope="module")
def on_dask():
    from distributed import Client

    from dynamo_py.analysis import dask

    with Client(
        n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address="127.0.0.1:0"
    ):
        yield dask


@pytest.fixture(scope="module")
def on_ray():
    import ray

    from dynamo_py.analysis import ray as engine

    # pytest's directories are too long for the paths of Ray's sockets.
    with TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        ray.init(
            "local",
            num_cpus=2,
            num_gpus=0,
            resources={"TPU": 0},
            include_dashboard=False,
            object_store_memory=200_000_000,
            _temp_dir=directory,
        )
        yield engine
        ray.shutdown()


@pytest.fixture(scope="module", params=["on_dask", "on_ray"])
def engine(request):
    return request.getfixturevalue(request.param)


def rows_of(data):
    return data.take_all() if hasattr(data, "take_all") else data.compute().to_dict("records")


def stored(bucket):
    results = list(bucket.scan(values=True))
    assert all(len(each.siblings) == 1 for each in results)
    return {each.key: each.one() for each in results}


def killing_codec(marker):
    """Return a codec that kills the first worker to reach its 1,200th value."""
    driver = os.getpid()

    class Killing:  # A local class, so that it is pickled by value.
        calls = 0

        def count(self):
            self.calls += os.getpid() != driver
            if self.calls == 1200:
                with suppress(FileExistsError):
                    marker.touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)

        def encode(self, value):
            self.count()
            return json.dumps(value).encode()

        def decode(self, data):
            self.count()
            return json.loads(data)

    return Killing()


def test_a_worker_that_is_killed_while_reading_loses_and_repeats_no_row(engine, store, tmp_path):
    orders = store.bucket("orders", codec=killing_codec(tmp_path / "killed"))
    assert sorted(row["key"] for row in rows_of(engine.read_bucket(orders, 2))) == list(ORDERS)
    assert (tmp_path / "killed").exists()


def test_a_worker_that_is_killed_while_writing_leaves_no_siblings(engine, store, tmp_path):
    copy = store.bucket("copy", codec=killing_codec(tmp_path / "killed"))
    assert engine.write_bucket(engine.read_bucket(store.bucket("orders"), 2), copy) == len(ORDERS)
    assert (tmp_path / "killed").exists()
    assert stored(copy) == ORDERS


def test_values_survive_a_round_trip_with_empty_parts(engine, store):
    full = {
        "large": 2**62 + 1,
        "list": ["a"],
        "empty": [],
        "nested": {"x": [1.5]},
        "map": {1: "one"},
        "bytes": b"\xff",
        "flag": True,
        "price": Decimal("1.5"),
        "time": datetime(2026, 1, 2, tzinfo=UTC),
        "nothing": None,
    }
    values = {"full": full, "blank": dict.fromkeys(full)}
    source, target = (store.bucket(name, codec="cbor") for name in ("source", "target"))
    source.overwrite_many(values)
    assert engine.write_bucket(engine.read_bucket(source, 10), target) == 2
    assert stored(target) == values


SCRIPT = """
from __future__ import annotations
import dataclasses, enum, typing, attrs, msgspec, pydantic
from decimal import Decimal

class Size(enum.Enum):
    SMALL = "small"

@dataclasses.dataclass
class Plain:
    price: Decimal
    size: Size

class Dict(typing.TypedDict):
    price: Decimal
    size: Size

@attrs.define
class Attrs:
    price: Decimal
    size: Size

class Struct(msgspec.Struct):
    price: Decimal
    size: Size

class Model(pydantic.BaseModel):
    price: Decimal
    size: Size
"""


@pytest.mark.parametrize("name", ["Plain", "Dict", "Attrs", "Struct", "Model"])
def test_a_model_of_the_script_reaches_the_workers(engine, store, name):
    script = vars(sys.modules["__main__"])
    exec(SCRIPT, script)
    source, target = (store.bucket(each, model=script[name]) for each in ("models", "copied"))
    value = script[name](price=Decimal("9.5"), size=script["Size"].SMALL)
    source.overwrite("k", value)
    target.delete("k")
    data = engine.read_bucket(source, 1)
    assert rows_of(data) == [{"key": "k", "price": Decimal("9.5"), "size": "small"}]
    engine.write_bucket(data, target)
    assert stored(target) == {"k": value}


def data_of(engine, table):
    """Return a pandas frame or an Arrow table as the engine's lazy collection."""
    import pandas

    if engine.__name__.endswith("ray"):
        import ray.data

        is_frame = isinstance(table, pandas.DataFrame)
        return ray.data.from_pandas(table) if is_frame else ray.data.from_arrow(table)
    import dask.dataframe

    if not isinstance(table, pandas.DataFrame):
        table = table.to_pandas(types_mapper=pandas.ArrowDtype)
    with dask.config.set({"dataframe.convert-string": False}):
        return dask.dataframe.from_pandas(table, 1).optimize()


def is_sent_by_ray(column):
    """Return whether Ray passes a column on unchanged. It turns NumPy's arrays into its tensors."""
    if hasattr(column, "type"):
        return not str(column.type).endswith("_view")
    return not hasattr(column[0], "__array_finalize__")


def test_every_type_keeps_its_meaning_on_the_way_through_the_workers(engine, store):
    import pandas
    import pyarrow

    from column_types import Refused, arrow_columns, pandas_columns, why_not_encodable

    bucket, is_ray = store.bucket("types", codec="cbor"), engine.__name__.endswith("ray")
    for create, columns in ((pyarrow.table, arrow_columns()), (pandas.DataFrame, pandas_columns())):
        storable = {
            f"c{number}": (column, meaning)
            for number, (column, meaning) in enumerate(columns)
            if type(meaning) is not Refused
            and not why_not_encodable("cbor", meaning)
            and (not is_ray or is_sent_by_ray(column))
        }
        table = create({"key": ["a", "b"]} | {name: each[0] for name, each in storable.items()})
        engine.write_bucket(data_of(engine, table), bucket)
        assert bucket.get("a").one() == {name: each[1] for name, each in storable.items()}
    frame = pandas.DataFrame({"key": ["a"], "at": [pandas.Timestamp(1, tz="UTC")]})
    with pytest.raises(InvalidRequest, match=r"column 'at'.*nanoseconds"):
        engine.write_bucket(data_of(engine, frame), bucket)


def test_decimals_can_be_multiplied_and_summed(engine, store):
    lines, totals = (store.bucket(name, codec="cbor") for name in ("lines", "revenue"))
    lines.overwrite_many(
        {str(n): {"city": "Oslo", "price": Decimal("9.50"), "n": n} for n in (1, 2)}
    )
    data = engine.read_bucket(lines, 2)
    if hasattr(data, "with_column"):
        from ray.data.expressions import col

        data = data.with_column("total", col("price") * col("n"))
        sums, name = data.groupby("city", num_partitions=1).sum("total"), "sum(total)"
    else:
        sums, name = data.assign(total=data.price * data.n).groupby("city").total.sum(), "total"
    engine.write_bucket(sums, totals, key="city", value=name)
    assert stored(totals) == {"Oslo": Decimal("28.50")}


def test_columns_of_decimals_and_dates_can_be_reduced_on_dask(on_dask, store):
    bucket = store.bucket("reduced", codec="cbor")
    bucket.overwrite_many({f"{n}": {"price": Decimal(n), "day": date(2026, 1, n)} for n in (1, 2)})
    frame = on_dask.read_bucket(bucket, 4)
    assert (frame.price * frame.price).sum().compute() == 5
    assert frame.day.max().compute() == date(2026, 1, 2)


def test_the_tensors_of_ray_keep_their_shape_on_ray(on_ray, store):
    import numpy
    import ray.data

    rows = [{"key": "a", "v": numpy.eye(2)}, {"key": "b", "v": numpy.zeros((2, 2))}]
    ragged = [{"key": "a", "v": numpy.eye(2)}, {"key": "b", "v": numpy.zeros((1, 3))}]
    for items in (rows, ragged):
        data = ray.data.from_items(items, override_num_blocks=1)
        for each in (data, data.map_batches(lambda frame: frame, batch_format="pandas")):
            on_ray.write_bucket(each, store.bucket("tensors"), value="v")
            assert stored(store.bucket("tensors")) == {r["key"]: r["v"].tolist() for r in items}


def test_periods_and_intervals_in_an_index_are_stored_on_dask(on_dask, store):
    import pandas

    days = pandas.to_datetime(["2026-01-05", "2026-01-06"])
    frame = pandas.DataFrame({"month": days.to_period("M"), "n": [1, 2]})
    frame["band"] = pandas.cut(frame.n, [0, 5])
    sums = data_of(on_dask, frame).groupby(["month", "band"], observed=True).n.sum()
    on_dask.write_bucket(sums, store.bucket("months"), key="month")
    band = {"left": 0, "right": 5, "closed": "right"}
    assert stored(store.bucket("months")) == {"2026-01": {"band": band, "n": 3}}


def test_an_empty_bucket_has_no_rows(engine, store):
    empty = engine.read_bucket(store.bucket("empty"), 2)
    assert rows_of(empty) == []
    assert engine.write_bucket(empty, store.bucket("empty")) == 0


def test_a_field_that_the_schema_lacks_fails_the_job(engine, store):
    data = engine.read_bucket(store.bucket("orders"), 1, sample=0, types={"city": "string"})
    with pytest.raises(UnreadableValue, match="amount"):
        rows_of(data)


def test_workers_have_the_rights_of_the_user(engine, cluster, store):
    token = store.admin.add_token("analyst")
    access = cluster.access | {"credential": f"token:{token}"}
    with sync.connect(*cluster.addresses, codec="json", **access) as analyst:
        orders = analyst.bucket("orders")
        data, part = engine.read_bucket(orders, 1, prefix="o000"), orders.parts(1)[0]
        assert len(rows_of(data)) == 10
        assert token.encode() in pickle.dumps(part)
        assert token not in repr([data, part, vars(part), dict(getattr(data, "dask", {}))])
        with pytest.raises(PermissionDenied):
            rows_of(engine.read_bucket(analyst.bucket("private"), 1, sample=0))


def test_a_group_by_is_stored_under_its_index_on_dask(on_dask, store):
    totals = on_dask.read_bucket(store.bucket("orders")).groupby("city").amount.sum()
    on_dask.write_bucket(totals, store.bucket("totals"), key="city", value="amount")
    expected = Counter()
    for order in ORDERS.values():
        expected[order["city"]] += order["amount"]
    assert stored(store.bucket("totals")) == expected


def test_a_new_read_ignores_persisted_rows_on_dask(on_dask, store):
    bucket = store.bucket("changing")
    bucket.overwrite("k", 1)
    earlier = on_dask.read_bucket(bucket, 1).persist()
    assert rows_of(earlier) == [{"key": "k", "value": 1}]
    bucket.overwrite("k", 2)
    assert rows_of(on_dask.read_bucket(bucket, 1)) == [{"key": "k", "value": 2}]


def test_a_column_never_replaces_the_index_of_the_same_name_on_dask(on_dask, store):
    groups = on_dask.read_bucket(store.bucket("orders"), 1, prefix="o0001").groupby("city")
    sizes = store.bucket("sizes")
    with pytest.raises(InvalidRequest, match="rename the column"):
        on_dask.write_bucket(groups.city.count(), sizes, key="city")
    on_dask.write_bucket(groups.size(), sizes, key="city")
    assert stored(sizes) == {"city 1": {"value": 1}}


def test_a_pandas_block_keeps_its_objects_on_ray(on_ray, store):
    import numpy
    import pandas
    import ray.data

    frame = pandas.DataFrame({"key": ["a", "b"], "v": [{"x": numpy.arange(2)}, {"y": 2}]})
    on_ray.write_bucket(ray.data.from_pandas(frame), store.bucket("objects"), value="v")
    assert stored(store.bucket("objects")) == {"a": {"x": [0, 1]}, "b": {"y": 2}}

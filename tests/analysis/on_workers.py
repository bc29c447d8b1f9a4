"""Dask and Ray with two worker processes and a secure cluster. `test_engines.py` runs this file."""

from __future__ import annotations

import json
import os
import pickle
import signal
from collections import Counter
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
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

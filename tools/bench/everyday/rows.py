"""The rows of the workload, grouped into parts."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from random import randbytes

from bench.client_program import order
from bench.everyday.calls import ENTRIES, BucketCalls, BucketData, OrderModel
from bench.everyday.measuring import PROCESSES, Layout, Row
from dynamo_py.requests.strong.transactions.sweeper import SWEEP_S

JSON = {"codec": "json"}
RAW = BucketData("raw", lambda _: randbytes(100))
# Only `BucketCalls.put` writes this bucket, because any other write would outdate its contexts.
RAW_FOR_PUTS = replace(RAW, bucket="puts")
DOCUMENTS = BucketData("documents", order, JSON)
MODELS = BucketData(
    "models", lambda n: OrderModel(**order(n, 38)), {"model": OrderModel, "resolver": "fields"}
)
SMALL = BucketData("small", partial(order, lines=1), JSON)
INDEXED = replace(SMALL, bucket="indexed", index="city")
GROUP = replace(SMALL, bucket="sorted/orders", key_format="group/{:09}")
LARGE = BucketData("large", lambda _: randbytes(1_000_000), keys=8)
COUNTERS = BucketData("counters", None)
SET_AND_MAP = BucketData("collections", None, keys=ENTRIES, has_set_and_map=True)
ACCOUNTS = BucketData("strong/accounts", lambda _: 0, JSON)
# In a sorted bucket, keys with the same part before the slash share a partition, and thus a
# coordinator.
TOGETHER = replace(RAW, bucket="strong/sorted/together", key_format="group/{}")
SPREAD = replace(RAW, bucket="strong/sorted/spread", key_format="{}/group")


def concurrent(row: Row, tasks: int | None = None) -> Row:
    """Return the row with more callers, both for its own load and for its baseline."""
    return row._replace(tasks=tasks, baseline=row.baseline and row.baseline._replace(tasks=tasks))


GET = Row("get", BucketCalls.get, RAW)
PUT = Row("put", BucketCalls.put, RAW_FOR_PUTS)
PLAIN = [row._replace(baseline=row) for row in (GET, PUT)]
PLAIN += map(concurrent, PLAIN.copy())
MANY_PUTS = PUT._replace(baseline=concurrent(PUT, 64), tasks=64 * PROCESSES)
STRONG_GET = Row("strong get", BucketCalls.get, replace(RAW, bucket="strong/raw"), GET)
STRONG_PUT = Row("strong put", BucketCalls.put, replace(RAW, bucket="strong/puts"), PUT)
TRANSFER = Row("transfer", BucketCalls.transfer, ACCOUNTS, STRONG_PUT, cleanup_s=2 * SWEEP_S)
VISIT = Row("connect, get and close", BucketCalls.visit, RAW, GET)
BULK_WRITE = Row("`overwrite_many` of 20", BucketCalls.overwrite_many, RAW, PUT)
PREFIX_SCAN = Row("scan of a prefix with 11 keys", BucketCalls.scan_prefix, SMALL, GET)
COUNT = Row("count of all keys", BucketCalls.count, SMALL, GET)
FOLLOWED = Row("put with a feed reader", BucketCalls.put, RAW_FOR_PUTS, PUT, has_reader=True)
LIGHT_WRITES = Row(
    "20 overwrites a second with a feed reader",
    BucketCalls.overwrite,
    RAW,
    PUT,
    has_reader=True,
    pause_s=0.05,
)
VALUES = [
    Row("`get` of JSON", BucketCalls.get, DOCUMENTS, GET),
    Row("`overwrite` of JSON", BucketCalls.overwrite, DOCUMENTS, PUT),
    Row("`update` of JSON", BucketCalls.update, DOCUMENTS, PUT),
    Row("`get` of a model", BucketCalls.get, MODELS, GET),
    Row("`update` of a model", BucketCalls.update, MODELS, PUT),
]
CHANGES = [
    Row("addition to a random counter", BucketCalls.add, COUNTERS, PUT),
    Row("addition to a set of 10,000", BucketCalls.add_member, SET_AND_MAP, PUT),
    Row("assignment in a map of 10,000", BucketCalls.assign, SET_AND_MAP, PUT),
]


def _with_one_coordinator(row: Row) -> Row:
    spread = row._replace(name=f"strong {row.name}", data=SPREAD, tasks=None)
    return spread._replace(name=f"{spread.name}, one coordinator", data=TOGETHER, baseline=spread)


PARTS = {
    "values": [*VALUES, BULK_WRITE, *map(concurrent, VALUES)],
    "large-values": [
        Row("`get` of 1 MB", BucketCalls.get, LARGE, GET),
        Row("`ttl` of 1 MB", BucketCalls.ttl, LARGE, GET),
        Row("`overwrite` of 1 MB", BucketCalls.overwrite, LARGE, PUT),
        Row(
            "`delete` of 1 MB",
            BucketCalls.delete,
            replace(LARGE, bucket="gone"),
            PUT,
            uses_up_keys=True,
        ),
    ],
    "scans": [
        PREFIX_SCAN,
        Row("scan of the first 20 keys", BucketCalls.scan_first, SMALL, GET),
        Row("scan of the last 20 values of a sorted group", BucketCalls.scan_newest, GROUP, GET),
        Row("scan of all values", BucketCalls.scan_values, SMALL, GET),
        COUNT,
        Row("`find` of 20 values", BucketCalls.find, INDEXED, GET),
        Row(
            "overwrite of an indexed field",
            BucketCalls.move,
            replace(INDEXED, bucket="moved"),
            Row("overwrite", BucketCalls.move, SMALL, tasks=None),
            tasks=None,
        ),
    ],
    "data-types": [
        *CHANGES,
        *map(concurrent, CHANGES),
        concurrent(Row("addition to one counter", BucketCalls.add, replace(COUNTERS, keys=1), PUT)),
    ],
    "strong": [
        STRONG_GET,
        STRONG_PUT,
        concurrent(STRONG_GET),
        concurrent(STRONG_PUT),
        Row(
            "addition to one counter",
            BucketCalls.add,
            BucketData("strong/c", None, keys=1),
            STRONG_PUT,
            16,
        ),
        TRANSFER,
        concurrent(TRANSFER, 16),
    ],
    "coordinators": [_with_one_coordinator(row) for row in (GET, PUT)],
    "feed": [LIGHT_WRITES, concurrent(FOLLOWED)],
    "tls": [*(row._replace(layout=Layout.TLS) for row in (*PLAIN, VISIT)), VISIT],
    "processes": [
        row._replace(layout=Layout.SERVERS)
        for row in (*PLAIN, MANY_PUTS, BULK_WRITE, PREFIX_SCAN, COUNT, LIGHT_WRITES)
    ],
}

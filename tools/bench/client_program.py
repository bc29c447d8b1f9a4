"""A load generator that uses a store's Python client, with threads, asyncio or trio.

``client_program.py SYSTEM WAY ADDRESS…`` first writes its records and prints an empty line. It then
reads load descriptions from standard input, runs each load, and prints the result. Descriptions and
results are lines of JSON.

`bench.programs` starts and stops this program, and may run it with the packages from another source
tree. The program therefore uses only APIs that exist in every release, and does not import its
neighbouring modules.

    system    threads                        asyncio           trio
    ========= ============================== ================= ===========
    store     `dynamo_py.sync`; http: HTTP   `dynamo_py.aio`   `dynamo_py`
    etcd      etcd-sdk-python                aetcd
    valkey    valkey, libvalkey              valkey, libvalkey

A load keeps ``concurrency`` threads or tasks busy. They are spread over ``connections`` clients,
each of which has its own connection.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from http.client import HTTPConnection
from importlib import import_module
from itertools import cycle
from random import choice, sample
from typing import Any

import trio

import dynamo_py
from dynamo_py import aio, sync

RECORDS = 640
KEYS = [f"p{record:09}" for record in range(RECORDS)]
ACCOUNTS = [f"a{number:04}" for number in range(1000)]
FILL_CONCURRENCY = 16
VALUE = b"abcdefghij" * 10
REPLICA_MS = 5_000
"""Timeout of Valkey's ``WAIT`` for a replica's acknowledgement."""
PERCENTS = (50, 99)

SEEN: dict[Any, Any] = {}
"""The result of each key's last put, which is the context for the next put.

For etcd, the value is the number of puts so far.
"""

Operations = dict[str, Callable[[str], Any]]
"""A client's operations by name, including at least ``put`` and ``get``.

Each operation takes a key, and raises an exception if it fails. ``swap`` is a compare-and-set: it
succeeds only if no other client has written the key since the previous swap. ``get_many`` ignores
the key, and reads all `RECORDS` keys. ``open_accounts`` writes all `ACCOUNTS`, and ``transfer``
moves one unit between two random accounts, which needs release 0.5.
"""


class Meter:
    """Counts operations, and records the latency of each one that finishes after the warm-up."""

    def __init__(self, warm_up_s: float, seconds: float) -> None:
        self._seconds = seconds
        self._start_s = time.perf_counter() + warm_up_s
        self.end_s = self._start_s + seconds
        self._cpu_s: list[float] = []
        """This process's CPU time at the end of the warm-up and at the end of the load."""
        self._latencies_s: list[float] = []
        self._ended = 0
        self._failures: list[Exception] = []

    def record(self, started_s: float, failure: Exception | None) -> float:
        """Record an operation that has just finished, and return the current time."""
        now_s = time.perf_counter()
        self._ended += 1
        is_first_after_warm_up = not self._cpu_s and now_s >= self._start_s
        is_first_after_end = len(self._cpu_s) == 1 and now_s >= self.end_s
        if is_first_after_warm_up or is_first_after_end:
            self._cpu_s.append(time.process_time())
        if failure is not None:
            self._failures.append(failure)
        elif self._start_s <= now_s < self.end_s:
            self._latencies_s.append(now_s - started_s)
        return now_s

    def result(self) -> dict[str, Any]:
        """Return the result of the load, with the fields of `bench.peers.loadgen.LoadResult`."""
        ordered = sorted(self._latencies_s)
        # The position of each percentile among the sorted latencies.
        indexes = {f"{percent}": (len(ordered) - 1) * percent // 100 for percent in PERCENTS}
        return {
            "seconds": self._seconds,
            "operations": len(ordered),
            "failed": len(self._failures),
            "failure": repr(self._failures[0]) if self._failures else "",
            "ended": self._ended,
            "cpu_s": self._cpu_s[-1] - self._cpu_s[0],
            "percentiles_ms": {name: ordered[i] * 1e3 for name, i in indexes.items() if ordered},
        }


def keys_of(number: int = 0, concurrency: int = 1) -> Iterator[str]:
    """Cycle through the keys of thread or task ``number``. No two workers share a key."""
    return cycle(KEYS[number::concurrency])


def in_threads(
    clients: Sequence[Operations], operation: str, concurrency: int, **times: float
) -> dict[str, Any]:
    """Repeat ``operation`` in ``concurrency`` threads, and return the result of `Meter`.

    The threads are spread over ``clients``. ``times`` holds ``warm_up_s`` and ``seconds``.
    """
    meter = Meter(**times)

    def loop(number: int) -> None:
        ask = clients[number % len(clients)][operation]
        started_s = time.perf_counter()
        for key in keys_of(number, concurrency):
            failure = None
            try:
                ask(key)
            except Exception as error:
                failure = error
            started_s = meter.record(started_s, failure)
            if started_s >= meter.end_s:
                return

    with ThreadPoolExecutor(concurrency) as pool:
        list(pool.map(loop, range(concurrency)))
    return meter.result()


async def in_tasks(
    run_all: Callable[..., Awaitable[None]],
    clients: Sequence[Operations],
    operation: str,
    concurrency: int,
    **times: float,
) -> dict[str, Any]:
    """Repeat ``operation`` in ``concurrency`` async tasks, and return the result of `Meter`.

    ``run_all`` is `all_in_trio` or `all_in_asyncio`. The tasks are spread over ``clients``.
    ``times`` holds ``warm_up_s`` and ``seconds``.
    """
    meter = Meter(**times)

    async def loop(number: int) -> None:
        ask = clients[number % len(clients)][operation]
        started_s = time.perf_counter()
        for key in keys_of(number, concurrency):
            failure = None
            try:
                await ask(key)
            except Exception as error:
                failure = error
            started_s = meter.record(started_s, failure)
            if started_s >= meter.end_s:
                return

    await run_all(loop, range(concurrency))
    return meter.result()


async def all_in_trio(task: Callable[[Any], Awaitable[None]], arguments: Sequence[Any]) -> None:
    """Run ``task`` concurrently for each argument, using trio."""
    async with trio.open_nursery() as nursery:
        for argument in arguments:
            nursery.start_soon(task, argument)


async def all_in_asyncio(task: Callable[[Any], Awaitable[None]], arguments: Sequence[Any]) -> None:
    """Run ``task`` concurrently for each argument, using asyncio."""
    await asyncio.gather(*map(task, arguments))


# --- the operations of each client ----------------------------------------------------------------


def check(value: object) -> None:
    """Raise an exception unless a get returned the value that was written."""
    if value != VALUE:
        raise ValueError(f"a get has returned {value!r}")


def check_all(found: dict[Any, Any]) -> None:
    """Raise an exception unless a `get_many` returned the values that were written."""
    if [each.one() for each in found.values()] != [VALUE] * RECORDS:
        raise ValueError("a get_many has returned other values")


def check_replicas(replicas: int) -> None:
    """Raise an exception unless at least one Valkey replica acknowledged the write."""
    if not replicas:
        raise TimeoutError("no replica has the write")


def host_and_port(addresses: Sequence[str]) -> tuple[str, int]:
    """Split the first address into its host and port."""
    host, _, port = addresses[0].rpartition(":")
    return host, int(port)


def store_in_threads(addresses: Sequence[str]) -> Operations:
    """Return the sync client's operations. Puts and swaps pass the previous write's context."""
    store = sync.connect(*addresses)
    bucket, strong = store.bucket("threads"), store.bucket("strong/threads")

    def put(key: str) -> None:
        SEEN[key] = bucket.put(key, VALUE, context=SEEN.get(key))

    def swap(key: str) -> None:
        SEEN["strong", key] = strong.put(key, VALUE, context=SEEN.get(("strong", key)))

    return {
        "put": put,
        "swap": swap,
        "get": lambda key: check(bucket.get(key).one()),
        "get_many": lambda key: check_all(bucket.get_many(KEYS)),
        **_changes(store),
        **_store_transfers(store),
    }


def _store_transfers(store: sync.Store) -> Operations:
    """Return the operations on accounts, which use the store's transactions."""
    accounts = store.bucket("strong/accounts")

    def move(names: list[str], tx: sync.Transaction) -> None:
        balances = tx.read_many(accounts, names)
        for name, amount in zip(names, (-1, 1), strict=True):
            tx.write(accounts, name, b"%d" % (int(balances[name]) + amount))

    return {
        "open_accounts": lambda key: accounts.overwrite_many(dict.fromkeys(ACCOUNTS, b"0")),
        "transfer": lambda key: store.transaction(partial(move, sample(ACCOUNTS, 2))),
    }


def store_in_tasks(store: Any, way: str) -> Operations:
    """Return the operations of the store's async client. ``way`` is "trio" or "asyncio"."""
    bucket = store.bucket(way)

    async def put(key: str) -> None:
        SEEN[key] = await bucket.put(key, VALUE, context=SEEN.get(key))

    async def get(key: str) -> None:
        check((await bucket.get(key)).one())

    async def get_many(key: str) -> None:
        check_all(await bucket.get_many(KEYS))

    async def scan(key: str) -> None:
        # Ten keys differ only in their last digit.
        keys = [each async for each in bucket.scan(prefix=key[:-1])]
        if len(keys) != 10:
            raise ValueError(f"a scan has returned {keys}")

    return {
        "put": put,
        "get": get,
        "get_many": get_many,
        "scan": scan,
        **_changes(store),
    }


def _changes(store: Any) -> Operations:
    """Return the write operations whose calls look the same in the sync and async clients."""
    changed, counters = store.bucket("changed"), store.bucket("counters")
    return {
        "update": lambda key: changed.update(key, lambda value: VALUE),
        "overwrite": lambda key: changed.overwrite(key, VALUE),
        "add": lambda key: counters.counter(key).add(1),
    }


def store_over_http(addresses: Sequence[str]) -> Operations:
    """Return operations that use one persistent connection to one of the HTTP ``addresses``."""
    connection = HTTPConnection(choice(addresses))

    def ask(method: str, key: str, body: bytes | None = None) -> bytes:
        headers = {"Content-Type": "text/plain"} if body else {}
        connection.request(method, f"/buckets/http/keys/{key}", body, headers)
        answer = connection.getresponse()
        data = answer.read()
        if answer.status >= 300:
            raise ValueError(f"{answer.status}: {data!r}")
        return data

    return {"put": lambda key: ask("PUT", key, VALUE), "get": lambda key: check(ask("GET", key))}


def etcd_in_threads(addresses: Sequence[str]) -> Operations:
    """Return the operations of etcd's sync client. All threads share one gRPC connection."""
    host, port = host_and_port(addresses)
    client = import_module("pyetcd").client(host=host, port=port)
    version, put = client.transactions.version, client.transactions.put

    def swap(key: str) -> None:
        name = f"swapped/{key}"
        seen = SEEN.get(key, 0)
        # etcd's version of a key is its number of puts, so this put requires that no other client
        # has written. The lists are the conditions, and the steps on success and on failure.
        has_succeeded, _ = client.transaction([version(name) == seen], [put(name, VALUE)], [])
        if not has_succeeded:
            raise ValueError("somebody else has written")
        SEEN[key] = seen + 1

    return {
        "put": lambda key: client.put(key, VALUE),
        "swap": swap,
        "get": lambda key: check(client.get(key)[0]),
        **_etcd_transfers(client),
    }


def _etcd_transfers(client: Any) -> Operations:
    """A transfer reads both accounts in one request, and then compares and writes in another.

    The three lists of an etcd transaction are its conditions, the steps to run if all of them hold,
    and the steps to run otherwise.
    """
    steps = client.transactions

    def open_accounts(key: str) -> None:
        # By default, etcd allows at most 128 operations in one transaction.
        for at in range(0, len(ACCOUNTS), 100):
            client.transaction([], [steps.put(name, b"0") for name in ACCOUNTS[at : at + 100]], [])

    def transfer(key: str) -> None:
        names = sample(ACCOUNTS, 2)
        reads = [steps.get(name) for name in names]
        _, found = client.transaction([], reads, [])
        is_done = False
        while not is_done:
            checks, writes = [], []
            # Each read has returned one pair of a value and its metadata.
            for name, amount, [(balance, read)] in zip(names, (-1, 1), found, strict=True):
                checks.append(steps.mod(name) == read.mod_revision)
                writes.append(steps.put(name, b"%d" % (int(balance) + amount)))
            # If a check fails, etcd runs the reads instead of the writes, for the next attempt.
            is_done, found = client.transaction(checks, writes, reads)

    return {"open_accounts": open_accounts, "transfer": transfer}


async def etcd_in_asyncio(addresses: Sequence[str]) -> Operations:
    """Return the operations of etcd's asyncio client."""
    client = import_module("aetcd").Client(*host_and_port(addresses))

    async def get(key: str) -> None:
        check((await client.get(key.encode())).value)

    return {"put": lambda key: client.put(key.encode(), VALUE), "get": get}


def valkey_in_threads(addresses: Sequence[str]) -> Operations:
    """Return the operations of Valkey's sync client. A put waits for one replica."""
    host, port = host_and_port(addresses)
    client = import_module("valkey").Valkey(host=host, port=port)

    def put(key: str) -> None:
        pipeline = client.pipeline(transaction=False)
        _, replicas = pipeline.set(key, VALUE).wait(1, REPLICA_MS).execute()
        check_replicas(replicas)

    return {"put": put, "get": lambda key: check(client.get(key))}


async def valkey_in_asyncio(addresses: Sequence[str]) -> Operations:
    """Return the operations of Valkey's asyncio client. A put waits for one replica."""
    host, port = host_and_port(addresses)
    client = import_module("valkey.asyncio").Valkey(host=host, port=port)

    async def put(key: str) -> None:
        pipeline = client.pipeline(transaction=False)
        _, replicas = await pipeline.set(key, VALUE).wait(1, REPLICA_MS).execute()
        check_replicas(replicas)

    async def get(key: str) -> None:
        check(await client.get(key))

    return {"put": put, "get": get}


IN_THREADS = {
    ("store", "threads"): store_in_threads,
    ("store", "http"): store_over_http,
    ("etcd", "threads"): etcd_in_threads,
    ("valkey", "threads"): valkey_in_threads,
}
IN_ASYNCIO = {"etcd": etcd_in_asyncio, "valkey": valkey_in_asyncio}


# --- the program ----------------------------------------------------------------------------------


def run_in_threads(connect: Callable[[], Operations]) -> None:
    """Write the records, and then run each load from standard input in threads."""
    clients = [connect()]
    for key in KEYS:
        clients[0]["put"](key)
    print(flush=True)  # The empty line says that the records are written.
    for line in sys.stdin:
        load = json.loads(line)
        count = load.pop("connections")
        clients += [connect() for _ in range(count - len(clients))]
        print(json.dumps(in_threads(clients[:count], **load)), flush=True)


async def run_in_tasks(system: str, way: str, addresses: Sequence[str]) -> None:
    """Write the records, and then run each load from standard input in async tasks."""
    run_all = all_in_trio if way == "trio" else all_in_asyncio
    async with AsyncExitStack() as stack:

        async def connect() -> Operations:
            if system != "store":
                return await IN_ASYNCIO[system](addresses)
            opening: Any = (dynamo_py if way == "trio" else aio).connect(*addresses)
            return store_in_tasks(await stack.enter_async_context(opening), way)

        clients = [await connect()]
        unwritten = iter(KEYS)  # All tasks share this iterator, so each key is written once.

        async def fill(_: int) -> None:
            for key in unwritten:
                await clients[0]["put"](key)

        await run_all(fill, range(FILL_CONCURRENCY))
        print(flush=True)  # The empty line says that the records are written.
        in_thread: Any = trio.to_thread.run_sync if way == "trio" else asyncio.to_thread
        while line := await in_thread(sys.stdin.readline):
            load = json.loads(line)
            count = load.pop("connections")
            clients += [await connect() for _ in range(count - len(clients))]
            print(json.dumps(await in_tasks(run_all, clients[:count], **load)), flush=True)


def main(system: str, way: str, *addresses: str) -> None:
    """The program's entry point."""
    if connect := IN_THREADS.get((system, way)):
        run_in_threads(partial(connect, addresses))
    elif way == "trio":
        trio.run(run_in_tasks, system, way, addresses)
    else:
        asyncio.run(run_in_tasks(system, way, addresses))


if __name__ == "__main__":
    main(*sys.argv[1:])

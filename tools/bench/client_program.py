"""A Python program that asks a store through its client, in one of several ways.

``client_program.py SYSTEM WAY ADDRESS…`` first puts its records, and prints an empty line. Then it
carries out each load that it reads from standard input, and prints the result; both are lines of
JSON. `bench.programs` starts and stops it, also with the packages of another source tree: so it
uses only what each release has, and nothing from beside it.

========= ============================== ================= ===============
system    threads                        asyncio           trio
========= ============================== ================= ===============
store     `dynamo_py.sync`; http: HTTP   `dynamo_py.aio`   `dynamo_py`
etcd      etcd-sdk-python                aetcd
valkey    valkey, libvalkey              the same
========= ============================== ================= ===============

A load keeps ``at_once`` threads or tasks busy, spread over so many ``connections``: clients, each
with its own.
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
from random import choice
from typing import Any

import trio

import dynamo_py
from dynamo_py import aio, sync

RECORDS = 640
FILLED_AT_ONCE = 16
VALUE = b"abcdefghij" * 10
REPLICA_MS = 5_000
PERCENTS = (50, 99)

SEEN: dict[Any, Any] = {}
"""The last put of each key: the next one passes on its context. For etcd: how many there were."""

Operations = dict[str, Callable[[str], Any]]
"""What can be asked of a key, by name: at least a put and a get. Each raises where it fails.

A swap is a put on condition that nobody else has written since the last one.
"""


class Meter:
    """Counts operations, and keeps the latencies of those that end after the warm-up."""

    def __init__(self, warm_up_s: float, seconds: float) -> None:
        self._seconds = seconds
        self._begin_s = time.perf_counter() + warm_up_s
        self.end_s = self._begin_s + seconds
        self._cpu_s: list[float] = []
        """That of this process after the warm-up, and at the end."""
        self._latencies_s: list[float] = []
        self._ended = 0
        self._failures: list[Exception] = []

    def note(self, began_s: float, failure: Exception | None) -> float:
        """Count an operation that has ended now; returns the time."""
        now_s = time.perf_counter()
        self._ended += 1
        if now_s >= (self.end_s if self._cpu_s else self._begin_s) and len(self._cpu_s) < 2:
            self._cpu_s.append(time.process_time())
        if failure is not None:
            self._failures.append(failure)
        elif self._begin_s <= now_s < self.end_s:
            self._latencies_s.append(now_s - began_s)
        return now_s

    def result(self) -> dict[str, Any]:
        """The result of the load, a `bench.peers.loadgen.LoadResult`."""
        ordered = sorted(self._latencies_s)
        places = {f"{percent}": (len(ordered) - 1) * percent // 100 for percent in PERCENTS}
        return {
            "seconds": self._seconds,
            "operations": len(ordered),
            "failed": len(self._failures),
            "failure": repr(self._failures[0]) if self._failures else "",
            "ended": self._ended,
            "cpu_s": self._cpu_s[-1] - self._cpu_s[0],
            "percentiles_ms": {name: ordered[i] * 1e3 for name, i in places.items() if ordered},
        }


def keys_of(number: int = 0, at_once: int = 1) -> Iterator[str]:
    """The keys of one of several threads or tasks, over and over: the others have other keys."""
    return cycle([f"p{record:09}" for record in range(number, RECORDS, at_once)])


def in_threads(
    clients: Sequence[Operations], operation: str, at_once: int, **times: float
) -> dict[str, Any]:
    """Carry out a load."""
    meter = Meter(**times)

    def loop(number: int) -> None:
        ask, began_s = clients[number % len(clients)][operation], time.perf_counter()
        for key in keys_of(number, at_once):
            failure = None
            try:
                ask(key)
            except Exception as error:
                failure = error
            began_s = meter.note(began_s, failure)
            if began_s >= meter.end_s:
                return

    with ThreadPoolExecutor(at_once) as pool:
        list(pool.map(loop, range(at_once)))
    return meter.result()


async def in_tasks(
    run_all: Callable[..., Awaitable[None]],
    clients: Sequence[Operations],
    operation: str,
    at_once: int,
    **times: float,
) -> dict[str, Any]:
    """Carry out a load."""
    meter = Meter(**times)

    async def loop(number: int) -> None:
        ask, began_s = clients[number % len(clients)][operation], time.perf_counter()
        for key in keys_of(number, at_once):
            failure = None
            try:
                await ask(key)
            except Exception as error:
                failure = error
            began_s = meter.note(began_s, failure)
            if began_s >= meter.end_s:
                return

    await run_all(loop, range(at_once))
    return meter.result()


async def all_in_trio(task: Callable[[Any], Awaitable[None]], arguments: Sequence[Any]) -> None:
    """Run a task for each argument, all at the same time."""
    async with trio.open_nursery() as nursery:
        for argument in arguments:
            nursery.start_soon(task, argument)


async def all_in_asyncio(task: Callable[[Any], Awaitable[None]], arguments: Sequence[Any]) -> None:
    """The same."""
    await asyncio.gather(*map(task, arguments))


# --- what each client can do ----------------------------------------------------------------------


def check(value: object) -> None:
    """Raise an exception unless a get has returned what was put."""
    if value != VALUE:
        raise ValueError(f"a get has returned {value!r}")


def check_replicas(replicas: int) -> None:
    """Raise an exception unless a replica has a write."""
    if not replicas:
        raise TimeoutError("no replica has the write")


def host_and_port(addresses: Sequence[str]) -> tuple[str, int]:
    """The first address."""
    host, _, port = addresses[0].rpartition(":")
    return host, int(port)


def store_in_threads(addresses: Sequence[str]) -> Operations:
    """Each put and each swap passes on the context of the last one."""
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
        **_changes(store),
    }


def store_in_tasks(store: Any, way: str) -> Operations:
    """The same for the clients with coroutines."""
    bucket = store.bucket(way)

    async def put(key: str) -> None:
        SEEN[key] = await bucket.put(key, VALUE, context=SEEN.get(key))

    async def get(key: str) -> None:
        check((await bucket.get(key)).one())

    async def scan(key: str) -> None:
        keys = [each async for each in bucket.scan(prefix=key[:-1])]
        if len(keys) != 10:
            raise ValueError(f"a scan has returned {keys}")

    return {
        "put": put,
        "get": get,
        "scan": scan,
        **_changes(store),
    }


def _changes(store: Any) -> Operations:
    """What all clients do by the same calls."""
    changed, counters = store.bucket("changed"), store.bucket("counters")
    return {
        "update": lambda key: changed.update(key, lambda value: VALUE),
        "overwrite": lambda key: changed.overwrite(key, VALUE),
        "add": lambda key: counters.counter(key).add(1),
    }


def store_over_http(addresses: Sequence[str]) -> Operations:
    """One connection that stays open, to one of the nodes; ``addresses`` are those for HTTP."""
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
    """All threads share one connection, as gRPC has it."""
    host, port = host_and_port(addresses)
    client = import_module("pyetcd").client(host=host, port=port)
    version, put = client.transactions.version, client.transactions.put

    def swap(key: str) -> None:
        name, seen = f"swapped/{key}", SEEN.get(key, 0)
        if not client.transaction([version(name) == seen], [put(name, VALUE)], [])[0]:
            raise ValueError("somebody else has written")
        SEEN[key] = seen + 1

    return {
        "put": lambda key: client.put(key, VALUE),
        "swap": swap,
        "get": lambda key: check(client.get(key)[0]),
    }


async def etcd_in_asyncio(addresses: Sequence[str]) -> Operations:
    """The same for asyncio."""
    client = import_module("aetcd").Client(*host_and_port(addresses))

    async def get(key: str) -> None:
        check((await client.get(key.encode())).value)

    return {"put": lambda key: client.put(key.encode(), VALUE), "get": get}


def valkey_in_threads(addresses: Sequence[str]) -> Operations:
    """A put waits until a replica has it."""
    host, port = host_and_port(addresses)
    client = import_module("valkey").Valkey(host=host, port=port)

    def put(key: str) -> None:
        pipeline = client.pipeline(transaction=False)
        check_replicas(pipeline.set(key, VALUE).wait(1, REPLICA_MS).execute()[1])

    return {"put": put, "get": lambda key: check(client.get(key))}


async def valkey_in_asyncio(addresses: Sequence[str]) -> Operations:
    """The same for asyncio."""
    host, port = host_and_port(addresses)
    client = import_module("valkey.asyncio").Valkey(host=host, port=port)

    async def put(key: str) -> None:
        pipeline = client.pipeline(transaction=False)
        check_replicas((await pipeline.set(key, VALUE).wait(1, REPLICA_MS).execute())[1])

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
    """Put the records, then carry out each load that is asked for."""
    clients, keys = [connect()], [f"p{record:09}" for record in range(RECORDS)]
    for key in keys:
        clients[0]["put"](key)
    print(flush=True)
    for line in sys.stdin:
        load = json.loads(line)
        count = load.pop("connections")
        clients += [connect() for _ in range(count - len(clients))]
        print(json.dumps(in_threads(clients[:count], **load)), flush=True)


async def run_in_tasks(system: str, way: str, addresses: Sequence[str]) -> None:
    """The same with coroutines."""
    run_all = all_in_trio if way == "trio" else all_in_asyncio
    async with AsyncExitStack() as stack:

        async def connect() -> Operations:
            if system != "store":
                return await IN_ASYNCIO[system](addresses)
            opening: Any = (dynamo_py if way == "trio" else aio).connect(*addresses)
            return store_in_tasks(await stack.enter_async_context(opening), way)

        clients, waiting = [await connect()], iter(range(RECORDS))

        async def fill(_: int) -> None:
            for record in waiting:
                await clients[0]["put"](f"p{record:09}")

        await run_all(fill, range(FILLED_AT_ONCE))
        print(flush=True)
        in_thread: Any = trio.to_thread.run_sync if way == "trio" else asyncio.to_thread
        while line := await in_thread(sys.stdin.readline):
            load = json.loads(line)
            count = load.pop("connections")
            clients += [await connect() for _ in range(count - len(clients))]
            print(json.dumps(await in_tasks(run_all, clients[:count], **load)), flush=True)


def main(system: str, way: str, *addresses: str) -> None:
    """Run as a program."""
    if connect := IN_THREADS.get((system, way)):
        run_in_threads(partial(connect, addresses))
    elif way == "trio":
        trio.run(run_in_tasks, system, way, addresses)
    else:
        asyncio.run(run_in_tasks(system, way, addresses))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""On a healthy cluster, two concurrent calls give the result of one of their orders.

Each table lists writing calls together with a naive model. Two clients, which are near different
nodes, make every pair of calls at several offsets. The returned values, the final value and its
TTL must all be those of the model, for one order of the two calls.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import asynccontextmanager
from itertools import combinations_with_replacement, count
from typing import Any, NamedTuple

import pytest
import trio

from dynamo_py import DELETE, NEVER
from dynamo_py.causality.data_types import encode_change
from dynamo_py.client.data_types import addition
from dynamo_py.client.problems import degraded
from dynamo_py.errors import ConditionFailed, WrongState
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.testing import Simulation
from dynamo_py.testing.spikes.measurement import HTTP_PORT, run_with_http
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.keys import routing_key
from tests.helpers.simulated_caches import SimulatedCache

KEY = "k"
OFFSETS_S = (-0.004, 0.0, 0.004)
REFUSED = "refused"
UNTOLD = "untold"
START = b"start"
WRITE_IDS = count()


class State(NamedTuple):
    value: Any = None
    ttl: int | None = None


MISSING = State()


class Call(NamedTuple):
    run: Callable
    model: Callable[[State], tuple[State, Any]]
    """Returns the next state and the call's result. A result of None is not compared."""


def adding(amount, ttl=None, *, must_exist=False):
    def model(state):
        if isinstance(state.value, str | bytes) or (must_exist and state == MISSING):
            return state, REFUSED
        total = (state.value or 0) + amount
        return State(total, ttl if state == MISSING else state.ttl), total

    return model


def storing(value, ttl=None):
    return lambda _: (State(value, ttl), None)


def storing_if_missing(value, ttl):
    return lambda state: (State(value, ttl), True) if state == MISSING else (state, False)


def expiring(ttl):
    return lambda state: (state, False) if state == MISSING else (State(state.value, ttl), True)


def adding_to_field(state):
    return State({"n": (state.value or {}).get("n", 0) + 1}, state.ttl), None


def adding_with_ttl(state):
    return State(state.value + 1, state.ttl or 2000), state.value + 1


def renewing_set(state):
    """Add 2 in a bucket with a TTL of 1000 s, which leaves a permanent set permanent."""
    return State(state.value | {2}, state.ttl and 1000), None


def changing_set(change):
    def model(state):
        if isinstance(state.value, bytes):
            return state, REFUSED
        return State(change(state.value or frozenset()), state.ttl), None

    return model


def appended(value):
    return (value or b"") + b"+"


def updating(state):
    return State(appended(state.value), state.ttl), appended(state.value)


def storing_if_unchanged(state):
    return (State(b"swapped"), True) if state.value == START else (state, False)


def deleting(state):
    return MISSING, state != MISSING


clearing = storing(None)


class Client(NamedTuple):
    sim: Simulation
    store: Any
    name: str
    """The bucket of the current pair of calls."""
    context: Any = None
    """The result of the write that has prepared the key."""

    @property
    def bucket(self):
        return self.store.bucket(self.name, codec="raw")

    async def cache(self, function):
        return await SimulatedCache(self.store, self.name).call(function)

    async def change_map(self, change):
        async with self.bucket.map(KEY).change() as fields:
            change(fields)

    def had_value(self, deleted):
        """The delete of a strong key does not tell."""
        return UNTOLD if self.name.startswith("strong/") else bool(deleted.acked)

    async def delete(self):
        return self.had_value(await self.bucket.delete(KEY))

    async def delete_many(self):
        return self.had_value((await self.bucket.delete_many([KEY, "other"]))[KEY])

    async def drop(self):
        return bool(await self.store.low_level.delete_keys(routing_key(self.name, KEY)))

    async def update(self):
        return (await self.bucket.update(KEY, appended)).value

    async def put_if(self, value, **condition):
        try:
            await self.bucket.put(KEY, value, **condition)
        except ConditionFailed:
            return False
        return True

    async def add_without_ring(self, k):
        """Add 3 on node ``k``, as its HTTP server does."""
        key, change = routing_key(self.name, KEY), encode_change(addition(3))
        write_id, reply = b"%16d" % next(WRITE_IDS), AwaitedReply()
        put = Put(key, change, b"", write_id, 0, Quorum(), 0, data_type="counter")
        self.sim.nodes[k].take_request(put, timeout_s=5, user=None, on_reply=reply)
        return (await reply.wait()).amount


def cached(function, model):
    return Call(lambda client: client.cache(function), model)


DELETES = {
    "delete": Call(Client.delete, deleting),
    "delete_many": Call(Client.delete_many, deleting),
    "drop": Call(Client.drop, deleting),
}
REPLACEMENTS = {
    "expire": Call(lambda c: c.bucket.expire(KEY, 5000), expiring(5000)),
    "overwrite": Call(lambda c: c.bucket.overwrite(KEY, b"one"), storing(b"one")),
    "overwrite_many": Call(
        lambda c: c.bucket.overwrite_many({KEY: b"many", "other": b""}), storing(b"many")
    ),
}
COUNTERS = (DELETES | REPLACEMENTS) | {
    "add": Call(lambda c: c.bucket.counter(KEY).add(1), adding(1)),
    "add without ring": Call(lambda c: c.add_without_ring(len(c.sim.nodes)), adding(3)),
}
SETS = (DELETES | REPLACEMENTS) | {
    "add": Call(lambda c: c.bucket.set_of(KEY).add(2), changing_set(lambda held: held | {2})),
    "remove": Call(lambda c: c.bucket.set_of(KEY).remove(1), changing_set(lambda held: held - {1})),
}
VALUES = (DELETES | REPLACEMENTS) | {
    "update": Call(Client.update, updating),
    "update to nothing": Call(lambda c: c.bucket.update(KEY, lambda _: DELETE), clearing),
    "if_absent": Call(
        lambda c: c.put_if(b"first", if_absent=True), storing_if_missing(b"first", None)
    ),
}
SWAP = Call(lambda c: c.put_if(b"swapped", context=c.context), storing_if_unchanged)
MAPS = DELETES | {
    "add": Call(lambda c: c.change_map(lambda fields: fields.counter("n").add()), adding_to_field),
    "remove": Call(lambda c: c.change_map(lambda fields: fields.remove("n")), storing({})),
}
LIFETIMES = {
    "expire": REPLACEMENTS["expire"],
    "persist": Call(lambda c: c.bucket.expire(KEY, NEVER), expiring(None)),
    "add with ttl": Call(lambda c: c.bucket.counter(KEY).add(1, ttl=2000), adding_with_ttl),
}
RENEWALS = {
    "expire": REPLACEMENTS["expire"],
    "persist": LIFETIMES["persist"],
    "add": Call(lambda c: c.bucket.set_of(KEY).add(2), renewing_set),
}
CACHES = {
    "inc": cached(lambda cache: cache.count(KEY, 1, ttl=2000), adding(1, 2000)),
    "incr": cached(lambda cache: cache.count(KEY, 2, must_exist=True), adding(2, must_exist=True)),
    "set": cached(lambda cache: cache.set(KEY, 0, 3000), storing(0, 3000)),
    "set text": cached(lambda cache: cache.set(KEY, "text", NEVER), storing("text")),
    "add": cached(lambda cache: cache.add(KEY, 50, 4000), storing_if_missing(50, 4000)),
    "touch": cached(lambda cache: cache.touch(KEY, 5000), expiring(5000)),
    "delete": cached(lambda cache: cache.delete(KEY), deleting),
    "delete_many": cached(lambda cache: cache.delete_many([KEY]), clearing),
    "clear": cached(lambda cache: cache.clear(), clearing),
    "set_many": cached(lambda cache: cache.set_many({KEY: 7, "other": 7}, 6000), storing(7, 6000)),
}
WRITTEN = Call(lambda c: c.bucket.overwrite(KEY, START, ttl=1000), storing(START, 1000))
UNWRITTEN = Call(Client.delete, clearing)


class Table(NamedTuple):
    calls: dict[str, Call]
    start: Call
    bucket: str = "b{}"
    """The pattern for the name of each pair's bucket."""


def only(calls, *names):
    return {name: calls[name] for name in names}


CREATIONS = only(VALUES, "overwrite", "overwrite_many", "update", "if_absent", "delete")

TABLES = {
    "counter": Table(COUNTERS, Call(lambda c: c.bucket.counter(KEY).add(1000), storing(1000))),
    "map": Table(
        MAPS,
        Call(lambda c: c.change_map(lambda f: f.counter("n").add(1000)), storing({"n": 1000})),
    ),
    "cached counter": Table(
        CACHES,
        cached(lambda cache: cache.count(KEY, 1000, ttl=1000), storing(1000, 1000)),
    ),
    "cached plain integer": Table(
        CACHES, cached(lambda cache: cache.set_many({KEY: 1000}, 1000), storing(1000, 1000))
    ),
    "empty cache": Table(
        only(CACHES, "inc", "incr", "set", "set_many", "add", "touch", "clear"), UNWRITTEN
    ),
    "missing counter": Table(
        only(COUNTERS, "add", "add without ring", "overwrite", "overwrite_many"), UNWRITTEN
    ),
    "set": Table(SETS, Call(lambda c: c.bucket.set_of(KEY).add(0, 1), storing({0, 1}))),
    "permanent counter": Table(LIFETIMES, Call(lambda c: c.bucket.counter(KEY).add(9), storing(9))),
    "renewed set": Table(
        RENEWALS, Call(lambda c: c.bucket.set_of(KEY).add(0), storing({0}, 1000)), "brief/b{}"
    ),
    "missing set": Table(only(SETS, "add", "overwrite", "overwrite_many"), UNWRITTEN),
    "value": Table(VALUES, WRITTEN),
    "missing value": Table(CREATIONS, UNWRITTEN),
    "last write wins": Table(VALUES, WRITTEN, "latest"),
    "missing last write": Table(CREATIONS, UNWRITTEN, "latest"),
    "strong value": Table(VALUES | {"swap": SWAP}, WRITTEN, "strong/b{}"),
    "missing strong value": Table(CREATIONS, UNWRITTEN, "strong/b{}"),
}


@asynccontextmanager
async def two_clients(sim):
    """Yield two stores, of which one is near the first node and one near the last node."""
    await sim.wait_converged()
    delays_s = {}
    for k in sim.nodes:
        for name, near in (("left", 1), ("right", len(sim.nodes))):
            delay_s = 0.0005 if k == near else 0.003
            delays_s |= {(name, f"n{k}"): delay_s, (f"n{k}", name): delay_s}
        delays_s |= {(f"n{k}", f"n{other}"): 0.002 for other in sim.nodes if other != k}
    sim.network.slow(delays_s)
    async with sim.client("left") as left, sim.client("right") as right:
        yield left, right


async def race(clients, calls, offset_s):
    """Start the second call ``offset_s`` after the first, and return both results."""
    results = [None, None]

    async def run(at, delay_s):
        await trio.sleep(max(0, delay_s))
        try:
            results[at] = await calls[at].run(clients[at])
        except KeyError, TypeError, WrongState:
            results[at] = REFUSED

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, 0, -offset_s)
        nursery.start_soon(run, 1, offset_s)
    return results


async def state_of(client, *, is_cache):
    found = await client.bucket.get(KEY)
    if not found.exists:
        return MISSING
    ttl = found.siblings[-1].ttl
    if is_cache:
        value = await client.cache(lambda cache: cache.get(KEY))
    else:
        value = found.values[0] if len(found.values) == 1 else found.values
    return State(value, ttl and round(ttl, -3))


def is_explained(start, calls, results, final):
    for order in ((0, 1), (1, 0)):
        state, are_equal = start, True
        for at in order:
            state, result = calls[at].model(state)
            is_compared = result is not None and results[at] != UNTOLD
            are_equal &= results[at] == result if is_compared else results[at] != REFUSED
        if are_equal and state == final:
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "nodes"), [*((kind, 3) for kind in TABLES), ("counter", 1)])
def test_two_concurrent_calls_give_the_result_of_one_of_their_orders(kind, nodes):
    table, numbers = TABLES[kind], count()
    start, _ = table.start.model(MISSING)

    async def main(sim):
        wrong = []
        await sim.store.admin.set_bucket("latest", resolver="last_write_wins")
        await sim.store.admin.set_bucket("brief/", ttl=1000)
        async with two_clients(sim) as stores:
            for names in combinations_with_replacement(table.calls, 2):
                calls = [table.calls[name] for name in names]
                for offset_s in OFFSETS_S:
                    bucket = table.bucket.format(next(numbers))
                    context = await table.start.run(Client(sim, stores[0], bucket))
                    clients = [Client(sim, store, bucket, context) for store in stores]
                    results = await race(clients, calls, offset_s)
                    final = await state_of(clients[0], is_cache="cache" in kind)
                    if not is_explained(start, calls, results, final):
                        wrong.append(f"{names} at {offset_s}: {str(results)[:60]}, then {final}")
        assert not wrong, "\n".join(wrong)

    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


@pytest.mark.parametrize("name", ["b", "strong/b"])
def test_a_drop_removes_a_total_to_which_another_client_keeps_adding(name):
    async def main(sim):
        async with sim.client("adder") as store, trio.open_nursery() as nursery:
            counter = store.bucket(name).counter(KEY)

            async def keep_adding():
                while True:
                    await counter.add(1)

            await counter.add(1000)
            nursery.start_soon(keep_adding)
            await trio.sleep(0.02)
            assert await sim.store.admin.drop_bucket(name) == 1
            assert await counter.value() < 1000
            nursery.cancel_scope.cancel()

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_set_becomes_permanent_although_other_clients_keep_renewing_it():
    async def main(sim):
        await sim.store.admin.set_bucket("b", ttl=60)
        async with two_clients(sim) as (near, far), trio.open_nursery() as nursery:

            async def keep_adding(member):
                await trio.sleep(member / 1000)
                while True:
                    await near.bucket("b").set_of(KEY).add(member)

            for member in range(10):
                nursery.start_soon(keep_adding, member)
            await trio.sleep(0.1)
            assert await far.bucket("b").expire(KEY, NEVER, timeout=0.5)
            await trio.sleep(0.1)
            assert await far.bucket("b").ttl(KEY) is None
            nursery.cancel_scope.cancel()

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_distant_client_expires_a_busy_set_although_one_clock_is_ahead():
    async def main(sim):
        await sim.store.admin.set_bucket("b", ttl=60)
        await sim.wait_converged()
        view = sim.nodes[1].view
        second = view.route(view.partition_of(routing_key("b", KEY))).primaries[1]
        (k,) = (k for k, node in sim.nodes.items() if node.view.me == second)
        sim.host(k).clock.jump(0.1)
        await trio.sleep(5)

        async def keep_adding():
            while True:
                await sim.store.bucket("b").set_of(KEY).add(1)
                await trio.sleep(0.01)

        async with sim.client("far") as far, trio.open_nursery() as nursery:
            sim.network.slow({("far", f"n{each}"): 0.04 for each in sim.nodes})
            nursery.start_soon(keep_adding)
            await trio.sleep(1)
            assert await far.bucket("b").expire(KEY, NEVER)
            assert await far.bucket("b").ttl(KEY) is None
            nursery.cancel_scope.cancel()

    Simulation(seed=1, nodes=3, partitions=4).run(main)


async def delete_by_http(client, headers=""):
    """Send a DELETE to the node that the bucket's name selects, so that all nodes take turns."""
    address = f"n{int(client.name[1:]) % 3 + 1}:{HTTP_PORT}"
    connection = await client.sim.network.transport(f"proxy{next(WRITE_IDS)}").connect(address)
    head = f"DELETE /buckets/{client.name}/keys/{KEY} HTTP/1.1\r\nHost: localhost\r\n"
    await connection.send_all(f"{head}{headers}\r\n".encode())
    status = int((await connection.receive_some(4096)).split()[1])
    await connection.aclose()
    return {204: True, 404: False, 412: False}[status]


@pytest.mark.parametrize("headers", ["", "If-Match: *\r\n"], ids=["plain", "if-match"])
@pytest.mark.parametrize("other", ["update", "delete", "HTTP"])
def test_an_http_delete_is_ordered_with_a_concurrent_call(other, headers):
    delete = Call(lambda client: delete_by_http(client, headers), deleting)
    calls = [delete, VALUES.get(other, delete)]

    async def main(sim):
        async with two_clients(sim) as stores:
            for number in range(30):
                clients = [Client(sim, store, f"b{number}") for store in stores]
                await WRITTEN.run(clients[0])
                results = await race(clients, calls, offset_s=(number - 20) / 2000)
                final = await state_of(clients[0], is_cache=False)
                assert is_explained(State(START, 1000), calls, results, final), (results, final)

    run_with_http(main, seed=1, nodes=3)


def test_an_http_delete_of_a_busy_key_succeeds_while_its_arbiter_hangs():
    async def main(sim):
        await sim.wait_converged()
        view = sim.nodes[1].view

        def arbiter(name):
            return view.route(view.partition_of(routing_key(name, KEY))).primaries[0]

        # These buckets send their deletes to node 1.
        name = next(name for n in count() if arbiter(name := f"b{3 * n}") == sim.nodes[2].view.me)
        client = Client(sim, sim.store, name)

        async def keep_putting():
            while True:
                await trio.sleep(0.3)
                await client.bucket.put(KEY, b"new")

        await WRITTEN.run(client)
        sim.pause(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_putting)
            assert await delete_by_http(client)
            nursery.cancel_scope.cancel()
        assert START not in (await client.bucket.get(KEY)).values

    run_with_http(main, seed=1, nodes=3)


@pytest.mark.parametrize("ends", ["delete", "expiry"])
def test_a_number_is_set_although_its_old_total_has_ended_since_the_read(ends):
    async def main(sim):
        totals = set()
        async with two_clients(sim) as stores:
            for lead_ms in range(0, 14, 2):
                near, far = (Client(sim, store, f"b{lead_ms}") for store in stores)
                await near.bucket.counter(KEY).add(1000, ttl=0.1 if ends == "expiry" else None)
                await trio.sleep(0.1 - lead_ms / 1000)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(CACHES["set"].run, far)
                    await trio.sleep(lead_ms / 1000)
                    if ends == "delete":
                        await near.bucket.delete(KEY)
                    await near.bucket.counter(KEY).add(1)
                totals.add(await near.bucket.counter(KEY).value())
        return totals

    assert Simulation(seed=1, nodes=1, partitions=4).run(main) <= {0, 1}


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_a_counter_stays_writable_when_its_arbiter_has_just_failed(fault):
    async def main(sim):
        await sim.wait_converged()
        client, view = Client(sim, sim.store, "b"), sim.nodes[1].view
        first = view.route(view.partition_of(routing_key("b", KEY))).primaries[0]
        arbiter, other, _ = sorted(sim.nodes, key=lambda k: sim.nodes[k].view.me != first)
        await client.bucket.counter(KEY).add(1000)
        getattr(sim, fault)(arbiter)
        assert await client.add_without_ring(other) == 1003
        await client.bucket.delete(KEY)
        assert await client.bucket.counter(KEY).add(1) == 1
        await CACHES["set"].run(client)
        (sim.restart if fault == "crash" else sim.resume)(arbiter)
        await sim.wait_converged()
        assert await client.bucket.counter(KEY).add(1) == 1

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_degraded_result_without_a_flag_is_logged_once(monkeypatch):
    lines = []
    monkeypatch.setattr(degraded.log, "warning", lambda _, **facts: lines.append(facts["result"]))

    async def main(sim):
        await sim.wait_converged()
        bucket, view = sim.store.bucket("degraded totals"), sim.nodes[1].view
        await bucket.counter(KEY).add(1)
        assert lines == []
        primaries = view.route(view.partition_of(routing_key(bucket.name, KEY))).primaries
        for k in [k for k, node in sim.nodes.items() if node.view.me in primaries[1:]]:
            sim.crash(k)
        for _ in range(2):
            await bucket.counter(KEY).value()
        assert lines == ["counter"]
        await bucket.ttl(KEY)
        await SimulatedCache(sim.store, bucket.name).call(lambda entries: entries.has(KEY))
        assert lines == ["counter", "ttl", "cache"]

    Simulation(seed=1, nodes=5, partitions=8).run(main)


def test_a_cache_clears_a_prefix_with_rights_on_only_that_prefix():
    async def main(sim):
        await sim.store.admin.add_user("tenant", password="password1")
        await sim.store.admin.grant("tenant", "write", bucket="c", prefix=b"t1/")
        sim.access = sim.access._replace(credential="tenant:password1")
        async with sim.client("tenant") as store:
            cache = SimulatedCache(store, "c")
            await cache.call(lambda entries: entries.set("t1/a", "v", 100))
            await cache.call(lambda entries: entries.clear(b"t1/"))
            assert not await cache.call(lambda entries: entries.has("t1/a"))

    Simulation(nodes=1, partitions=4, is_encrypted=True).run(main)

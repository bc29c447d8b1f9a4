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

from dynamo_py import NEVER
from dynamo_py.causality.data_types import encode_change
from dynamo_py.client.data_types import addition
from dynamo_py.errors import WrongState
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.keys import routing_key
from tests.helpers.simulated_caches import SimulatedCache

KEY = "k"
OFFSETS_S = (-0.004, 0.0, 0.004)
REFUSED = "refused"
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


deleting = storing(None)


class Client(NamedTuple):
    sim: Simulation
    store: Any
    name: str
    """The bucket of the current pair of calls."""

    @property
    def bucket(self):
        return self.store.bucket(self.name, codec="raw")

    async def cache(self, function):
        return await SimulatedCache(self.store, self.name).call(function)

    async def change_map(self, change):
        async with self.bucket.map(KEY).change() as fields:
            change(fields)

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
    "delete": Call(lambda c: c.bucket.delete(KEY), deleting),
    "delete_many": Call(lambda c: c.bucket.delete_many([KEY, "other"]), deleting),
    "drop": Call(lambda c: c.store.low_level.delete_keys(routing_key(c.name, KEY)), deleting),
}
COUNTERS = DELETES | {
    "add": Call(lambda c: c.bucket.counter(KEY).add(1), adding(1)),
    "add without ring": Call(lambda c: c.add_without_ring(len(c.sim.nodes)), adding(3)),
    "expire": Call(lambda c: c.bucket.expire(KEY, 5000), expiring(5000)),
    "overwrite": Call(lambda c: c.bucket.overwrite(KEY, b"one"), storing(b"one")),
    "overwrite_many": Call(
        lambda c: c.bucket.overwrite_many({KEY: b"many", "other": b""}), storing(b"many")
    ),
}
MAPS = DELETES | {
    "add": Call(lambda c: c.change_map(lambda fields: fields.counter("n").add()), adding_to_field),
    "remove": Call(lambda c: c.change_map(lambda fields: fields.remove("n")), storing({})),
}
CACHES = {
    "inc": cached(lambda cache: cache.count(KEY, 1, ttl=2000), adding(1, 2000)),
    "incr": cached(lambda cache: cache.count(KEY, 2, must_exist=True), adding(2, must_exist=True)),
    "set": cached(lambda cache: cache.set(KEY, 0, 3000), storing(0, 3000)),
    "set text": cached(lambda cache: cache.set(KEY, "text", NEVER), storing("text")),
    "add": cached(lambda cache: cache.add(KEY, 50, 4000), storing_if_missing(50, 4000)),
    "touch": cached(lambda cache: cache.touch(KEY, 5000), expiring(5000)),
    "delete": cached(lambda cache: cache.delete(KEY), deleting),
    "delete_many": cached(lambda cache: cache.delete_many([KEY]), deleting),
    "clear": cached(lambda cache: cache.clear(), deleting),
}
SET_MANY = cached(lambda cache: cache.set_many({KEY: 7, "other": 7}, 6000), storing(7, 6000))
"""In a cluster, this call is ordered only if it replaces a counter, as the manual says."""


class Table(NamedTuple):
    calls: dict[str, Call]
    start: Call


TABLES = {
    "counter": Table(COUNTERS, Call(lambda c: c.bucket.counter(KEY).add(1000), storing(1000))),
    "map": Table(
        MAPS,
        Call(lambda c: c.change_map(lambda f: f.counter("n").add(1000)), storing({"n": 1000})),
    ),
    "cached counter": Table(
        CACHES | {"set_many": SET_MANY},
        cached(lambda cache: cache.count(KEY, 1000, ttl=1000), storing(1000, 1000)),
    ),
    "cached plain integer": Table(
        CACHES, cached(lambda cache: cache.set_many({KEY: 1000}, 1000), storing(1000, 1000))
    ),
    "empty cache": Table(
        {name: CACHES[name] for name in ("inc", "incr", "set", "add", "touch", "clear")},
        cached(lambda cache: cache.has(KEY), deleting),
    ),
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
        except (KeyError, TypeError, WrongState):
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
            are_equal &= results[at] != REFUSED if result is None else results[at] == result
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
        async with two_clients(sim) as stores:
            for names in combinations_with_replacement(table.calls, 2):
                calls = [table.calls[name] for name in names]
                if all(call.model is deleting for call in calls):
                    continue
                for offset_s in OFFSETS_S:
                    bucket = f"b{next(numbers)}"
                    clients = [Client(sim, store, bucket) for store in stores]
                    await table.start.run(clients[0])
                    results = await race(clients, calls, offset_s)
                    final = await state_of(clients[0], is_cache="cache" in kind)
                    if not is_explained(start, calls, results, final):
                        wrong.append(f"{names} at {offset_s}: {str(results)[:60]}, then {final}")
        assert wrong == []

    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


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

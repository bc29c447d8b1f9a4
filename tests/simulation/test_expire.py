"""`Bucket.expire` on a simulated cluster: it never undoes a delete, and is not lost in a race."""

from __future__ import annotations

import random
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import DELETE
from dynamo_py.backup.format import row_of
from dynamo_py.causality import decode_record, encode_context
from dynamo_py.causality.inherited_expiry import FAR_FUTURE
from dynamo_py.causality.siblings import NEVER_EXPIRES
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.routing.attempts import as_attempt
from dynamo_py.client.updates.expiry import expiry_change
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import ConditionFailed, InvalidRequest, ProtocolError, WrongState
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.expiry import with_new_expiry
from dynamo_py.testing import Simulation
from dynamo_py.testing.final_state import hints_of
from dynamo_py.wire.client.backups import saved_value
from dynamo_py.wire.client.values import Get, Put, Quorum, ScanPage
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.keys import routing_key

HOUR_S = 3600
both_kinds = pytest.mark.parametrize("name", ["sessions", "strong/sessions"])


def simulate(main, **settings) -> None:
    Simulation(**{"nodes": 3, "partitions": 4, **settings}).run(main)


def on_node(sim: Simulation, node: int, name: str = "sessions") -> Bucket:
    """Return a bucket whose requests all go to one node, and so to one side of a split."""
    return Store(EmbeddedRequests(sim.nodes[node])).bucket(name)


def about(ttl_s: float):
    return pytest.approx(ttl_s, abs=30)


async def together(*calls) -> None:
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call)


async def split_in_halves(sim: Simulation) -> None:
    """Split four nodes, and wait until each half has noticed."""
    sim.split([1, 2], [3, 4])
    with trio.fail_after(60):
        while any(len(node.view.up) > 2 for node in sim.nodes.values()):  # noqa: ASYNC110
            await trio.sleep(0.2)


@pytest.mark.slow
@both_kinds
def test_expire_extends_shortens_and_removes_a_ttl_but_revives_nothing(name: str) -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket(name, ttl=500)
        await sim.wait_converged()
        sessions = sim.store.bucket(name)
        assert (await sessions.expire("k", 5), await sessions.ttl("k")) == (False, None)
        await sessions.overwrite("k", b"ann", ttl=2)
        before = await sessions.get("k")
        for ttl_s in (HOUR_S, None, 100):
            assert await sessions.expire("k", ttl_s)
            await trio.sleep(2)
            assert await sessions.ttl("k") == (ttl_s and about(ttl_s))
        (old,), (new,) = before.siblings, (await sessions.get("k")).siblings
        assert (new.value, new.dot, new.timestamp) == (b"ann", old.dot, old.timestamp)
        await sessions.put("k", b"bob", context=before)
        assert (await sessions.get("k")).values == (b"bob",)
        assert await sessions.expire("k", 1)
        await trio.sleep(2)
        assert not await sessions.expire("k", HOUR_S)
        assert (await sessions.delete("k")).acked == () or name.startswith("strong/")
        assert not await sessions.expire("k", None)
        assert await sessions.count() == 0

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("races", [60, pytest.param(1000, marks=pytest.mark.long)])
@pytest.mark.parametrize("setup", ["healthy", "strong", "split"])
def test_no_session_comes_back_after_a_race_with_its_delete(setup: str, races: int) -> None:
    name = "strong/sessions" if setup == "strong" else "sessions"
    keys, pauses, extended = [str(n) for n in range(races)], random.Random(1), []

    async def main(sim: Simulation) -> None:
        left, right = on_node(sim, 1, name), on_node(sim, 3, name)

        async def extend(key: str) -> None:
            await trio.sleep(pauses.uniform(0, 0.005))
            extended.append(await left.expire(key, HOUR_S))

        async def log_out(key: str) -> None:
            await trio.sleep(pauses.uniform(0, 0.005))
            await right.delete(key)

        async def race(key: str) -> None:
            await together(partial(extend, key), partial(log_out, key))

        await left.overwrite_many(dict.fromkeys(keys, b"ann"), ttl=600)
        await sim.wait_converged()
        if setup == "split":
            await split_in_halves(sim)
        await for_each(keys, race, at_once=20)
        assert all(extended) if setup == "split" else set(extended) == {True, False}
        sim.heal()
        await sim.wait_converged()
        assert await sim.store.bucket(name).count() == 0

    simulate(main, nodes=4)


@pytest.mark.slow
def test_a_delete_covers_a_value_that_has_expired_only_on_its_side_of_a_split() -> None:
    async def main(sim: Simulation) -> None:
        left, right = on_node(sim, 1), on_node(sim, 3)
        keys = ("in", "out", "updated")
        await left.overwrite_many(dict.fromkeys(keys, b"ann"), ttl=30)
        await sim.wait_converged()
        await split_in_halves(sim)
        for key in keys:
            assert await left.expire(key, HOUR_S)
        await trio.sleep(30)
        assert not await right.get("out")
        assert (await right.delete("out")).acked == ()
        assert (await right.update("updated", lambda value: DELETE)).acked == ()
        sim.heal()
        await sim.wait_converged()
        assert [key async for key in right.scan()] == ["in"]

    simulate(main, nodes=4, forget_after_s=2)


@pytest.mark.slow
@pytest.mark.parametrize("through", [1, 2, 3, 4])
def test_dropping_a_bucket_covers_expired_values_but_does_not_count_them(through: int) -> None:
    async def main(sim: Simulation) -> None:
        sessions, keys = sim.store.bucket("sessions"), list("abcdefgh")
        await sessions.overwrite_many(dict.fromkeys(keys, b"ann"), ttl=2)
        await sessions.overwrite("live", b"bob")
        routed = [routing_key("sessions", key) for key in keys]
        before = [decode_record((await sim.store.low_level.get(key)).record) for key in routed]
        await trio.sleep(2)
        admin = Store(EmbeddedRequests(sim.nodes[through])).admin
        assert await admin.drop_bucket("sessions") == 1
        for key, record in zip(routed, before, strict=True):
            extended = with_new_expiry(record, record.timestamp() + 1, NEVER_EXPIRES, now_ms=0)
            found = await sim.store.low_level.get(key)
            assert not decode_record(found.record).merge(extended).values(found.now_ms)

    simulate(main, nodes=4)


@pytest.mark.slow
def test_the_later_change_wins_after_a_split_even_if_it_is_shorter() -> None:
    async def main(sim: Simulation) -> None:
        left, right = on_node(sim, 1), on_node(sim, 3)
        await left.overwrite("k", b"ann", ttl=1000)
        await left.counter("visits").add(1)
        await left.set_of("tags").add("a", ttl=1000)
        await sim.wait_converged()
        await split_in_halves(sim)
        assert await left.expire("k", None)
        assert await left.expire("visits", HOUR_S)
        assert await left.expire("tags", 100)
        await trio.sleep(1)
        assert await right.expire("k", 300)
        await right.set_of("tags").add("b", ttl=HOUR_S)
        await right.counter("visits").add(1)
        sim.heal()
        await sim.wait_converged()
        with trio.fail_after(60):  # Until then, a quorum can miss the writes of one half.
            while any(hints_of(sim).values()):  # noqa: ASYNC110
                await trio.sleep(0.2)
        for node in sim.nodes:
            bucket = on_node(sim, node)
            assert await bucket.ttl("k") == about(300)
            assert await bucket.ttl("visits") == about(HOUR_S)
            assert await bucket.ttl("tags") == about(HOUR_S)
            assert await bucket.counter("visits").value() == 2
        assert not any(node.metrics()["dot_clashes_total"] for node in sim.nodes.values())

    simulate(main, nodes=4)


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("kind", ["update", "counter"])
def test_constant_writes_that_keep_the_expiry_do_not_undo_an_expire(name: str, kind: str) -> None:
    async def main(sim: Simulation) -> None:
        async def write(bucket: Bucket) -> None:
            if kind == "counter":
                await bucket.counter("k").add(1)
            else:
                await bucket.update("k", lambda value: (value or b"") + b".")

        async def keep_writing(node: int) -> None:
            bucket = on_node(sim, node, name)
            while not done.is_set():
                await write(bucket)
                written.append(node)

        sessions, done, written = sim.store.bucket(name), trio.Event(), []
        await write(sessions)
        async with trio.open_nursery() as nursery:
            for node in (2, 3):
                nursery.start_soon(keep_writing, node)
            for ttl_s in (1000, 100, None, 2000, 200, None, 3000, 300):
                assert await sessions.expire("k", ttl_s)
                enough = len(written) + 4
                while len(written) < enough:  # noqa: ASYNC110
                    await trio.sleep(0.002)
                assert await sessions.ttl("k") == (ttl_s and about(ttl_s))
            done.set()
        value = (await sessions.get("k")).one()
        assert (value if kind == "counter" else len(value)) == len(written) + 1

    simulate(main)


@pytest.mark.slow
def test_expire_succeeds_on_a_key_that_is_rewritten_within_every_round_trip() -> None:
    async def main(sim: Simulation) -> None:
        async def keep_writing() -> None:
            while True:
                await near.update("k", lambda value: b"ann")

        view = sim.nodes[1].view
        first = view.route(view.partition_of(routing_key("sessions", "k"))).primaries[0]
        (arbiter,) = (n for n, node in sim.nodes.items() if node.view.me == first)
        near, distant = on_node(sim, arbiter), arbiter % 3 + 1
        await near.overwrite("k", b"ann", ttl=100)
        sim.slow(distant, delay_s=0.02)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing)
            assert await on_node(sim, distant).expire("k", HOUR_S, timeout=0.6)
            nursery.cancel_scope.cancel()
        assert await near.ttl("k") == about(HOUR_S)

    simulate(main)


@both_kinds
def test_an_update_keeps_an_expiry_that_changes_between_its_read_and_its_write(name: str) -> None:
    async def main(sim: Simulation) -> None:
        store = Store(EmbeddedRequests(sim.nodes[2]))
        requests, other = store._requests, sim.store.bucket(name)

        async def expire_first(message, *, timeout_s: float):
            if isinstance(message, Put):
                del requests.ask
                assert await other.expire("k", HOUR_S)
            return await ask(message, timeout_s=timeout_s)

        await other.overwrite("k", b"a", ttl=100)
        for own_ttl_s, expected_s in ((None, HOUR_S), (200, 200)):
            ask, requests.ask = requests.ask, expire_first
            await store.bucket(name).update("k", lambda value: value + b"b", ttl=own_ttl_s)
            assert await other.ttl("k") == about(expected_s)

    simulate(main)


@both_kinds
def test_a_late_attempt_changes_neither_a_newer_expiry_nor_a_newer_value(name: str) -> None:
    async def main(sim: Simulation) -> None:
        requests, sessions, sent = sim.store._requests, sim.store.bucket(name), []

        async def record(message, *, timeout_s: float):
            sent.append(message)
            return await ask(message, timeout_s=timeout_s)

        await sessions.overwrite("k", b"ann")
        ask, requests.ask = requests.ask, record
        assert await sessions.expire("k", 100)
        late = as_attempt(sent[-1], 1, 0.1)
        other = on_node(sim, 2, name)
        assert await other.expire("k", HOUR_S)
        await ask(late, timeout_s=5)
        assert await sessions.ttl("k") == about(HOUR_S)
        await other.overwrite("k", b"bob")
        if name.startswith("strong/"):
            await ask(late, timeout_s=5)
        else:
            with pytest.raises(ConditionFailed):
                await ask(late, timeout_s=5)
        assert await sessions.ttl("k") is None

    simulate(main)


def test_a_stamp_in_the_future_does_not_disable_later_calls() -> None:
    async def main(sim: Simulation) -> None:
        requests, sessions = sim.store._requests, sim.store.bucket("sessions")
        key = routing_key("sessions", "k")

        async def expire_at(timestamp: int) -> None:
            context = encode_context(decode_record(stale.record).context())
            put = expiry_change(key, HOUR_S * 1000, Quorum(), 0)
            put = replace(put, value=timestamp.to_bytes(8, "big"), context=context)
            await requests.writes.put(requests.ask, put, 5)

        async def read_from_stale_replica(message, *, timeout_s: float):
            return await ask(message, timeout_s=timeout_s) if isinstance(message, Put) else stale

        await sessions.overwrite("k", b"ann")
        stale = await sim.store.low_level.get(key)
        for timestamp in (2**64 - 2, 2**64 - 1):
            with pytest.raises(InvalidRequest, match="too far in the future"):
                await expire_at(timestamp)
        await expire_at(FAR_FUTURE)
        ask, requests.ask = requests.ask, read_from_stale_replica
        assert await sessions.expire("k", 100)
        assert await on_node(sim, 2).ttl("k") == about(100)

    simulate(main)


@pytest.mark.slow
def test_an_extension_on_one_side_of_a_split_blocks_collection_on_the_other() -> None:
    async def main(sim: Simulation) -> None:
        left, right, keys = on_node(sim, 1), on_node(sim, 3), list("abcdefgh")
        await left.overwrite_many(dict.fromkeys(keys, b"ann"), ttl=20)
        await sim.wait_converged()
        await split_in_halves(sim)
        for key in keys:
            assert await left.expire(key, HOUR_S)
        await trio.sleep(25)
        assert not await right.get("a")
        sim.heal()
        await sim.wait_converged()
        await trio.sleep(5)
        assert await right.count() == len(keys)

    simulate(main, nodes=4, forget_after_s=1)


def test_all_siblings_get_the_expiry_unless_a_newer_delete_hides_them() -> None:
    async def main(sim: Simulation) -> None:
        sessions = sim.store.bucket("sessions")
        await sessions.put("k", b"ann", ttl=100)
        await sessions.put("k", b"bob", ttl=200)
        assert await sessions.ttl("k") == about(200)
        assert await sessions.expire("k", HOUR_S)
        assert [each.ttl for each in (await sessions.get("k")).siblings] == [about(HOUR_S)] * 2
        await sessions.delete("k", context=b"")
        newest = sim.store.bucket("sessions", resolver="last_write_wins")
        assert (await newest.expire("k", 5), await newest.ttl("k")) == (False, None)
        assert await sessions.ttl("k") == about(HOUR_S)

    simulate(main)


@pytest.mark.slow
@both_kinds
def test_collection_follows_the_new_expiry_time(name: str) -> None:
    async def main(sim: Simulation) -> None:
        def copies(key: str) -> int:
            stored = routing_key(name, key)
            partition = sim.nodes[1].view.partition_of(stored)
            return sum(bool(node.replica.get(partition, stored)) for node in sim.nodes.values())

        sessions = sim.store.bucket(name)
        await sessions.overwrite("kept", b"ann", ttl=1)
        await sessions.overwrite("gone", b"bob")
        assert await sessions.expire("kept", None)
        assert await sessions.expire("gone", 5)
        with trio.fail_after(60):
            while copies("gone"):  # noqa: ASYNC110
                await trio.sleep(0.5)
        assert copies("kept") == 3

    simulate(main, forget_after_s=1)


def test_the_stamp_reaches_a_backup_but_neither_an_older_client_nor_a_copied_value() -> None:
    async def main(sim: Simulation) -> None:
        low, key, fields = sim.store.low_level, routing_key("sessions", "k"), {"ct": b"text/plain"}
        await low.put(key, b"ann", b"", fields=fields)
        assert await sim.store.bucket("sessions").expire("k", HOUR_S)
        record = (await low.get(key)).record
        (sibling,) = decode_record(record).siblings
        assert sibling.expiry_stamp.is_change
        assert saved_value(sibling) == (b"ann", sibling.expires_ms, fields)
        assert list(row_of(key, record).values[0].fields) == ["ct", ":expiry"]
        old_page = decode_body(*encode_body(ScanPage([key], None, records=[record]), 2))
        assert dict(decode_record(old_page.records[0]).siblings[0].fields) == fields
        await low.put(key + b"2", b"ann", b"", fields=dict(sibling.fields))
        assert dict(decode_record((await low.get(key + b"2")).record).siblings[0].fields) == fields

    simulate(main)


@pytest.mark.slow
def test_expire_is_rejected_while_a_member_runs_an_older_release() -> None:
    async def main(sim: Simulation) -> None:
        sim.crash(3)
        sim.host(3).level = 2
        sim.restart(3)
        await sim.wait_converged()
        sessions = sim.store.bucket("sessions")
        for key in "abcdef":
            await sessions.overwrite(key, b"ann", ttl=100)
            with pytest.raises((WrongState, ProtocolError), match="upgrade"):
                await sessions.expire(key, HOUR_S)
            assert await sessions.ttl(key) == about(100)

    simulate(main)


@both_kinds
@pytest.mark.parametrize("ttl_s", [None, 60])
def test_an_update_does_not_revive_a_value_that_expires_before_its_write(name: str, ttl_s) -> None:
    async def main(sim: Simulation) -> None:
        store = Store(EmbeddedRequests(sim.nodes[2]))
        requests, other = store._requests, sim.store.bucket(name)

        async def write_late(message, *, timeout_s: float):
            if isinstance(message, Put) and requests.ask is write_late:
                requests.ask = ask
                await trio.sleep(2)
                assert not await other.get("k")
            return await ask(message, timeout_s=timeout_s)

        await other.overwrite("k", b"old", ttl=1)
        ask, requests.ask = requests.ask, write_late
        await store.bucket(name).update("k", lambda value: (value or b"") + b"+", ttl=ttl_s)
        assert (await other.get("k")).one(default=None) in ((b"+",) if ttl_s else (b"+", None))

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("skew_s", [0, 0.4])
def test_a_rate_limiter_in_two_regions_carries_no_count_into_the_next_window(skew_s: float) -> None:
    async def main(sim: Simulation) -> None:
        async def count(store: Store, pauses: random.Random) -> None:
            while sim.now < end_s:
                value = await store.bucket("limits").counter("k").add(1, ttl=1)
                calls_s.append(sim.now)
                assert value <= sum(sim.now - 1.2 - skew_s <= each for each in calls_s) + 1
                await trio.sleep(pauses.uniform(0, 0.08))

        sim.host(1).clock.jump(skew_s)
        async with sim.client("far", region="us") as us:
            calls_s, end_s = [], sim.now + 5
            await together(
                partial(count, sim.store, random.Random(0)), partial(count, us, random.Random(1))
            )

    Simulation(seed=1, regions={"eu": 1, "us": 1}, replicas=1, partitions=4).run(main)


def test_an_update_with_a_ttl_succeeds_through_a_node_that_takes_the_value_for_expired() -> None:
    async def main(sim: Simulation) -> None:
        reader, store = EmbeddedRequests(sim.nodes[1]), Store(EmbeddedRequests(sim.nodes[2]))
        ask = store._requests.ask

        async def read_elsewhere(message, *, timeout_s: float):
            send = ask if isinstance(message, Put) else reader.ask
            return await send(message, timeout_s=timeout_s)

        await on_node(sim, 1).overwrite("k", b"old", ttl=5)
        sim.host(2).clock.jump(8)
        store._requests.ask = read_elsewhere
        await store.bucket("sessions").update("k", lambda old: old + b"+", ttl=60, timeout=1)
        assert (await on_node(sim, 1).get("k")).one() == b"old+"

    simulate(main)


def test_an_update_keeps_the_expiry_time_of_the_values_that_its_resolver_shows() -> None:
    async def main(sim: Simulation) -> None:
        newest = sim.store.bucket("sessions", resolver="last_write_wins")
        merging = sim.store.bucket("sessions", resolver=max)
        for key, ttls_s in {"won": (None, 100), "hidden": (100, 1), "merged": (900, 100)}.items():
            for number, ttl_s in enumerate(ttls_s):
                await newest.put(key, bytes([number]), ttl=ttl_s)
                await trio.sleep(0.1)
        await trio.sleep(1)
        for bucket, key in ((newest, "won"), (newest, "hidden"), (merging, "merged")):
            await bucket.update(key, lambda value: b"new")
        ttls_s = [await newest.ttl(key) for key in ("won", "hidden", "merged")]
        assert ttls_s == [about(100), None, about(900)]

    simulate(main)


@pytest.mark.slow
def test_the_ttl_of_a_set_is_that_of_its_longest_lived_version() -> None:
    async def main(sim: Simulation) -> None:
        await split_in_halves(sim)
        await on_node(sim, 1).set_of("k").add("long", ttl=HOUR_S)
        await trio.sleep(1)
        await on_node(sim, 3).set_of("k").add("short", ttl=HOUR_S / 2)
        sim.heal()
        await sim.wait_converged()
        assert await sim.store.bucket("sessions").ttl("k") > HOUR_S / 2

    simulate(main, nodes=4)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_an_update_with_a_ttl_does_not_revive_a_value_that_has_been_purged(nodes: int) -> None:
    async def main(sim: Simulation) -> None:
        store = Store(EmbeddedRequests(sim.nodes[1]))
        ask, get = store._requests.ask, Get(routing_key("sessions", "k"), Quorum(), 0)

        async def write_after_purge(message, *, timeout_s: float):
            while isinstance(message, Put) and (await ask(get, timeout_s=5)).record:  # noqa: ASYNC110
                await trio.sleep(10)
            return await ask(message, timeout_s=5)

        await on_node(sim, 1).overwrite("k", b"old", ttl=1)
        store._requests.ask = write_after_purge
        sessions = store.bucket("sessions")
        await sessions.update("k", lambda old: (old or b"") + b"+", ttl=60, timeout=HOUR_S)
        assert (await sessions.get("k")).one() == b"+"

    simulate(main, nodes=nodes)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "ttl_s"), [(1, None), (3, HOUR_S)])
def test_an_update_does_not_revive_an_old_value_that_an_expire_has_ended(nodes, ttl_s) -> None:
    async def main(sim: Simulation) -> None:
        store, other = Store(EmbeddedRequests(sim.nodes[1])), on_node(sim, 1)
        ask, age_s = store._requests.ask, sim.nodes[1].config.forget_after_s

        async def write_after_expiry(message, *, timeout_s: float):
            if isinstance(message, Put):
                assert await other.expire("k", 0.1)
                await trio.sleep(3)  # The partition is swept meanwhile.
            return await ask(message, timeout_s=timeout_s)

        await other.overwrite("k", b"old", ttl=ttl_s)
        await trio.sleep(age_s + 1)
        store._requests.ask = write_after_expiry
        await store.bucket("sessions").update("k", lambda old: old + b"+")
        assert not (await other.get("k")).exists
        await trio.sleep(3 * age_s)
        assert (
            await ask(Get(routing_key("sessions", "k"), Quorum(), 0), timeout_s=5)
        ).record is None

    simulate(main, nodes=nodes)

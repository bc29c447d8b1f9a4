"""Bulk calls finish on a slow link in about the time that their bytes need, so without retries."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from itertools import permutations

import pytest
import trio

from dynamo_py import DeadlineExceeded, DynamoError, Overloaded, SomeFailed
from dynamo_py.net.links import link
from dynamo_py.testing import Simulation
from dynamo_py.testing.simulation import USER


def throttle(sim, bytes_per_s, round_trip_s=0.0):
    up = [(USER, f"n{k}") for k in sim.nodes]
    for pairs in up, [pair[::-1] for pair in up]:
        sim.overlaps.throttle(pairs, bytes_per_s)
        sim.overlaps.slow(dict.fromkeys(pairs, round_trip_s / 2))


def documents(keys, size_bytes):
    return {f"k{number}": {"kind": 1, "text": "x" * size_bytes} for number in range(keys)}


def values_in(found):
    return {key: each.one() for key, each in found.items()}


@contextmanager
def within(seconds):
    began_s = trio.current_time()
    yield
    assert trio.current_time() - began_s < seconds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "keys", "size_bytes", "bytes_per_s", "round_trip_s"),
    [
        ("b", 10, 300_000, 400_000, 0.001),
        ("b", 80, 5_000, 50_000, 0.001),
        ("strong/b", 60, 100_000, 625_000, 0.3),
    ],
)
def test_bulk_calls_move_their_bytes_once(name, keys, size_bytes, bytes_per_s, round_trip_s):
    async def main(sim):
        bucket, values = sim.store.bucket(name, codec="json"), documents(keys, size_bytes)
        await bucket.ensure_index("kind")
        throttle(sim, bytes_per_s, round_trip_s)
        once_s = 1.2 * keys * size_bytes / bytes_per_s
        with within(once_s + 3 * keys * round_trip_s):
            await bucket.overwrite_many(values)
        with within(2 * once_s + 3 * keys * round_trip_s):  # It reads the old values.
            await bucket.overwrite_many(values)
        for timeout in None, once_s:
            with within(once_s):
                assert values_in(await bucket.get_many(values, timeout=timeout)) == values
        for items in bucket.scan(values=True), bucket.find("kind", 1), bucket.changes(follow=False):
            with within(once_s):
                assert {each.key async for each in items} == values.keys()
        with within(once_s):
            async with sim.store.snapshot(name) as snapshot:
                found = await snapshot.bucket(bucket).get_many(values)
        assert values_in(found) == values
        with within(once_s):
            await bucket.delete_many(values)
        await bucket.overwrite_many(values, timeout=once_s + 10 * round_trip_s)

    Simulation(nodes=3, partitions=4).run(main)


def test_a_timeout_ends_a_call_although_bytes_keep_arriving():
    async def main(sim):
        bucket, values = sim.store.bucket("b", codec="json"), documents(8, 100_000)
        await bucket.overwrite_many(values)
        throttle(sim, 50_000)
        with within(7.1):
            found = await bucket.get_many(values, timeout=7)
        assert DeadlineExceeded in map(type, found.values())

    Simulation(nodes=1, partitions=4).run(main)


def test_a_transaction_can_spend_most_of_its_timeout_on_its_reads():
    async def main(sim):
        values = documents(40, 9_000)
        bucket = sim.store.bucket("strong/b", codec="json")
        await bucket.overwrite_many(values)
        throttle(sim, 125_000)

        async def read(transaction):
            found = await transaction.read_many(bucket, values)
            transaction.write(bucket, "count", len(found))
            return found

        assert (await sim.store.transaction(read)).keys() == values.keys()

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.parametrize("fault", [Simulation.crash, Simulation.pause])
def test_gets_move_to_another_node_late_in_a_transfer(fault):
    async def main(sim):
        bucket, values = sim.store.bucket("b", codec="json"), documents(30, 30_000)
        await bucket.overwrite_many(values)
        throttle(sim, 50_000)

        async def fail():
            await trio.sleep(7)
            fault(sim, 1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            assert values_in(await bucket.get_many(values)) == values

    Simulation(nodes=3, partitions=4).run(main)


def test_uploads_to_a_silent_node_time_out_together():
    async def main(sim):
        sim.pause(1)
        with within(11), pytest.raises(SomeFailed):
            await sim.store.bucket("b", codec="json").overwrite_many(documents(20, 100_000))

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.parametrize("round_trip_s", [0.001, 0.3])
def test_a_loop_of_gets_downloads_each_value_once(round_trip_s):
    async def main(sim):
        await sim.store.bucket("b").put("k", bytes(100_000))
        throttle(sim, 60_000, round_trip_s)
        await sim.store.low_level.requests.session.fetch_ring()  # As a new client would.
        for _ in range(4):
            with within(2 + round_trip_s):
                assert await sim.store.bucket("b").get("k")

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize(("calls", "keys", "bytes_per_s"), [(4, 15, 40_000), (1, 20, 10_000)])
def test_bulk_writes_adapt_to_less_bandwidth_than_they_first_assume(calls, keys, bytes_per_s):
    async def main(sim):
        throttle(sim, bytes_per_s)
        async with trio.open_nursery() as nursery:
            for number in range(calls):
                bucket = sim.store.bucket(f"b{number}", codec="json")
                nursery.start_soon(bucket.overwrite_many, documents(keys, 10_000))

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
def test_one_lost_upload_does_not_make_the_others_fail():
    async def main(sim):
        throttle(sim, 200_000)

        async def stall():
            await trio.sleep(4)
            sim.pause(1)
            await trio.sleep(5.5)
            sim.resume(1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stall)
            with pytest.raises(SomeFailed) as failed:
                await sim.store.bucket("b", codec="json").overwrite_many(documents(16, 300_000))
        assert len(failed.value.errors) == 1

    Simulation(nodes=1, partitions=4).run(main)


def test_concurrent_bulk_writes_send_their_values_once_even_if_one_is_cancelled():
    async def main(sim):
        throttle(sim, 60_000)

        async def write(name, seconds):
            with trio.move_on_after(seconds):
                await sim.store.bucket(name, codec="json").overwrite_many(documents(2, 60_000))

        with within(9.5):
            async with trio.open_nursery() as nursery:
                for name, seconds in zip("abcde", (60, 60, 0.5, 60, 60), strict=True):
                    nursery.start_soon(write, name, seconds)

    Simulation(nodes=1, partitions=4).run(main)


async def filled_before_peer_links_slow_down(sim, name):
    bucket, values = sim.store.bucket(name, codec="json"), documents(10, 100_000)
    await bucket.overwrite_many(values)
    for pair in permutations(("n1", "n2", "n3"), 2):
        sim.network.throttle([pair], 62_500)
    throttle(sim, 10**8, 0.3)
    return bucket, values


@pytest.mark.slow
@pytest.mark.parametrize("name", ["b", "strong/b"])
def test_bulk_calls_wait_for_slow_links_between_nodes(name):
    async def main(sim):
        bucket, values = await filled_before_peer_links_slow_down(sim, name)
        assert values_in(await bucket.get_many(values)) == values
        assert {each.key async for each in bucket.scan(values=True)} == values.keys()
        await bucket.delete_many(values)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_an_outage_ends_the_wait_for_slow_links_between_nodes():
    async def main(sim):
        bucket, values = await filled_before_peer_links_slow_down(sim, "b")
        with within(17):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bucket.get_many, values)
                await trio.sleep(3)
                for number in 1, 2, 3:
                    sim.pause(number)

    Simulation(nodes=3, partitions=4).run(main)


def test_a_drop_waits_for_its_pages_of_keys():
    async def main(sim):
        await sim.store.bucket("strong/b").overwrite_many({f"{k:0500}": b"" for k in range(60)})
        sim.overlaps.throttle([("n1", USER)], 5_000)
        assert await sim.store.admin.drop_bucket("strong/b") == 60

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
def test_gets_succeed_although_their_replies_overflow_the_queue_of_the_node(monkeypatch):
    async def main(sim):
        bucket, values = sim.store.bucket("b", codec="json"), documents(64, 100_000)
        await bucket.overwrite_many(values)
        monkeypatch.setattr(link, "OUTBOUND_BYTES_MAX", 600_000)
        throttle(sim, 200_000)
        with within(1.2 * 32):
            assert values_in(await bucket.get_many(values)) == values

    Simulation(nodes=1, partitions=4).run(main)


async def reconnect_from_afar(sim, timeout_s):
    throttle(sim, 625_000, 0.3)
    await sim.store.low_level.requests.session.fetch_ring()
    sim.store.low_level.requests.default_timeout.set(timeout_s)


@pytest.mark.parametrize(("keys", "size_bytes"), [(200, 10_000), (100, 20_000)])
def test_bulk_writes_fill_a_link_whose_round_trip_takes_most_of_an_attempt(keys, size_bytes):
    async def main(sim):
        await reconnect_from_afar(sim, 1.0)
        with within(12):
            await sim.store.bucket("b", codec="json").overwrite_many(documents(keys, size_bytes))

    Simulation(nodes=1, partitions=4).run(main)


def test_failing_bulk_writes_do_not_delay_a_small_one():
    async def main(sim):
        await sim.store.admin.set_bucket("one", r=1, w=1)
        sim.pause(2)
        sim.pause(3)

        async def fail(name):
            with pytest.raises(SomeFailed):
                await sim.store.bucket(name, codec="json").overwrite_many(documents(2, 100_000))

        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(fail, f"strong/{name}")
            await trio.sleep(0.2)
            with within(5):
                await sim.store.bucket("one").overwrite_many({"a": b"1", "b": b"2"})

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("call", ["put", "get"])
def test_a_store_recovers_after_a_spike_of_three_times_the_bandwidth(call):
    async def main(sim):
        bucket, value, outcomes = sim.store.bucket("b"), bytes(5_000), {}
        await bucket.put("k", value)
        throttle(sim, 25_000)  # Five calls a second.

        async def make(key):
            try:
                await (bucket.put(key, value) if call == "put" else bucket.get("k"))
                outcomes[key] = "ok"
            except DynamoError as error:
                outcomes[key] = error.outcome

        async with trio.open_nursery() as nursery:
            for number in range(635):
                nursery.start_soon(make, str(number))
                await trio.sleep(1 / 15 if number < 600 else 1)
        assert [outcomes[str(number)] for number in range(630, 635)] == ["ok"] * 5
        sim.overlaps.end_all()
        unsent = [key for key, outcome in outcomes.items() if outcome == "not_applied"]
        assert len(unsent) > 50
        assert not any((await bucket.get_many(unsent)).values())

    Simulation(nodes=3, partitions=4).run(main)


def test_only_small_calls_for_an_arbiter_take_another_link_while_its_own_link_drains():
    async def main(sim):
        bucket, strong = sim.store.bucket("b"), sim.store.bucket("strong/b")
        keys = [str(number) for number in range(12)]
        await bucket.overwrite_many(dict.fromkeys(keys, bytes(5_000)))
        sim.overlaps.throttle([("n1", USER)], 25_000)

        async def get(key):
            with suppress(DynamoError):
                await bucket.get(key, timeout=2)

        async with trio.open_nursery() as nursery:
            for key in keys * 30:
                nursery.start_soon(get, key)
        await trio.sleep(3)
        for key in keys:
            await strong.overwrite(key, b"v", timeout=1)
            await bucket.counter(f"count{key}").add(1, timeout=1)
        assert await bucket.counter("count0").value() == 1
        with pytest.raises(Overloaded, match="too slow for the load"):  # noqa: PT012
            for key in keys:
                await strong.overwrite(key, bytes(5_000), timeout=1)

    Simulation(nodes=3, partitions=4).run(main)

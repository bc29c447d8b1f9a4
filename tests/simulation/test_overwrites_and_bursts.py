"""Writes in a cluster that skip their read, or share it."""

from __future__ import annotations

from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dynamo_py.causality import Dot, Record, Sibling, VersionVector, encode_record, timestamp_at
from dynamo_py.client.problems import races
from dynamo_py.requests.coordinator.get import GetCoordinator
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Get, Put, Stored
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import Terms
from dynamo_py.wire.peer.replicas import ReplicaPut

pytestmark = pytest.mark.slow
BURST = 200


def store_future_value_except_on_arbiter(sim, key):
    view = sim.nodes[1].view
    partition, dot = view.partition_of(key), Dot(7, 0, 1)
    future = timestamp_at(sim.nodes[1].environment.clock.wall_ms() + 3_600_000)
    sibling = Sibling(dot, b"old", future, b"x" * 16)
    record = encode_record(Record(VersionVector((dot,)), (sibling,)))
    for node in sim.nodes.values():
        if node.view.me != view.route(partition).primaries[0]:
            node.replica.merge([ReplicaPut(partition, key, 0, record)], ignore)


def test_a_cache_reads_only_if_it_may_have_missed_a_value():
    async def main(sim):
        await sim.store.admin.set_bucket("b", resolver="last_write_wins")
        bucket, ask = sim.store.bucket("b"), sim.store._requests.ask

        async def requests_of_overwrite(value, *, is_confirming=True):
            sent = []

            async def recording_ask(message, *, timeout_s):
                sent.append(type(message))
                reply = await ask(message, timeout_s=timeout_s)
                if isinstance(reply, Stored) and not is_confirming:  # As in release 0.5.
                    return replace(reply, has_replaced_all=False)
                return reply

            with patch.object(sim.store._requests, "ask", recording_ask):
                await sim.store.low_level.set_cached("b", "k", value)
            assert [each.value for each in (await bucket.get("k", r=3)).siblings] == [value]
            return [kind for kind in sent if kind in (Get, Put)]

        assert await requests_of_overwrite(b"1") == [Put]
        assert await requests_of_overwrite(b"2", is_confirming=False) == [Put, Get]
        store_future_value_except_on_arbiter(sim, routing_key("b", "k"))
        assert await requests_of_overwrite(b"3") == [Put, Get, Put]
        assert await requests_of_overwrite(b"4") == [Put]

    Simulation(nodes=3, partitions=4).run(main)


def test_a_cache_replaces_a_value_that_an_overlapping_set_has_missed_too():
    async def main(sim):
        await sim.store.admin.set_bucket("b", resolver="last_write_wins")
        requests = sim.store._requests
        ask = requests.ask

        async def overtaken_ask(message, *, timeout_s):
            reply = await ask(message, timeout_s=timeout_s)
            if isinstance(message, Put) and not message.context:
                await sim.store.bucket("b").put("k", b"second", context=reply.context)
            return reply

        store_future_value_except_on_arbiter(sim, routing_key("b", "k"))
        with patch.object(requests, "ask", overtaken_ask):
            await sim.store.low_level.set_cached("b", "k", b"first")
        assert (await sim.store.bucket("b").get("k", r=3)).one() in (b"first", b"second")

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("caller", ["bucket", "cache", "outdated ring"])
def test_an_overwrite_whose_reply_is_lost_does_not_undo_later_writes(caller, monkeypatch):
    is_cache = caller == "cache"

    async def main(sim):
        bucket = sim.store.bucket("b", resolver="last_write_wins")
        ask = sim.store._requests.ask

        async def retrying_ask(message, *, timeout_s):
            reply = await ask(message, timeout_s=timeout_s)
            if not (isinstance(message, Put) and message.value == b"first" and later):
                return reply
            context = None if caller == "bucket" else await bucket.get("k")
            while later:
                context = await bucket.get("k") if is_cache else context
                await bucket.put("k", later.pop(0), context=context)
            return await ask(replace(message, attempt=1), timeout_s=timeout_s)

        monkeypatch.setattr(type(sim.store._requests), "is_single_node", caller == "outdated ring")
        later = [b"second", b"third"]
        overwrite = partial(sim.store.low_level.set_cached, "b") if is_cache else bucket.overwrite
        with patch.object(sim.store._requests, "ask", retrying_ask):
            await overwrite("k", b"first")
        assert (await bucket.get("k", r=3)).one() == b"third"

    Simulation(nodes=3, partitions=4).run(main)


def test_an_overwrite_with_an_outdated_ring_keeps_a_put_that_has_followed_it(monkeypatch, caplog):
    async def main(sim):
        bucket, ask = sim.store.bucket("b"), sim.store._requests.ask

        async def overtaken_ask(message, *, timeout_s):
            reply = await ask(message, timeout_s=timeout_s)
            if isinstance(message, Put) and message.replaces_all and not message.context:
                assert (await bucket.get("k")).one() == b"first"
                await bucket.put("k", b"second")
                return replace(reply, has_replaced_all=False)  # As if a replica was out of date.
            return reply

        monkeypatch.setattr(type(sim.store._requests), "is_single_node", True)
        with patch.object(sim.store._requests, "ask", overtaken_ask):
            done = await bucket.overwrite("k", b"first")
        assert (await bucket.get("k", r=3)).values == (b"first", b"second")
        assert done.siblings_count == 2

    races._log_once.cache_clear()
    Simulation(nodes=3, partitions=4).run(main)
    assert "call=overwrite bucket=b" in caplog.text


@pytest.mark.parametrize("is_old", [False, True])
def test_an_overwrite_reads_first_if_the_only_node_is_too_old_to_report_damage(is_old, monkeypatch):
    async def main(sim):
        requests = sim.store._requests
        await sim.store.bucket("b").get("k")
        with patch.object(requests, "ask", wraps=requests.ask) as ask:
            await sim.store.bucket("b").overwrite("k", b"v")
        assert [type(call.args[0]) for call in ask.call_args_list] == [Get] * is_old + [Put]

    if is_old:
        monkeypatch.setattr("dynamo_py.client.transport.session.decode_terms", lambda _: Terms(4))
    Simulation(nodes=1, partitions=4).run(main)


def test_a_burst_of_additions_shares_its_reads_and_counts_each_addition():
    async def main(sim):
        counter = sim.store.bucket("b").counter("k")
        begin = GetCoordinator.begin
        with patch.object(GetCoordinator, "begin", autospec=True, side_effect=begin) as reads:
            await in_parallel(partial(counter.add, 1), BURST)
        assert reads.call_count <= BURST / 4
        assert await counter.value() == BURST

    Simulation(nodes=3, partitions=4).run(main)

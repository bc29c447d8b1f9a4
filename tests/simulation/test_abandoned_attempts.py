"""A node drops the requests that clients have abandoned, but tolerates stalls and clock drift."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py.backup.sending import hybrid_time, restore_keys
from dynamo_py.causality import decode_record
from dynamo_py.client.problems import races
from dynamo_py.client.transport.retries import LATE_ATTEMPT
from dynamo_py.errors import DeadlineExceeded, QuorumNotMet
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.replicas.arcs import ArcReplies
from dynamo_py.testing import Simulation
from dynamo_py.testing.spikes.measurement import HTTP_PORT, run_with_http
from dynamo_py.wire.client.backups import SavedKey, SavedValue
from dynamo_py.wire.client.values import Quorum, Scan, ScanPage
from dynamo_py.wire.keys import routing_key

pytestmark = pytest.mark.slow


async def idle(store, idle_s):
    """Use the connections to all nodes, and then leave them idle."""
    await trio.sleep(0.3)
    for key in "pqrstu":
        await store.bucket("other").get(key)
    await trio.sleep(idle_s)


async def append(bucket):
    await bucket.update("text", lambda text: (text or b"") + b"x")


WRITES = {
    "put": lambda bucket: bucket.put("k", b"code", ttl=3, w=1),
    "overwrite": lambda bucket: bucket.overwrite("k", b"code", ttl=3),
    "patient": lambda bucket: bucket.overwrite("k", b"code", ttl=2, timeout=120),
    "overwrite_many": lambda bucket: bucket.overwrite_many({"k": b"code"}, ttl=3),
    "update": lambda bucket: bucket.update("k", lambda _: b"code", ttl=3),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_hung_node_does_not_start_the_ttl_of_a_retried_write_again(write):
    async def main(sim):
        await sim.wait_converged()
        for hung in sim.nodes:
            async with sim.client("app") as store:
                await idle(store, 100)  # The tolerance for clock drift then exceeds the hang.
                sim.pause(hung)
                resume_s = sim.now + 8
                await WRITES[write](store.bucket("b"))
                await trio.sleep_until(resume_s)
                sim.resume(hung)
                await trio.sleep(1)
                assert not (await sim.store.bucket("b").get("k", r=3)).exists

    Simulation(seed=4, nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("write", ["overwrite", "overwrite_many", "update"])
def test_a_late_attempt_at_a_node_that_lacks_the_retry_does_not_start_the_ttl_again(write):
    async def main(sim):
        await sim.wait_converged()
        arbiter = (await sim.store.admin.explain("b", "k")).primaries[0]
        machine = sim.host(int(arbiter[1:])).machine
        others = {sim.host(k).machine for k in sim.nodes} - {machine}
        async with sim.client("app") as store:
            await idle(store, 100)  # The tolerance for clock drift then exceeds the delay.
            delays_s = {("app", machine): 8} | {(each, machine): 20 for each in others}
            heal, heal_s = sim.network.slow(delays_s), sim.now + 8.5
            await WRITES[write](store.bucket("b"))
            await trio.sleep_until(heal_s)
            heal()
            assert not (await sim.store.bucket("b").get("k", r=3)).exists
            record = decode_record((await sim.store.low_level.get(b"b\0k")).record)
            assert len(record.siblings) == 2, "both attempts were stored"

    Simulation(seed=4, nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_write_that_has_timed_out_does_not_overtake_the_next_one(nodes):
    async def main(sim):
        async with sim.client("app") as store, trio.open_nursery() as nursery:
            await idle(store, 10)
            for k in sim.nodes:
                sim.pause(k)
            with pytest.raises(DeadlineExceeded):
                await store.bucket("b").overwrite("k", b"first", timeout=0.4)
            nursery.start_soon(store.bucket("b").overwrite, "k", b"second")
            await trio.sleep(0.1)
            for k in sim.nodes:
                sim.resume(k)
        await trio.sleep(1)
        assert (await sim.store.bucket("b").get("k")).values == (b"second",)

    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


def test_a_write_that_the_network_has_held_up_does_not_revive_a_purged_key():
    async def main(sim):
        await sim.wait_converged()
        async with sim.client("app") as store:
            await idle(store, 900)
            bucket = store.bucket("b")
            view = sim.nodes[1].view
            arbiter = view.route(view.partition_of(routing_key("b", "k"))).primaries[0]
            (k,) = (k for k, node in sim.nodes.items() if node.view.me == arbiter)
            heal = sim.network.slow({("app", sim.host(k).machine): 80})
            await bucket.overwrite("k", b"code")
            heal()
            await sim.store.bucket("b").delete("k")
            await trio.sleep(90)
            assert not (await sim.store.bucket("b").get("k", r=3)).exists

    Simulation(seed=1, nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("is_abandoned", [True, False])
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_hung_node_executes_an_http_write_only_if_its_client_still_waits(method, is_abandoned):
    async def main(sim):
        bucket = sim.store.bucket("b")
        await sim.store.admin.set_bucket("b", resolver="last_write_wins")
        await sim.wait_converged()
        connection = await sim.network.transport("proxy").connect(f"n1:{HTTP_PORT}")
        sim.pause(1)
        head = "Host: localhost\r\nContent-Type: text/plain\r\nContent-Length: 0"
        request = f"{method} /buckets/b/keys/k HTTP/1.1\r\n{head}\r\n\r\n"
        await connection.send_all(request.encode())
        await trio.sleep(2)
        if is_abandoned:
            await connection.aclose()
        await bucket.overwrite("k", b"later")
        sim.resume(1)
        await trio.sleep(3)
        assert ((await bucket.get("k")).values == (b"later",)) == is_abandoned

    run_with_http(main, seed=1, nodes=3)


def test_an_addition_survives_a_stall_that_is_slightly_longer_than_its_attempt():
    async def main(sim):
        async with sim.client("app") as store, trio.open_nursery() as nursery:
            await idle(store, 4)
            sim.pause(1)
            nursery.start_soon(store.bucket("b").counter("k").add, 1)
            await trio.sleep(2.2)
            sim.resume(1)
        assert await sim.store.bucket("b").counter("k").value() == 1

    Simulation(seed=1, nodes=1, partitions=8).run(main)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("rate", [0.92, 0.97, 0.975])
def test_a_client_whose_clock_was_slowed_while_it_was_idle_can_write(rate, nodes):
    async def main(sim):
        await sim.wait_converged()
        async with sim.client("app") as store:
            await idle(store, 0)
            for k in sim.nodes:
                sim.host(k).clock.drift(1 / rate)
            await trio.sleep(120)
            async with trio.open_nursery() as nursery:
                for _ in range(6):
                    nursery.start_soon(store.bucket("b").counter("k").add, 1)
                    nursery.start_soon(store.bucket("b").overwrite, "plain", b"v")
                    nursery.start_soon(append, store.bucket("b"))
            assert await store.bucket("b").counter("k").value() == 6
            assert (await store.bucket("b").get("text")).values == (b"x" * 6,)

    Simulation(seed=1, nodes=nodes, partitions=8).run(main)


def test_an_earlier_hang_does_not_make_a_node_reject_an_upload_on_a_slow_link():
    async def main(sim):
        async with sim.client("app") as store:
            await idle(store, 0)
            sim.pause(1)
            await trio.sleep(3)
            sim.resume(1)
            await trio.sleep(5)
            sim.network.throttle([("app", sim.host(1).machine)], 30_000)
            for _ in range(3):
                await store.bucket("b").overwrite("k", bytes(78_000))
            assert (await store.bucket("b").get("k")).exists

    Simulation(seed=1, nodes=1, partitions=8).run(main)


@pytest.mark.parametrize("hung", [1, 2, 3])
@pytest.mark.parametrize("lead_s", [0.0004, 0.0008, 0.0012, 0.0016])
def test_a_key_that_is_deleted_after_its_restore_does_not_return(hung, lead_s):
    async def main(sim):
        requests, bucket = sim.store.low_level.requests, sim.store.bucket("b")
        await idle(sim.store, 1)
        key, values = routing_key("b", "k"), [SavedValue(b"backup", 0, {})]
        saved = [SavedKey(key, await hybrid_time(requests), requests.write_id(), values)]
        await trio.sleep(0.1)
        await bucket.overwrite("k", b"newer, so the restore keeps it")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: restore_keys(requests, saved, wait_s=60))
            await trio.sleep(lead_s)
            sim.pause(hung)
        await bucket.delete("k")
        await trio.sleep(30)
        sim.resume(hung)
        await trio.sleep(5)
        assert not (await bucket.get("k")).exists

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_restore_that_waits_at_a_hung_node_does_not_revive_a_busy_key():
    async def main(sim):
        requests, bucket = sim.store.low_level.requests, sim.store.bucket("b")
        for hung in sim.nodes:
            key, values = routing_key("b", "k"), [SavedValue(b"backup", 0, {})]
            saved = [SavedKey(key, await hybrid_time(requests), requests.write_id(), values)]
            await idle(sim.store, 200)
            sim.pause(hung)
            await restore_keys(requests, saved, wait_s=60)
            for _ in range(12):  # The record then forgets the id of the restored value.
                await bucket.overwrite("k", b"later")
            await bucket.delete("k")
            await trio.sleep(5)
            sim.resume(hung)
            await trio.sleep(3)
            assert not (await bucket.get("k", r=3)).exists

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_scan_whose_time_is_up_when_it_starts_ends_cleanly(monkeypatch):
    collect = ArcReplies.collect
    monkeypatch.setattr(ArcReplies, "collect", lambda self, deadline: collect(self, deadline - 60))

    async def main(sim):
        await sim.wait_converged()
        scan, reply = Scan(0, b"b\0", b"", 5, Quorum(), 0, further=3), AwaitedReply()
        sim.nodes[1].take_request(scan, timeout_s=0.5, user=None, on_reply=reply)
        with suppress(DeadlineExceeded, QuorumNotMet):
            assert isinstance(await reply.wait(), ScanPage)

    Simulation(seed=1, nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("timeout_s", [5, 300])
def test_an_abandoned_attempt_revives_a_purged_key_only_after_a_warning(timeout_s, caplog):
    async def main(sim):
        await sim.wait_converged()
        arbiter = (await sim.store.admin.explain("b", "k")).primaries[0]
        async with sim.client("app") as store:
            await idle(store, 1)
            heal = sim.network.slow({("app", sim.host(int(arbiter[1:])).machine): 100})
            await store.bucket("b").overwrite("k", b"code", timeout=timeout_s)
            heal()
            await sim.store.bucket("b").delete("k")
            await trio.sleep(110)
            is_revived = (await sim.store.bucket("b").get("k", r=3)).exists
            assert is_revived == (LATE_ATTEMPT in caplog.text) == (timeout_s > 60)

    races._log_once.cache_clear()
    Simulation(seed=1, nodes=3, partitions=4).run(main)

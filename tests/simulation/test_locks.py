"""Locks on a cluster: nodes time the leases and order the waiters."""

from __future__ import annotations

import math
from contextlib import nullcontext

import msgspec
import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.client.locks import NODE_DRIFT, POLL_S_MAX
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import Locked, LockLost, QuorumNotMet
from dynamo_py.server.clients.lock_queues import SILENCE_S_MAX
from dynamo_py.testing import Simulation
from dynamo_py.wire.locks import LOCKS, Claim, encode_claim

TTL_S = 6.0


def simulate(main, nodes: int = 3) -> None:
    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


async def hold_and_die(sim: Simulation) -> int:
    async with sim.client("dead") as store:
        return (await store.lock("job", ttl=TTL_S).__aenter__()).token


async def try_once(sim: Simulation, client: str) -> int | None:
    """The token that a new client gets without waiting; None if the lock is not free."""
    async with sim.client(client) as store:
        try:
            async with store.lock("job", wait=0) as lease:
                return lease.token
        except Locked:
            return None


async def coordinator_of(sim: Simulation) -> int:
    name = (await sim.store.admin.explain(LOCKS, "job")).coordinator
    return next(k for k, node in sim.nodes.items() if node.config.name == name)


@pytest.mark.parametrize("does_coordinator_crash", [False, True])
def test_the_first_caller_after_the_ttl_replaces_a_dead_holder(does_coordinator_crash):
    async def main(sim: Simulation) -> None:
        token = await hold_and_die(sim)
        expiry_s = trio.current_time() + TTL_S
        await trio.sleep(1)
        if does_coordinator_crash:
            sim.crash(await coordinator_of(sim))
        await trio.sleep_until(expiry_s - 1)
        assert await try_once(sim, "early") is None
        await trio.sleep_until(expiry_s + TTL_S * NODE_DRIFT + 0.2)
        assert await try_once(sim, "cron") > token

    simulate(main)


def test_a_node_with_a_fast_clock_does_not_end_a_lease_early():
    async def main(sim: Simulation) -> None:
        sim.host(1).clock.drift(1.05)
        async with sim.store.lock("job", ttl=TTL_S) as lease:
            await trio.sleep(lease.left - 0.05)
            assert await try_once(sim, "early") is None

    simulate(main, nodes=1)


@pytest.mark.parametrize("crash_after_s", [0, 5])
def test_a_restarted_node_times_the_lease_from_its_start(crash_after_s):
    async def main(sim: Simulation) -> None:
        token = await hold_and_die(sim)
        await trio.sleep(crash_after_s)
        sim.crash(1)
        sim.restart(1)
        await trio.sleep(TTL_S * (1 + NODE_DRIFT) + 0.2)
        assert await try_once(sim, "cron") > token

    simulate(main, nodes=1)


@pytest.mark.slow
def test_waiters_get_the_lock_in_the_order_of_their_arrival_across_a_failover():
    async def main(sim: Simulation) -> None:
        order = []

        async def take_twice(number: int) -> None:
            async with sim.client(f"waiter{number}") as store:
                for _ in range(2):
                    async with store.lock("job", wait=60):
                        order.append(number)
                        await trio.sleep(0.1)

        async with trio.open_nursery() as nursery, sim.store.lock("job"):
            for number in range(5):
                nursery.start_soon(take_twice, number)
                await trio.sleep(0.2)
            sim.crash(await coordinator_of(sim))
            await trio.sleep(8)
        assert order == [*range(5), *range(5)]

    simulate(main)


@pytest.mark.slow
def test_a_busy_lock_passes_quickly_from_waiter_to_waiter():
    async def main(sim: Simulation) -> None:
        async def work() -> None:
            for _ in range(10):
                async with sim.store.lock("job"):
                    pass

        with trio.fail_after(50 * POLL_S_MAX / 10):
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(work)

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("wait_s", [1, math.inf], ids=["timed out", "cancelled"])
def test_a_waiter_that_gives_up_delays_nobody(wait_s):
    async def main(sim: Simulation) -> None:
        async with sim.store.lock("job"):
            with trio.move_on_after(1.1), pytest.raises(Locked):
                await sim.store.lock("job", wait=wait_s).__aenter__()
        assert await try_once(sim, "next")

    simulate(main)


@pytest.mark.slow
def test_dead_waiters_drop_out_of_the_queue_together():
    async def main(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery, sim.client("dead") as dead:
            async with sim.store.lock("job"):
                for _ in range(10):
                    nursery.start_soon(dead.lock("job", wait=math.inf).__aenter__)
                await trio.sleep(1)
                sim.network.block([("dead", node.config.name) for node in sim.nodes.values()])
            assert await try_once(sim, "overtaking") is None
            await trio.sleep(SILENCE_S_MAX)
            assert await try_once(sim, "next")
            nursery.cancel_scope.cancel()

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_embedded", [False, True])
def test_background_renewal_keeps_the_lock_until_the_body_ends(is_embedded):
    async def main(sim: Simulation) -> None:
        store = Store(EmbeddedRequests(sim.nodes[1])) if is_embedded else sim.store
        async with store.lock("job", ttl=1, renew=True) as lease, sim.client("other") as other:
            with pytest.raises(Locked):
                await other.lock("job", wait=4).__aenter__()
            assert lease.left > 0.5
        await trio.sleep(1)
        assert not await store.bucket(LOCKS).get("job")

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_taken", [False, True])
def test_background_renewal_resumes_after_an_outage_unless_the_lock_was_taken(is_taken):
    async def main(sim: Simulation) -> None:
        async with sim.client("holder") as store:
            lease = await store.lock("job", ttl=1, renew=True).__aenter__()
            sim.network.block([("holder", node.config.name) for node in sim.nodes.values()])
            await trio.sleep(2)
            assert lease.left == 0
            assert not is_taken or await try_once(sim, "other")
            sim.heal()
            await trio.sleep(5)
            assert (lease.left == 0) == is_taken
            if is_taken:
                with pytest.raises(LockLost):
                    await lease.__aexit__(None, None, None)

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_slow_from_start", [False, True])
def test_background_renewal_adapts_to_a_slow_network(is_slow_from_start):
    async def main(sim: Simulation) -> None:
        delays_s = {("holder", node.config.name): 0.55 for node in sim.nodes.values()}
        async with sim.client("holder") as store:
            await store.bucket(LOCKS).get("job")
            if is_slow_from_start:
                sim.network.slow(delays_s)
            async with store.lock("job", ttl=3, renew=True) as lease:
                if not is_slow_from_start:
                    sim.network.slow(delays_s)
                await trio.sleep(8)
                assert lease.left > 1

    simulate(main)


@pytest.mark.slow
def test_a_retried_renewal_fails_if_the_lock_was_taken_meanwhile():
    async def main(sim: Simulation) -> None:
        async with sim.client("holder") as store, trio.open_nursery() as nursery:
            lease = await store.lock("job", ttl=1).__aenter__()
            nursery.start_soon(sim.store.lock("job", wait=5).__aenter__)
            sim.network.block([(sim.nodes[await coordinator_of(sim)].config.name, "holder")])
            with pytest.raises(LockLost):
                await lease.renew()

    simulate(main)


def test_locked_and_explain_name_the_holder():
    async def main(sim: Simulation) -> None:
        async with sim.client("web1") as store, store.lock("job"):
            with pytest.raises(Locked, match="web1") as refused:
                await sim.store.lock("job", wait=0).__aenter__()
            assert refused.value.holder == "web1"
            assert (await sim.store.admin.explain(LOCKS, "job")).holder == "web1"
        assert (await sim.store.admin.explain(LOCKS, "job")).holder == ""

    simulate(main)


def test_release_0_3_can_read_a_claim():
    class Holder(msgspec.Struct):
        id: str
        ttl_s: float

    claim = encode_claim(Claim("c0ffee", 30.0, "web1:4711", 1.5, True))
    assert msgspec.json.decode(claim, type=Holder) == Holder("c0ffee", 30.0)


@pytest.mark.slow
@pytest.mark.parametrize("has_expired", [False, True])
def test_a_failed_release_is_an_error_only_if_the_lease_had_expired(has_expired: bool) -> None:
    """Otherwise a caller that retries on retryable errors would repeat finished work."""

    async def main(sim: Simulation) -> None:
        with pytest.raises(QuorumNotMet) if has_expired else nullcontext():
            async with sim.store.lock("nightly", ttl=1 if has_expired else 30):
                sim.crash(2)
                sim.crash(3)
                await trio.sleep(2)

    Simulation(nodes=3, partitions=4).run(main)

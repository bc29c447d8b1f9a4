"""A node without other members applies a retried change only if it cannot count twice."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import pytest
import trio

from dynamo_py.causality import decode_record, encode_context
from dynamo_py.client.bucket import Store
from dynamo_py.client.low_level import LowLevelClient
from dynamo_py.errors import DynamoError
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from tests.simulation.test_retries import MANY, embedded, until, with_retry

FORGET_AFTER_S = 5.0


def standalone(**settings) -> Simulation:
    """Return a simulation of one node without a peer port, like an embedded store."""
    sim = Simulation(nodes=1, partitions=4, **settings)
    sim._configs = [msgspec.structs.replace(sim._configs[0], peer_listen=None)]
    return sim


def add(store: Store) -> Awaitable[int]:
    return store.bucket("b").counter("k").add(1)


async def total(sim: Simulation) -> int:
    await sim.wait_converged()
    return await sim.store.bucket("b").counter("k").value()


async def restart(sim: Simulation, change_disk: Callable[[], None] = lambda: None) -> None:
    sim.crash(1, lose="all")
    await until(lambda: 1 not in sim.nodes)
    change_disk()
    sim.restart(1)
    await until(lambda: 1 in sim.nodes)
    await trio.sleep(1)


@pytest.mark.parametrize("durability", ["commit", "interval", "none"])
def test_a_retry_after_a_power_failure_counts_once(durability) -> None:
    async def main(sim: Simulation) -> None:
        retry = await with_retry(sim.store, lambda: add(sim.store))
        await restart(sim)
        await retry(sim.store)
        assert await total(sim) == 1

    standalone(durability=durability).run(main)


def test_a_retry_is_not_applied_after_the_record_was_trimmed() -> None:
    async def main(sim: Simulation) -> None:
        async with sim.client("ann") as ann:
            retry = await with_retry(ann, lambda: add(ann))
            for _ in range(MANY):
                await add(sim.store)
            await trio.sleep(4 * FORGET_AFTER_S)
            with suppress(DynamoError):
                await retry(ann)
        assert await total(sim) == 1 + MANY

    standalone(forget_after_s=FORGET_AFTER_S).run(main)


def test_a_conditional_retry_has_an_unknown_outcome_after_the_record_was_trimmed() -> None:
    """If the outcome were ``not_applied``, `update` would apply its function a second time."""

    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        await bucket.put("k", b"first")
        async with sim.client("ann") as ann:
            client, key = LowLevelClient(ann._requests), routing_key("b", "k")
            read = encode_context(decode_record((await client.get(key)).record).context())
            retry = await with_retry(ann, lambda: client.put(key, b"ann", read, if_unchanged=True))
            for _ in range(MANY):
                await bucket.overwrite("k", b"later")
            await trio.sleep(4 * FORGET_AFTER_S)
            with pytest.raises(DynamoError) as failed:
                await retry(ann)
        assert failed.value.outcome == "unknown"

    standalone(forget_after_s=FORGET_AFTER_S).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["power", "rollback"])
def test_a_former_single_node_does_not_repeat_the_change_of_another_node(loss) -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.bucket("b").put("other", b"")
        await trio.sleep(5)
        disk = sim.host(1).disk
        while_alone = disk.snapshot()
        sim.add()
        sim.add()
        await until(lambda: len(sim.nodes) == 3)
        await sim.wait_converged()
        # A new node accepts counters only after gossip has brought it each member's release.
        await until(lambda: not any(n.view.members_that_may_lack(1) for n in sim.nodes.values()))
        sim.split([1], [2, 3])
        writer = embedded(sim, 2)
        retry = await with_retry(writer, lambda: add(writer))
        await restart(sim, lambda: disk.roll_back(while_alone) if loss == "rollback" else None)
        with pytest.raises(DynamoError):
            await retry(embedded(sim, 1))
        sim.heal()
        await trio.sleep(30)
        assert await writer.bucket("b").counter("k").value() == 1

    Simulation(nodes=1, partitions=4, durability="none").run(main)

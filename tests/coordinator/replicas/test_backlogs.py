"""Replicas that are late but keep answering cause no additional requests."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py.wire.peer.replicas import ReplicaPut


async def steadily(call, count):
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(call)
            await trio.sleep(0.1)


@pytest.mark.parametrize("kind", ["get", "put"])
async def test_late_primaries_are_replaced_only_once_they_fall_silent(
    world, nursery, autojump_clock, kind
):
    world[1].delay_s = world[2].delay_s = 1.2
    call = getattr(world, kind)
    nursery.start_soon(steadily, call, 35)
    await trio.sleep(3.55)
    assert not [each for each in world.peers.asked if each.node > 2 and each.at_s > 1.3]
    world[1].is_silent = world[2].is_silent = True
    await call(timeout_s=2.5)


@pytest.mark.parametrize("kind", ["get", "put"])
async def test_a_request_that_others_overtake_goes_to_a_fallback(
    world, nursery, autojump_clock, kind
):
    call = getattr(world, kind)
    world[1].is_silent = world[2].is_silent = True
    nursery.start_soon(partial(call, timeout_s=0.7))
    await trio.sleep(0.2)
    world[1].is_silent = world[2].is_silent = False
    await steadily(call, 6)
    assert [each for each in world.peers.asked if each.node > 2]


async def test_a_late_replica_gets_one_repair_of_a_key_at_a_time(world, autojump_clock):
    world[1].delay_s = 0.45
    for number in (1, 2):
        world[0].record = world[2].record = world.record(b"v", number)
        await steadily(partial(world.get, r=3), 4)
        await world.settle()
        assert sum(each.node == 1 for each in world.peers.of(ReplicaPut)) == number

"""Who waits for a turn gets one, and each host in its turn."""

from __future__ import annotations

from random import Random

import pytest
import trio

from dynamo_py.server.access.turns import Turns


async def test_hosts_take_turns_however_many_wait_from_each(autojump_clock):
    turns, order = Turns(1, of_host=1), []

    async def work(host: str) -> None:
        async with turns.of(host):
            order.append(host)
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for host in ("a", "a", "a", "a", "b", "b", "c"):
            nursery.start_soon(work, host)
            await trio.sleep(0.01)
    assert "".join(order) == "aabcaba"


async def test_one_host_alone_does_not_take_all_turns(autojump_clock):
    turns = Turns(3, of_host=2)
    with trio.move_on_after(1) as third:
        async with turns.of("a"), turns.of("a"):
            async with turns.of("b"):
                pass
            async with turns.of("a"):
                pytest.fail("a third one")
    assert third.cancelled_caught


@pytest.mark.parametrize("seed", range(20))
async def test_a_turn_is_neither_lost_nor_given_twice_when_waits_are_cancelled(
    autojump_clock, seed
):
    random, turns, working = Random(seed), Turns(3, of_host=2), 0

    async def work(host: str, wait_s: float) -> None:
        nonlocal working
        with trio.move_on_after(wait_s):
            async with turns.of(host):
                working += 1
                assert working <= 3
                try:
                    await trio.sleep(random.choice((0, 1, 2)))
                finally:
                    working -= 1

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(work, random.choice("abc"), random.choice((0, 1, 2, 3, 4)))
            await trio.sleep(random.choice((0, 0, 0.5)))
    with trio.fail_after(0.1):
        async with turns.of("a"), turns.of("a"), turns.of("b"):
            pass
    assert not turns._waiting

"""The network's calls are made when they are due."""

from __future__ import annotations

import trio

from dynamo_py.testing.machines.network import Events


async def test_calls_are_made_when_due_and_equal_ones_in_the_order_added(autojump_clock):
    events, made = Events(), []

    def call(name: str) -> None:
        made.append((trio.current_time(), name))

    for due, name in [(2.0, "c"), (1.0, "a"), (2.0, "d"), (1.0, "b"), (9.0, "e")]:
        events.add(due, call, name)
    await trio.sleep(5)
    assert made == [(1.0, "a"), (1.0, "b"), (2.0, "c"), (2.0, "d")]


async def test_a_call_that_is_added_later_but_due_earlier_is_made_in_time(autojump_clock):
    events, made = Events(), []
    for due in (3.0, 2.0, 1.0, 0.0, -1.0):
        events.add(due, lambda due: made.append((due, trio.current_time())), due)
    await trio.sleep(5)
    assert made == [(-1.0, 0.0), (0.0, 0.0), (1.0, 1.0), (2.0, 2.0), (3.0, 3.0)]


async def test_a_call_can_add_another_one_for_the_same_moment(autojump_clock):
    events, made = Events(), []
    events.add(1.0, lambda _: events.add(1.0, made.append, "second"), None)
    await trio.sleep(1.5)
    assert made == ["second"]

"""A load generator, with a closed loop to measure capacity and an open loop to exceed it."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Sequence
from typing import NamedTuple

import trio

from dynamo_py.errors import DynamoError
from dynamo_py.testing.spikes.calls import Call, SpikeCaller

TICK_S = 0.005
"""The open loop starts the calls of this interval together, which makes a run much cheaper."""


class Ended(NamedTuple):
    """One call that has ended."""

    began_s: float
    ended_s: float
    error: str = ""
    """The class and the outcome of the call's error, or empty after a success."""
    is_unknown: bool = False


class SimulatedLoad:
    """Makes calls through each of ``callers`` in turn, and records how they end."""

    def __init__(
        self, call: Call, callers: Sequence[SpikeCaller], generator: random.Random
    ) -> None:
        self.ended: list[Ended] = []
        self._call = call
        self._callers = callers
        self._random = generator
        self._numbers = itertools.count()

    async def _once(self) -> None:
        began_s, number = trio.current_time(), next(self._numbers)
        try:
            await self._call(self._callers[number % len(self._callers)], number)
        except DynamoError as error:
            text = f"{type(error).__name__}/{error.outcome}"
            self.ended.append(Ended(began_s, trio.current_time(), text, error.outcome == "unknown"))
        else:
            self.ended.append(Ended(began_s, trio.current_time()))

    async def closed_loop(self, tasks: int, duration_s: float) -> float:
        """Return the successful calls per second of ``tasks`` that each wait for their calls."""
        began_s = trio.current_time()

        async def keep_calling() -> None:
            while (called_s := trio.current_time()) < began_s + duration_s:
                await self._once()
                if trio.current_time() == called_s:  # Virtual time would stand still forever.
                    await trio.sleep(TICK_S)

        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(keep_calling)
        return self.successes_per_s(began_s, trio.current_time())

    async def open_loop(self, nursery: trio.Nursery, rate: float, duration_s: float) -> None:
        """Start ``rate`` calls per second in ``nursery``, at random times, without waiting."""
        due_s = trio.current_time()
        end_s = due_s + duration_s
        while rate and (due_s := due_s + self._random.expovariate(rate)) < end_s:
            if due_s > trio.current_time():
                await trio.sleep_until(min(due_s + TICK_S, end_s))
            nursery.start_soon(self._once)
        await trio.sleep_until(end_s)

    def successes_per_s(self, since_s: float, until_s: float) -> float:
        """Return the rate of the calls that have succeeded between two times."""
        count = sum(since_s < each.ended_s <= until_s and not each.error for each in self.ended)
        return count / (until_s - since_s)

    def miscount(self, applied: int) -> int:
        """Return by how much ``applied`` lies outside the range that the calls' outcomes allow."""
        least = sum(not each.error for each in self.ended)
        most = least + sum(each.is_unknown for each in self.ended)
        return applied - min(max(applied, least), most)

    def begun(self, since_s: float, until_s: float = math.inf) -> list[Ended]:
        """Return the calls that began between two times, and have ended."""
        return [each for each in self.ended if since_s <= each.began_s < until_s]

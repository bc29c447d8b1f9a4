"""Starts and ends faults at random times, with several faults active concurrently.

The faults themselves are defined in `dynamo_py.testing.faults`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import trio

from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.faults import KINDS, Fault, FaultInjector

INTERVAL_S = 2.0
"""Mean interval between the starts of two faults."""
DURATION_S = 4.0
"""Mean time that a fault lasts beyond `DURATION_MIN_S`."""
DURATION_MIN_S = 0.2
ACTIVE_MAX = 4
"""Maximum number of concurrently active faults."""
COPY_INTERVAL_S = 7.0
"""Mean interval between snapshots of the disks that a fault may later roll back."""


class _Active(NamedTuple):
    """An active fault, and the time at which it will end."""

    until_s: float
    fault: Fault


class FaultSchedule:
    """Starts and ends random faults of the given ``kinds`` while `run` is running.

    ``note`` is called with a description whenever a fault starts or ends. With a ``pace`` of 2,
    faults start twice as often, and last about half as long.
    """

    def __init__(
        self,
        injector: FaultInjector,
        kinds: Sequence[str],
        *,
        note: Callable[[str], None],
        pace: float = 1.0,
    ) -> None:
        self._injector = injector
        self._kinds = list(kinds)
        self._note = note
        self._pace = pace
        self._active: list[_Active] = []

    async def run(self, duration_s: float) -> None:
        """Inject faults for ``duration_s``. All faults are ended afterwards, even if cancelled."""
        end_s = trio.current_time() + duration_s
        try:
            async with background() as nursery:
                # Faults start their admin commands in this nursery, so the commands end with the
                # schedule.
                self._injector = replace(self._injector, start_soon=nursery.start_soon)
                nursery.start_soon(self._copy_disks)
                await self._start_and_end_faults(end_s)
        finally:
            while self._active:
                self._end(self._active[0])

    async def _start_and_end_faults(self, end_s: float) -> None:
        """Until ``end_s``, start faults at random intervals, and end each when it is due."""
        generator = self._injector.random
        next_s = trio.current_time() + generator.expovariate(self._pace / INTERVAL_S)
        while (now := trio.current_time()) < end_s:
            for active in [each for each in self._active if each.until_s <= now]:
                self._end(active)
            if now >= next_s:
                lasts_s = DURATION_MIN_S + generator.expovariate(self._pace / DURATION_S)
                self._start(now, min(end_s, now + lasts_s))
                next_s = now + generator.expovariate(self._pace / INTERVAL_S)
            ends = [each.until_s for each in self._active]
            await trio.sleep_until(min(end_s, next_s, *ends))

    def _start(self, now: float, until_s: float) -> None:
        """Start a fault of a random kind, which lasts until ``until_s`` at most.

        Nothing starts if too many faults are active, if an active fault excludes the chosen kind,
        or if that kind is not possible at the moment.
        """
        if len(self._active) >= ACTIVE_MAX:
            return
        kind = KINDS[self._injector.random.choice(self._kinds)]
        if any(kind.is_excluded_by(active.fault.kind) for active in self._active):
            return
        # Calling the kind starts the fault.
        fault = kind(self._injector)
        if fault is not None:
            if until_s - now > kind.lasts_s_max:
                until_s = now + self._injector.random.uniform(0, kind.lasts_s_max)
            self._active.append(_Active(until_s, fault))
            self._note(fault.text)

    def _end(self, active: _Active) -> None:
        self._active.remove(active)
        fault = active.fault
        fault.end()
        # ``ended`` is the label for the timeline. It is empty for a fault without an end, such as a
        # join.
        if fault.kind.ended:
            self._note(f"{fault.kind.ended}: {fault.text}")

    async def _copy_disks(self) -> None:
        while True:
            await trio.sleep(self._injector.random.expovariate(1 / COPY_INTERVAL_S))
            for host in self._injector.victims:
                host.copy_disk()

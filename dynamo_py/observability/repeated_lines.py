"""Finds the lines of a log that repeat, so that a fault that lasts does not fill the disk.

The first line of a kind is written at once. Like ones that follow within `PAUSE_S` are held back
and counted. The last one of them is written with the count each `PERIOD_S`, and when they have
paused.

A kind is a message with its facts. Where a message always has new facts, or the messages themselves
are always new, most lines share one kind: so memory and the number of lines are bounded, whatever
is logged. Pure: the caller passes the time.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

import msgspec

PAUSE_S = 10.0
PERIOD_S = 60.0
FACTS_MAX = 10
"""Kinds with one message; further ones share a kind."""
MESSAGES_MAX = 100
"""Messages that have kinds of their own; further ones count as one message."""

Line = TypeVar("Line")


class HeldBackLines(msgspec.Struct, Generic[Line], frozen=True):
    """Lines of one kind that were held back."""

    last: Line
    count: int
    seconds: float
    """Since a line of this kind was written."""


class _Kind(msgspec.Struct, Generic[Line]):
    last: Line
    last_s: float
    written_s: float
    count: int = 0
    """The number of lines held back since then."""


class RepeatedLines(msgspec.Struct, Generic[Line]):
    """The kinds of the last ``period_s``, by message and facts."""

    pause_s: float = PAUSE_S
    period_s: float = PERIOD_S
    facts_max: int = FACTS_MAX
    _kinds: dict[Hashable, dict[Hashable, _Kind[Line]]] = msgspec.field(default_factory=dict)

    def hold_back(self, message: Hashable, facts: Hashable, line: Line, now_s: float) -> bool:
        """Whether to hold ``line`` back: `due` returns it later. Else it is to be written."""
        if message not in self._kinds and len(self._kinds) >= MESSAGES_MAX:
            message = None
        kinds = self._kinds.setdefault(message, {})
        if facts not in kinds and len(kinds) >= self.facts_max:
            facts = None
        kind = kinds.get(facts)
        if kind is None or (not kind.count and now_s - kind.last_s >= self.pause_s):
            kinds[facts] = _Kind(line, now_s, now_s)
            return False
        kind.last, kind.last_s = line, now_s
        kind.count += 1
        return True

    def due(self, now_s: float, *, is_end: bool = False) -> list[HeldBackLines[Line]]:
        """Take out what is to be written by now, in the order of the lines; at the end, all."""
        found = [
            kind
            for kinds in self._kinds.values()
            for kind in kinds.values()
            if is_end
            or now_s - kind.last_s >= self.pause_s
            or now_s - kind.written_s >= self.period_s
        ]
        counted = self._take(found, now_s)
        self._forget(now_s)
        return counted

    def earlier(self, facts: Hashable, now_s: float) -> list[HeldBackLines[Line]]:
        """Take out other messages with these facts, before a new line with them is written.

        So the last line on a member that went up and down says how it is.
        """
        return self._take([kinds[facts] for kinds in self._kinds.values() if facts in kinds], now_s)

    def _take(self, kinds: list[_Kind[Line]], now_s: float) -> list[HeldBackLines[Line]]:
        held = sorted((kind for kind in kinds if kind.count), key=lambda kind: kind.last_s)
        counted = [HeldBackLines(kind.last, kind.count, now_s - kind.written_s) for kind in held]
        for kind in held:
            kind.count, kind.written_s = 0, now_s
        return counted

    def _forget(self, now_s: float) -> None:
        for message, kinds in list(self._kinds.items()):
            for facts, kind in list(kinds.items()):
                if not kind.count and now_s - kind.last_s >= self.period_s:
                    del kinds[facts]
            if not kinds:
                del self._kinds[message]

"""Suppresses repeated log lines, so that a persistent fault does not fill the disk.

Lines are of the same *kind* if they have the same message and the same fields. The first line of a
kind is written immediately. Further lines that follow within `PAUSE_S` of each other are held back
and counted. The latest of them is written with the count once every `PERIOD_S`, and when the
repeats stop.

If a message keeps appearing with new fields, or new messages keep appearing, the excess lines are
treated as a single kind. Memory use and the number of written lines are therefore bounded, whatever
is logged. This module does no I/O, and the caller passes in the time.
"""

from __future__ import annotations

from collections.abc import Hashable

import msgspec

PAUSE_S = 10.0
PERIOD_S = 60.0
FACTS_MAX = 10
"""Maximum number of kinds for one message. Lines with further field values share one more kind."""
MESSAGES_MAX = 100
"""Maximum number of messages that are tracked separately. Further messages count as one message."""


class HeldBackLines[Line](msgspec.Struct, frozen=True):
    """A summary of the repeats of one log line that were held back."""

    last: Line
    count: int
    seconds: float
    """The time since a line of this kind was last written."""


class _Kind[Line](msgspec.Struct):
    last: Line
    last_s: float
    written_s: float
    count: int = 0
    """The number of lines held back since ``written_s``."""


class RepeatedLines[Line](msgspec.Struct):
    """Tracks the log lines of the last ``period_s`` by message and fields, to detect repeats."""

    pause_s: float = PAUSE_S
    period_s: float = PERIOD_S
    facts_max: int = FACTS_MAX
    _kinds: dict[Hashable, dict[Hashable, _Kind[Line]]] = msgspec.field(default_factory=dict)

    def hold_back(self, message: Hashable, facts: Hashable, line: Line, now_s: float) -> bool:
        """Return True if ``line`` is a repeat to hold back, or False if it should be written now.

        `due` later returns a summary of the lines that were held back.
        """
        # Beyond the limits, all further messages, or field values, share the key None.
        if message not in self._kinds and len(self._kinds) >= MESSAGES_MAX:
            message = None
        kinds = self._kinds.setdefault(message, {})
        if facts not in kinds and len(kinds) >= self.facts_max:
            facts = None
        kind = kinds.get(facts)
        # The line is no repeat if its kind is new, or has paused with nothing held back.
        if kind is None or (not kind.count and now_s - kind.last_s >= self.pause_s):
            kinds[facts] = _Kind(line, now_s, now_s)
            return False
        kind.last, kind.last_s = line, now_s
        kind.count += 1
        return True

    def due(self, now_s: float, *, is_end: bool = False) -> list[HeldBackLines[Line]]:
        """Remove and return the summaries that are due, oldest first; with ``is_end``, all of
        them."""
        # A summary is due if the repeats have stopped, or have gone on for a whole period.
        found = [
            kind
            for kinds in self._kinds.values()
            for kind in kinds.values()
            if is_end
            or now_s - kind.last_s >= self.pause_s
            or now_s - kind.written_s >= self.period_s
        ]
        counted = self._take(found, now_s)
        self._evict_idle(now_s)
        return counted

    def earlier(self, facts: Hashable, now_s: float) -> list[HeldBackLines[Line]]:
        """Remove and return the summaries of held-back lines with these fields, for any message.

        Call this before writing a new line with the same fields, to keep the lines in order. For
        example, if a member keeps going up and down, the last line about it then shows its current
        state.
        """
        return self._take([kinds[facts] for kinds in self._kinds.values() if facts in kinds], now_s)

    def _take(self, kinds: list[_Kind[Line]], now_s: float) -> list[HeldBackLines[Line]]:
        held = sorted((kind for kind in kinds if kind.count), key=lambda kind: kind.last_s)
        counted = [HeldBackLines(kind.last, kind.count, now_s - kind.written_s) for kind in held]
        for kind in held:
            kind.count, kind.written_s = 0, now_s
        return counted

    def _evict_idle(self, now_s: float) -> None:
        for message, kinds in list(self._kinds.items()):
            for facts, kind in list(kinds.items()):
                if not kind.count and now_s - kind.last_s >= self.period_s:
                    del kinds[facts]
            if not kinds:
                del self._kinds[message]

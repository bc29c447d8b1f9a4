"""The rules by which the readers and writers of a key take turns. Does no I/O.

A *reader* is the hold of a commit that only reads the key. A *writer* is a put, or a hold or a
decision that writes the key.

    request   obstacle                      result
    writer    readers hold the key          It waits.
    reader    a writer waits for readers    It is refused, so that those readers drain.
    reader    the key has no more room      It waits if a holder is older, and is otherwise refused.
    writer    it is the readers' turn       It waits (`ReaderTurns`).

A step that waits for readers has the younger ones aborted (wound-wait). A commit therefore waits
only for older commits, and there is no deadlock. These rules only delay, refuse and abort commits,
so safety does not depend on them.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from dataclasses import dataclass
from typing import Literal

from dynamo_py.causality.intents import Intent
from dynamo_py.causality.write_ids import strong_sequence_of
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.keys import short_key

READERS_MAX = 128
"""Maximum number of commits that hold one key for reading."""
ANCHORS_BYTES_MAX = 64 * 1024
"""Size of the anchors in a key's intents at which the key accepts no further reader."""
LOST_VALUES_MIN = 3
"""Number of successive values for which a key's readers must be refused to get a turn."""
TURN_S_MAX = 0.5
"""Maximum length of the readers' turn. It is well below the timeout for a forwarded put."""
STREAK_GAP_S_MAX = 2.0
"""Maximum time between two refusals that belong to the same streak."""
STREAKS_MAX = 1024
"""Maximum number of keys whose refused readers a node counts."""

Role = Literal["get", "reader", "writer", "other"]
Rank = tuple[int, bytes]


def role_of(write: Write | None) -> Role:
    """Classify a request. The ``other`` steps store neither an intent nor an unheld value."""
    if write is None:
        return "get"
    step = write.step
    if step is None or (step.writes and step.kind in ("hold", "decide")):
        return "writer"
    return "reader" if step.kind == "hold" else "other"


def rank_of(write_id: bytes) -> Rank:
    """Return a sort key by which older commits come first."""
    return strong_sequence_of(write_id), write_id


def has_room(readers: Collection[Intent], *, may_share: bool) -> bool:
    """Return whether a key with these reading intents accepts another one."""
    if len(readers) >= (READERS_MAX if may_share else 1):
        return False
    return sum(len(each.anchor) for each in readers) < ANCHORS_BYTES_MAX


@dataclass(slots=True)
class _Streak:
    """A period in which more than two thirds of a key's readers were refused."""

    began_s: float
    last_s: float
    last_value: Hashable = None
    lost_values: int = 0
    deficit: int = 0
    """The refused readers, minus twice the accepted readers."""
    turn_s_min: float = 0.0
    """Twice the length of the preceding turn if no reader has used it, and otherwise its length."""
    last_turn_s: float = 0.0


class ReaderTurns:
    """Pauses the writers of a key that keeps changing between a transaction's get and its hold.

    A turn is no longer than the streak of refusals before it, so writers keep half of the time.
    """

    def __init__(self) -> None:
        self._streaks: dict[bytes, _Streak] = {}
        """By `short_key`. A streak that begins in the future marks the end of a turn."""

    def left_s(self, key: bytes, now_s: float) -> float:
        """Return the remaining time of the readers' turn, or 0."""
        streak = self._streaks.get(short_key(key)) if self._streaks else None
        return 0.0 if streak is None else max(0.0, streak.began_s - now_s)

    def on_accepted(self, key: bytes, now_s: float) -> None:
        """Count a reader that holds the key."""
        key = short_key(key)
        streak = self._streaks.get(key)
        if streak is None:
            return
        streak.turn_s_min = streak.last_turn_s
        if streak.began_s <= now_s:
            streak.deficit -= 2
            if streak.deficit <= 0:
                del self._streaks[key]

    def on_refused(self, key: bytes, value: Hashable, now_s: float) -> None:
        """Count a reader that was refused. ``value`` identifies the value that it had read."""
        if self.left_s(key, now_s):
            return
        key = short_key(key)
        streak = self._streaks.pop(key, None)
        if streak is None or now_s - streak.last_s > STREAK_GAP_S_MAX:
            streak = _Streak(now_s, now_s)
        streak.deficit += 1
        streak.lost_values += value != streak.last_value
        streak.last_s, streak.last_value = now_s, value
        turn_s = min(now_s - streak.began_s, TURN_S_MAX)
        if streak.lost_values >= LOST_VALUES_MIN and turn_s >= streak.turn_s_min:
            # The readers may have been backing off, so one more refusal can start the next turn.
            streak = _Streak(
                began_s=now_s + turn_s,
                last_s=now_s + turn_s,
                lost_values=LOST_VALUES_MIN - 1,
                turn_s_min=min(2 * turn_s, TURN_S_MAX),
                last_turn_s=turn_s,
            )
        self._streaks[key] = streak
        if len(self._streaks) > STREAKS_MAX:
            del self._streaks[next(iter(self._streaks))]

    def _check(self) -> None:
        assert len(self._streaks) <= STREAKS_MAX

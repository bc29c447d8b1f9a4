"""Chooses the actor under which this node changes a counter, a set or a map. Pure.

An actor's part of a value holds running totals, so each change must start from the actor's previous
change. Only one process may therefore use an actor, and only on a record that has this change.

- A process's *own* actors derive from the minter's random ``boot``, so no other process has used
  them. A partition gets a new one whenever the node loses one of its records or hints.
- For a large value, the process remembers the actor and the time of its latest change. It continues
  that actor if the record has exactly this change. `dynamo_py.background.upkeep.actor_handover`
  passes these entries on to the node's next process, so that restarts add no parts.

Vector clocks use separate actors, which no process passes on.
"""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import NamedTuple

import mmh3

from dynamo_py.causality import Minter
from dynamo_py.causality.data_types import TypeState
from dynamo_py.runtime.observability.rankings import drop_lower_half

SMALL_ENTRIES_MAX = 64
"""Maximum number of parts and counter entries in a value that is not remembered. New parts cost
such a value little, so its correctness need not depend on a handover."""
REMEMBERED_MAX = 8192
"""Maximum number of remembered values. Beyond it, the smaller half is forgotten."""


class LatestChange(NamedTuple):
    """This node's latest change of one large value."""

    actor: int
    timestamp: int
    entries: int
    """The value's number of parts and counter entries."""


class TypeActors:
    """The CRDT actors of one process."""

    def __init__(self, minter: Minter) -> None:
        self._minter = minter
        self._losses = Counter[int]()
        self._latest: dict[bytes, LatestChange] = {}
        self.changed_at = 0
        """The timestamp of the latest change to a counter, a set or a map."""

    def record_loss(self, partition: int) -> None:
        """Switch to a new own actor, because a record or hint with its changes may be lost."""
        self._losses[partition] += 1

    def start_change(self, timestamp: int) -> None:
        """Note the time from which the next changes are dated."""
        if timestamp < self.changed_at:
            # The clock was set back. An actor's timestamps must increase, so switch to a new actor.
            self._minter.draw_boot()
        self.changed_at = timestamp

    def actor_for(self, partition: int, key: bytes, state: TypeState) -> int:
        """Return the actor for a change of ``state``. Call `start_change` first."""
        latest = self._latest.get(_digest(key)) if self._latest else None
        if latest is not None and (seen := state.seen(latest.actor)):
            if seen == latest.timestamp:
                return latest.actor
            self.record_loss(partition)  # The record is outdated, and the actor may be the own one.
        return self._minter.boot ^ self._losses[partition]

    def end_change(self, key: bytes, change: LatestChange) -> None:
        """Note a change before it is stored or sent, so that no older record can match."""
        if change.entries > SMALL_ENTRIES_MAX:
            self._latest[_digest(key)] = change
            self._bound()
        else:
            self.forget_value(key)

    def forget_value(self, key: bytes) -> None:
        """Use the own actor for a value's next change."""
        if self._latest:
            self._latest.pop(_digest(key), None)

    def inherit(self, latest: dict[bytes, LatestChange]) -> None:
        """Continue the actors that the node's previous process has retired."""
        self._latest = latest | self._latest
        self._bound()

    def retire(self) -> dict[bytes, LatestChange]:
        """Stop using all current actors, and return those that are worth continuing."""
        self._minter.draw_boot()
        latest, self._latest = self._latest, {}
        return latest

    def forget(self) -> None:
        """Use only own actors from now on, because another process may have used the others."""
        self._latest = {}

    def _bound(self) -> None:
        if len(self._latest) > REMEMBERED_MAX:
            drop_lower_half(self._latest, attrgetter("entries"))


def _digest(key: bytes) -> bytes:
    """Stand in for a key, so that a handover does not keep the names of deleted keys on disk."""
    return mmh3.mmh3_x64_128_digest(key)

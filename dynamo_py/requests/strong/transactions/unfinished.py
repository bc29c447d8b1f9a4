"""Tracks this node's keys that have an intent or a mark, and the requests that wait for them."""

from __future__ import annotations

from typing import NamedTuple

import trio

from dynamo_py.causality.intents import TAG, CommitMark, Intent, stored_entries
from dynamo_py.runtime.subscribers import Subscribers


class UnfinishedKey(NamedTuple):
    """The entries in one regular record."""

    partition: int
    entries: list[Intent | CommitMark]

    @property
    def is_held(self) -> bool:
        """Whether one of the entries is an intent that writes."""
        return any(isinstance(each, Intent) and each.writes for each in self.entries)


class UnfinishedKeys:
    """The keys whose regular record on this node has a transaction's entry.

    After a restart or a failed commit, the list is wrong until the sweeper has read the records.
    No safety property may therefore depend on it.
    """

    def __init__(self) -> None:
        self.by_key: dict[bytes, UnfinishedKey] = {}
        self.on_first: Subscribers[[]] = Subscribers()
        """Called when `by_key` gets a key after it was empty."""
        self.on_obstructing: Subscribers[[bytes, Intent]] = Subscribers()
        """Called with a key and a reading intent for which an older commit waits."""
        self._released: dict[bytes, trio.Event] = {}

    def on_record(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None
    ) -> None:
        """Take note of a strong key's current regular record, ``after``."""
        if after and TAG in after and (entries := stored_entries(after)):
            was_empty = not self.by_key
            self.by_key[key] = UnfinishedKey(partition, entries)
            if was_empty:
                self.on_first()
        elif self.by_key:
            self.by_key.pop(key, None)
        if key in self._released and not self.is_held(key):
            self._released.pop(key).set()

    def has(self, key: bytes, entry: Intent | CommitMark) -> bool:
        """Return whether the key is known to have ``entry``."""
        return key in self.by_key and entry in self.by_key[key].entries

    def is_held(self, key: bytes) -> bool:
        """Return whether the key is known to have an intent that writes it."""
        return key in self.by_key and self.by_key[key].is_held

    async def wait_released(self, key: bytes, wait_s: float) -> None:
        """Wait until a key that `is_held` has been released, but at most ``wait_s`` seconds."""
        with trio.move_on_after(wait_s):
            await self._released.setdefault(key, trio.Event()).wait()

    def _check(self) -> None:
        assert all(each.entries for each in self.by_key.values())
        assert all(map(self.is_held, self._released)), "a request waits for a free key"

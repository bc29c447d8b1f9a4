"""Queues the holds of commits that only read a key, at the key's coordinator.

Such commits do not invalidate each other's reads, so waiting is cheaper than an abort. A hold waits
only for commits with older write ids, so there is no deadlock. The queue merely delays steps, as
the network may, and safety does not depend on it.
"""

from __future__ import annotations

import trio

from dynamo_py.causality.intents import Intent, stored_entries
from dynamo_py.causality.write_ids import strong_sequence_of
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.strong.proposals import Proposals

WAIT_SHARE = 0.6
"""The share of its time for which a hold waits. The rest is for its round and its reply."""

_Rank = tuple[int, bytes]


class ReadHoldQueue:
    """The read-only holds that wait on one node."""

    def __init__(self, proposals: Proposals) -> None:
        self._proposals = proposals
        self._waiting: dict[bytes, dict[Signal, _Rank]] = {}

    def must_wait(self, partition: int, key: bytes, write_id: bytes) -> bool:
        """Return whether an older commit that only reads the key holds it, or is next."""
        rank = _rank(write_id)
        # Look at the newest record, even if it is only a proposal. If that proposal releases the
        # key, this hold need not wait, because it is proposed on top of the release.
        for entry in stored_entries(self._proposals.newest(partition, key)):
            if isinstance(entry, Intent):
                return not entry.writes and _rank(entry.write_id) < rank
        return any(other < rank for other in self._waiting.get(key, {}).values())

    async def wait(self, partition: int, key: bytes, write_id: bytes, wait_s: float) -> None:
        """Wait while `must_wait`, but at most ``wait_s`` seconds."""
        if not self.must_wait(partition, key, write_id):
            return
        waiting, signal = self._waiting.setdefault(key, {}), Signal()
        waiting[signal] = _rank(write_id)
        try:
            with trio.move_on_after(max(0.0, wait_s)):
                while self.must_wait(partition, key, write_id):
                    await signal.wait()
                # Let waiting gets and puts go first, or a series of holds would starve them.
                await self._proposals.unfinished.yield_to_waiting(key)
        finally:
            del waiting[signal]
            if not waiting:
                del self._waiting[key]
            # This hold has left the queue, so the next one may be able to start.
            self.wake(key)

    def wake(self, key: bytes) -> None:
        """Make the oldest waiting hold look at the key again."""
        if waiting := self._waiting.get(key):
            min(waiting, key=waiting.__getitem__).set()

    def _check(self) -> None:
        assert all(self._waiting.values())


def _rank(write_id: bytes) -> _Rank:
    return strong_sequence_of(write_id), write_id

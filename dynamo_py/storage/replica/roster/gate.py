"""Keeps a node from storing or sending the records of a partition to which it is not admitted.

The gate also numbers the *challenges* with which the node rejects delayed records. These are rules
N1 and N5 of docs/design/neighbourhoods.md.

A node *enters* a partition to become *admitted* to it. A sender repeats the latest challenge that
it knows as its *echo*, and an outdated echo shows that its records may be delayed. A node's
*listing* names the partitions of which it may have records.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from dynamo_py.errors import NodeUnavailable
from dynamo_py.ring import is_sorted, partition_of, position_of
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.roster.masks import Mask

ENTER_S = 5.0
"""Maximum time for which background work waits for an admission."""
RELISTED_MAX = 4096
"""Maximum number of nodes whose echoes expire individually. Beyond it, all echoes expire."""


class PartitionGate:
    """The partitions to which this node is admitted. Until `activate`, that is all of them."""

    def __init__(self) -> None:
        self.is_active = False
        self.admitted: Mask = -1
        self.on_needed: Subscribers[[Mask]] = Subscribers()
        """Called with partitions that this node should enter, because it has work for them."""
        self.challenge = 0
        self._partitions = 0
        self._oldest_echo = 0
        """The challenge that was set when the echoes of all nodes last expired."""
        self._relisted_at: dict[bytes, int] = {}
        """For each node whose listing has changed since, the challenge that was set then."""
        self._opened = trio.Event()

    def activate(self, partitions: int, admitted: Mask, challenge: int) -> None:
        """Start enforcing admissions. ``challenge`` must be random, to differ between processes."""
        self.is_active = True
        self._partitions = partitions
        self.admitted = admitted
        self.challenge = self._oldest_echo = challenge

    def open(self, partitions: Mask) -> None:
        """Admit this node to more partitions, and invalidate all echoes."""
        self.admitted |= partitions
        self.challenge += 1
        self._expire_all_echoes()
        self._opened.set()
        self._opened = trio.Event()

    def close(self, partitions: Mask) -> None:
        """Give up the admission to these partitions."""
        self.admitted &= ~partitions

    def admits(self, partition: int) -> bool:
        """Return whether this node may store and send the partition's records."""
        return bool(self.admitted >> partition & 1)

    def lacking(self, addresses: Iterable[tuple[int, bytes]]) -> Mask:
        """Return the admissions that these pairs of a partition and a key still need."""
        needed = 0
        for partition, key in addresses if self.is_active else ():
            needed |= 1 << partition
            if is_sorted(key):  # It may be misplaced, and is then purged in another partition.
                needed |= 1 << partition_of(position_of(key), self._partitions)
        return needed & ~self.admitted

    def check(self, addresses: Iterable[tuple[int, bytes]]) -> None:
        """Raise `NodeUnavailable`, and start entering, if the records need another admission."""
        if lacking := self.lacking(addresses):
            raise self.refuse(lacking)

    def refuse(self, lacking: Mask) -> NodeUnavailable:
        """Start entering the partitions, and return the error for work that cannot wait."""
        self.on_needed(lacking)
        return NodeUnavailable(
            f"this node is still entering the neighbourhood of partition {lacking.bit_length() - 1}"
            ": try again, or use another node",
            outcome="not_applied",
        )

    async def enter(self, partition: int) -> None:
        """Wait up to `ENTER_S` for the admission to a partition, or raise `NodeUnavailable`.

        Call this before registering the work as in flight, which purging has to wait for.
        """
        if self.admits(partition):
            return
        # This starts entering the partition. The error is needed only if that takes too long.
        error = self.refuse(1 << partition)
        with trio.move_on_after(ENTER_S):
            while not self.admits(partition):
                await self._opened.wait()
            return
        raise error

    def on_relisted(self, nodes: Iterable[bytes]) -> None:
        """Invalidate the echoes of nodes whose listings have changed."""
        self.challenge += 1
        self._relisted_at.update(dict.fromkeys(nodes, self.challenge))
        if len(self._relisted_at) > RELISTED_MAX:
            self._expire_all_echoes()

    def _expire_all_echoes(self) -> None:
        """Require the current challenge of all nodes, which covers each node's own requirement."""
        self._oldest_echo = self.challenge
        self._relisted_at.clear()

    def is_fresh(self, sender: bytes, echo: int) -> bool:
        """Return whether records that follow this echo of ``sender`` may be accepted."""
        return max(self._oldest_echo, self._relisted_at.get(sender, 0)) <= echo <= self.challenge

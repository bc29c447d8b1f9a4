"""Decides when gossip stops looking for a removed member, regardless of restarts.

Gossip keeps probing a removed member for a day, so that the two sides of a network split find out
if they have removed each other. Gossip's own count of that day starts again with each process, and
restarted nodes would teach each other the member for ever. The node therefore stores when it
learned of each recent removal.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec

from dynamo_py import gossip
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore

_KEY = b"removals-1"
_decoder = msgspec.msgpack.Decoder(dict[bytes, int])


class OldRemovals:
    """Contains the nodes that were removed more than a day ago, or before this node joined."""

    def __init__(self, store: RowStore, wall_ms: Callable[[], int], members: MemberMap) -> None:
        self._store = store
        self._wall_ms = wall_ms
        self._members = members
        self._recent_ms = gossip.GossipConfig().forget_after_s * 1000
        self._learned_ms: dict[bytes, int] = load_state(
            store, _KEY, _decoder.decode, missing={}, damaged={}
        )
        """The time at which this node learned of each recent removal."""

    def __contains__(self, node: object) -> bool:
        return node in self._members.removed and node not in self._learned_ms

    def update(self, members: MemberMap) -> None:
        """Record the new removals among ``members``, and let the others grow old."""
        now_ms = self._wall_ms()
        # A time far in the future comes from a clock that was wrong.
        learned_ms = {
            node: at_ms
            for node, at_ms in self._learned_ms.items()
            if abs(now_ms - at_ms) < self._recent_ms
        }
        if members is not self._members:
            learned_ms |= dict.fromkeys(sorted(members.removed - self._members.removed), now_ms)
            self._members = members
        if learned_ms != self._learned_ms:
            self._learned_ms = learned_ms
            change = RowChange(Space.META, 0, _KEY, msgspec.msgpack.encode(learned_ms))
            with suppress(DynamoError):  # The times are then lost only if the node restarts.
                self._store.submit((change,), ignore)

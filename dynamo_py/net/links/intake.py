"""Tracks the nodes of this region whose background records are arriving here slowly.

A comparison of replicas cannot see records that are on their way. On a slow link, it would find
them missing and have them sent a second time. So repairs wait until such a transfer has ended.
"""

from __future__ import annotations

import trio

QUIET_S = 1.5
"""A transfer counts as finished after this pause, which allows for a few long round trips."""
DEFERRED_S_MAX = 300.0
"""How long transfers without a pause defer repairs, so that a full link cannot starve them."""


class Intake:
    """The slow transfers to one node."""

    def __init__(self) -> None:
        self._seen_s: dict[bytes, float] = {}
        self._until_s = 0.0

    def record(self, node: bytes) -> None:
        """Record that frames of ``node`` are arriving slowly."""
        now_s = trio.current_time()
        self._seen_s = {each: at_s for each, at_s in self._seen_s.items() if now_s < at_s + QUIET_S}
        if not self._seen_s:
            self._until_s = now_s + DEFERRED_S_MAX
        self._seen_s[node] = now_s

    def has_other_source(self, node: bytes) -> bool:
        """Return whether a transfer from any node but ``node`` is under way."""
        return any(
            source != node and trio.current_time() < min(at_s + QUIET_S, self._until_s)
            for source, at_s in self._seen_s.items()
        )

    async def wait_for_other_sources(self, node: bytes) -> None:
        """Wait until `has_other_source` is false. No event marks the end of a transfer."""
        while self.has_other_source(node):  # noqa: ASYNC110
            await trio.sleep(QUIET_S / 3)

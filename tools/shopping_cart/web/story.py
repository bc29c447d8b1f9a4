"""Tracks the user's next step in the demo, and how long the replicas took to converge. No I/O."""

from __future__ import annotations

from typing import Literal

Step = Literal["cut", "change", "join", "meet", "merge", "done"]
"""The next step: cut the network, change both carts, reconnect the network (``join``), wait until
both sides have both versions (``meet``), or merge the versions. ``done`` means that no step is
left."""


class GuidedStory:
    """The user's progress through the demo. Times are in seconds, from any monotonic clock."""

    def __init__(self) -> None:
        self._changed: set[str] = set()
        """The devices that have changed the cart since the network was cut."""
        self._is_cut = False
        self._joined_s: float | None = None
        """When the network was reconnected. None while it is cut, and once the replicas match."""
        self.met_after_s: float | None = None
        """Time from reconnecting the network until all replicas matched. None until then."""

    def cut(self) -> None:
        """Record that the network was cut."""
        self._is_cut, self._joined_s, self.met_after_s = True, None, None
        self._changed.clear()

    def join(self, now_s: float) -> None:
        """Record that the network was reconnected."""
        if self._is_cut:
            self._is_cut, self._joined_s = False, now_s

    def change(self, device: str) -> None:
        """Record that ``device`` changed the cart."""
        if self._is_cut:
            self._changed.add(device)

    def reset(self) -> None:
        """Record that the cart was reset to its initial contents."""
        self._changed.clear()
        self._joined_s = self.met_after_s = None

    def next_step(self, now_s: float, *, versions: int, are_equal: bool) -> Step:
        """Return the next step, given the number of versions and whether all replicas match."""
        # `_joined_s` is set from reconnecting the network until the replicas match.
        if self._joined_s is not None and are_equal:
            self.met_after_s, self._joined_s = now_s - self._joined_s, None
        if self._is_cut:
            # Reconnecting is the next step only once both devices have changed the cart.
            return "join" if len(self._changed) > 1 else "change"
        if self._joined_s is not None and self._changed:
            return "meet"
        if versions > 1:
            return "merge"
        # With a single version, the story is over if both devices took part. Otherwise it restarts.
        return "done" if len(self._changed) > 1 else "cut"

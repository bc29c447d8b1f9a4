"""The step of the demonstration that comes next, and how long the copies took to be equal. Pure."""

from __future__ import annotations

from typing import Literal

Step = Literal["cut", "change", "join", "meet", "merge", "done"]
"""What comes next: cut the network, change both carts, join the network, wait until both sides have
both versions, merge them; or nothing."""


class GuidedStory:
    """What has happened so far. Moments are seconds of any steady clock."""

    def __init__(self) -> None:
        self._changed: set[str] = set()
        """The devices that have changed the cart since the network was cut."""
        self._is_cut = False
        self._joined_s: float | None = None
        """When the network was joined; None once all copies are equal, or while it is cut."""
        self.met_after_s: float | None = None
        """The time from there until all copies were equal; None before."""

    def cut(self) -> None:
        """The network was cut."""
        self._is_cut, self._joined_s, self.met_after_s = True, None, None
        self._changed.clear()

    def join(self, now_s: float) -> None:
        """The network was joined."""
        if self._is_cut:
            self._is_cut, self._joined_s = False, now_s

    def change(self, device: str) -> None:
        """``device`` has changed the cart."""
        if self._is_cut:
            self._changed.add(device)

    def begin_again(self) -> None:
        """The cart is as it was at the beginning."""
        self._changed.clear()
        self._joined_s = self.met_after_s = None

    def look(self, now_s: float, *, versions: int, are_equal: bool) -> Step:
        """The next step, given the number of versions and whether all copies are equal."""
        if self._joined_s is not None and are_equal:
            self.met_after_s, self._joined_s = now_s - self._joined_s, None
        if self._is_cut:
            return "join" if len(self._changed) > 1 else "change"
        if self._joined_s is not None and self._changed:
            return "meet"
        if versions > 1:
            return "merge"
        return "done" if len(self._changed) > 1 else "cut"

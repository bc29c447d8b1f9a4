"""A queue that is shared fairly among groups and their subgroups. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import TypeAlias, cast

URGENT = object()
"""The name of a group that is served before the other groups on its level."""
PLAIN_TURN_EVERY = 7
"""One in this many turns ignores urgency, so that urgent items cannot starve the others. It is
prime, so that it does not keep falling to the same of a few groups."""

_Group: TypeAlias = "OrderedDict[Hashable, _Group]"
_LEAF: _Group = OrderedDict()


class FairQueue[T: Hashable]:
    """Serves groups round-robin on every level, and the items of one group in their order.

    An item's *path* names its groups from the largest to the smallest, such as a user and a host.
    All paths must have the same length, and each operation takes time in proportion to it.
    """

    __slots__ = ("_root", "_turns", "paths")

    def __init__(self) -> None:
        self._root: _Group = OrderedDict()
        self._turns = 0
        self.paths: dict[T, Sequence[Hashable]] = {}
        """The path of each item, oldest first."""

    def has(self, prefix: Sequence[Hashable]) -> bool:
        """Return whether an item's path starts with ``prefix``."""
        group = self._root
        for name in prefix:
            if name not in group:
                return False
            group = group[name]
        return True

    def add(self, path: Sequence[Hashable], item: T) -> None:
        """Add an item that is not in the queue."""
        self.paths[item] = path
        group = self._root
        for name in path:
            if name not in group:
                group[name] = OrderedDict()
            group = group[name]
        group[item] = _LEAF

    def remove(self, item: T) -> None:
        """Remove an item that is in the queue."""
        # Cut the path at its last fork, so that no empty group remains.
        names = (*self.paths.pop(item), item)
        group = fork = self._root
        branch = names[0]
        for name in names:
            if len(group) > 1:
                fork, branch = group, name
            group = group[name]
        del fork[branch]

    def pop(self) -> T:
        """Remove and return the item whose turn it is. The queue must not be empty."""
        group = self._root
        self._turns = (self._turns + 1) % PLAIN_TURN_EVERY
        while group:
            name = URGENT if self._turns and URGENT in group else next(iter(group))
            group.move_to_end(name)
            group = group[name]
        item = cast(T, name)
        self.remove(item)
        return item

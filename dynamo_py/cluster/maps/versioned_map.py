"""Maps of versioned entries, which nodes merge entry by entry, and which drop what is gone.

An entry that says that something is gone, such as a right that was withdrawn, has to be kept: an
older entry that arrives late would give it back. Once all members have the same map, a *floor*
takes the place of these entries. It is the highest version in that map, and each later change gets
a higher one. So an entry up to the floor that a map lacks was known to it, and has gone.

A map is sent with its floor only as a whole. Of two maps the one with the later floor decides. A
member that was away, or is back with an old directory, brings nothing back: what it has up to the
floor, and the others have not, it loses.

Nodes of earlier releases number the changes of each entry by themselves. While there are any the
floor is 0, and everything is kept. (`Membership` decides on floors.)
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from dynamo_py.errors import WrongState
from dynamo_py.wire.rights import EVERYTHING, Scopes

GONE_MAX = 50
"""So many entries of what is gone are kept until there is one more."""


class Entry(Protocol):
    """An entry of a map. The higher version wins."""

    @property
    def version(self) -> int: ...


class Limit(NamedTuple):
    """How many entries there can be.

    An admin of some buckets uses up no more than half of them. A fifth is left for admins of
    everything: so they can always add a user, and withdraw what others have given.
    """

    entries: int
    full: str
    """What is said once there are so many."""

    def refuse_one_more(self, used: Sequence[bytes], within: Scopes) -> None:
        """Raise `WrongState` if an admin ``within`` may not add to what is ``used``, by scope."""
        if len(used) >= self.entries:
            raise WrongState(self.full)
        own = sum(scope.startswith(within) for scope in used)
        is_own_share_used = own >= self.entries // 2
        if EVERYTHING not in within and (
            is_own_share_used or len(used) >= self.entries - self.entries // 5
        ):
            raise WrongState(
                f"{own} of {self.entries} are used for what you administer, and {len(used)} in all:"
                " the rest is for others. Withdraw some, or ask an admin of everything"
            )


Key = TypeVar("Key")
E = TypeVar("E", bound=Entry)


class VersionedMap(Generic[Key, E]):
    """An immutable map of entries by key; a change makes another map."""

    __slots__ = ("_by_key",)

    FLOOR: Any
    """The key of the entry that holds the floor."""

    def __init__(self, entries: Iterable[E] = ()) -> None:
        self._by_key: Mapping[Key, E] = {self._key(entry): entry for entry in entries}

    # What a kind of map decides:

    def _key(self, entry: E) -> Key:
        raise NotImplementedError

    def _precedence(self, entry: E) -> tuple[Any, ...]:
        """Sort key of the entries with one key: the version, then whatever decides else."""
        raise NotImplementedError

    def _is_gone(self, entry: E) -> bool:
        """Whether the entry only says that there is nothing any more."""
        raise NotImplementedError

    def _scope(self, entry: E) -> bytes:
        """Whose admins the entry counts for: a beginning of routing keys."""
        raise NotImplementedError

    def _floor_of(self, entry: E) -> int:
        """The floor that the entry at `FLOOR` holds."""
        raise NotImplementedError

    def _floor_entry(self, version: int, floor: int) -> E:
        raise NotImplementedError

    # What is the same for all:

    @property
    def entries(self) -> list[E]:
        """The entries, sorted, without the floor."""
        return [entry for key, entry in self._by_key.items() if key != self.FLOOR]

    @property
    def whole(self) -> list[E]:
        """All entries and the floor, for other nodes and the disk."""
        return list(self._by_key.values())

    @property
    def floor(self) -> int:
        """The highest version among the entries that were there when some were dropped."""
        return self._floor_of(self._by_key[self.FLOOR]) if self.FLOOR in self._by_key else 0

    @property
    def has_purged(self) -> bool:
        """Whether entries were ever dropped. It stays true when the floor is reset to 0."""
        return self.FLOOR in self._by_key

    def merged(self, entries: Iterable[E]) -> Self:
        """The map with every entry that is newer than its own; itself if none is.

        ``entries`` are some of another map, or all of them and its floor.
        """
        mine, precedence = self._by_key, self._precedence
        theirs = {self._key(entry): entry for entry in sorted(entries, key=precedence)}
        held, given = mine.get(self.FLOOR), theirs.get(self.FLOOR)
        # The floors of both sides, as far as they decide.
        here, there = 0, -1
        if held is not None and (given is None or precedence(held) >= precedence(given)):
            here = self._floor_of(held)
        if given is not None and (held is None or precedence(given) >= precedence(held)):
            there = self._floor_of(given)
        found = {key: e for key, e in mine.items() if key in theirs or e.version > there}
        for key, entry in theirs.items():
            known = mine.get(key)
            if entry.version > here if known is None else precedence(entry) > precedence(known):
                found[key] = entry
        if found == mine:
            return self
        after = type(self)(found.values())
        return self if after._by_key == mine else after

    def with_floor(self, *, is_raised: bool) -> Self:
        """The map without entries of what is gone; or one that drops nothing, with a floor of 0.

        Itself if that would change little or nothing.
        """
        kept = [entry for entry in self.entries if not (is_raised and self._is_gone(entry))]
        if len(self.entries) - len(kept) <= GONE_MAX if is_raised else not self.floor:
            return self
        until = self._next_version() - 1 if is_raised else 0
        version = self._by_key[self.FLOOR].version + 1 if self.FLOOR in self._by_key else 1
        return type(self)([*kept, self._floor_entry(version, until)])

    def _next_version(self) -> int:
        """The version of the next change: higher than any that the map has, or has dropped."""
        return 1 + max(self.floor, *(entry.version for entry in self.entries), 0)

    def _refuse_one_more(self, entry: E, within: Scopes, there: Limit, kept: Limit) -> None:
        """Raise `WrongState` if there is no room for ``entry``, which an admin ``within`` adds.

        ``there`` is the limit of what there is, ``kept`` that of all entries.
        """
        found = [self._scope(each) for each in self.entries if not self._is_gone(each)]
        there.refuse_one_more(found, within)
        if self._key(entry) not in self._by_key:
            kept.refuse_one_more([self._scope(each) for each in self.whole], within)

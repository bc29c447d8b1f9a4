"""Maps of versioned entries that nodes merge entry by entry, and that purge deleted entries.

A deletion, such as a revoked right, has to be kept as an entry. Otherwise an older entry that
arrived late would undo it. Once all members have the same map, these deleted entries are replaced
by a single number, the *floor*. The floor is the highest version in the map at that time, and every
later change gets a higher version. So if a map lacks an entry whose version is at or below the
floor, that entry must have been deleted.

A floor is only ever sent together with its whole map. When two maps are merged, the more recently
set floor applies. A member that was down, or that returns with an old data directory, therefore
cannot bring deleted entries back. It drops each entry at or below the floor that the other members
do not have.

Nodes of earlier releases number the versions of each entry separately. While the cluster has such
nodes, the floor is 0 and nothing is purged. `Membership` decides when to set a floor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, Self

from dynamo_py.errors import WrongState
from dynamo_py.wire.rights import EVERYTHING, Scopes

DELETED_MAX = 50
"""Maximum number of deleted entries that a map keeps before they are due to be purged."""


class Entry(Protocol):
    """An entry of a `VersionedMap`. The entry with the higher version wins a merge."""

    @property
    def version(self) -> int: ...


class Limit(NamedTuple):
    """A limit on the number of entries in a map.

    An admin of only some buckets can use at most half of the limit. The last fifth is reserved for
    admins of the whole cluster, so that they can always add a user, and revoke rights that other
    admins have granted.
    """

    entries: int
    full: str
    """The error message to use when the limit is reached."""

    def refuse_one_more(self, used: Sequence[bytes], within: Scopes) -> None:
        """Raise `WrongState` if an admin of the key prefixes ``within`` may not add an entry.

        ``used`` holds the key prefix of each existing entry.
        """
        if len(used) >= self.entries:
            raise WrongState(self.full)
        own = sum(scope.startswith(within) for scope in used)
        # An admin of only some buckets may use half of the limit, but not its last fifth.
        is_own_share_used = own >= self.entries // 2
        is_only_reserve_left = len(used) >= self.entries - self.entries // 5
        if EVERYTHING not in within and (is_own_share_used or is_only_reserve_left):
            raise WrongState(
                f"{own} of {self.entries} are used for what you administer, and {len(used)} in all:"
                " the rest is for others. Withdraw some, or ask an admin of everything"
            )


class VersionedMap[Key, E: Entry]:
    """An immutable map of versioned entries. Every change produces a new map."""

    __slots__ = ("_by_key",)

    FLOOR: Any
    """The reserved key of the entry that holds the version floor."""

    def __init__(self, entries: Iterable[E] = ()) -> None:
        self._by_key: Mapping[Key, E] = {self._key(entry): entry for entry in entries}

    # Subclasses implement the following methods.

    def _key(self, entry: E) -> Key:
        raise NotImplementedError

    def _precedence(self, entry: E) -> tuple[Any, ...]:
        """Return the sort key for entries with the same key: the version, then a tie-breaker."""
        raise NotImplementedError

    def _is_deleted(self, entry: E) -> bool:
        """Return whether the entry only records a deletion."""
        raise NotImplementedError

    def _scope(self, entry: E) -> bytes:
        """Return the routing key prefix that decides which admins' quota the entry counts
        towards."""
        raise NotImplementedError

    def _floor_of(self, entry: E) -> int:
        """Return the version floor that is stored in the entry with the key `FLOOR`."""
        raise NotImplementedError

    def _floor_entry(self, version: int, floor: int) -> E:
        raise NotImplementedError

    def _merged_entry(self, lower: E, higher: E) -> E:
        """Merge two entries with the same key. By default, the higher precedence wins."""
        return higher

    # The following methods are shared by all subclasses.

    @property
    def entries(self) -> list[E]:
        """The entries in sorted order, excluding the entry that holds the floor."""
        return [entry for key, entry in self._by_key.items() if key != self.FLOOR]

    @property
    def whole(self) -> list[E]:
        """All entries including the floor, for storing the map or sending it to other nodes."""
        return list(self._by_key.values())

    @property
    def floor(self) -> int:
        """The highest version in the map when deleted entries were last purged, or 0."""
        return self._floor_of(self._by_key[self.FLOOR]) if self.FLOOR in self._by_key else 0

    @property
    def has_purged(self) -> bool:
        """Whether entries have ever been purged. This stays true if the floor is reset to 0."""
        return self.FLOOR in self._by_key

    def merged(self, entries: Iterable[E]) -> Self:
        """Return the map updated with any newer ``entries``, or this same object if none are.

        ``entries`` is either a part of another map without its floor, or the whole map with its
        floor.
        """
        mine, precedence = self._by_key, self._precedence
        theirs = {self._key(entry): entry for entry in sorted(entries, key=precedence)}
        my_floor, their_floor = self._floors_in_force(theirs)
        # An entry that only one side has was deleted, unless it is above the other side's floor.
        merged = {key: e for key, e in mine.items() if key in theirs or e.version > their_floor}
        for key, entry in theirs.items():
            known = mine.get(key)
            if known is None:
                if entry.version > my_floor:
                    merged[key] = entry
            elif entry != known:
                lower, higher = sorted((entry, known), key=precedence)
                merged[key] = self._merged_entry(lower, higher)
        if merged == mine:
            return self
        after = type(self)(merged.values())  # A subclass may drop outdated entries.
        return self if after._by_key == mine else after

    def _floors_in_force(self, theirs: Mapping[Key, E]) -> tuple[int, int]:
        """Return the floors of this map and of ``theirs`` that apply when they are merged.

        Each side's floor applies only if it is at least as recent as the other side's.
        """
        my_entry = self._by_key.get(self.FLOOR)
        their_entry = theirs.get(self.FLOOR)
        if my_entry is not None and their_entry is not None:
            if self._precedence(my_entry) < self._precedence(their_entry):
                my_entry = None
            elif self._precedence(their_entry) < self._precedence(my_entry):
                their_entry = None
        my_floor = 0 if my_entry is None else self._floor_of(my_entry)
        # -1 is below every version, so a partial map, which has no floor, deletes no entry.
        their_floor = -1 if their_entry is None else self._floor_of(their_entry)
        return my_floor, their_floor

    def with_floor(self, *, is_raised: bool) -> Self:
        """Return the map with deleted entries purged and the floor raised.

        If ``is_raised`` is False, keep all entries and reset the floor to 0 instead. Return this
        same object if there are too few entries to purge, or if there is no floor to reset.
        """
        if is_raised:
            kept = [entry for entry in self.entries if not self._is_deleted(entry)]
            if len(self.entries) - len(kept) <= DELETED_MAX:
                return self
            floor = self._next_version() - 1
        else:
            if not self.floor:
                return self
            kept = self.entries
            floor = 0
        # The floor's entry has its own version, which decides in a merge which floor is more
        # recent.
        version = self._by_key[self.FLOOR].version + 1 if self.FLOOR in self._by_key else 1
        return type(self)([*kept, self._floor_entry(version, floor)])

    def _next_version(self) -> int:
        """Return a version that is higher than any current or purged entry's version."""
        return 1 + max(self.floor, *(entry.version for entry in self.entries), 0)

    def _check_limits(
        self, entry: E, within: Scopes, live_limit: Limit, total_limit: Limit
    ) -> None:
        """Raise `WrongState` if an admin of the key prefixes ``within`` may not add ``entry``.

        ``live_limit`` applies to the entries that are not deleted, and ``total_limit`` to all
        entries.
        """
        found = [self._scope(each) for each in self.entries if not self._is_deleted(each)]
        live_limit.refuse_one_more(found, within)
        # Reviving a deleted entry does not increase the total.
        if self._key(entry) not in self._by_key:
            total_limit.refuse_one_more([self._scope(each) for each in self.whole], within)

"""Corrects the matches of an index query for a client that resolves siblings itself. Does no I/O.

A node knows only the bucket's properties. It returns a key if any sibling matches, at the index
position of the first such sibling. The client's resolver may choose a value that does not match, or
that belongs at a later position. In the second case, the key is *postponed* until the query reaches
that position. The node returns each key only once, so a cursor has to name the postponed keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import Sibling
from dynamo_py.client.scans.scanned import Found
from dynamo_py.storage.replica.index.fields import indexed_fields
from dynamo_py.storage.replica.index.filters import FilteredSearch
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.terms import HEADER_INDEX

POSTPONED_KEY_BYTES_MAX = 4096
"""Maximum total length of the postponed keys, so that a cursor still fits into a URL. Further keys
are returned at the node's position."""
POSTPONED_RECORD_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the records of postponed keys."""


class Resolution(NamedTuple):
    """The outcome of resolving a key's siblings."""

    values: Sequence[Sibling]
    """The values that the caller gets, in their stored form."""
    result: Any = None
    """The item to return, if the resolver has already been called for it."""


Resolve = Callable[[Found], Resolution | None]
"""Resolves the siblings of a match. Returns None if the caller gets them as they are."""


class ResolvedMatches:
    """Drops the matches whose resolved value does not match, and puts the others in order."""

    def __init__(self, asked: Find, resolve: Resolve, codec: Callable[[], str]) -> None:
        """``codec`` returns the codec in the bucket's current properties."""
        self._asked = asked
        self._resolve = resolve
        self._codec = codec
        self._postponed: dict[bytes, Found] = {}
        self._moves: dict[bytes, tuple[bytes, bytes]] = {}
        """The node's position and the right position of each key that is or was postponed, until
        the caller has passed it."""

    def page(self, matches: Iterable[Found], end: bytes | None) -> Iterator[Found]:
        """Yield the results up to ``end``, the position at which the page of ``matches`` ends."""
        for found in matches:
            if self._postponed:
                self._postponed.pop(found.key, None)  # The key has been written meanwhile.
                yield from self._due(found.position)
            placed = self._placed(found)
            if placed is None:
                continue
            # Hold back a key whose resolved value belongs later. If there is no room for that,
            # return it now, at the node's position.
            if self._is_after(placed.position, found.position) and self._has_room(placed):
                self._postpone(placed, found.position)
            else:
                yield replace(placed, position=found.position)
        yield from self._due(end)

    def resume(self, found: Found) -> None:
        """Postpone a key that a cursor names. ``found`` is its current record at the cursor."""
        placed = self._placed(found)
        if placed is not None and self._is_after(placed.position, found.position):
            self._postpone(placed, found.position)

    def postponed_at(self, position: bytes) -> list[bytes]:
        """Return the keys that the node returned up to ``position``, but that belong after it."""
        return [
            key
            for key, (source, target) in self._moves.items()
            if position and not self._is_after(source, position)
            if self._is_after(target, position)
        ]

    def forget_until(self, position: bytes) -> None:
        """Free the keys up to ``position``, which the caller has reached."""
        if position:
            self._moves = {
                key: (source, target)
                for key, (source, target) in self._moves.items()
                if self._is_after(target, position)
            }

    def _placed(self, found: Found) -> Found | None:
        """Return ``found`` at the position of its resolved value, or None if it does not match."""
        resolution = self._resolve(found)
        if resolution is None:
            return found
        # Run the node's own search on the resolved values, to get their position in the index. The
        # index of an HTTP header is not declared in the bucket's properties.
        field = self._asked.field
        indexed = "" if field.startswith(HEADER_INDEX) else field
        fields = indexed_fields(BucketProperties(codec=self._codec()).with_indexed(indexed))
        steps = FilteredSearch(fields, self._asked).filtered_steps(
            found.key, resolution.values, limit=1
        )
        (entries,) = deque(steps, maxlen=1)  # Only the last step has the result.
        if not entries:
            return None
        return replace(found, position=entries[0], result=resolution.result)

    def _postpone(self, placed: Found, source: bytes) -> None:
        self._postponed[placed.key] = placed
        self._moves[placed.key] = source, placed.position

    def _has_room(self, found: Found) -> bool:
        held = (found, *self._postponed.values())
        return (
            sum(len(each.key) for each in held) <= POSTPONED_KEY_BYTES_MAX
            and sum(len(each.record) for each in held) <= POSTPONED_RECORD_BYTES_MAX
        )

    def _due(self, position: bytes | None) -> list[Found]:
        """Remove and return the postponed keys up to ``position``, or all of them if it is None."""
        due = [
            each
            for each in self._postponed.values()
            if position is None or not self._is_after(each.position, position)
        ]
        for each in due:
            del self._postponed[each.key]
        return sorted(due, key=lambda each: each.position, reverse=self._asked.reverse)

    def _is_after(self, position: bytes, other: bytes) -> bool:
        return position < other if self._asked.reverse else position > other

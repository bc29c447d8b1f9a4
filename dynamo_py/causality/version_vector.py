"""Dots and version vectors, which track the writes to one key that a replica has seen.

A *dot* identifies one write by the actor that issued it and by that actor's counter. A version
vector, a kind of vector clock, is a compact set of dots. For each actor, ``entries`` stores the
counter up to which *all* dots are in the set. The few dots above a gap are stored separately, in
``cloud``.

A gap occurs when a client learns the dot of its own write, but not the dot of a sibling that the
same actor issued just before. The client's context must cover its own write without covering the
sibling. Otherwise, its next put would silently overwrite a value that it never saw.

A set grows only by union, which is commutative, associative and idempotent. A vector is always in
canonical form: it is sorted, and the cloud has no dot that an entry covers or could absorb. Equal
sets are therefore equal objects, and encode to equal bytes.

Sources: Parker et al. 1983 (version vectors); Preguiça et al. 2010 (dotted version vectors);
Almeida et al. 2018, section 7.2 (causal contexts as a vector and a dot cloud).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, NamedTuple

import msgspec

ORDERED: Final = 0
"""The reserved ``boot`` value of dots in strong buckets, which no process uses for its own actors.
In a strong bucket, a majority of replicas accepts writes one at a time, so a dot's counter is the
key's version *number*. A number covers all lower numbers, because any numbers that it skips were
never used."""


class Actor(NamedTuple):
    """The identity under which one process issues the dots (version stamps) for one key.

    ``boot`` is a random 64-bit number that is chosen when the process starts and is not persisted.
    ``life`` numbers the actors within that process. An actor never survives a restart, so restoring
    an old disk cannot revive it, and no two writes get the same dot.
    """

    boot: int
    life: int


class Dot(NamedTuple):
    """A write's unique version stamp: the two fields of its `Actor`, and a counter from 1."""

    boot: Annotated[int, msgspec.Meta(ge=0)]
    life: Annotated[int, msgspec.Meta(ge=0)]
    counter: Annotated[int, msgspec.Meta(ge=1)]

    @property
    def actor(self) -> Actor:
        """The actor that issued this dot."""
        return Actor(self.boot, self.life)


class VersionVector(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """An immutable set of dots (version stamps) for one key.

    For each actor, ``entries`` holds the highest dot up to which the set has no gaps. ``cloud``
    holds the dots above a gap. Both are sorted. Vectors are short, with one entry per actor that
    has written since tombstones were last collected, so linear search is the fastest lookup.
    """

    entries: tuple[Dot, ...] = ()
    cloud: tuple[Dot, ...] = ()

    @property
    def number(self) -> int:
        """The version number of a key in a strong bucket (its `ORDERED` counter), or 0 if unset."""
        entries = self.entries
        # `ORDERED` sorts first.
        return entries[0].counter if entries and entries[0].boot == ORDERED else 0

    def covers(self, dot: Dot) -> bool:
        """Return whether ``dot`` is in the set. O(entries)."""
        for boot, life, counter in self.entries:
            if boot == dot.boot and life == dot.life:
                return dot.counter <= counter or dot in self.cloud
        return dot in self.cloud

    def ends_with(self, dot: Dot) -> bool:
        """Return whether ``dot`` is the highest dot of its actor in the set."""
        if self.cloud:
            return self.highest(dot.actor) == dot.counter
        return dot in self.entries

    def highest(self, actor: Actor) -> int:
        """Return the highest counter of ``actor`` in the set, or 0 if it has none."""
        counters = [
            counter
            for boot, life, counter in self.entries + self.cloud
            if boot == actor[0] and life == actor[1]
        ]
        return max(counters, default=0)

    def descends(self, other: VersionVector) -> bool:
        """Return whether this set contains every dot of ``other``. This is true for equal sets."""
        return self is other or self == other or self.merge(other) == self

    def merge(self, other: VersionVector) -> VersionVector:
        """Return the union of both sets."""
        if self is other or self == other or not (other.entries or other.cloud):
            return self
        if not (self.entries or self.cloud):
            return other
        counters = {(boot, life): counter for boot, life, counter in self.entries}
        for boot, life, counter in other.entries:
            actor = (boot, life)
            if counters.get(actor, 0) < counter:
                counters[actor] = counter
        return _canonical(counters, (*self.cloud, *other.cloud))

    def with_dot(self, dot: Dot) -> VersionVector:
        """Return this set with ``dot`` added."""
        if not self.cloud:
            # The usual case: the dot directly follows its actor's entry, or starts a new entry. The
            # version number of a strong key (`ORDERED`) may skip counters without leaving a gap.
            boot, life, counter = dot
            entries = self.entries
            for entry in entries:
                if entry.life == life and entry.boot == boot:
                    reached = entry.counter
                    if counter == reached + 1 or (boot == ORDERED and counter > reached):
                        advanced = list(entries)
                        advanced[entries.index(entry)] = dot
                        return VersionVector(tuple(advanced))
                    break
            else:
                if counter == 1 or boot == ORDERED:
                    return VersionVector(tuple(sorted((*entries, dot))))
        # The dot leaves a gap, is already covered, or may close a gap in the cloud.
        counters = {(boot, life): counter for boot, life, counter in self.entries}
        return _canonical(counters, (*self.cloud, dot))

    def is_canonical(self) -> bool:
        """Return whether this vector is in canonical form. Only untrusted input can fail this."""
        # The entries must be sorted by actor, with each actor only once.
        before = (-1, -1)
        for boot, life, _ in self.entries:
            if before >= (boot, life):
                return False
            before = (boot, life)
        if not self.cloud:
            return True
        counters = {(boot, life): counter for boot, life, counter in self.entries}
        return self == _canonical(counters, self.cloud)

    def _check(self) -> None:
        assert self.is_canonical(), "not in canonical form"


def vector_of(dots: Iterable[Dot]) -> VersionVector:
    """Return the version vector that contains exactly these ``dots``."""
    return _canonical({}, dots)


def _canonical(counters: Mapping[tuple[int, int], int], loose: Iterable[Dot]) -> VersionVector:
    """Return the canonical vector of all dots up to ``counters``, plus the ``loose`` dots.

    The loose dots are processed in ascending order. A dot that directly follows its actor's entry
    extends the entry, a dot that is already covered is dropped, and the remaining dots form the
    cloud.
    """
    highest = dict(counters)
    cloud = []
    for dot in sorted(set(loose)):
        boot, life, counter = dot
        reached = highest.get((boot, life), 0)
        # The version number of a strong key (`ORDERED`) covers all lower numbers, even skipped
        # ones.
        if counter == reached + 1 or (boot == ORDERED and counter > reached):
            highest[boot, life] = counter
        elif counter > reached:
            cloud.append(dot)
    entries = [Dot(boot, life, counter) for (boot, life), counter in highest.items()]
    entries.sort()
    return VersionVector(tuple(entries), tuple(cloud))

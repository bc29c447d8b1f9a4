"""Issues dots, the unique version stamps of stored writes. No dot is ever issued twice.

A dot consists of an *actor* and a counter. Each replica of a key counts its writes under its own
actor, which is kept only in memory. The replica gets a new, unused actor in two cases: if its actor
has been evicted from memory, or if its record lacks a dot that the actor issued (because the record
was dropped, or a commit failed). This ensures that a replica that has lost a write never claims in
its version vector to have seen that write.

Nothing here is stored on disk. Evicting an actor is always safe, so memory use is bounded.

An actor is a pair of numbers. ``boot`` is random and identifies the process, and ``life`` counts
the actors that the process has created.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from dynamo_py.causality.version_vector import Actor, Dot, VersionVector
from dynamo_py.runtime.observability.table_usage import TableUsage

REMEMBERED_MIN = 100_000
"""Number of most recently written keys whose actors are always kept in memory. At most twice as
many are kept, and each takes about 150 bytes. If an actor is evicted and its key is written again,
the key's version vector grows by one entry."""


class Minter:
    """Issues all dots (version stamps) of a process. Use it only from the event loop's thread."""

    def __init__(self, random_: random.Random, *, remembered_min: int = REMEMBERED_MIN) -> None:
        self._random = random_
        self._remembered_min = remembered_min
        # Two plain dicts, because an OrderedDict is occasionally rebuilt, which takes up to 40 ms.
        self._recent: dict[bytes, Dot] = {}
        self._earlier: dict[bytes, Dot] = {}
        """The previous generation, discarded when `_recent` fills up. No key is in both dicts."""
        self._lives = 0
        self._boot = random_.getrandbits(64)

    @property
    def boot(self) -> int:
        """The random number that is part of every newly issued actor."""
        return self._boot

    def mint(self, key: bytes, vector: VersionVector) -> Dot:
        """Return a new dot for a write to ``key``, whose local record has the version ``vector``.

        The caller must read the record, call this method, and store the updated record without an
        ``await`` in between.
        """
        recent = self._recent
        last = recent.get(key)
        if last is None:
            last = self._earlier.pop(key, None) if self._earlier else None
            # The recent generation is full, so it replaces the earlier one, which is evicted.
            if len(recent) == self._remembered_min:
                self._earlier, self._recent = recent, {}
        # Continue with the same actor only if the record has that actor's latest dot.
        if last is not None and vector.ends_with(last):
            dot = Dot(last.boot, last.life, last.counter + 1)
        else:
            dot = Dot(self._boot, self._new_life(vector), 1)
        self._recent[key] = dot
        return dot

    def mint_first(self, keys: Sequence[bytes]) -> list[Dot]:
        """Return a new dot for each of several distinct keys that have no local record yet.

        Each key gets a new actor, which consists of `boot` and a new ``life`` number.
        """
        assert len(keys) <= self._remembered_min, "all are remembered"
        first = self._lives + 1
        self._lives += len(keys)
        dots = [Dot(self._boot, life, 1) for life in range(first, self._lives + 1)]
        # As in `mint`, a full recent generation replaces the earlier one, which is evicted.
        if len(self._recent) + len(keys) > self._remembered_min:
            self._earlier, self._recent = self._recent, {}
        # No key may be in both generations.
        if self._earlier:
            for key in keys:
                self._earlier.pop(key, None)
        self._recent.update(zip(keys, dots, strict=True))
        return dots

    def _new_life(self, vector: VersionVector) -> int:
        """Return the ``life`` number for a new actor, skipping numbers that ``vector`` contains.

        A forged context may name an actor that this process has not created yet.
        """
        self._lives += 1
        while (vector.entries or vector.cloud) and vector.highest(Actor(self._boot, self._lives)):
            self._lives += 1
        return self._lives

    def forget(self, key: bytes) -> None:
        """Evict the actor of a key whose local record was dropped."""
        self._recent.pop(key, None)
        self._earlier.pop(key, None)

    def forget_all(self, keys: Sequence[bytes]) -> None:
        """Like `forget`, for many keys."""
        for remembered in (self._recent, self._earlier):
            for key in remembered.keys() & keys:
                del remembered[key]

    def draw_boot(self) -> None:
        """Choose a new random ``boot`` number, so that all keys get new actors.

        This is needed after a failed commit, because other nodes may hold records with recent dots
        that this node has lost.
        """
        self._boot = self._random.getrandbits(64)
        self._recent, self._earlier = {}, {}

    def table_usage(self) -> list[TableUsage]:
        """Return the number of keys in both generations."""
        used = len(self._recent) + len(self._earlier)
        return [TableUsage("actors", "entries", used, 2 * self._remembered_min)]

    def _check(self) -> None:
        assert max(len(self._recent), len(self._earlier)) <= self._remembered_min
        assert not self._recent.keys() & self._earlier.keys()
        remembered = [*self._recent.values(), *self._earlier.values()]
        assert all(dot.boot == self._boot for dot in remembered)

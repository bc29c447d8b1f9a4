"""Chooses each token's machine, so that every machine holds its share of the *replicas*.

A partition's primaries follow from the next partition's primaries: the owner of its token moves
to the front of the list, and if it is new there, one other entry drops out. One sweep against the
direction of the ring therefore sees the exact effect of each choice:

    token      7     6     5     4
    owner      a     d     a     c
    primaries  abc   dab   adb   cad

The sweep is a beam search. It keeps the `BEAM` cheapest sequences of owners so far, and charges for

- a token that moves,
- a needless copy: a machine gains a replica although it has too many, or loses one although it has
  too few,
- a token whose owner is near the front already, which makes preference lists longer, and
- the square of each machine's *lead*: the replicas that it has got so far, minus those that it
  should have by this point. Gains and losses are thus spread around the ring, and so over the arcs
  of the machine's nodes.

The code says *holder* and *group* for machine and zone, as `ring.shares` does. Holders are numbered
from 0. A sweep takes O(Q * holders).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from operator import itemgetter, mul, sub
from typing import Final, TypeAlias

from .shares import WHOLE

BEAM: Final = 4
"""Number of sequences that the search keeps."""
TAKERS: Final = 2
"""Number of holders, those furthest behind, that are tried instead of a token's present owner."""
MOVE_COST: Final = 8 * WHOLE**2
"""Cost of moving a token. A lead of one replica costs ``WHOLE**2``."""
COPY_COST: Final = 12 * WHOLE**2
"""Cost of a needless gain or loss of a replica."""
CLASH_COST: Final = WHOLE**2
"""Cost of each place by which a token's owner is ahead of the end of the next token's list."""
LEAD_TOKENS: Final = 16
"""A lead is charged once more for each stretch of this many tokens for which it lasts."""

_Primaries: TypeAlias = tuple[int, ...]
_Owners: TypeAlias = "tuple[int, _Owners] | None"
"""A linked list, so that sequences share their common part."""
_Path: TypeAlias = tuple[int, _Primaries, list[int], _Owners]
"""A sequence's cost so far, its latest primaries, each holder's lead, and its owners."""


def sweep(
    present: Sequence[int | None],
    held: Sequence[Collection[int]],
    shares: Sequence[int],
    groups: Sequence[Hashable],
    replicas: int,
) -> list[int]:
    """Return the holder that should own each token.

    ``present`` has each token's holder, or None if the token is free to move. ``held`` has the
    present holders of each partition. There must be at least ``replicas`` holders.
    """
    loads = Counter(chain.from_iterable(held))
    growing = {holder for holder, share in enumerate(shares) if share > loads[holder] * WHOLE}
    search = _Search(groups, replicas, growing)
    # The last lists wrap around to the first tokens, whose present owners serve as an estimate.
    order = dict.fromkeys(each for each in (*present, *range(len(shares))) if each is not None)
    paths: list[_Path] = [(0, _primaries(groups, replicas, tuple(order)), [0] * len(shares), None)]
    due = cache(partial(_due, shares, loads, len(present)))
    for owner, holders in zip(reversed(present), map(frozenset, reversed(held)), strict=True):
        paths = list(search.extend(paths, owner, holders, due(holders)))
    owners, link = [], paths[0][3]
    while link is not None:
        owner, link = link
        owners.append(owner)
    return owners


def _due(
    shares: Sequence[int], loads: Counter[int], partitions: int, holders: frozenset[int]
) -> list[int]:
    """Return how much of a partition each holder should get, if ``holders`` have it now.

    A holder loses evenly among the partitions that it has, or gains evenly among those it lacks.
    """
    due = []
    for holder, share in enumerate(shares):
        load = loads[holder]
        if share <= load * WHOLE:
            due.append(share // load if holder in holders else 0)
        elif holder in holders:
            due.append(WHOLE)
        else:
            due.append((share - load * WHOLE) // (partitions - load))
    return due


def _primaries(groups: Sequence[Hashable], replicas: int, order: _Primaries) -> _Primaries:
    """Return the primaries of a walk that meets the holders in this order."""
    met = [groups[holder] for holder in order]
    places = sorted(range(len(order)), key=lambda at: met[:at].count(met[at]))
    return tuple(order[at] for at in sorted(places[:replicas]))


class _Search:
    """The step from one token to the token before it."""

    def __init__(self, groups: Sequence[Hashable], replicas: int, growing: set[int]) -> None:
        self._groups = groups
        self._replicas = replicas
        self._growing = growing
        self._uses_each_group_once = len(set(groups)) == replicas
        # With N holders, each has every partition, so looking ahead gains nothing.
        self._beam = BEAM if len(groups) > replicas else 1
        self._steps: dict[tuple[_Primaries, int, frozenset[int]], tuple[_Primaries, int]] = {}

    def extend(
        self, paths: list[_Path], owner: int | None, holders: frozenset[int], due: list[int]
    ) -> Iterator[_Path]:
        """Yield the best extensions of ``paths`` by a token of ``owner``, the cheapest first."""
        found = []
        for cost, primaries, earlier_leads, owners in paths:
            leads = list(map(sub, earlier_leads, due))
            lead_of = leads.__getitem__
            squares = sum(map(mul, leads, leads))
            behind = sorted(range(len(leads)), key=lead_of)
            takers = behind[: self._replicas + TAKERS]
            if owner is None and self._uses_each_group_once:
                # The groups should alternate, but `takers` may lack the group that is due.
                group = self._groups[primaries[-1]]
                takers.append(next(each for each in behind if self._groups[each] == group))
            for taker in takers if owner is None else (owner, *takers[:TAKERS]):
                key = primaries, taker, holders
                after, price = self._steps.get(key) or self._step(*key)
                # The sum of the squared leads after this step, apart from a constant.
                imbalance = squares + 2 * WHOLE * sum(map(lead_of, after))
                total = cost + price + imbalance // LEAD_TOKENS + MOVE_COST * (taker != owner)
                found.append((total + imbalance, total, after, leads, owners))
        found.sort(key=itemgetter(0))
        seen = set()
        for _, total, after, shared_leads, owners in found:
            if after not in seen:
                seen.add(after)
                leads = shared_leads.copy()
                for holder in after:
                    leads[holder] += WHOLE
                yield total, after, leads, (after[0], owners)
                if len(seen) == self._beam:
                    return

    def _step(
        self, primaries: _Primaries, taker: int, holders: frozenset[int]
    ) -> tuple[_Primaries, int]:
        """Return and cache the primaries if ``taker`` owns the token, and the cost of that."""
        order = (taker, *(holder for holder in primaries if holder != taker))
        after = _primaries(self._groups, self._replicas, order)
        gained, lost = set(after) - holders, holders.difference(after)
        needless = len(gained - self._growing) + len(lost & self._growing)
        # The taker replaces itself, or the holder that drops out.
        place = next(at for at, each in enumerate(primaries) if each not in after[1:])
        price = COPY_COST * needless + CLASH_COST * (self._replicas - 1 - place)
        self._steps[primaries, taker, holders] = after, price
        return after, price

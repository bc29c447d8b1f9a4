"""Preference lists: the nodes that hold a partition, and their fallbacks.

Starting at the partition's token and going clockwise, each distinct node counts once
(DeCandia et al. 2007, section 4.3):

- The first ones are the *primaries*, as many as `Ring.replicas_in_force`. A node whose *failure
  domain* already has a primary is passed over. That is its zone if `Ring.zones_in_force`, else its
  machine.
- With fewer machines than primaries, each machine has one, then each a second one, and so on.
- With fewer zones than primaries and `Ring.spreads_over_zones`, the primaries are chosen one by
  one. Each is the first node whose zone has the fewest primaries so far and, among those nodes,
  whose machine has the fewest. A list that is already spread evenly without this rule is unchanged.
- All other nodes are the *fallbacks*: each may stand in for a primary that is down. The first ones
  are on machines of their own, without a primary; otherwise the order is clockwise.

A `PreferenceList` stores the primaries only. Fallbacks are computed when they are asked for:
with a thousand nodes, each partition has nearly a thousand of them.

Lists depend on the ring alone, and not on which nodes are up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import cast

from .ring import Machine, Node, Ring, Zone


@dataclass(frozen=True, slots=True)
class PreferenceList:
    """The primaries of a partition, as they were chosen, and the tokens that decide who they are.

    ``walked`` are consecutive tokens: the partition's own, and those after it up to the last
    primary's. The owners of other tokens have no influence on the primaries.
    """

    primaries: tuple[Node, ...]
    walked: tuple[int, ...]


def preference_list(ring: Ring, partition: int) -> PreferenceList:
    """The preference list of one partition. O(Q); for several look-ups use `PreferenceLists`."""
    return PreferenceLists(ring).of_partition(partition)


class PreferenceLists:
    """The preference lists of one ring, each computed when it is first asked for.

    Threads may share an instance: at worst, two of them compute the same list.
    """

    __slots__ = ("_domain_of", "_earlier", "_lists", "_rounds", "_zones", "ring")

    def __init__(self, ring: Ring) -> None:
        self.ring = ring
        self._lists: list[PreferenceList | None] = [None] * ring.partitions
        self._earlier: list[PreferenceList | None] | None = None
        """The lists of an earlier ring: one that is equal is used again, as the same object."""
        self._domain_of: Callable[[Node], Zone | Machine] = (
            ring.zone_of if ring.zones_in_force else ring.machine_of
        )
        self._rounds = _rounds(Counter(map(self._domain_of, ring.nodes)), ring.replicas_in_force)
        self._zones: dict[Zone, dict[Node, Machine]] = {}
        """The nodes of each zone with their machines, if primaries are spread over few zones."""
        if ring.spreads_over_zones and ring.has_few_zones:
            for node in ring.nodes:
                self._zones.setdefault(ring.zone_of(node), {})[node] = ring.machine_of(node)

    def after(self, ring: Ring) -> PreferenceLists:
        """The preference lists of ``ring``, a later state of this one. O(Q).

        Lists that are known and stay equal are the same objects there, so that callers can
        find the changed ones by identity.
        """
        later = PreferenceLists(ring)
        if ring.partitions == self.ring.partitions:
            later._earlier = self._lists
            if self._differs_in_owners_only(later):
                changed = _changed_tokens(self.ring.owners, ring.owners)
                later._lists = [
                    known if known and changed.isdisjoint(known.walked) else None
                    for known in self._lists
                ]
        return later

    def of_partition(self, partition: int) -> PreferenceList:
        """The preference list of a partition in 0..Q-1. O(1), at worst O(Q) the first time.

        Raises `IndexError` for a partition past the end.
        """
        return self._lists[partition] or self._compute(partition)

    def all(self) -> Sequence[PreferenceList]:
        """The preference lists of all partitions, in order; the caller must not change it.

        O(Q * N) the first time if the nodes' tokens are well spread, at worst O(Q**2).
        """
        for partition, known in enumerate(self._lists):
            if known is None:
                self._compute(partition)
        return cast("list[PreferenceList]", self._lists)

    def fallbacks(self, partition: int) -> Iterator[Node]:
        """The nodes that stand in for the partition's primaries, in order. O(Q) for all."""
        primaries, machine_of = self.of_partition(partition).primaries, self.ring.machine_of
        met, machines = set(primaries), set(map(machine_of, primaries))
        passed_over = []
        for token in self._clockwise_from(partition):
            owner = self.ring.owners[token]
            if owner in met:
                continue
            met.add(owner)
            if machine_of(owner) in machines:
                passed_over.append(owner)
            else:
                machines.add(machine_of(owner))
                yield owner
        yield from passed_over

    def _check(self) -> None:
        """Asserts the rules in the module's docstring for every list that is known."""
        ring = self.ring
        for partition, found in enumerate(self._lists):
            if found is None:
                continue
            assert sorted((*found.primaries, *self.fallbacks(partition))) == list(ring.nodes)
            assert len(found.primaries) == ring.replicas_in_force
            count = len(found.walked)
            assert found.walked == tuple((partition + i) % ring.partitions for i in range(count))
            if self._zones:
                assert set(map(ring.zone_of, found.primaries)) == self._zones.keys()
            else:
                assert len(set(map(self._domain_of, found.primaries))) == self._rounds[0]

    def _clockwise_from(self, partition: int) -> Iterator[int]:
        return chain(range(partition, self.ring.partitions), range(partition))

    def _differs_in_owners_only(self, later: PreferenceLists) -> bool:
        """Whether both rings choose primaries from the same failure domains, and as many from each.

        Then a list can only change if the owner of a token in its ``walked`` does.
        """
        return (
            self._rounds == later._rounds
            and self._zones == later._zones
            and all(self._domain_of(node) == later._domain_of(node) for node in self.ring.nodes)
        )

    def _compute(self, partition: int) -> PreferenceList:
        found = self._spread_over_zones(partition) if self._zones else self._in_rounds(partition)
        earlier = None if self._earlier is None else self._earlier[partition]
        if earlier == found:
            found = earlier
        self._lists[partition] = found
        return found

    def _in_rounds(self, partition: int) -> PreferenceList:
        owners, domain_of = self.ring.owners, self._domain_of
        primaries: tuple[Node, ...] = ()
        walked: list[int] = []
        for count in self._rounds:
            chosen: dict[Zone | Machine, Node] = {}
            for steps, token in enumerate(self._clockwise_from(partition)):
                if steps == len(walked):
                    walked.append(token)
                owner = owners[token]
                if owner not in primaries:
                    chosen.setdefault(domain_of(owner), owner)
                    if len(chosen) == count:
                        break
            primaries += tuple(chosen.values())
        return PreferenceList(primaries, tuple(walked))

    def _spread_over_zones(self, partition: int) -> PreferenceList:
        ring = self.ring
        distances: dict[Node, int] = {}
        """The primaries so far, each with the number of tokens before its first one."""
        by_zone: Counter[Zone] = Counter()
        by_machine: Counter[Machine] = Counter()
        for _ in range(sum(self._rounds)):
            lowest = self._lowest_counts(distances, by_zone, by_machine)
            for distance, token in enumerate(self._clockwise_from(partition)):
                owner = ring.owners[token]
                zone, machine = ring.zone_of(owner), ring.machine_of(owner)
                if owner not in distances and (by_zone[zone], by_machine[machine]) == lowest:
                    distances[owner] = distance
                    by_zone[zone] += 1
                    by_machine[machine] += 1
                    break
        # In the order of `_in_rounds`, so that the same primaries make the same list.
        clockwise = sorted(distances, key=distances.__getitem__)
        machines = [ring.machine_of(node) for node in clockwise]
        round_of = {node: machines[:at].count(machines[at]) for at, node in enumerate(clockwise)}
        walked = islice(self._clockwise_from(partition), max(distances.values()) + 1)
        return PreferenceList(tuple(sorted(clockwise, key=round_of.__getitem__)), tuple(walked))

    def _lowest_counts(
        self, chosen: Container[Node], by_zone: Counter[Zone], by_machine: Counter[Machine]
    ) -> tuple[int, int]:
        """The fewest primaries in the zone, and then on the machine, of a node not yet chosen."""
        found = []
        for zone, machines in self._zones.items():
            for node, machine in machines.items():
                if node not in chosen:
                    found.append((by_zone[zone], by_machine[machine]))
                    if not by_machine[machine]:
                        break  # No other node of this zone can have fewer.
        return min(found)


def _rounds(nodes_by_domain: Counter[Zone | Machine], primaries: int) -> tuple[int, ...]:
    """How many primaries are chosen in each round, which takes at most one from each domain.

    >>> _rounds(Counter(a=3, b=1), 3)
    (2, 1)
    """
    rounds: list[int] = []
    while (left := primaries - sum(rounds)) > 0:
        rounds.append(min(left, sum(count > len(rounds) for count in nodes_by_domain.values())))
    return tuple(rounds)


def _changed_tokens(before: Sequence[Node], after: Sequence[Node]) -> frozenset[int]:
    pairs = enumerate(zip(before, after, strict=True))
    return frozenset(token for token, (old, new) in pairs if old != new)

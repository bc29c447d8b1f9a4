"""Decides which records a node keeps although its directory predates a purge. No I/O, and no state.

Such a directory may hold deleted values, so the node discards each record that another node can
replace. It keeps the others, because old values are better than none. A partition's *holders* are
its primaries and sources in this region, and its primaries in the regions that can refill it.

    the holders' replicas                             the node keeps
    two are in sync, on two machines                  nothing
    some are established, and have been read          the keys that are damaged in all of them
    none is established, or each has unknown losses   the whole partition

A *blank* replica (`dynamo_py.background.copying.losses`) began empty after the partition was lost,
so it counts neither as in sync nor as established, unless this node's own replica is blank too.

The node must not keep any record of a partition that has a silent holder, because that holder may
have the newest replica. `last_replicas` asks until that is the case, and
`dynamo_py.storage.replica.voting` defines *established*.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Set
from typing import NamedTuple

UNREAD_MIN = 2
"""Number of machines in sync that need not be read, because damage rarely hits a record twice."""


class HeldReplicas(NamedTuple):
    """A node's partitions, by the state of its replicas."""

    bootstrapping: frozenset[int]
    in_sync: frozenset[int] = frozenset()
    established: frozenset[int] = frozenset()
    """Includes ``in_sync``."""
    damaged: frozenset[int] = frozenset()
    """The partitions in which the node's process has found damage."""

    def without(self, blank: Collection[int]) -> HeldReplicas:
        """Count the ``blank`` replicas as new ones that have yet to bootstrap."""
        return self._replace(
            bootstrapping=self.bootstrapping.union(blank),
            in_sync=self.in_sync.difference(blank),
            established=self.established.difference(blank),
        )

    def including_former(self, earlier: HeldReplicas) -> HeldReplicas:
        """Add the established replicas that the node has given up since an ``earlier`` answer.

        A former primary keeps its records until all primaries have them. Its successor may not have
        copied them yet.
        """
        former = earlier.established - self.bootstrapping
        return self._replace(established=self.established | former)


class HolderFacts(NamedTuple):
    """The result of one round of requests to the holders."""

    holders: Mapping[int, Set[bytes]]
    """The holders of each partition in which this node has a replica or records."""
    local: Collection[bytes]
    """The members of this node's region."""
    answers: Mapping[bytes, HeldReplicas]
    unreadable: Mapping[tuple[bytes, int], Set[bytes] | None]
    """The damaged keys of each replica that has been read, by holder and partition. None means that
    the replica may have lost other records too."""
    units: Mapping[bytes, Hashable]
    """The unit of failure of each member (`dynamo_py.cluster.failure_units`)."""


NO_HOLDERS = HolderFacts(holders={}, local=(), answers={}, unreadable={}, units={})
"""The facts of a node that has nothing to keep, and so asks no other node."""


class Kept(NamedTuple):
    """The data that no other node can replace."""

    partitions: Collection[int] = ()
    """The partitions that retain their records and proposals."""
    keys: Set[bytes] = frozenset()
    """The routing keys in other partitions that retain their records."""


def established_holders(facts: HolderFacts, partition: int) -> list[bytes]:
    """Return the holders that have an established replica, local holders first."""
    answered = facts.answers.keys() & facts.holders[partition]
    found = [node for node in answered if partition in facts.answers[node].established]
    return sorted(found, key=lambda node: (node not in facts.local, node))


def needed_keys(facts: HolderFacts, partition: int) -> Set[bytes] | None:
    """Return the keys that no holder is known to have, or None for all keys of the partition."""
    established = established_holders(facts, partition)
    in_sync = {facts.units[n] for n in established if partition in facts.answers[n].in_sync}
    if len(in_sync) >= UNREAD_MIN:
        return frozenset()
    needed: Set[bytes] | None = None
    for node in established:
        damaged = facts.unreadable.get((node, partition))
        if damaged is not None:
            # A key is needed only if it is damaged in every replica that has been read.
            needed = damaged if needed is None else needed & damaged
    return needed


def is_needed(facts: HolderFacts, partition: int) -> bool:
    """Return whether this node may have the only copy of any record of the partition."""
    keys = needed_keys(facts, partition)
    return keys is None or len(keys) > 0


def needed_partitions(facts: HolderFacts) -> list[int]:
    """Return the partitions for which `is_needed` is true."""
    return [partition for partition in facts.holders if is_needed(facts, partition)]


def awaited_holders(facts: HolderFacts) -> Set[bytes]:
    """Return the silent holders of the needed partitions. `kept` is final only without any."""
    return _silent_holders(facts, needed_partitions(facts))


def is_worth_reading(facts: HolderFacts, insufficient: HolderFacts | None) -> bool:
    """Return whether reading the established replicas, which is expensive, may end the wait.

    ``insufficient`` is the last round that has read them and still had to wait.
    """
    without_replica = [each for each in facts.holders if not established_holders(facts, each)]
    if _silent_holders(facts, without_replica):
        return False
    if insufficient is None:
        return True
    return facts.holders != insufficient.holders or facts.answers != insufficient.answers


def kept(facts: HolderFacts) -> Kept:
    """Return the data to keep."""
    partitions: list[int] = []
    keys: set[bytes] = set()
    for partition in facts.holders:
        needed = needed_keys(facts, partition)
        if needed is None:
            partitions.append(partition)
        else:
            keys.update(needed)
    return Kept(partitions, keys)


def _silent_holders(facts: HolderFacts, partitions: Iterable[int]) -> Set[bytes]:
    holders = {node for partition in partitions for node in facts.holders[partition]}
    return holders - facts.answers.keys()

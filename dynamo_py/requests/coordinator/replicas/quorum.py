"""Quorums: computes how many replies a request needs, and counts whether it has them.

This module knows nothing about messages, connections or time. `put` and `get` report each event to
it, and ask whether the quorum is met.

N is the effective number of replicas: the cluster's configured N, or the number of nodes that own
tokens if that is smaller. It changes only with the membership, never because of a failure.
(DeCandia et al. 2007, section 4.5)

The machines that are left after a removal count as all N replicas (see `ClusterView.quorum_max`).
A standalone node counts as all N configured replicas, so that a program for a cluster also runs on
an embedded store. The parameter ``stands_for`` is that N. It is 0 for the first node of a cluster,
whose clients must not mistake one copy for two.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import NamedTuple

from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import InvalidRequest, QuorumNotMet
from dynamo_py.wire.client.values import ALL, EVERYWHERE, MAJORITY, Quorum


class Needs(NamedTuple):
    """The replies that a request needs before it can be answered."""

    answers: int
    """Number of replicas that must answer (R or W). A primary and its fallbacks count as one."""
    primaries: int
    """Number of those answers that must come from primaries instead of fallbacks (PR or PW)."""
    is_everywhere: bool = False
    """Whether a write also needs a majority of the primaries in every other region."""


def majority(n: int) -> int:
    """Return the size of a majority of ``n``. Any two groups of this size overlap."""
    return n // 2 + 1


@lru_cache
def needs_of_put(quorum: Quorum, n: int, stands_for: int = 0, *, is_durable: bool) -> Needs:
    """Compute the replies that a put needs from its W, DW and PW. Raises `InvalidRequest`.

    If ``is_durable`` is true, every acknowledgement follows an fsync, so DW matters only if it is
    larger than W. Otherwise, writes are acknowledged before they are on disk, and any DW is
    rejected.
    """
    is_everywhere = quorum.answers == EVERYWHERE
    asked = MAJORITY if is_everywhere else quorum.answers
    answers = _count("w", asked, n, stands_for, default=majority(n))
    durable = _count("dw", quorum.durable, n, stands_for, default=0)
    if durable and not is_durable:
        raise InvalidRequest("dw: this cluster's durability acknowledges before it is on disk")
    primaries = _count("pw", quorum.primaries, n, stands_for, default=0)
    return Needs(max(answers, durable), primaries, is_everywhere)


@lru_cache
def needs_of_get(quorum: Quorum, n: int, stands_for: int = 0) -> Needs:
    """Compute the replies that a get needs from its R and PR. Raises `InvalidRequest`."""
    answers = _count("r", quorum.answers, n, stands_for, default=majority(n))
    return Needs(answers, _count("pr", quorum.primaries, n, stands_for, default=0))


def retry_read_quorum(quorum: Quorum, n: int, stands_for: int = 0) -> Quorum:
    """Return the quorum for the read with which a retried put looks for its earlier attempts.

    It is a majority, so that the read reaches a replica that has stored or superseded an earlier
    attempt. But it is never larger than the put's own quorum, so that a client that could make the
    first attempt can also retry.
    """
    return Quorum(min(majority(n), needs_of_put(quorum, n, stands_for, is_durable=True).answers))


def _count(name: str, asked: int, n: int, stands_for: int, *, default: int) -> int:
    """Convert the quorum option ``name`` to a number of replicas. 0 means that it is not set."""
    if asked == 0:
        return default
    if asked == ALL:
        return n
    if asked == MAJORITY:
        return majority(n)
    if asked == EVERYWHERE:
        raise InvalidRequest(f'{name}: only w can be "everywhere"')
    limit = stands_for or n
    if not 0 < asked <= limit:
        raise InvalidRequest(f"{name}={asked}: it can be 1 to {limit}, the replicas in force")
    return min(asked, n)


def missing_nodes(
    view: ClusterView, partition: int, needs: Needs, *, is_read: bool = False
) -> tuple[str, ...]:
    """Return the names of the down primaries if the quorum is impossible without them."""
    route = view.route(partition)
    down = [view.name_of(node) for node in route.primaries if not view.is_up(node)]
    primaries_up = view.up.intersection(route.primaries)
    machines, up = route.machines, (*primaries_up, *route.fallbacks_up)
    replicas_up = machines.count_for_read(up, primaries_up) if is_read else machines.count(up)
    is_possible = replicas_up >= needs.answers and len(primaries_up) >= needs.primaries
    return () if is_possible else tuple(down)


def because_of(down: Sequence[str]) -> str:
    """Return the clause of an error message that names the ``down`` nodes, or "" if none."""
    return f", since {', '.join(down)} {'is' if len(down) == 1 else 'are'} down" if down else ""


def too_few_pages(
    view: ClusterView, partition: int, answered: Sequence[bytes], required: int
) -> QuorumNotMet:
    """Return the error of a scan or a find to which only some primaries have ``answered``."""
    down = missing_nodes(view, partition, Needs(required, required))
    return QuorumNotMet(
        f"{len(answered)} of the {required} replicas needed have answered{because_of(down)};"
        " try again",
        required=required,
        acked=tuple(map(view.name_of, answered)),
        down=down,
        outcome="not_applied",
    )


def shortfall(needs: Needs, answers: int, primaries: int) -> str:
    """Describe an unmet quorum for an error message, as in ``1 of the 2 replicas needed``."""
    # Name the primaries if only they are lacking, or if they are the stricter requirement.
    if answers >= needs.answers or needs.primaries > needs.answers:
        return f"{primaries} of the {needs.primaries} primaries needed"
    return f"{answers} of the {needs.answers} replicas needed"


_slot_of, _node_of = itemgetter(0), itemgetter(1)


class PutTally:
    """Counts the acknowledgements of a put, with one *slot* for each primary.

    A slot is filled when its primary stores the record, or when a fallback stores a hint for that
    primary. A slot counts only once, even if both nodes end up with the record. Otherwise, the
    failure of one node could destroy two of the replicas that were counted. For the same reason,
    the caller asks only the fallbacks that `ReplicaMachines` allows.
    """

    def __init__(
        self, primaries: tuple[bytes, ...], needs: Needs, machines: ReplicaMachines
    ) -> None:
        self._primaries = primaries
        self._machines = machines
        self.needs = needs
        self._asked: set[tuple[int, bytes]] = set()
        """The (slot, node) pairs that were sent the record and have not answered."""
        self._acked: dict[tuple[int, bytes], None] = {}
        """The (slot, node) pairs that have stored the record, in the order of their replies."""
        self._filled_slots: set[int] = set()
        self.filled = 0
        """Number of slots whose primary or fallback has stored the record."""
        self._replicas = 0
        """Like `filled`, but 1 as long as all copies are on one machine."""
        self.primaries = 0
        """Number of primaries that have stored the record themselves."""
        self.lacks_second_machine = False
        """Whether W exceeds 1, but only one of `ReplicaMachines.two_machines` has the record."""

    def asked(self, slot: int, node: bytes) -> None:
        """Record that the write was sent to ``node``, to fill ``slot``."""
        self._asked.add((slot, node))

    def acked(self, slot: int, node: bytes) -> None:
        """Count an acknowledgement from ``node``."""
        assert (slot, node) in self._asked, "only a node that was asked acknowledges"
        self._asked.discard((slot, node))
        if (slot, node) not in self._acked:
            # Each boolean adds 0 or 1. Only a slot's first acknowledgement fills it.
            self.filled += slot not in self._filled_slots
            self._filled_slots.add(slot)
            self.primaries += node == self._primaries[slot]
            self._acked[slot, node] = None
            machines = self._machines
            is_alone = machines.has_sister_primaries and machines.is_one_machine(self.holders())
            self._replicas = 1 if is_alone else self.filled
            if machines.two_machines and self.needs.answers > 1:
                used = {machines.two_machines.get(each, each) for each in self.holders()}
                self.lacks_second_machine = len(used) == 1

    def failed(self, slot: int, node: bytes) -> None:
        """Record that ``node`` has not stored the write, as far as is known."""
        self._asked.discard((slot, node))

    def awaits_any(self, nodes: Collection[bytes]) -> bool:
        """Return whether one of ``nodes`` was sent the write, and has not answered."""
        return any(node in nodes for _, node in self._asked)

    @property
    def is_met(self) -> bool:
        """Whether the put may be acknowledged."""
        return self._replicas >= self.needs.answers and self.primaries >= self.needs.primaries

    @property
    def is_hopeless(self) -> bool:
        """Whether the quorum is out of reach, even if all outstanding requests succeed."""
        if not self._asked:
            return not self.is_met
        possible_slots = self._filled_slots.union(map(_slot_of, self._asked))
        return len(possible_slots) < self.needs.answers or self.lacks_primaries

    @property
    def lacks_primaries(self) -> bool:
        """Whether too few primaries have acknowledged, or may still acknowledge, to meet PW."""
        needed = self.needs.primaries
        if not needed:
            return False
        awaited = self._asked - self._acked.keys()
        return self.primaries + sum(n == self._primaries[slot] for slot, n in awaited) < needed

    def is_degraded(self, non_voting: int = 0) -> bool:
        """Return whether fewer than W in-sync primaries, or only one machine, have the record.

        ``non_voting`` is the number of acknowledging primaries that are not in sync. Such a node
        may not have been a primary under an earlier placement, so a reader that still uses that
        placement would not ask it.
        """
        return self.primaries - non_voting < self.needs.answers or self.lacks_second_machine

    @property
    def shortfall(self) -> str:
        """The unmet quorum, described for an error message. See the function `shortfall`."""
        return shortfall(self.needs, self._replicas, self.primaries)

    def unfilled_slots(self) -> list[int]:
        """Return the slots that neither a primary nor a fallback has filled yet."""
        return [slot for slot in range(len(self._primaries)) if slot not in self._filled_slots]

    def holders(self) -> list[bytes]:
        """Return each node that has acknowledged the write once, ordered by slot."""
        return list(dict.fromkeys(map(_node_of, sorted(self._acked, key=_slot_of))))

    def hinted(self) -> list[tuple[bytes, bytes]]:
        """Return the hints that were stored, as (holder, target) pairs."""
        primaries = self._primaries
        return [(node, primaries[p]) for p, node in self._acked if node != primaries[p]]

    def _check(self) -> None:
        assert self.filled == len({slot for slot, _ in self._acked})
        assert self.primaries == sum(n == self._primaries[slot] for slot, n in self._acked)


class GetTally:
    """Counts the replies to a get.

    Only a reply from a primary whose replica is in sync counts towards R. The code calls such a
    reply a *vote*. If there are too few votes, other replies count as well, and the get is
    degraded. `ReplicaMachines.count_for_read` says which fallbacks count.
    """

    def __init__(self, machines: ReplicaMachines, needs: Needs) -> None:
        self._machines = machines
        self._primaries = machines.primaries
        self._needs = needs
        self._asked: set[bytes] = set()
        """The nodes that were asked and have not answered."""
        self._not_waited_for: set[bytes] = set()
        self._answers: dict[bytes, bool] = {}
        """For each node that has answered, whether its replica is in sync."""
        self._asked_primaries = 0
        self.votes = 0
        """Number of primaries that have answered and are in sync."""
        self.primaries = 0
        """Number of primaries that have answered, whether or not they are in sync."""

    def asked(self, node: bytes) -> None:
        """Record that a request was sent to ``node``."""
        assert node not in self._asked, "a node is asked once at a time"
        self._asked.add(node)
        self._asked_primaries += node in self._primaries

    def answered(self, node: bytes, *, is_voting: bool) -> None:
        """Count a reply from ``node``. ``is_voting`` is true if its replica is in sync."""
        self.failed(node)  # This only stops waiting for the node.
        if node not in self._answers and node in self._primaries:
            self.primaries += 1
            self.votes += is_voting
        self._answers.setdefault(node, is_voting)

    def failed(self, node: bytes) -> None:
        """Record that ``node`` will not answer."""
        if node in self._asked:
            self._asked.discard(node)
            self._asked_primaries -= node in self._primaries

    def stop_waiting_for_silent(self) -> None:
        """Stop waiting for the nodes asked so far, unless their replies are indispensable."""
        self._not_waited_for |= self._asked

    @property
    def is_met(self) -> bool:
        """Whether R and PR are both met, counting only in-sync primaries towards R."""
        return self.votes >= self._needs.answers and self.primaries >= self._needs.primaries

    @property
    def is_enough(self) -> bool:
        """Whether there are enough replies for a degraded result, if no better replies arrive."""
        needed = self._needs.answers
        if self.primaries < self._needs.primaries or len(self._answers) < needed:
            return False
        if self.primaries >= needed:
            return True
        in_sync = [node for node, is_voting in self._answers.items() if is_voting]
        return self._machines.count_for_read(self._answers, in_sync) >= needed

    @property
    def awaited(self) -> Collection[bytes]:
        """The nodes that were asked, and have neither answered nor failed."""
        return self._asked

    @property
    def is_waiting(self) -> bool:
        """Whether a reply that is worth waiting for may still arrive."""
        return bool(self._asked - self._not_waited_for) or bool(self._asked and not self.is_enough)

    @property
    def primaries_to_ask(self) -> int:
        """Number of further primaries to ask, assuming that all pending replies will count."""
        needs = self._needs
        missing = max(needs.answers - self.votes, needs.primaries - self.primaries)
        missing -= self._asked_primaries
        return missing if missing > 0 else 0

    def _check(self) -> None:
        primaries = [self._answers[n] for n in self._primaries if n in self._answers]
        assert not self._asked & set(self._answers)
        assert self.primaries == len(primaries)
        assert self.votes == sum(primaries)
        assert self._asked_primaries == sum(1 for n in self._primaries if n in self._asked)

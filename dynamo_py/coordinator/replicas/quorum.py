"""Quorums: how many answers a request needs, and whether they are there. Pure.

Knows nothing of messages, links or time. `put` and `get` report what happened, and ask what it
means. N is the number of replicas in force, the smaller of the cluster's N and its owners; it
changes with the membership only, never with a failure. (DeCandia et al. 2007, section 4.5)
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from operator import itemgetter
from typing import NamedTuple

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.values import ALL, MAJORITY, Quorum


class Needs(NamedTuple):
    """What must have happened before a request is answered."""

    answers: int
    """Replicas that must have answered; a primary and its fallbacks count once."""
    primaries: int
    """Primaries among them that must have answered themselves."""


def majority(n: int) -> int:
    """The smallest number of which two always overlap among ``n``."""
    return n // 2 + 1


@lru_cache
def needs_of_put(quorum: Quorum, n: int, *, is_durable: bool) -> Needs:
    """W, DW and PW of a put; raises `InvalidRequest`.

    Where ``is_durable`` every acknowledgement comes after an fsync, so that DW adds something only
    where it is larger than W. Elsewhere nothing is on disk when it is acknowledged, and DW is
    refused.
    """
    answers = _count("w", quorum.answers, n, default=majority(n))
    durable = _count("dw", quorum.durable, n, default=0)
    if durable and not is_durable:
        raise InvalidRequest("dw: this cluster's durability acknowledges before it is on disk")
    return Needs(max(answers, durable), _count("pw", quorum.primaries, n, default=0))


@lru_cache
def needs_of_get(quorum: Quorum, n: int) -> Needs:
    """R and PR of a get; raises `InvalidRequest`."""
    answers = _count("r", quorum.answers, n, default=majority(n))
    return Needs(answers, _count("pr", quorum.primaries, n, default=0))


def read_before_repeating(quorum: Quorum, n: int) -> Quorum:
    """The quorum of the read with which a repeated put begins.

    A majority, so that it meets a replica that took an earlier attempt or superseded it; but no
    more answers than the put itself waits for: a client that could write at first can repeat it.
    """
    return Quorum(min(majority(n), needs_of_put(quorum, n, is_durable=True).answers))


def _count(name: str, asked: int, n: int, *, default: int) -> int:
    if asked == 0:
        return default
    if asked == ALL:
        return n
    if asked == MAJORITY:
        return majority(n)
    if not 0 < asked <= n:
        raise InvalidRequest(f"{name}={asked}: it can be 1 to {n}, the replicas in force")
    return asked


def missing_nodes(view: ClusterView, partition: int, needs: Needs) -> tuple[str, ...]:
    """The primaries that are down, by name, if the quorum cannot be met without them."""
    route = view.route(partition)
    down = [view.name_of(node) for node in route.primaries if not view.is_up(node)]
    primaries_up = len(route.primaries) - len(down)
    is_possible = (
        primaries_up + len(route.fallbacks_up) >= needs.answers and primaries_up >= needs.primaries
    )
    return () if is_possible else tuple(down)


def because_of(down: Sequence[str]) -> str:
    """The end of a clause that says which nodes are missing; empty if none is."""
    return f", since {', '.join(down)} {'is' if len(down) == 1 else 'are'} down" if down else ""


def shortfall(needs: Needs, answers: int, primaries: int) -> str:
    """What a quorum lacks, to begin a sentence with: ``1 of the 2 replicas needed``."""
    if answers >= needs.answers or needs.primaries > needs.answers:
        return f"{primaries} of the {needs.primaries} primaries needed"
    return f"{answers} of the {needs.answers} replicas needed"


class PutTally:
    """Acknowledgements of a put, by the places of the primaries.

    A place is filled by its primary, or by a fallback with a hint for it. It counts once, also
    where both have the record in the end: one node's failure could otherwise take two of the copies
    that were counted.
    """

    def __init__(self, primaries: tuple[bytes, ...], needs: Needs) -> None:
        self._primaries = primaries
        self.needs = needs
        self._asked: set[tuple[int, bytes]] = set()
        """Each node that was sent the record and has not answered, with the place it is to fill."""
        self._acked: dict[tuple[int, bytes], None] = {}
        """Likewise those that have stored it, in their order."""
        self.filled = 0
        """Places that have the record."""
        self.primaries = 0
        """Primaries that have the record themselves."""

    def asked(self, place: int, node: bytes) -> None:
        """``node`` was sent the record, to fill ``place``."""
        self._asked.add((place, node))

    def acked(self, place: int, node: bytes) -> None:
        """``node`` has stored the record."""
        assert (place, node) in self._asked, "only a node that was asked acknowledges"
        self._asked.discard((place, node))
        if (place, node) not in self._acked:
            self.filled += all(place != other for other, _ in self._acked)
            self.primaries += node == self._primaries[place]
            self._acked[place, node] = None

    def failed(self, place: int, node: bytes) -> None:
        """``node`` has not stored the record, as far as is known."""
        self._asked.discard((place, node))

    @property
    def is_met(self) -> bool:
        """Whether the put may be acknowledged."""
        return self.filled >= self.needs.answers and self.primaries >= self.needs.primaries

    @property
    def is_hopeless(self) -> bool:
        """Whether the nodes that were asked cannot meet the quorum any more."""
        silent = self.silent_places()
        open_places = {place for place, _ in self._asked if place in silent}
        return self.filled + len(open_places) < self.needs.answers or self.lacks_primaries

    @property
    def lacks_primaries(self) -> bool:
        """Whether the primaries that were asked are too few for PW."""
        needed = self.needs.primaries
        if not needed:
            return False
        awaited = self._asked - self._acked.keys()
        return self.primaries + sum(n == self._primaries[place] for place, n in awaited) < needed

    def is_degraded(self, non_voting: int = 0) -> bool:
        """Whether fewer voting primaries than W have the record.

        ``non_voting`` counts the primaries whose copy may not vote. By an earlier placement such a
        node may be no primary, and a reader that still goes by that one does not ask it.
        """
        return self.primaries - non_voting < self.needs.answers

    @property
    def shortfall(self) -> str:
        """As the function `shortfall`."""
        return shortfall(self.needs, self.filled, self.primaries)

    def silent_places(self) -> list[int]:
        """The places that nobody has filled yet."""
        filled = {place for place, _ in self._acked}
        return [place for place in range(len(self._primaries)) if place not in filled]

    def holders(self) -> list[bytes]:
        """Every node that has acknowledged, each once, by place."""
        return list(dict.fromkeys(node for _, node in sorted(self._acked, key=itemgetter(0))))

    def hinted(self) -> list[tuple[bytes, bytes]]:
        """The hints that were stored, as (holder, target)."""
        primaries = self._primaries
        return [(node, primaries[p]) for p, node in self._acked if node != primaries[p]]

    def _check(self) -> None:
        assert self.filled == len({place for place, _ in self._acked})
        assert self.primaries == sum(n == self._primaries[place] for place, n in self._acked)


class GetTally:
    """Answers to a get.

    A *vote* is the answer of a primary whose copy may vote. Where there are too few votes, other
    answers count as well, and the get is degraded.
    """

    def __init__(self, primaries: tuple[bytes, ...], needs: Needs) -> None:
        self._primaries = primaries
        self._needs = needs
        self._asked: set[bytes] = set()
        """Nodes that were asked and have not answered."""
        self._not_waited_for: set[bytes] = set()
        self._answers: dict[bytes, bool] = {}
        """Every node that answered, and whether its copy may vote."""
        self._asked_primaries = 0
        self.votes = 0
        """Voting primaries that have answered."""
        self.primaries = 0
        """Primaries that have answered, voting or not."""

    def asked(self, node: bytes) -> None:
        """``node`` was asked."""
        assert node not in self._asked, "a node is asked once at a time"
        self._asked.add(node)
        self._asked_primaries += node in self._primaries

    def answered(self, node: bytes, *, is_voting: bool) -> None:
        """``node`` has answered."""
        self.failed(node)
        if node not in self._answers and node in self._primaries:
            self.primaries += 1
            self.votes += is_voting
        self._answers.setdefault(node, is_voting)

    def failed(self, node: bytes) -> None:
        """``node`` is not going to answer."""
        if node in self._asked:
            self._asked.discard(node)
            self._asked_primaries -= node in self._primaries

    def stop_waiting_for_silent(self) -> None:
        """From now on wait for the nodes asked so far only while there are too few answers."""
        self._not_waited_for |= self._asked

    @property
    def is_met(self) -> bool:
        """Whether the get may be answered with all that its quorum promises."""
        return self.votes >= self._needs.answers and self.primaries >= self._needs.primaries

    @property
    def is_enough(self) -> bool:
        """Whether the get may be answered as degraded, once no other node is going to answer."""
        return len(self._answers) >= self._needs.answers and self.primaries >= self._needs.primaries

    @property
    def is_waiting(self) -> bool:
        """Whether an answer that is worth waiting for may still come."""
        return bool(self._asked - self._not_waited_for) or bool(self._asked and not self.is_enough)

    @property
    def lacking(self) -> int:
        """How many more primaries to ask, provided that those asked so far all answer and vote."""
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

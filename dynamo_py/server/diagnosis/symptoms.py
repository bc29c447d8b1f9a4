"""Decides whether clients suffer, from the problems that the nodes and the clients have counted.

A *symptom* is a set of problems of one kind that are too many to be chance. The nodes count in
intervals of five seconds, so a burst is compared with the requests of its own time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dynamo_py.server.diagnosis.distances import may_leave_region, slower_link
from dynamo_py.wire.client.activity import PAST_STEP_S
from dynamo_py.wire.client.vitals import (
    CONNECT,
    DELAYED,
    DELAYED_SHARE,
    LARGE,
    LOGIN,
    QUEUED,
    SHED,
    SLOW,
    STARVED,
    TLS,
    TRANSFER,
    UNSELECTIVE,
    ClientProblem,
    NodeVitals,
)

PROBLEMS_MIN = 3
"""Fewer problems of one kind are no symptom, unless they are `_NEVER_NORMAL`."""
SHARE_MIN = 0.01
LASTING_STEPS = 4
"""Clients retry a failed request, and tolerate a rare slow one. So these are a symptom only if they
are `SHARE_MIN` of the requests of their intervals, or occur in `LASTING_STEPS` intervals."""
STALL_MS_MAX = 2500
"""A single stall below this length is no symptom, if most requests of its interval were fast."""
DELAYED_STEPS = 3
"""Delays are a symptom if they affect `DELAYED_SHARE` of the requests in this many intervals."""
REPORTED_FACTOR = 2
"""If the nodes' count is a symptom already, a client's own count is another only if it is more than
this many times as high. The two are never added."""
UNSELECTIVE_PAGES, UNSELECTIVE_STEPS = 20, 3
"""Empty pages of finds are a symptom from this number, in this many intervals. One quick query
over a large bucket is not."""
SHED_MIN = 20
"""Clients retry a shed TLS handshake, and a small burst of connections can cause a few. So these
are a symptom only from this number, or in `LASTING_STEPS` intervals."""
MAIN_SHARE = 2 / 3
"""The main node, client, bucket or key of a symptom has this share of its problems."""
_TRANSIENT = frozenset(
    ("Overloaded", "QuorumNotMet", "NodeUnavailable", "DeadlineExceeded", "WriteExpired")
)
OF_DISKS = frozenset(("StorageError", "DiskFull", "SyncFailed", "Damaged"))
OF_ONE_NODE = frozenset(("DynamoError", "HTTP 500", "HTTP 503"))
"""The errors that no other node's fault causes."""
OF_NODES = OF_DISKS | OF_ONE_NODE
_NEVER_NORMAL = frozenset(("CursorExpired", "SnapshotLost", "TooManySiblings"))
"""The errors that end a reader or a writer, so that it may not repeat them."""


class Suffering(Enum):
    """The ways in which clients suffer."""

    FAILING = auto()
    """The cluster could not serve valid requests."""
    SLOW = auto()
    SLOW_TRANSFER = auto()
    """HTTP requests take long to arrive, or their responses take long to leave."""
    UNSELECTIVE = auto()
    """Queries read page after page without a match."""
    STARVED = auto()
    """Clients keep losing against other writers."""
    QUEUED = auto()
    """Clients get a lock only after a long wait."""
    REJECTED = auto()
    """The requests cannot succeed unless the client, its rights or its data change."""
    LOCKED_OUT = auto()
    """Logins or TLS handshakes fail."""
    REFUSED = auto()
    """A node has refused connections because of a limit."""
    SHED = auto()
    """A node has refused TLS handshakes to save CPU time."""


_BY_KIND = {
    SLOW: Suffering.SLOW,
    DELAYED: Suffering.SLOW,
    STARVED: Suffering.STARVED,
    QUEUED: Suffering.QUEUED,
    UNSELECTIVE: Suffering.UNSELECTIVE,
}
"""The problems that are no errors."""


class NodeProblem(NamedTuple):
    """A problem with its node. That is empty if a client has reported it, and has named no node."""

    node: str
    problem: ClientProblem
    answered: Sequence[int]

    @property
    def total(self) -> int:
        """The number of affected requests."""
        return sum(self.problem.counts)


class Symptom(NamedTuple):
    """The problems that make clients suffer in one way."""

    suffering: Suffering
    seen: list[NodeProblem]

    @property
    def total(self) -> int:
        """The number of affected requests."""
        return sum(each.total for each in self.seen)

    @property
    def age_ms(self) -> int:
        """The time since the latest problem."""
        return min(each.problem.age_ms for each in self.seen)

    @property
    def first_age_ms(self) -> int:
        """The longest time that can have passed since the earliest problem."""
        steps = (each.steps_ago for each in _by_interval(self.seen))
        return max(self.age_ms, max(steps, default=0) * PAST_STEP_S * 1000)

    @property
    def is_significant(self) -> bool:
        """Whether the problems are too many to be chance."""
        return bool(self.seen) and _is_significant(self.suffering, self.seen)

    @property
    def is_reported(self) -> bool:
        """Whether only the clients themselves have noticed the problems."""
        return all(each.problem.is_reported for each in self.seen)

    def ranked[K: Hashable](self, name_of: Callable[[NodeProblem], K]) -> list[tuple[K, int]]:
        """Count the affected requests by name, the most frequent first. Skip empty names."""
        counts: Counter[K] = Counter()
        for each in self.seen:
            if name := name_of(each):
                counts[name] += each.total
        return counts.most_common()

    def main[K: Hashable](self, name_of: Callable[[NodeProblem], K]) -> K | None:
        """Return the name that has `MAIN_SHARE` of the affected requests, if any."""
        ranked = self.ranked(name_of)
        return ranked[0][0] if ranked and ranked[0][1] >= MAIN_SHARE * self.total else None


def symptoms_of(vitals: Sequence[NodeVitals], *, has_regions: bool) -> Iterator[Symptom]:
    """Yield the symptoms. Between regions, a request of 250 ms can be normal."""
    distances = {node.node: node.distances for node in vitals}
    groups: defaultdict[tuple[Suffering, str], list[NodeProblem]] = defaultdict(list)
    for node in vitals:
        answered, problems = node.clients or ((), ())
        for problem in problems:
            name = problem.node if problem.is_reported else node.node
            is_far = has_regions and problem.kind == DELAYED and may_leave_region(problem)
            is_usual = is_far and not slower_link(problem, distances.get(name, ()))
            if problem.kind == LARGE or is_usual:
                continue
            suffering = _suffering_of(problem)
            # Each kind of rejection has its own remedy.
            kind = problem.kind if suffering is Suffering.REJECTED else ""
            groups[suffering, kind].append(NodeProblem(name, problem, answered))
    for (suffering, _), seen in groups.items():
        # Reports are judged separately, so that they can neither hide nor change the nodes' counts.
        counted = Symptom(suffering, [each for each in seen if not each.problem.is_reported])
        reported = [each for each in seen if each.problem.is_reported]
        if counted.is_significant:
            yield counted
            reported = _far_beyond(reported, counted.seen)
        if (symptom := Symptom(suffering, reported)).is_significant:
            yield symptom


def _far_beyond(reported: list[NodeProblem], counted: list[NodeProblem]) -> list[NodeProblem]:
    """Keep the reports of the clients that have had far more problems than the nodes have seen."""
    surplus: Counter[tuple[str, str]] = Counter()
    for weight, seen in ((1, reported), (-REPORTED_FACTOR, counted)):
        for each in seen:
            surplus[each.problem.user, each.problem.host] += weight * each.total
    return [each for each in reported if surplus[each.problem.user, each.problem.host] > 0]


def _suffering_of(problem: ClientProblem) -> Suffering:
    if problem.operation in (LOGIN, TLS):
        return Suffering.LOCKED_OUT
    if problem.operation == CONNECT:
        return Suffering.SHED if problem.kind == SHED else Suffering.REFUSED
    if problem.operation == TRANSFER:
        return Suffering.SLOW_TRANSFER
    if problem.kind in _BY_KIND:
        return _BY_KIND[problem.kind]
    is_failure = problem.kind in _TRANSIENT or problem.kind in OF_NODES
    return Suffering.FAILING if is_failure else Suffering.REJECTED


def _is_significant(suffering: Suffering, seen: Sequence[NodeProblem]) -> bool:
    if suffering is Suffering.UNSELECTIVE:
        counts = _by_interval(seen)
        steps = {each.steps_ago for each in counts}
        return counts.total() >= UNSELECTIVE_PAGES and len(steps) >= UNSELECTIVE_STEPS
    if suffering is Suffering.SHED:
        return sum(each.total for each in seen) >= SHED_MIN or _is_lasting(_by_interval(seen))
    if suffering in (Suffering.SLOW, Suffering.SLOW_TRANSFER):
        slow = [each for each in seen if each.problem.kind == SLOW]
        return (_is_frequent(slow) and not _is_one_stall(slow)) or _is_often_delayed(seen)
    if suffering is Suffering.FAILING:
        # A client reports a call only after its last retry.
        final = [n for n in seen if n.problem.kind in OF_NODES or n.problem.is_reported]
        return sum(each.total for each in final) >= PROBLEMS_MIN or _is_frequent(seen)
    is_final = seen[0].problem.kind in _NEVER_NORMAL
    return is_final or sum(each.total for each in seen) >= PROBLEMS_MIN


class _Interval(NamedTuple):
    node: str
    steps_ago: int
    requests: int


def _by_interval(seen: Iterable[NodeProblem]) -> Counter[_Interval]:
    """Count the problems in each interval of each node."""
    counts: Counter[_Interval] = Counter()
    for node, problem, answered in seen:
        for place, count in enumerate(problem.counts):
            if count:
                # The last interval may have just begun, so the one before it can raise the figure.
                requests = max(answered[max(0, place - 1) : place + 1], default=0)
                counts[_Interval(node, len(answered) - place, requests)] += count
    return counts


def _is_lasting(counts: Counter[_Interval]) -> bool:
    return len({each.steps_ago for each in counts}) >= LASTING_STEPS


def _is_frequent(seen: Iterable[NodeProblem]) -> bool:
    counts = _by_interval(seen)
    return _is_lasting(counts) or counts.total() >= max(
        PROBLEMS_MIN, SHARE_MIN * sum(each.requests for each in counts)
    )


def _is_one_stall(slow: Sequence[NodeProblem]) -> bool:
    """Return whether one short stall, which delays all requests in flight, explains ``slow``."""
    counts = _by_interval(slow)
    steps = [each.steps_ago for each in counts]
    return (
        max(steps) - min(steps) <= 1  # The nodes' intervals start at different times.
        and len({(each.node, each.steps_ago) for each in counts}) == len({n.node for n in counts})
        and all(each.problem.longest_ms < STALL_MS_MAX for each in slow)
        and counts.total() < DELAYED_SHARE * sum(each.requests for each in counts)
    )


def _is_often_delayed(seen: Sequence[NodeProblem]) -> bool:
    # A client reports its delays only if they have reached that share of its own requests.
    reported = _by_interval(n for n in seen if n.problem.is_reported and n.problem.kind == DELAYED)
    bad = {
        (interval.node, interval.steps_ago)
        for interval, count in _by_interval(seen).items()
        if interval in reported or count >= DELAYED_SHARE * interval.requests
    }
    bad_intervals = Counter(node for node, _ in bad)
    return max(bad_intervals.values(), default=0) >= DELAYED_STEPS

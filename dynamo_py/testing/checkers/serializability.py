"""Checks that calls which read lists and append to them are strictly serializable.

The method follows Elle (Kingsbury and Alvaro 2020). Every element is unique, so a key's final list
gives the order of its writes, and each read names the write that it saw. One call must precede
another for any of these reasons:

    write-write   The second call appended the element after the first call's element.
    write-read    The second call read a list that ends with the first call's element.
    read-write    The first call read a list, and the second call appended the next element.
    real time     The first call was acknowledged before the second call started.

A serial order exists if these dependencies have no cycle, so the check needs no search.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from dynamo_py.testing.history import Outcome

FinalLists = Mapping[str, Sequence[int]]
"""The list of each key after all calls. A key that is missing has an empty list."""
_Dependency = tuple[int, int, str]
"""Two vertices of the graph, and the reason why the first precedes the second."""


@dataclass(slots=True)
class ListCall:
    """One attempt of a transaction, a snapshot, or a plain get or put."""

    client: str
    began_s: float
    ended_s: float
    outcome: Outcome
    reads: list[tuple[str, list[int]]] = field(default_factory=list)
    """Each key that was read, and its list. A list includes the call's own earlier appends."""
    appends: list[tuple[str, int]] = field(default_factory=list)

    def __str__(self) -> str:
        actions = [f"reads {key} up to {seen[-1:]}" for key, seen in self.reads]
        actions += [f"appends {element} to {key}" for key, element in self.appends]
        return f"({self.client} at {self.began_s:.3f}-{self.ended_s:.3f} s {', '.join(actions)})"


def check_serializable(calls: Sequence[ListCall], final: FinalLists) -> list[str]:
    """Return the writes and reads that contradict the final lists, or otherwise one cycle."""
    stored = Counter((key, element) for key, elements in final.items() for element in elements)
    # A call has committed if it was acknowledged, or if one of its elements is in a final list.
    committed = [
        call
        for call in calls
        if call.outcome is Outcome.ACKNOWLEDGED or any(each in stored for each in call.appends)
    ]
    wrong = [*_wrong_writes(committed, stored), *_wrong_reads(calls, final)]
    # The graph can be built only if each stored or read element has a committed writer.
    return wrong or _cycle(committed, final)


def _wrong_writes(committed: Sequence[ListCall], stored: Counter[tuple[str, int]]) -> Iterator[str]:
    """Yield the differences between the appends of the committed calls and the final lists.

    ``stored`` counts how often each (key, element) occurs in the final lists.
    """
    written = {each for call in committed for each in call.appends}
    for (key, element), count in stored.items():
        if (key, element) not in written:
            yield f"never written: {element} in {key}"
        elif count > 1:
            yield f"applied twice: {element} in {key}"
    for call in committed:
        present = [each in stored for each in call.appends]
        if call.outcome is Outcome.NOT_APPLIED:
            yield f"applied despite not_applied: {call}"
        elif not all(present):
            yield f"{'half applied' if any(present) else 'lost'}: {call}"


def _wrong_reads(calls: Sequence[ListCall], final: FinalLists) -> Iterator[str]:
    """Yield a violation for each read whose list is not a prefix of the key's final list.

    A call's own appends are ignored. Aborted calls are checked too, because even they may read only
    committed lists.
    """
    for call in calls:
        for key, seen in call.reads:
            from_others = [element for element in seen if (key, element) not in call.appends]
            if from_others != list(final.get(key, ())[: len(from_others)]):
                yield f"uncommitted read: {call} saw {seen}, but {key} ends as {final.get(key)}"


def _cycle(calls: Sequence[ListCall], final: FinalLists) -> list[str]:
    """Return a line that describes one cycle of dependencies, or no line if there is no cycle.

    Vertex ``i`` of the graph is ``calls[i]``. Higher vertices stand for start times (see
    `_time_dependencies`).
    """
    graph = TopologicalSorter[int]()
    reasons = {}
    for first, second, reason in (*_data_dependencies(calls, final), *_time_dependencies(calls)):
        if first != second:
            graph.add(second, first)
            reasons[first, second] = reason
    try:
        graph.prepare()
    except CycleError as error:
        # The second argument lists the cycle in order, with its first vertex repeated at the end.
        _, vertices = error.args
        steps = [
            f"{calls[first]} -{reasons[first, second]}->"
            for first, second in pairwise(vertices)
            if first < len(calls)  # The other vertices stand for start times.
        ]
        return ["cycle: " + " ".join(steps)]
    return []


def _data_dependencies(calls: Sequence[ListCall], final: FinalLists) -> Iterator[_Dependency]:
    """Yield the write-write, write-read and read-write dependencies, as indexes into ``calls``."""
    writer_of = {each: number for number, call in enumerate(calls) for each in call.appends}
    for key, elements in final.items():
        for earlier, later in pairwise(elements):
            yield writer_of[key, earlier], writer_of[key, later], "write-write"
    for number, call in enumerate(calls):
        for key, seen in call.reads:
            if seen:
                yield writer_of[key, seen[-1]], number, "write-read"
            if len(seen) < len(final.get(key, ())):
                next_element = final[key][len(seen)]
                yield number, writer_of[key, next_element], "read-write"


def _time_dependencies(calls: Sequence[ListCall]) -> Iterator[_Dependency]:
    """Yield the real-time dependencies: an acknowledged call precedes all calls that start later.

    An edge for each such pair would be quadratic. Instead, each start time gets a vertex, numbered
    after the calls, and these vertices form a chain. A start time precedes its calls, and an
    acknowledged call precedes the first start time after its end.
    """
    starts_s = sorted({call.began_s for call in calls})
    vertices = {start_s: vertex for vertex, start_s in enumerate(starts_s, len(calls))}
    for earlier, later in pairwise(vertices.values()):
        yield earlier, later, "real time"
    for number, call in enumerate(calls):
        yield vertices[call.began_s], number, "real time"
        following = bisect_right(starts_s, call.ended_s)
        if call.outcome is Outcome.ACKNOWLEDGED and following < len(starts_s):
            yield number, vertices[starts_s[following]], "real time"

"""Counts the requests that have failed or were slow in the last few minutes. No I/O.

A request that succeeds in time costs nothing here. The counts are kept in steps of `PAST_STEP_S`,
and the oldest step is discarded whenever a new one starts, so nothing grows with past clients.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from dynamo_py.wire.client.vitals import PROBLEM_STEPS_MAX, ClientProblem, ClientProblems

SOURCES_MAX = 64
"""Maximum number of named sources in one step. At the limit, half of them lose their names."""
REPORTED_MAX = 24
"""Maximum number of named sources in a report. The other sources are reported without names."""
EXAMPLE_CHARACTERS_MAX = 300
NAMED_KEY_BYTES_MAX = 300
"""A longer key is not kept."""


class ProblemSource(NamedTuple):
    """The properties by which problems are counted. See `ClientProblem`."""

    kind: str
    operation: str
    user: str = ""
    host: str = ""
    bucket: str = ""
    is_reported: bool = False
    node: str = ""

    def without_names(self) -> ProblemSource:
        """Return the source without the parts that clients can vary without limit."""
        return ProblemSource(self.kind, self.operation, is_reported=self.is_reported)


class _Tally(msgspec.Struct, gc=False):
    count: int
    last_s: float
    longest_s: float
    key: bytes
    example: str
    size_bytes: int

    def add(self, other: _Tally) -> None:
        self.count += other.count
        self.size_bytes += other.size_bytes
        self.longest_s = max(self.longest_s, other.longest_s)
        if other.key != self.key:
            self.key = b""
        if other.last_s >= self.last_s:
            self.last_s, self.example = other.last_s, other.example


class _Step(msgspec.Struct, gc=False):
    answered_before: int
    tallies: dict[ProblemSource, _Tally] = {}


class RecentProblems:
    """The problems of one node's clients during the last `PROBLEM_STEPS_MAX` steps."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._steps = deque([_Step(0)], maxlen=PROBLEM_STEPS_MAX)

    def record(
        self,
        source: ProblemSource,
        example: str = "",
        *,
        key: bytes = b"",
        took_s: float = 0.0,
        size_bytes: int = 0,
        times: int = 1,
    ) -> None:
        """Count a problem. ``example`` is an error message, which must not quote a value."""
        tallies = self._steps[-1].tallies
        if source not in tallies and len(tallies) >= SOURCES_MAX:
            named = {each: tally for each, tally in tallies.items() if each != each.without_names()}
            if len(named) >= SOURCES_MAX:
                for rare in _in_turns(named)[SOURCES_MAX // 2 :]:
                    _add(tallies, rare.without_names(), tallies.pop(rare))
        key = key if len(key) <= NAMED_KEY_BYTES_MAX else b""
        example = example[:EXAMPLE_CHARACTERS_MAX]
        _add(tallies, source, _Tally(times, self._monotonic(), took_s, key, example, size_bytes))

    def advance(self, answered: int) -> None:
        """Start a new step. ``answered`` is the number of gets and puts since the node started."""
        self._steps.append(_Step(answered))

    def report(self, answered: int) -> ClientProblems:
        """Return the problems, the most frequent first. See `advance` for ``answered``."""
        totals: dict[ProblemSource, _Tally] = {}
        for source, tally in self._tallies():
            _add(totals, source, msgspec.structs.replace(tally))
        if not totals:
            return ClientProblems([], [])
        ranked = sorted(totals, key=lambda source: -totals[source].count)
        shown_as = {source: source.without_names() for source in _in_turns(totals)[REPORTED_MAX:]}
        shown: dict[ProblemSource, _Tally] = {}
        for source in ranked:
            _add(shown, shown_as.get(source, source), totals[source])
        counts = {source: [0] * len(self._steps) for source in shown}
        for place, step in enumerate(self._steps):
            for source, tally in step.tallies.items():
                counts[shown_as.get(source, source)][place] += tally.count
        now_s = self._monotonic()
        starts = [step.answered_before for step in self._steps]
        return ClientProblems(
            [end - start for start, end in zip(starts, [*starts[1:], answered], strict=True)],
            [_reported(source, tally, counts[source], now_s) for source, tally in shown.items()],
        )

    def _tallies(self) -> Iterable[tuple[ProblemSource, _Tally]]:
        return (each for step in self._steps for each in step.tallies.items())


def _in_turns(tallies: Mapping[ProblemSource, _Tally]) -> list[ProblemSource]:
    """Rank the sources by count, but let the users take turns, and the hosts of each user.

    One client with many or large counts therefore cannot displace the names of the others.
    """
    ranked = sorted(tallies, key=lambda source: -tallies[source].count)
    for is_by_host in (True, False):
        taken: Counter[tuple[str, str]] = Counter()
        turns = {}
        for source in ranked:
            owner = source.user, source.host if is_by_host or not source.user else ""
            taken[owner] += 1
            turns[source] = taken[owner]
        ranked.sort(key=turns.__getitem__)
    return ranked


def _add(tallies: dict[ProblemSource, _Tally], source: ProblemSource, tally: _Tally) -> None:
    if (known := tallies.setdefault(source, tally)) is not tally:
        known.add(tally)


def _reported(
    source: ProblemSource, tally: _Tally, counts: list[int], now_s: float
) -> ClientProblem:
    age_ms, longest_ms = (max(0, round(s * 1000)) for s in (now_s - tally.last_s, tally.longest_s))
    kind, operation, user, host, bucket, is_reported, node = source
    details = tally.key, tally.example, tally.size_bytes, is_reported, node
    return ClientProblem(kind, operation, user, host, bucket, counts, age_ms, longest_ms, *details)

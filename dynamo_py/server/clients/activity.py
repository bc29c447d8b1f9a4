"""Measures clients' requests on this node, for administrators who watch.

Errors are counted always, on their own path, and every few seconds the node notes how many requests
it has answered. Everything else is measured only while someone asks, and for 5 s of each minute, to
warn of busy groups: without that, a request costs one look at `ActivityMeter.is_watched`.

Latencies and keys are those of the last few seconds: of the present window and the one before.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping

from dynamo_py.coordinator.slow_requests import SlowRequests
from dynamo_py.errors import DynamoError
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.server.clients.group_warnings import GroupWarnings
from dynamo_py.wire.client.activity import (
    PAST_STEP_S,
    PAST_STEPS_MAX,
    Activity,
    ErrorCount,
    KeyFigure,
    NodeActivity,
    SlowRequest,
)
from dynamo_py.wire.client.values import Fetched, Get, Put
from dynamo_py.wire.messages import Message

WATCHED_S = 30.0
"""How long requests are measured after someone has asked for the report."""
WINDOW_S = 4.0
"""How old a window becomes before the next question begins another one."""
KEYS_MAX = 4096
"""Keys that a window counts. Of more, the half with fewer requests is dropped."""
LOOK_STEPS = 12
"""In one of so many steps of `PAST_STEP_S` requests are measured although nobody asks: a minute."""
SHOWN_MAX = 20
"""Keys and slow requests in a report."""
TEXT_MAX = 1000
"""Characters of an error's message that are kept."""
STEPS_PER_OCTAVE = 4
"""Latencies of one step differ by less than a fifth."""


class _Window:
    """Gets and puts since ``began_s``."""

    def __init__(self, began_s: float) -> None:
        self.began_s = began_s
        self.latencies: dict[type[Message], Counter[int]] = {Get: Counter(), Put: Counter()}
        """The number of gets and of puts by the step of their latency."""
        self.keys: Counter[bytes] = Counter()
        self.groups: Counter[bytes] = Counter()
        """The same by group, for keys of sorted buckets."""

    def note(self, message: Get | Put, latency_s: float) -> None:
        """Count a request that has ended."""
        step = int(STEPS_PER_OCTAVE * math.log2(max(1.0, latency_s * 1e6)))
        self.latencies[type(message)][step] += 1
        self.keys = _counted(self.keys, message.key)
        if is_sorted(message.key):
            self.groups = _counted(self.groups, group_of(message.key))


class ActivityMeter:
    """Counts errors always, and measures requests while it is watched."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        name_of: Callable[[bytes], str],
        conflicts: Mapping[bytes, int],
        largest_groups: Callable[[int], list[tuple[bytes, int]]],
    ) -> None:
        """``name_of`` gives a node's name by its id.

        ``conflicts`` has the keys with several values, and how many. ``largest_groups`` returns so
        many groups, and how many keys each has.
        """
        self._largest_groups = largest_groups
        self._groups = GroupWarnings()
        self._monotonic = monotonic
        self.slow = SlowRequests()
        """Where the coordinator notes slow requests."""
        self._name_of = name_of
        self._conflicts = conflicts
        self._errors: dict[str, tuple[int, str, float]] = {}
        """By kind: how many, the last one's message, and when that was."""
        self.is_watched = False
        """Whether `note` is to be called for each get and put that ends."""
        self._watched_until_s = 0.0
        self._window = self._before = _Window(0.0)
        self._bytes: dict[bytes, int] = {}
        self._answered = (0, 0)
        self._steps = 0
        self._past: deque[tuple[int, int]] = deque(maxlen=PAST_STEPS_MAX)

    def note_answered(self, gets: int, puts: int) -> None:
        """Note how many were answered since the start; to be called every `PAST_STEP_S`."""
        before, self._answered = self._answered, (gets, puts)
        self._past.append((gets - before[0], puts - before[1]))
        self._steps += 1
        if self._steps % LOOK_STEPS == 0:
            self._watch(PAST_STEP_S + WINDOW_S)
        elif self._steps % LOOK_STEPS == 1 and self._steps > 1:
            self._look_at_groups()

    def _look_at_groups(self) -> None:
        """Warn of groups by what was counted in the last step."""
        windows = self._windows
        seconds = max(1.0, self._monotonic() - windows[0].began_s)
        counts = sum((window.groups for window in windows), Counter[bytes]())
        requests = sum(each.total() for window in windows for each in window.latencies.values())
        rates = [(group, count / seconds) for group, count in counts.most_common(1)]
        self._groups.look(self._largest_groups(SHOWN_MAX), rates, requests / seconds)

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return self._groups.metrics()

    def note_error(self, error: DynamoError, times: int = 1) -> None:
        """Count ``times`` requests that failed with ``error``."""
        kind = type(error).__name__
        count = self._errors.get(kind, (0, "", 0.0))[0]
        self._errors[kind] = (count + times, error.message[:TEXT_MAX], self._monotonic())

    @property
    def errors(self) -> int:
        """The number of failed requests since the start."""
        return sum(count for count, _, _ in self._errors.values())

    def note(self, message: Get | Put, outcome: Message | DynamoError, latency_s: float) -> None:
        """Measure a request that has ended."""
        self._window.note(message, latency_s)
        if isinstance(outcome, Fetched):
            self.note_size(message.key, len(outcome.record or b""))
        elif isinstance(message, Put):
            self.note_size(message.key, len(message.value or b""))
        if self._monotonic() > self._watched_until_s:
            self.is_watched = False

    def note_size(self, key: bytes, size_bytes: int) -> None:
        """Note the size of a value, which may be among the largest."""
        self._bytes[key] = size_bytes
        if len(self._bytes) > SHOWN_MAX:
            del self._bytes[min(self._bytes, key=self._bytes.__getitem__)]

    def report(self, node: str, in_flight: int) -> Activity:
        """The stats of this node, called ``node``. It is watched from now on."""
        now_s = self._monotonic()
        self._watch(WATCHED_S)
        windows = self._windows
        found = NodeActivity(
            node,
            int((now_s - windows[0].began_s) * 1000),
            _latencies(window.latencies[Get] for window in windows),
            _latencies(window.latencies[Put] for window in windows),
            in_flight,
            [
                ErrorCount(kind, count, last, _age_ms(now_s, at_s))
                for kind, (count, last, at_s) in sorted(self._errors.items())
            ],
            _highest(sum((window.keys for window in windows), Counter())),
            _highest(self._bytes),
            _highest(self._conflicts),
            self._slow_requests(now_s),
            list(self._past),
            _highest(sum((window.groups for window in windows), Counter())),
            [KeyFigure(*each) for each in self._largest_groups(SHOWN_MAX)],
        )
        if now_s - self._window.began_s >= WINDOW_S:
            self._before, self._window = self._window, _Window(now_s)
        return Activity([found], [])

    def _watch(self, seconds: float) -> None:
        """Have requests measured for so long."""
        now_s = self._monotonic()
        if not self.is_watched:
            self.is_watched = True
            self._window = self._before = _Window(now_s)
        self._watched_until_s = max(self._watched_until_s, now_s + seconds)

    @property
    def _windows(self) -> list[_Window]:
        return [self._window] if self._window is self._before else [self._before, self._window]

    def _slow_requests(self, now_s: float) -> list[SlowRequest]:
        return [
            SlowRequest(line.what, key, _age_ms(now_s, line.ended_s), line.stages(self._name_of))
            for key, line in self.slow.latest(SHOWN_MAX)
        ]

    def _check(self) -> None:
        assert len(self._window.keys) <= KEYS_MAX
        assert len(self._bytes) <= SHOWN_MAX


def _counted(counts: Counter[bytes], key: bytes) -> Counter[bytes]:
    """``counts`` with one more of ``key``."""
    if key not in counts and len(counts) >= KEYS_MAX:
        counts = Counter(dict(counts.most_common(KEYS_MAX // 2)))
    counts[key] += 1
    return counts


def _age_ms(now_s: float, then_s: float) -> int:
    return max(0, int((now_s - then_s) * 1000))


def _highest(counts: Mapping[bytes, int]) -> list[KeyFigure]:
    return [KeyFigure(*item) for item in Counter(counts).most_common(SHOWN_MAX)]


def _latencies(counts: Iterable[Counter[int]]) -> list[tuple[int, int]]:
    """The microseconds in the middle of each step, and the number of requests there."""
    return [
        (round(2 ** ((step + 0.5) / STEPS_PER_OCTAVE)), count)
        for step, count in sorted(sum(counts, Counter()).items())
    ]

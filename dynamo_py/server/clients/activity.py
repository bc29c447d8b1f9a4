"""Collects live statistics about this node's client requests, for administrators.

Problems are always counted, and every few seconds the node records its number of requests.
All other statistics are collected only while someone keeps requesting reports, and for 5 s of every
minute in order to warn about busy groups. At other times, the cost per request is one check of
`ActivityMeter.is_watched`. Requests are attributed to clients only for reports, but the writers of
siblings are always recorded.

The reported latencies and keys cover the last few seconds: the current time window and the previous
window.

A *group* is a set of related keys that a sorted bucket stores together, in one partition.
`PAST_STEP_S` is the length of one interval in the history of request counts.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence

from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.requests.coordinator.page_work import PageWork
from dynamo_py.requests.coordinator.slow_requests import SlowRequests
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.runtime.observability.rankings import RankedKeys
from dynamo_py.server.clients.client_loads import (
    Client,
    ClientLoads,
    SiblingWriters,
    busiest_clients,
    main_clients,
)
from dynamo_py.server.clients.group_warnings import GroupWarnings
from dynamo_py.server.clients.recent_problems import RecentProblems
from dynamo_py.server.clients.request_problems import RequestProblems
from dynamo_py.wire.client.activity import (
    PAST_STEP_S,
    PAST_STEPS_MAX,
    Activity,
    ErrorCount,
    KeyFigure,
    NodeActivity,
    SlowRequest,
)
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.transactions import KEYS_MAX as COMMIT_KEYS_MAX
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Copy, Fetched, Get, Put, Scan
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

WATCHED_S = 30.0
"""How long requests continue to be measured after a report was requested."""
WINDOW_S = 4.0
"""Minimum age of a window before a report starts a new window."""
KEYS_MAX = 4096
"""Maximum number of keys that a window counts. At the limit, the less busy half is dropped."""
SAMPLE_EVERY_STEPS = 12
"""The number of intervals of `PAST_STEP_S` in a minute. Requests are sampled during one of these
intervals, even if no report was requested."""
SHOWN_MAX = 20
"""Maximum number of entries in each list of keys or slow requests in a report."""
TEXT_MAX = 1000
"""Maximum number of characters that are kept of an error message."""
STEPS_PER_OCTAVE = 4
"""The number of histogram steps for each doubling of latency. Latencies within one step differ by
less than 20 %."""

Paged = Scan | Find | CountKeys
"""A request for one page of keys."""


class _Window:
    """Statistics about the requests that have finished since ``started_s``."""

    def __init__(self, started_s: float) -> None:
        self.started_s = started_s
        self.latencies: dict[type[Message], Counter[int]] = {Get: Counter(), Put: Counter()}
        """A latency histogram for gets and another for puts: the request count by step."""
        self.keys = RankedKeys[int](KEYS_MAX, int)
        self.groups = RankedKeys[int](KEYS_MAX, int)
        """The number of requests for each group of a sorted bucket."""
        self.clients = ClientLoads()
        self.commits: Counter[int] = Counter()
        """A latency histogram for the commits of transactions."""
        self.conflicts = 0
        self.conflict_keys = RankedKeys[int](KEYS_MAX, int)

    def record(self, message: Get | Put, latency_s: float) -> None:
        """Count a finished request."""
        step = int(STEPS_PER_OCTAVE * math.log2(max(1.0, latency_s * 1e6)))
        self.latencies[type(message)][step] += 1
        _count(self.keys, message.key)
        if is_sorted(message.key):
            _count(self.groups, group_of(message.key))

    def record_commit(
        self, client: Client, commit: Commit, outcome: Message | DynamoError, latency_s: float
    ) -> None:
        """Count a finished commit, once for each of its buckets in the client's load."""
        # The histogram's steps are logarithmic in microseconds.
        self.commits[int(STEPS_PER_OCTAVE * math.log2(max(1.0, latency_s * 1e6)))] += 1
        parts = commit.parts[:COMMIT_KEYS_MAX]  # A rejected commit may have any number.
        buckets = dict.fromkeys(part.key.partition(SEPARATOR)[0] for part in parts)
        for bucket in buckets:
            load = self.clients.of(client, bucket + SEPARATOR)
            load.commits += 1
            load.busy_ms += latency_s * 1000 / len(buckets)
        if isinstance(outcome, ConditionFailed):
            self.conflicts += 1
            if outcome.part is not None:  # The position of the key whose condition has failed.
                _count(self.conflict_keys, parts[outcome.part].key)


class ActivityMeter:
    """Counts errors at all times, and measures latencies and busy keys while `is_watched` is
    True."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        name_of: Callable[[bytes], str],
        conflicts: Mapping[bytes, int],
        largest_groups: Callable[[int], list[tuple[bytes, int]]],
        problems: RecentProblems,
    ) -> None:
        """``name_of`` returns a node's name, given its id.

        ``conflicts`` maps each key that has siblings to its number of values. ``largest_groups(n)``
        returns the n largest groups, each with its number of keys.
        """
        self._largest_groups = largest_groups
        self._groups = GroupWarnings()
        self._monotonic = monotonic
        self.slow = SlowRequests()
        """The log in which the coordinator records slow requests."""
        self.problems = RequestProblems(problems, monotonic)
        self._name_of = name_of
        self._conflicts = conflicts
        self._errors: dict[str, tuple[int, str, float]] = {}
        """For each error type: the count, and the message and time of the latest error."""
        self.is_watched = False
        """Whether requests are being measured. If so, call `record` for each finished get or
        put."""
        self.tracks_clients = False
        """Whether requests are also attributed to clients, because a report was requested."""
        self.sibling_writers = SiblingWriters(conflicts)
        self._pages = self._rows = self._tombstones = 0
        self._committed = self._conflicted = 0
        self._watched_until_s = 0.0
        self._window = self._previous = _Window(0.0)
        self._value_sizes: dict[bytes, int] = {}
        self._smallest_size_bytes = -1
        """The size that a value must exceed to be added to `_value_sizes`."""
        self._answered = (0, 0)
        self._steps = 0
        self._past: deque[tuple[int, int]] = deque(maxlen=PAST_STEPS_MAX)

    def record_answered(self, gets: int, puts: int) -> None:
        """Record the total numbers of gets and puts answered so far. Call this every
        `PAST_STEP_S`."""
        gets_before, puts_before = self._answered
        self._answered = (gets, puts)
        self._past.append((gets - gets_before, puts - puts_before))
        self.problems.advance(gets + puts)
        self._steps += 1
        self._end_expired_watch()
        # Once a minute, sample the requests for one interval, and evaluate them at its end.
        if self._steps % SAMPLE_EVERY_STEPS == 0:
            self._watch(PAST_STEP_S + WINDOW_S)
        elif self._steps % SAMPLE_EVERY_STEPS == 1 and self._steps > 1:
            self._warn_about_groups()

    def _warn_about_groups(self) -> None:
        """Warn about large or busy groups, using the requests sampled in the last interval."""
        windows = self._windows
        seconds = max(1.0, self._monotonic() - windows[0].started_s)
        counts = _summed(window.groups for window in windows)
        requests = sum(each.total() for window in windows for each in window.latencies.values())
        # Only the busiest group is checked for its rate.
        rates = [(group, count / seconds) for group, count in counts.most_common(1)]
        self._groups.update(self._largest_groups(SHOWN_MAX), rates, requests / seconds)

    def metrics(self) -> dict[str, float]:
        """Return the metrics about scans, transactions, and large and busy groups, by name."""
        return {
            "scan_pages_total": self._pages,
            "scan_rows_total": self._rows,
            "scan_tombstones_total": self._tombstones,
            "transactions_committed_total": self._committed,
            "transactions_conflicted_total": self._conflicted,
            "largest_group_keys": sum(keys for _, keys in self._largest_groups(1)),
            **self._groups.metrics(),
        }

    def record_error(self, error: DynamoError, times: int = 1) -> None:
        """Count ``times`` requests that failed with ``error``."""
        kind = type(error).__name__
        count = self._errors.get(kind, (0, "", 0.0))[0]
        self._errors[kind] = (count + times, error.message[:TEXT_MAX], self._monotonic())

    @property
    def errors(self) -> int:
        """The number of failed requests since the node started."""
        return sum(count for count, _, _ in self._errors.values())

    def record(self, message: Get | Put, outcome: Message | DynamoError, latency_s: float) -> None:
        """Record the latency, key and value size of a finished request."""
        self._window.record(message, latency_s)
        if isinstance(outcome, Fetched):
            self.record_size(message.key, len(outcome.record or b""))
        elif isinstance(message, Put):
            self.record_size(message.key, len(message.value or b""))
        if self._monotonic() > self._watched_until_s:
            self.is_watched = self.tracks_clients = False

    def record_client(
        self, client: Client, message: Get | Put, outcome: Message | DynamoError, latency_s: float
    ) -> None:
        """Attribute a finished get or put to ``client``."""
        self._window.clients.count_key(client, message.key)
        load = self._window.clients.of(client, message.key)
        load.busy_ms += latency_s * 1000
        if isinstance(message, Get):
            load.gets += 1
            if isinstance(outcome, Fetched | Copy):
                self.problems.moved(client, message, len(outcome.record or b""))
        else:
            load.puts += 1

    def record_bulk(self, client: Client, keys: Sequence[bytes], latency_s: float) -> None:
        """Attribute a finished write of several ``keys`` to ``client``."""
        for key in keys:
            load = self._window.clients.of(client, key)
            load.puts += 1
            load.busy_ms += latency_s * 1000 / len(keys)

    def record_commit(
        self, client: Client, commit: Commit, outcome: Message | DynamoError, latency_s: float
    ) -> None:
        """Count a finished attempt of ``client`` to commit a transaction."""
        self._committed += not isinstance(outcome, DynamoError)
        self._conflicted += isinstance(outcome, ConditionFailed)
        if self.tracks_clients:
            self._window.record_commit(client, commit, outcome, latency_s)

    def record_page(
        self, client: Client | None, asked: Paged, work: PageWork, latency_s: float
    ) -> None:
        """Count a finished page. ``client`` is None if another node has forwarded the request."""
        self._pages += 1
        self._rows += work.rows
        self._tombstones += work.tombstones
        if self.tracks_clients and client is not None:
            load = self._window.clients.of(client, _prefix_of(asked))
            load.scans += 1
            load.rows += work.rows
            load.tombstones += work.tombstones
            load.puts += work.deleted
            load.busy_ms += latency_s * 1000
            load.queued_ms += work.queued_s * 1000
            # A patient scan, such as a backup's, lets the node run it as background work.
            load.background += isinstance(asked, Scan) and asked.patient

    def record_size(self, key: bytes, size_bytes: int) -> None:
        """Record the size of a key's value. Only the `SHOWN_MAX` largest values are remembered."""
        sizes = self._value_sizes
        if size_bytes <= self._smallest_size_bytes and key not in sizes:
            return
        sizes[key] = size_bytes
        if len(sizes) > SHOWN_MAX:
            del sizes[min(sizes, key=sizes.__getitem__)]
        if len(sizes) == SHOWN_MAX:
            self._smallest_size_bytes = min(sizes.values())

    def report(self, node: str, in_flight: int) -> Activity:
        """Return the statistics of this node, whose name is ``node``.

        This also starts or extends the measuring of requests, for `WATCHED_S`. Afterwards, a new
        window starts if the current one is old enough.
        """
        now_s = self._monotonic()
        self._end_expired_watch()
        # Any current window is from the periodic sample, and has no figures by client. Clearing
        # `is_watched` makes `_watch` start a new window.
        if not self.tracks_clients:
            self.is_watched = False
            self.tracks_clients = True
        self._watch(WATCHED_S)
        windows = self._windows
        hot = _highest(_summed(window.keys for window in windows))
        siblings = _highest(self._conflicts)
        loads = [window.clients for window in windows]
        found = NodeActivity(
            node,
            int((now_s - windows[0].started_s) * 1000),
            _latencies(window.latencies[Get] for window in windows),
            _latencies(window.latencies[Put] for window in windows),
            in_flight,
            [
                ErrorCount(kind, count, last, _age_ms(now_s, at_s))
                for kind, (count, last, at_s) in sorted(self._errors.items())
            ],
            hot,
            _highest(self._value_sizes),
            siblings,
            self._slow_requests(now_s),
            list(self._past),
            _highest(_summed(window.groups for window in windows)),
            [KeyFigure(*each) for each in self._largest_groups(SHOWN_MAX)],
            busiest_clients(loads, SHOWN_MAX),
            main_clients(loads, [each.key for each in hot]),
            self.sibling_writers.report([each.key for each in siblings], SHOWN_MAX),
            commits=_latencies(window.commits for window in windows),
            conflicts=sum(window.conflicts for window in windows),
            conflict_keys=_highest(_summed(window.conflict_keys for window in windows)),
        )
        if now_s - self._window.started_s >= WINDOW_S:
            self._previous = self._window
            self._window = _Window(now_s)
        return Activity([found], [])

    def _end_expired_watch(self) -> None:
        if self._monotonic() > self._watched_until_s:
            self.is_watched = self.tracks_clients = False

    def _watch(self, seconds: float) -> None:
        """Measure requests for at least the next ``seconds``."""
        now_s = self._monotonic()
        if not self.is_watched:
            self.is_watched = True
            self._window = self._previous = _Window(now_s)
        self._watched_until_s = max(self._watched_until_s, now_s + seconds)

    @property
    def _windows(self) -> list[_Window]:
        return [self._window] if self._window is self._previous else [self._previous, self._window]

    def _slow_requests(self, now_s: float) -> list[SlowRequest]:
        return [
            SlowRequest(line.what, key, _age_ms(now_s, line.ended_s), line.stages(self._name_of))
            for key, line in self.slow.latest(SHOWN_MAX)
        ]

    def _check(self) -> None:
        assert len(self._window.keys.values) <= KEYS_MAX
        assert len(self._window.conflict_keys.values) <= KEYS_MAX
        assert len(self._value_sizes) <= SHOWN_MAX


def _count(counts: RankedKeys[int], key: bytes) -> None:
    counts.put(key, counts.values.get(key, 0) + 1)


def _summed(tables: Iterable[RankedKeys[int]]) -> Counter[bytes]:
    return sum((Counter(each.values) for each in tables), Counter[bytes]())


def _prefix_of(asked: Paged) -> bytes:
    if isinstance(asked, CountKeys):
        return b""
    return asked.prefix if isinstance(asked, Scan) else asked.bucket


def _age_ms(now_s: float, then_s: float) -> int:
    return max(0, int((now_s - then_s) * 1000))


def _highest(counts: Mapping[bytes, int]) -> list[KeyFigure]:
    return [KeyFigure(*item) for item in Counter(counts).most_common(SHOWN_MAX)]


def _latencies(counts: Iterable[Counter[int]]) -> list[tuple[int, int]]:
    """Merge histograms into pairs of a step's midpoint in microseconds and its request count."""
    return [
        (round(2 ** ((step + 0.5) / STEPS_PER_OCTAVE)), count)
        for step, count in sorted(sum(counts, Counter()).items())
    ]

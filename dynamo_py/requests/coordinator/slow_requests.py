"""Remembers where recent slow requests spent their time, for ``dyn-cli explain``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice

SLOW_S = 0.05
"""A request that takes at least this long is remembered as slow."""
KEYS_MAX = 1024
KEYS_BYTES_MAX = 1024 * 1024
"""Maximum total size of the remembered keys."""


class Timeline:
    """The steps of one request, or of one batched group of requests, with their times."""

    __slots__ = ("_monotonic", "_started", "_steps", "what")

    def __init__(
        self, what: str, monotonic: Callable[[], float], began_s: float | None = None
    ) -> None:
        """The timeline starts at ``began_s``, or now if that is None."""
        self.what = what
        self._monotonic = monotonic
        self._started = monotonic() if began_s is None else began_s
        self._steps: list[tuple[float, str, bytes]] = []

    def mark(self, step: str, node: bytes = b"") -> None:
        """Record that ``step`` has just finished. ``node`` is the node that did it, if any."""
        self._steps.append((self._monotonic(), step, node))

    @property
    def took_s(self) -> float:
        """Seconds from the start to the last step."""
        return self._steps[-1][0] - self._started if self._steps else 0.0

    @property
    def ended_s(self) -> float:
        """The time of the last step, on the timeline's monotonic clock."""
        return self._started + self.took_s

    def stages(self, name_of: Callable[[bytes], str]) -> list[tuple[str, int]]:
        """Return each step's description, and the microseconds since the previous step."""
        moments = [self._started, *(moment for moment, _, _ in self._steps)]
        return [
            (f"{name_of(node)} {step}" if node else step, round((moment - before) * 1e6))
            for before, (moment, step, node) in zip(moments, self._steps, strict=False)
        ]

    def lines(self, name_of: Callable[[bytes], str]) -> list[str]:
        """Return one line of text for each step."""
        return [
            f"{(moment - self._started) * 1000:8.1f} ms  {self.what}: "
            + (f"{name_of(node)} {step}" if node else step)
            for moment, step, node in self._steps
        ]


class SlowRequests:
    """The timelines of the most recent slow requests, for at most `KEYS_MAX` keys in total."""

    def __init__(self) -> None:
        self._recent: deque[tuple[Sequence[bytes], Timeline]] = deque()
        """The keys of each slow group of requests and its timeline, oldest first."""
        self._keys_count = self._keys_bytes = 0

    def record(self, keys: Sequence[bytes], timeline: Timeline) -> None:
        """Remember the timeline of the finished requests for ``keys``, if they were slow.

        This has to be cheap, because nearly all requests are slow while thousands of values are
        being stored concurrently.
        """
        if timeline.took_s < SLOW_S:
            return
        self._recent.append((keys, timeline))
        self._keys_count += len(keys)
        self._keys_bytes += sum(map(len, keys))
        # Drop the oldest timelines, but keep the newest even if it alone has too many keys.
        while len(self._recent) > 1 and (
            self._keys_count > KEYS_MAX or self._keys_bytes > KEYS_BYTES_MAX
        ):
            dropped, _ = self._recent.popleft()
            self._keys_count -= len(dropped)
            self._keys_bytes -= sum(map(len, dropped))

    def find(self, key: bytes) -> Timeline | None:
        """Return the timeline of the last slow request for ``key``, if any. O(`KEYS_MAX`)."""
        return next((line for keys, line in reversed(self._recent) if key in keys), None)

    def latest(self, count: int) -> list[tuple[bytes, Timeline]]:
        """Return the last ``count`` slow timelines, newest first, each with one of its keys."""
        return [(keys[-1], line) for keys, line in islice(reversed(self._recent), count)]

    def _check(self) -> None:
        assert self._keys_count == sum(len(keys) for keys, _ in self._recent)
        assert self._keys_bytes == sum(len(key) for keys, _ in self._recent for key in keys)
        assert self._keys_count <= KEYS_MAX or len(self._recent) == 1
        assert self._keys_bytes <= KEYS_BYTES_MAX or len(self._recent) == 1

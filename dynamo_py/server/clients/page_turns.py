"""Shares a node fairly among scans, counts, finds and feeds, and puts gets and puts before them.

Each page needs a *turn*. There are as many turns as one scan can use, so a lone scan never waits.
If more pages arrive, these rules apply:

1. Waiting pages start round-robin by user, within a user by host, and within a host by connection.
2. While the node also answers gets or puts, there are fewer turns, because each get waits behind
   all pages that are being read. Distant replicas add turns, because waiting for them is free.
3. Rule 2 is suspended while a page has waited for half of its timeout, so that yielding to gets
   does not make scans fail.
4. Turns expire if none of their pages has finished for `STALL_S`. These pages probably wait for a
   slow replica, and must not block the pages of other partitions. Turns do not expire while event
   loops lag, because more pages would only make each of them slower.
5. While the event loop has no lag, waiting pages get extra turns. Otherwise the network's latency
   would limit the rate of pages on a node that has time for them.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Hashable

import trio

from dynamo_py.client.scans.scanning import CONCURRENT_PARTITIONS_MAX
from dynamo_py.errors import Overloaded
from dynamo_py.net.admission import busy
from dynamo_py.runtime.fair_queue import FairQueue
from dynamo_py.runtime.loop.phases import LAG_S

TURNS_MAX = CONCURRENT_PARTITIONS_MAX
"""Maximum number of pages that have a turn, apart from extra turns."""
LAGGING_TURNS = TURNS_MAX // 2
"""The number of turns while event loops lag. Pages also delay the gets and puts of other nodes."""
TURNS_MIN = 2
"""The number of turns while more than `TURNS_MAX` pages compete with gets and puts."""
DELAY_PER_TURN_S = 0.003
DELAY_KEPT_S = 60.0
"""The shortest read of the last `DELAY_KEPT_S` estimates the network's delay. Each
`DELAY_PER_TURN_S` of it adds one turn to `TURNS_MIN`."""
YIELD_S = 0.5
"""How long after a get or put the pages still yield."""
STALL_S = 0.05
TURN_S_MAX = 0.25
"""Maximum duration of a turn while other pages keep finishing."""
PROBE_S = 0.002
LAG_S_MAX = 0.0015
IDLE_PROBES = 5
"""The node has spare time if this many consecutive sleeps of `PROBE_S` have each ended at most
`LAG_S_MAX` late. The selector's rounding alone can add a millisecond."""
EXTRA_TURNS_MAX = 4
"""Maximum number of extra turns after one probe. Every `IDLE_PROBES` probes without lag add one.
A late probe halves the number, because even an idle node sometimes pauses."""
URGENT_SHARE = 0.5
"""The share of its timeout after which a waiting page is urgent."""
WAIT_SHARE_MAX = 0.75
"""The share of its timeout after which a waiting page is rejected, because its reply might come
too late, and the client would take this node for dead."""
QUEUE_SHARE = 0.5
"""The share of a node's requests in flight that waiting pages may take. Beyond it, only clients
without a waiting page may add one."""

Turn = trio.Event
"""Identifies a page, and is set when the page may start."""


class PageTurns:
    """Decides when each page may be read."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        *,
        lag_s: Callable[[], float],
        answered: Callable[[], int],
        requests_max: Callable[[], int],
        start_task: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        """``answered`` returns the number of gets and puts that the node has answered, and
        ``requests_max`` its limit on requests in flight. See `ServingNode` for ``lag_s``."""
        self._lag_s = lag_s
        self._monotonic = monotonic
        self._answered = answered
        self._requests_max = requests_max
        self._start_task = start_task
        self._queue: FairQueue[Turn] = FairQueue()
        self.waiting = 0
        """The number of pages that wait for a turn."""
        self.urgent = 0
        """The number of these pages that have waited for `URGENT_SHARE` of their timeout."""
        self._started_s: dict[Turn, float] = {}
        """The time at which each current turn has started."""
        self._progress_s = -math.inf
        """The last time at which a page finished within its turn."""
        self._is_probing = False
        self._delay_s = 0.0
        self._delay_until_s = -math.inf
        self._last_answered = 0
        self._checked_s = self._yields_until_s = -math.inf
        self._lags_until_s = -math.inf

    async def take(self, user: str, host: str, connection: Hashable, deadline: float) -> Turn:
        """Wait for a turn, which the caller must `end`. Raises `Overloaded` if there is none."""
        turn = Turn()
        if not self.waiting and len(self._started_s) < TURNS_MAX:
            self._started_s[turn] = self._monotonic()
            return turn
        # If the queue is full, only a client that has no waiting page may add one.
        if self.waiting >= QUEUE_SHARE * self._requests_max() and self._queue.has((user, host)):
            raise _too_many()
        self._queue.add((user, host, connection), turn)
        self.waiting += 1
        self._start_next()
        if not self._is_probing:
            self._is_probing = True
            self._start_task(self._use_spare_time)
        try:
            await self._wait(turn, max(0.0, deadline - self._monotonic()))
        except BaseException:  # Leave the queue, or pass on a turn that has just been granted.
            if not turn.is_set():
                self._queue.remove(turn)
                self.waiting -= 1
            self.end(turn)
            raise
        return turn

    async def _wait(self, turn: Turn, timeout_s: float) -> None:
        """Wait for ``turn``. The page first waits normally, and then counts as urgent (rule 3).

        Raises `Overloaded` after `WAIT_SHARE_MAX` of the timeout.
        """
        with trio.move_on_after(URGENT_SHARE * timeout_s):
            await turn.wait()
            return
        self.urgent += 1
        try:
            self._start_next()
            with trio.move_on_after((WAIT_SHARE_MAX - URGENT_SHARE) * timeout_s):
                await turn.wait()
        finally:
            self.urgent -= 1
        if not turn.is_set():
            raise _too_many()

    async def _use_spare_time(self) -> None:
        """Apply rules 4 and 5 whenever a probe finds no lag, until no page waits."""
        punctual = 0  # Grows with each sleep that ends on time, and is halved by a late one.
        while self.waiting:
            # On a lagging node, frequent probes would take much of the little time that it has.
            pause_s = STALL_S if self._monotonic() < self._lags_until_s else PROBE_S
            due_s = self._monotonic() + pause_s
            await trio.sleep(pause_s)
            now_s = self._monotonic()
            punctual = punctual + 1 if now_s <= due_s + LAG_S_MAX else punctual // 2
            if max(now_s - due_s, self._lag_s()) > LAG_S:
                self._lags_until_s, punctual = now_s + TURN_S_MAX, 0
            if now_s >= self._lags_until_s:
                self._expire(now_s)
            self._start_next()
            punctual = min(punctual, EXTRA_TURNS_MAX * IDLE_PROBES)
            self._start(punctual // IDLE_PROBES, now_s)
        self._is_probing = False

    def record_read(self, seconds: float) -> None:
        """Record how long it took to read a page."""
        now_s = self._monotonic()
        if seconds <= self._delay_s or now_s >= self._delay_until_s:
            self._delay_s = seconds
            self._delay_until_s = now_s + DELAY_KEPT_S

    def end(self, turn: Turn) -> None:
        """Pass ``turn`` on to the next page, unless it has already expired."""
        if self._started_s.pop(turn, None) is not None:
            self._progress_s = self._monotonic()
        if self.waiting:
            self._start_next()

    def _expire(self, now_s: float) -> None:
        # Turns expire sooner if no page finishes, so that stuck pages cannot block all others.
        is_stalled = now_s >= self._progress_s + STALL_S
        oldest_s = now_s - (STALL_S if is_stalled else TURN_S_MAX)
        self._started_s = {turn: at for turn, at in self._started_s.items() if at > oldest_s}

    def _start_next(self) -> None:
        """Give the free turns to waiting pages."""
        now_s = self._monotonic()
        turns_max = LAGGING_TURNS if now_s < self._lags_until_s else TURNS_MAX
        if self._must_yield(now_s):
            # Rule 2: use few turns, plus some more if the replicas are far away.
            turns_max = min(turns_max, TURNS_MIN + int(self._delay_s / DELAY_PER_TURN_S))
        self._start(turns_max - len(self._started_s), now_s)

    def _start(self, count: int, now_s: float) -> None:
        for _ in range(min(count, self.waiting)):
            turn = self._queue.pop()
            self.waiting -= 1
            self._started_s[turn] = now_s
            turn.set()

    def _must_yield(self, now_s: float) -> bool:
        """Return whether pages must get fewer turns, in favour of gets and puts (rules 2 and 3)."""
        # Polling a counter costs gets and puts nothing. If it has changed, they were answered at
        # some time since the previous poll, so the period of yielding counts from that poll.
        if (answered := self._answered()) != self._last_answered:
            self._last_answered = answered
            self._yields_until_s = self._checked_s + YIELD_S
        self._checked_s = now_s
        is_crowded = self.waiting + len(self._started_s) > TURNS_MAX
        return is_crowded and now_s < self._yields_until_s and not self.urgent

    def _check(self) -> None:
        assert self._is_probing or not self.waiting
        assert self.waiting == len(self._queue.paths)


def _too_many() -> Overloaded:
    return busy(
        "too many scans, counts, finds and feeds are waiting at this node: run fewer concurrently,"
        " or try again (`dyn-cli top` shows the clients that scan)"
    )

"""Bounds the calls that one store has in flight. The other calls wait unsent, at a constant cost.

The first `UNPACED_MAX` concurrent calls start immediately. Any further call needs a slot at a
*gate*, which it holds through its retries, but never in user code. Gets and puts have one gate
for each node, so that a busy node does not delay other nodes' keys. Other calls have one per kind.

If a node rejects a request because it is busy, the call's gate halves its limit, and then slowly
raises it again. The excess of a spike therefore waits in the client, and costs the nodes nothing.

Waiting calls start round-robin by bucket and by key, and those that complete earlier work go first.
A call that has waited for `LATE_SHARE` of its timeout lets all others pass. Otherwise, in a long
spike, every call would start with too little time left.

Waiting costs about as much CPU time as a whole call, mostly in the garbage collector. If thousands
of calls time out, their gate is *flooded*: it keeps a short queue, and rejects the rest.
Calls of other groups still join the queue, because the round-robin serves them in time.

If threads share a store, their number bounds its calls, so only the steps of transactions need
slots. The main thread needs none, because a signal could interrupt it while it changes a gate.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from dynamo_py.client.timeouts import Patience
from dynamo_py.errors import Overloaded
from dynamo_py.net.admission import busy
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.fair_queue import URGENT, FairQueue
from dynamo_py.wire.client.cuts import OpenSnapshot
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.key_requests import completes_a_call, scope_of
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

UNPACED_MAX = 256
"""Maximum number of calls in flight without a slot, unless calls wait or the store is strained."""
SLOTS_MIN, SLOTS_STRAINED, SLOTS_MAX = 32, 64, 1024
"""The bounds of a gate's limit, and its first limit for threads or in a strained store."""
KEY_SLOTS = 512
"""The limit of the extra gate for one key, so that a held key cannot take all slots of its node."""
OTHER_SLOTS_MIN: dict[Hashable, int] = {OpenSnapshot: 128, Commit: 10}
"""Exceptions to `SLOTS_MIN`. A cut needs many sharers. A commit makes several writes in a row,
so slow nodes finish only a few concurrent commits in time."""
BULK_KEYS_MIN, BULK_KEYS_MAX = 256, 4096
"""The bounds of a gate for bulk calls, in keys that are in flight."""
LIGHT_CALLS_MAX = 8
"""A bucket with fewer calls uses separate gates. A lock's renewal must not wait for the slots of a
busy bucket, whose calls may hold them for long."""
STRAINED_S, GATE_STRAINED_S = 3.0, 15.0
"""How long after a rejection a store and a gate count as *strained*."""
HALVING_S = 0.5
"""Minimum time between two halvings, because one overload rejects many requests."""
GROWTH, DECLINE = 0.1, 0.5
"""The growth of a gate's limit with each call, and its decline with a strained gate's slow call.
Until the first rejection, a fast call adds 1."""
SLOW_S = 1.0
"""A call is slow if it holds its slot for longer than this."""
LATE_SHARE = 0.3
TURN_LATE_SHARE = 0.15
"""Replaces `LATE_SHARE` for the turn of a call whose later steps have to wait too."""
WAIT_SHARE_MAX = 0.75
"""The share of its timeout after which a waiting call fails. A write that started later would
probably end with an unknown outcome."""
FLOOD_CALLS_MIN, FLOODED_WAITING_MAX = 8192, 1024
"""The number of a store's waiting calls from which a failed wait starts a flood, and the length of
a gate's queue in a flood."""
FLOOD_S, FLOOD_S_MAX = 1.0, 60.0
"""A flood ends after the first time without a rejected call, or the second without a failed wait.
Rejections alone prove no overload: a fixed number of callers may only need a longer queue."""

T = TypeVar("T")
Call = Callable[..., Awaitable[T]]
"""Makes a call, given the rest of its timeout as the keyword argument ``timeout_s``."""


class Wakeup(Protocol):
    """An event with which one task or thread that uses a store wakes another."""

    def set(self) -> None:
        """Wake the waiter. If nothing is waiting, the next `wait` returns immediately."""
        ...

    async def wait(self, timeout_s: float) -> None:
        """Wait for `set`, or until ``timeout_s`` has passed."""
        ...


class BulkKind(NamedTuple):
    """Names a gate for bulk calls. They wait only for calls that take about as long."""

    call: str
    size_class: int
    keys_in_flight: int


class _Slot(msgspec.Struct, eq=False):
    """A call's place at a gate, for which the call may still be waiting."""

    pacing: Pacing
    gate: _Gate
    path: tuple[Hashable, ...]
    arrived_s: float
    timeout_s: float
    is_held: bool
    may_requeue: bool = False
    late_share: float = LATE_SHARE
    wake: Callable[[], None] = ignore


class _Flood(msgspec.Struct):
    """Records that a group's calls with a timeout of up to ``timeout_s`` fail unsent."""

    timeout_s: float
    failed_s: float
    rejected_s: float


class _Gate:
    """A limited number of slots, and the calls that wait for them."""

    def __init__(self, limit: int, limit_min: int, limit_max: int) -> None:
        self.limit: float = max(limit, limit_min)
        self.limit_min = limit_min
        self.limit_max = limit_max
        self.held = 0
        self.halved_s = -math.inf
        self.floods: dict[Hashable, _Flood] = {}
        """The last flood of each *group*, which is a path in `waiting` without its key."""
        self.waiting: FairQueue[_Slot] = FairQueue()
        self.late: dict[_Slot, None] = {}

    def leave(self, slot: _Slot, now_s: float) -> None:
        """Remove a call that has ended, and pass the free slots on."""
        if slot.is_held:
            slot.is_held = False
            self.held -= 1
        elif slot in self.waiting.paths:
            self.waiting.remove(slot)
        else:
            self.late.pop(slot, None)
        while self.held < self.limit and (successor := self._next(now_s)):
            self.held += 1
            successor.is_held = True
            successor.wake()

    def _next(self, now_s: float) -> _Slot | None:
        while self.waiting.paths:
            slot = self.waiting.pop()
            if now_s < slot.arrived_s + slot.late_share * slot.timeout_s:
                return slot
            self.late[slot] = None
        return self.late.popitem()[0] if self.late else None  # The newest has the most time left.

    def sheds(self, group: Hashable, now_s: float, timeout_s: float) -> bool:
        """Return whether to reject a new call because of a flood, which that prolongs."""
        flood = self.floods.get(group)
        if flood is None or now_s >= min(flood.rejected_s + FLOOD_S, flood.failed_s + FLOOD_S_MAX):
            return False
        if timeout_s > flood.timeout_s or len(self.waiting.paths) < FLOODED_WAITING_MAX:
            return False
        flood.rejected_s = now_s
        return True

    def adapt(self, now_s: float, *, is_slow: bool) -> None:
        """Adjust the limit at the end of a call. Without a rejection, slowness may be distance."""
        if is_slow and now_s < self.halved_s + GATE_STRAINED_S:
            self.limit = max(self.limit_min, self.limit - DECLINE)
        elif self.held >= self.limit:
            # Rejections come only after a wait, so fast growth would overshoot in a long spike.
            is_wary = is_slow or self.halved_s > -math.inf
            self.limit = min(self.limit_max, self.limit + (GROWTH if is_wary else 1))


_current: ContextVar[_Slot | None] = ContextVar("slot", default=None)
_was_shed: ContextVar[bool] = ContextVar("was_shed", default=False)
"""A task is rejected without a wait only once, so that its retries cannot block the event loop."""


class Pacing:
    """The gates of one store. Callers count their own requests in `in_flight`."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        wakeup: Callable[[], Wakeup] | None,
        node_of: Callable[[bytes], str | None],
    ) -> None:
        """``wakeup`` is None for a store that threads share. See `start_for_threads`.

        ``node_of`` returns the first primary of a routing key, or None in an embedded store.
        """
        self._monotonic = monotonic
        self._wakeup = wakeup
        self._has_threads = wakeup is None
        self._lock: AbstractContextManager[object] = nullcontext()
        """Guards the gates and the counts. No call waits while it holds this lock."""
        self._node_of = node_of
        self.in_flight = 0
        self.unpaced_max = UNPACED_MAX
        """From this value of `in_flight` on, a new request must check `needs_slot`."""
        self.upload_room: Callable[[int, object], AbstractAsyncContextManager[None]] | None = None
        """`UploadWindow.room` of the window that bulk writes share, if the store has one."""
        self._waiting = 0
        self._strained_until_s = -math.inf
        self._keys: dict[bytes, int] = {}
        """The number of slots that are held or awaited for each key."""
        self._buckets: dict[bytes, int] = {}
        """The number of slots that are held or awaited for each bucket."""
        self._gates: dict[Hashable, _Gate] = {}
        """The gates at which a slot is held."""

    def start_for_threads(self, wakeup: Callable[[], Wakeup]) -> None:
        """Let threads wait for slots. Call it again after a fork, which ends the other threads."""
        self._wakeup = wakeup
        self._lock = threading.RLock()  # A finalizer may make a call at any moment.
        self._waiting, self._keys, self._buckets, self._gates = 0, {}, {}, {}

    @property
    def is_strained(self) -> bool:
        """Whether a busy node has recently rejected a request."""
        return self._monotonic() < self._strained_until_s

    def is_overloading(self, key: bytes) -> bool:
        """Return whether this store's own calls may be the reason why ``key`` is slow."""
        return self._keys.get(key, 0) > SLOTS_MIN or self.is_strained

    def is_taking_many_snapshots(self) -> bool:
        """Return whether at least `SLOTS_MIN` snapshots are being taken."""
        gate = self._gates.get(OpenSnapshot)
        return gate is not None and gate.held >= SLOTS_MIN

    def needs_slot(self, timeout_s: object) -> bool:
        """Return whether the caller is a task without a slot."""
        return not self._has_threads and self._step_needs_slot(timeout_s)

    def _step_needs_slot(self, timeout_s: object) -> bool:
        """Like `needs_slot`, but also for threads. A call with an invalid timeout needs none."""
        if self._has_threads and threading.get_ident() == threading.main_thread().ident:
            return False
        is_valid = isinstance(timeout_s, int | float) and (
            0 < timeout_s <= sys.float_info.max or timeout_s == math.inf
        )
        return is_valid and self._wakeup is not None and self._own_slot() is None

    def _own_slot(self) -> _Slot | None:
        # A task that a call has started inherits the slot, and may outlive it.
        slot = _current.get()
        return slot if slot is not None and slot.is_held and slot.pacing is self else None

    def send(self, message: Message, call: Call[T], timeout_s: float) -> Awaitable[T]:
        """Like `run`, for a call that sends ``message``."""
        key, is_urgent = scope_of(message), completes_a_call(message)
        run = partial(self.run, key=key, is_urgent=is_urgent)
        if not isinstance(message, Get | Put):
            return run(type(message), call, timeout_s, may_requeue=True)
        is_light = self._buckets.get(key.partition(SEPARATOR)[0], 0) < LIGHT_CALLS_MAX
        at_node = partial(run, (self._node_of(key), is_light), call, may_requeue=True)
        return run(key, at_node, timeout_s) if key in self._keys else at_node(timeout_s)

    async def wait_for_turn(self, name: Hashable, timeout_s: float, key: bytes = b"") -> float:
        """Wait until a gate has room for a call of several steps, and return the time left."""
        if name not in self._gates or not self._step_needs_slot(timeout_s):
            return timeout_s
        return await self.run(name, _time_left, timeout_s, key=key)

    def step(self, name: Hashable, call: Call[T], timeout_s: float) -> Awaitable[T]:
        """Make one step of a call that has had its turn. It passes the calls that have not."""
        if self._step_needs_slot(timeout_s):
            return self.run(name, call, timeout_s, is_urgent=True)
        return call(timeout_s=timeout_s)

    async def run(
        self,
        name: Hashable,
        call: Call[T],
        timeout_s: float,
        *,
        key: bytes = b"",
        is_urgent: bool = False,
        may_requeue: bool = False,
    ) -> T:
        """Make ``call`` with a slot at the gate ``name``. Raises `Overloaded` if it gets none.

        ``may_requeue`` means that the call has only one request in flight. See `requeue`.
        """
        with self._lock:
            slot = self._enter(name, key, timeout_s, is_urgent=is_urgent)
            slot.may_requeue = may_requeue
            slot.late_share = TURN_LATE_SHARE if call is _time_left else LATE_SHARE
            wakeup = None if slot.is_held else self._queue(slot)
        outer, began_s, left_s = _current.get(), slot.arrived_s, timeout_s
        try:
            if wakeup is not None:
                has_slot = await self._wait(slot, wakeup)
                began_s = self._monotonic()
                left_s -= began_s - slot.arrived_s
                if type(timeout_s) is Patience:
                    left_s = Patience(left_s)
                if not has_slot:
                    raise _not_sent(f"has waited {began_s - slot.arrived_s:.1f} s")
            _current.set(slot)
            return await call(timeout_s=left_s)
        finally:
            now_s = self._monotonic()
            with self._lock:
                if slot.is_held and _current.get() is slot and call is not _time_left:
                    slot.gate.adapt(now_s, is_slow=now_s - began_s > SLOW_S)
                self._leave(name, key, slot, now_s)
            _current.set(outer)

    def _enter(self, name: Hashable, key: bytes, timeout_s: float, *, is_urgent: bool) -> _Slot:
        """Count a new call, and return its slot, which it holds if the gate has room."""
        now_s = self._monotonic()
        if not self._waiting and now_s >= self._strained_until_s:
            self.unpaced_max = UNPACED_MAX
        gate = self._gates.get(name) or self._open(name, now_s)
        bucket, priority = key.partition(SEPARATOR)[0], URGENT if is_urgent else None
        # Keys with a single call share one group, because a group for each would cost much memory.
        others = self._keys.get(key, 0)
        path = bucket, priority, others > 0, key if others else None
        is_in_crowd = not is_urgent and self._buckets.get(bucket, 0) >= FLOODED_WAITING_MAX
        if is_in_crowd and not _was_shed.get() and gate.sheds(path[:-1], now_s, timeout_s):
            _was_shed.set(True)
            raise _not_sent("would wait too long")
        self._keys[key] = others + 1
        self._buckets[bucket] = self._buckets.get(bucket, 0) + 1
        slot = _Slot(self, gate, path, now_s, timeout_s, is_held=gate.held < gate.limit)
        gate.held += slot.is_held
        return slot

    def _leave(self, name: Hashable, key: bytes, slot: _Slot, now_s: float) -> None:
        """Undo `_enter`, and close a gate that is no longer used."""
        slot.gate.leave(slot, now_s)
        if others := self._keys.pop(key) - 1:
            self._keys[key] = others
        bucket = key.partition(SEPARATOR)[0]
        if others := self._buckets.pop(bucket) - 1:
            self._buckets[bucket] = others
        if not slot.gate.held:
            del self._gates[name]

    def _open(self, name: Hashable, now_s: float) -> _Gate:
        # Each thread needs its own connections, and slow nodes take long to accept many.
        starts_small = self._has_threads or now_s < self._strained_until_s
        slots = SLOTS_STRAINED if starts_small else SLOTS_MAX
        if isinstance(name, bytes):
            gate = _Gate(KEY_SLOTS, SLOTS_MIN, KEY_SLOTS)
        elif isinstance(name, BulkKind):
            limits = 2 * slots, BULK_KEYS_MIN, BULK_KEYS_MAX
            gate = _Gate(*(math.ceil(keys / name.keys_in_flight) for keys in limits))
        else:
            gate = _Gate(slots, OTHER_SLOTS_MIN.get(name, SLOTS_MIN), SLOTS_MAX)
        self._gates[name] = gate
        return gate

    def _queue(self, slot: _Slot) -> Wakeup:
        """Add ``slot`` to its gate's queue, and return the event for `_wait`."""
        assert self._wakeup is not None, "`needs_slot` has said so"
        wakeup = self._wakeup()
        slot.wake = wakeup.set
        slot.gate.waiting.add(slot.path, slot)
        self.unpaced_max = 0  # New calls must not overtake this one.
        self._waiting += 1
        return wakeup

    async def _wait(self, slot: _Slot, wakeup: Wakeup) -> bool:
        """Wait until ``slot`` is held. Return False if that has taken too long."""
        last_s = slot.arrived_s + WAIT_SHARE_MAX * slot.timeout_s
        try:
            await wakeup.wait(max(0.0, last_s - self._monotonic()))
        finally:
            with self._lock:
                self._waiting -= 1
        now_s = self._monotonic()
        has_slot = slot.is_held and now_s <= last_s
        if not has_slot and self._waiting >= FLOOD_CALLS_MIN:
            futile_s = slot.timeout_s + FLOOD_S  # Equal timeouts vary a little.
            slot.gate.floods[slot.path[:-1]] = _Flood(futile_s, now_s, now_s)
        return has_slot

    async def requeue(self) -> bool:
        """Before a retry, wait again if the limit has fallen. Return False if no slot is free."""
        slot = self._own_slot()
        if slot is None or not slot.may_requeue or slot.gate.held - 1 < slot.gate.limit:
            return True
        slot.gate.leave(slot, self._monotonic())
        return await self._wait(slot, self._queue(slot))

    def record_rejection(self) -> None:
        """Slow down, because a busy node has rejected a request of the current call."""
        self._strained_until_s = self._monotonic() + STRAINED_S
        self.unpaced_max = 0
        self.halve_limit()

    def halve_limit(self) -> None:
        """Slow down only the calls at the current call's gate."""
        slot, now_s = self._own_slot(), self._monotonic()
        if slot is not None and now_s >= (gate := slot.gate).halved_s + HALVING_S:
            gate.halved_s = now_s
            gate.limit = max(gate.limit_min, min(gate.limit, gate.held) / 2)


async def _time_left(timeout_s: float) -> float:
    """A call that only waits for its turn. Its speed says nothing about the nodes."""
    return timeout_s


def _not_sent(why: str) -> Overloaded:
    return busy(
        f"the call was not sent, because it {why} behind other calls of this"
        " store: make fewer calls concurrently, or raise the timeout"
    )

"""Orders a client's concurrent updates of one key, and groups them into rounds. No I/O.

Concurrent compare-and-set loops waste work: every attempt has one winner, so n updates need about
n²/2 attempts. A plain queue avoids that, but still needs one read and one durable write for each
update. Waiting updates therefore share a *round*, of which they are the *members*:

1. The first update in the queue reads the key and applies its function. The result is the *draft*.
2. It passes the *turn* to the waiting updates, and each applies its function to the draft. Every
   function runs in its caller's own task or thread, because it may use thread-local state.
3. The member with the earliest deadline writes the draft with one compare-and-set, so the write
   ends before any member's timeout.
4. All members get the result of that write. After a conflict they return to the head of the queue.

An update without competitors forms a round by itself, and never waits.

Two rules make this equivalent to running the updates one after the other:

- An update that writes nothing (because its function raised, for example) may only report a value
  that the key really had during the call. If it saw a draft, it waits until the draft is stored. If
  it saw a read, that read must have started after the call did.
- If a member leaves before the write is sent, the draft contains a change that must not be stored.
  The round is then *void*, and the other members start again.

A queue exists only while an update of its key is running. All methods are thread-safe.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from enum import Enum, auto
from itertools import islice

import msgspec

from dynamo_py.causality.field_changes import FieldChange
from dynamo_py.client.results import Stored
from dynamo_py.client.routing.pacing import Wakeup
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.values import Fetched

MEMBERS_MAX = 256
"""Maximum number of updates in a round."""
GATHER_S_MAX = 0.1
"""Maximum time for which a round admits members, which matters if their functions are slow."""
GATHER_SHARE_MAX = 1 / 4
"""Maximum fraction of the first member's remaining timeout that is spent admitting members."""
TIMEOUT_RATIO_MAX = 2.0
"""Updates share a round only if their remaining timeouts differ by at most this factor, so that a
call with a short timeout cannot cut off the write of a call with a long one."""
STALL_S = 1.0
"""If an update's function runs for longer than this, the queue continues without that update. This
prevents a deadlock if the function waits for another thread that is itself in the queue."""


class NextStep(Enum):
    """The next action of an update."""

    WAIT = auto()
    CHANGE = auto()
    """Apply the function to the round's draft or, if there is none yet, to the value that was
    read."""
    WRITE = auto()
    DONE = auto()


class Draft(msgspec.Struct, frozen=True, gc=False):
    """The value that a round is going to write."""

    data: bytes | None
    """The encoded value, or None to delete the key."""
    ttl_ms: int
    context: bytes
    """The context of the read that the round started from."""
    expiry_seen: int | None = None
    """Set if the value should keep the key's expiry time. See `Put.expiry_seen`."""
    expires_ms: int | None = None
    """The expiry time to keep. Only nodes before release 0.4 count ``ttl_ms`` from the write, which
    revives a value that expires during the update."""
    checks_expiry: bool = False
    """Whether a write with a new TTL must fail if the value that was read has expired since."""
    change: FieldChange | None = None
    """The fields that the round has changed, if the bucket merges by field."""
    metadata: dict[str, bytes] = {}
    """The named fields to keep, such as the content type and the index terms of an HTTP client."""
    inherited_expiry: bytes = b""
    """See `Put.inherited_expiry`."""


class Ticket:
    """The position of one update in a queue."""

    queue: KeyQueue
    number: int
    """The order of arrival in the queue."""
    step = NextStep.WAIT
    wakeup: Wakeup | None = None
    changing_since_s = math.inf
    """The time at which the update's function was called, or infinity if it is not running."""
    has_changed = False
    """Whether the current draft contains this update's change."""
    changes_seen = 0
    """The number of changes in the draft after this update's turn."""
    is_solitary = False
    """Whether this update must be written in a round of its own."""
    result: Stored | DynamoError | None = None
    """The result of the round's write, once the step is `NextStep.DONE`."""

    def __init__(self, left: Callable[[], float]) -> None:
        """``left`` returns the remaining timeout in seconds."""
        self.left = left

    def proceed(self, step: NextStep) -> None:
        """Set the next step, and wake the update if it waits."""
        self.step = step
        if self.wakeup is not None:
            self.wakeup.set()


class Round:
    """A batch of updates of one key that share one read and one write."""

    backs_off = False
    """Whether to pause before the read, because the previous round had a conflict."""
    read: Fetched | None = None
    arrivals_before_read = 0
    """Tickets up to this number arrived before the read started."""
    started_s = 0.0
    draft: Draft | None = None
    changes = 0
    invited_s = math.inf
    """When the round started to admit further members."""
    closes_s = 0.0
    """When the round stops admitting members."""
    sent_s: float | None = None
    is_void = False

    def __init__(self) -> None:
        self.members: list[Ticket] = []
        """The updates that wait for the write, in the order of their changes."""
        self.invited: list[Ticket] = []
        """The waiting updates that may still join, in reverse order."""


class _Table:
    """The update queues of one process. A forked child cannot use its parent's threads or lock."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic
        self.process = process_id()
        # Reentrant, because the garbage collector may close an abandoned update at any moment.
        self.lock = threading.RLock()
        self.queues: dict[bytes, KeyQueue] = {}


class KeyQueue:
    """The running updates of one key. Exactly one of them has the turn."""

    arrivals = 0
    conflicts = 0
    """The number of consecutive rounds that another client has won."""
    attempt_s = 0.0
    """The duration of the last round."""
    last_writes_s = (0.0, 0.0)
    """The durations of the last two writes."""
    _members_max = MEMBERS_MAX
    _turn: Ticket | None = None

    def __init__(self, table: _Table, key: bytes) -> None:
        self._table = table
        self._key = key
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()
        self.round = Round()

    @property
    def is_inherited(self) -> bool:
        """Whether the queue belongs to the process that this one was forked from."""
        return self._table.process != process_id()

    def add(self, ticket: Ticket) -> None:
        """Append a new update. The caller holds the lock, or is the only user of the queue."""
        self.arrivals += 1
        ticket.queue, ticket.number = self, self.arrivals
        if self._turn is None:
            self._turn, ticket.step = ticket, NextStep.CHANGE
        else:
            self._waiting[ticket] = None

    def changed(self, ticket: Ticket, draft: Draft | None) -> None:
        """Add the update that has the turn to the round, after its function has run.

        ``draft`` is the function's result, or None if the update has nothing to write.
        """
        with self._table.lock:
            ticket.changing_since_s = math.inf
            if ticket.queue is not self:  # It stalled, and was moved to a private queue.
                ticket.queue.changed(ticket, draft)
                return
            current = self.round
            ticket.step = NextStep.WAIT
            ticket.has_changed = draft is not None
            current.members.append(ticket)
            if draft is not None:
                # The round's first change chooses the waiting updates that may join it.
                if current.draft is None and self._waiting and not ticket.is_solitary:
                    self._invite(ticket)
                current.draft = draft
                current.changes += 1
            ticket.changes_seen = current.changes
            if current.invited or current.is_void or len(current.members) > 1:
                self._pass_turn()
            else:  # A round of one, which is the usual case.
                ticket.step = NextStep.WRITE

    def _invite(self, first: Ticket) -> None:
        """Choose the waiting updates that may join the round that ``first`` has started."""
        current = self.round
        left_s = first.left()
        # Invite only updates with a similar timeout, because the shortest one limits the write.
        low_s, high_s = left_s / TIMEOUT_RATIO_MAX, left_s * TIMEOUT_RATIO_MAX
        suitable = (t for t in self._waiting if not t.is_solitary and low_s <= t.left() <= high_s)
        # Reversed, so that `pop` returns the update that has waited longest.
        current.invited = list(islice(suitable, self._members_max - 1))[::-1]
        current.invited_s = self._table.monotonic()
        current.closes_s = current.invited_s + min(GATHER_S_MAX, left_s * GATHER_SHARE_MAX)

    def start_write(self) -> Draft | None:
        """Return the draft to send, or None if the round is void."""
        with self._table.lock:
            if self.round.is_void:
                self._pass_turn()
                return None
            self.round.sent_s = self._table.monotonic()
            return self.round.draft

    def stored(self, result: Stored, superseded: Callable[[], Stored]) -> None:
        """End the round after a successful write.

        The update that made the last change gets ``result``. Earlier updates get ``superseded()``.
        """
        with self._table.lock:
            members, self.round.members = self.round.members, []
            for ticket in members:
                is_last = ticket.changes_seen == self.round.changes
                ticket.result = result if is_last else superseded()
                ticket.proceed(NextStep.DONE)
            if not self._waiting:
                self._close()
                return
            self.conflicts = 0
            # After a success, let rounds grow again. Conflicts and cancellations shrink them.
            self._members_max = min(2 * self._members_max, MEMBERS_MAX)
            self._end_round()

    def conflicted(self, found: Fetched | None, arrivals_before_write: int) -> None:
        """End the round because another client wrote first. ``found`` is the key's new state."""
        with self._table.lock:
            current = self.round
            assert current.sent_s is not None, "the write was started"
            now_s = self._table.monotonic()
            # This is minus infinity for a round that has invited no other update.
            collecting_s = current.sent_s - current.invited_s
            writing_s = now_s - current.sent_s
            if collecting_s > writing_s:
                # Collecting the changes took longer than writing them. Such a round would always
                # lose against a client that makes single updates.
                self._shrink_rounds()
            self.conflicts += 1
            following = Round()
            following.backs_off = self.conflicts > 1  # One conflict is no sign of contention.
            if not following.backs_off:
                # Retry immediately from the state in the rejection, which saves a read.
                following.read, following.started_s = found, now_s
                following.arrivals_before_read = arrivals_before_write
            self._end_round(following)

    def failed(self, error: Callable[[], DynamoError], *, is_applied_maybe: bool) -> None:
        """End the round after a failure other than a conflict. ``error`` creates each exception."""
        with self._table.lock:
            current = self.round
            changers = [ticket for ticket in current.members if ticket.has_changed]
            if not is_applied_maybe and len(current.members) > 1 and not error().retryable:
                # The node may have rejected one member's value. Retry each member separately, so
                # that this does not fail the others.
                for ticket in changers:
                    ticket.is_solitary = True
            else:
                # The updates with a change get the error. The others run again in the next round.
                current.members = [each for each in current.members if not each.has_changed]
                for ticket in changers:
                    ticket.result = error()
                    ticket.proceed(NextStep.DONE)
            self._end_round()

    def expire(self, ticket: Ticket) -> bool:
        """Remove a timed-out update and return True, unless it is running or being written."""
        with self._table.lock:
            # An update whose change is in a write in flight stays, to learn the outcome.
            is_sent = self.round.sent_s is not None and ticket in self.round.members
            if ticket.step is not NextStep.WAIT or (is_sent and ticket.has_changed):
                return False
            self.leave(ticket)
            return True

    def leave(self, ticket: Ticket) -> None:
        """Remove an update in any state. Safe to call more than once."""
        # After a fork, the queue and its lock belong to the parent process.
        if self.is_inherited:
            return
        with self._table.lock:
            ticket.changing_since_s = math.inf
            # An update whose function stalled has been moved to a private queue.
            if ticket.queue is not self:
                return
            self._waiting.pop(ticket, None)
            if ticket in self.round.members:
                self.round.members.remove(ticket)
                # The draft must not be stored with the change of an update that has left.
                self.round.is_void |= ticket.has_changed
            if ticket is not self._turn:
                return
            if self.round.sent_s is None:
                self._pass_turn()
            else:
                # This update was sending the round's write, so no member will learn its outcome.
                self.failed(_interrupted, is_applied_maybe=True)

    def skip_stalled(self) -> None:
        """Continue without the update that has the turn, if its function has run for `STALL_S`."""
        with self._table.lock:
            stalled = self._turn
            if stalled and self._table.monotonic() - stalled.changing_since_s >= STALL_S:
                _isolate(stalled, self._table)
                self.round.is_void = True
                self._pass_turn()

    def _shrink_rounds(self) -> None:
        self._members_max = max(1, len(self.round.members) // 2)

    def _end_round(self, following: Round | None = None) -> None:
        """Record the round's durations, and start the round ``following``, or a fresh one."""
        now_s = self._table.monotonic()
        self.attempt_s = now_s - self.round.started_s
        if self.round.sent_s is not None:
            self.last_writes_s = self.last_writes_s[1], now_s - self.round.sent_s
        self._replace_round(following or Round())
        self._pass_turn()

    def _replace_round(self, following: Round) -> None:
        """Return the remaining members to the head of the queue, in their order."""
        for ticket in reversed(self.round.members):
            ticket.step, ticket.has_changed = NextStep.WAIT, False
            self._waiting[ticket] = None
            self._waiting.move_to_end(ticket, last=False)
        self.round = following

    def _pass_turn(self) -> None:
        """Give the turn to the next update, or close the queue if none is left."""
        # A void round's draft must not be stored, so its members start again in a new round.
        if self.round.is_void:
            if self.round.members:
                self._shrink_rounds()  # Otherwise frequent cancellations could void every round.
            self._replace_round(Round())
        if self.round.draft is not None:
            self._continue_round()
        elif self._waiting:
            ticket, _ = self._waiting.popitem(last=False)
            # An update must not use a read that started before the update arrived.
            if self.round.read is not None and ticket.number > self.round.arrivals_before_read:
                self.round = Round()
            self._give_turn(ticket, NextStep.CHANGE)
        else:
            self._close()

    def _close(self) -> None:
        self._turn = None
        if self._table.queues.get(self._key) is self:
            del self._table.queues[self._key]

    def _continue_round(self) -> None:
        """Let the next invited update make its change. If none is left, start the write."""
        current = self.round
        while current.invited and self._table.monotonic() <= current.closes_s:
            ticket = current.invited.pop()
            if ticket in self._waiting:
                del self._waiting[ticket]
                self._give_turn(ticket, NextStep.CHANGE)
                return
        # The member with the least time left writes, so that no member outlasts its timeout.
        writer = min((t for t in current.members if t.has_changed), key=lambda t: t.left())
        self._give_turn(writer, NextStep.WRITE)

    def _give_turn(self, ticket: Ticket, step: NextStep) -> None:
        self._turn = ticket
        ticket.proceed(step)


class UpdateQueues:
    """The update queues of one client, by routing key."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._tables: dict[int, _Table] = {}

    def __len__(self) -> int:
        """Return the number of keys with a running update."""
        return len(self._table().queues)

    def join(self, key: bytes, ticket: Ticket, *, is_private: bool) -> None:
        """Queue an update. With ``is_private``, it gets a queue of its own, and so never waits."""
        table = self._table()
        if is_private:
            KeyQueue(table, key).add(ticket)
            return
        with table.lock:
            queue = table.queues.get(key)
            if queue is None:
                queue = table.queues[key] = KeyQueue(table, key)
            queue.add(ticket)

    def abandoned_write(self, key: bytes) -> Callable[[], bool] | None:
        """Check whether a write in flight contains the change of a cancelled update of ``key``.

        This happens because the other members of the round continue the write. Returns a function
        that tests whether the write has ended, or None if there is no such write.
        """
        queue = self._table().queues.get(key)
        if queue is None:
            return None
        with self._table().lock:
            current = queue.round
            # A round that was sent is void only if a member with a change has left it.
            if not current.is_void or current.sent_s is None:
                return None
        # The write has ended once the round has been replaced, or has no members left.
        return lambda: not (queue.round is current and current.members)

    def adopt(self, ticket: Ticket) -> None:
        """Move an update whose function has forked to a private queue in the child process.

        The other members of its round belong to the parent process.
        """
        _isolate(ticket, self._table())

    def _table(self) -> _Table:
        process = process_id()
        table = self._tables.get(process)
        return table or self._tables.setdefault(process, _Table(self._monotonic))


def _isolate(ticket: Ticket, table: _Table) -> None:
    """Move an update whose function is running to a private queue."""
    shared, private = ticket.queue.round, KeyQueue(table, b"")
    private.round.started_s = shared.started_s
    # If the function was given a draft, its result includes changes of other updates.
    private.round.is_void = shared.draft is not None
    private.add(ticket)


def _interrupted() -> NodeUnavailable:
    return NodeUnavailable(
        "this update shared a write with another call, which was interrupted before the node"
        " answered: read the key to see whether the change was made",
        outcome="unknown",
    )

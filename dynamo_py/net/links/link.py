"""A link: a connection that has completed its handshake and carries many concurrent requests.

A request goes through these steps:

1. `request` stores the callback under a new request id and queues a frame.
2. `_flush` sends all queued frames before the event loop waits, or earlier if `FLUSH_BYTES` are
   queued. A request or reply that is alone on its link is sent immediately.
3. On the other side, the event loop passes the received bytes to `receive`, which splits them into
   frames.
4. `_receive_frames` passes the requests that have arrived together to the owner's ``handle``
   callback, which must not block.
5. The handler calls `reply` or `reply_all`, immediately or later, which queues a frame with the
   request's id. Replies can be sent in any order.
6. Back on the requesting side, `_receive_reply` looks up the callback by the id, and calls it.

No task waits for a reply, and no task is woken to send a reply. The `_write` task sends only the
bytes that the connection does not accept immediately. Only the side that opened the connection
sends requests (docs/reference/client-protocol.md). `dynamo_py.net.links.outgoing_links` reconnects
after a link is lost.

`LinkCore` is independent of any event loop. `dynamo_py.net.links.trio_link` adds the tasks that
nodes and the trio client use. The sync and asyncio clients (`dynamo_py.client`) do not use those
tasks.

A connection can die without notice. The kernel detects this if the other host stops acknowledging
data (`dynamo_py.net.tcp.sockets.set_tcp_options`). But a host can also acknowledge data and never
reply, for example if it is a proxy whose onward connection is dead. `sweep` detects that case by
measuring how long nothing has arrived while requests are pending:

    silence            action
    `PROBE_AFTER_S`    Send a probe, which is a cheap request.
    `SUSPECT_AFTER_S`  Call `on_silent`. `Links` then opens a second connection to the node, and
                       closes this link if the node answers only on the new connection.
    `SILENT_S`         Close the link.

A single slow request therefore does not close the link to a live node, because any other reply,
including the reply to the probe, ends the silence.

On a slow link, a reply can be late only because bytes are still on their way. The link makes
*progress* when a read is large or ends within a frame, or when a *receipt* arrives: a reply with
the id 0, which the other side sends while a request arrives slowly. See `due_s`.

A NAT may have forgotten an idle connection. A request that cannot be repeated therefore waits
unsent until such a link has answered a probe, if its timeout allows that.

After a spike, a slow link can be full of requests that have timed out, and retries keep it full. If
a client's link has a backlog of `BACKED_UP_S` and delivers only late replies, it *drains*: it
rejects new requests with a deadline until a probe has passed through the backlog, and counts late
replies as progress. It does not hold these requests, because their callers may be cancelled
meanwhile. The release of a lock passes, because it works if only the replies are backed up.

Invariant: each request's callback is called exactly once. That happens when the reply arrives, when
`sweep` finds that the request has timed out, when the link is lost, or within `request` if the
request cannot be sent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    WrongState,
    stated_cause,
    with_cause,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net import admission
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.transit_delay import SHORT_MS, moment_ms
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.large_values import Segments
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, raise_again
from dynamo_py.runtime.process_limits import explanation, refusal_of
from dynamo_py.wire.codec import decode_body, encode_body, encode_request
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.frames import (
    FRAME_BYTES_MAX,
    OTHER_IDS_MAX,
    REPLY,
    Frame,
    Skipped,
    encode_frame,
    encode_replies,
    encode_requests,
)
from dynamo_py.wire.key_requests import is_repeatable, releases_a_lock
from dynamo_py.wire.messages import DECLARED, Done, Failure, Message
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import BUSY_LINK, Cause

FLUSH_BYTES = 4 * 1024
"""Once this many bytes are queued, they are sent without waiting for the end of the event loop's
iteration, so that the other side can start to work on them."""
FLUSH_FRAMES_MIN = 16
FLUSH_BYTES_MAX = 16 * 1024
"""Below this size, an early send needs `FLUSH_FRAMES_MIN` frames. A node commits the writes that
arrive together, and a commit costs as much as several writes."""
SEND_CHUNK_BYTES = 512 * 1024
"""A longer send queue is sent in chunks of this size, with other work running between the
chunks."""
OUTBOUND_BYTES_MAX = 128 * 1024 * 1024
"""Maximum number of bytes in one link's send queue.

Above this limit, new requests are rejected, and a link whose other side does not read its replies
is closed. Above half of the limit, any reply larger than `FLUSH_BYTES` is replaced by an
`Overloaded` error.
"""
REQUESTS_PER_LINK_MAX = 16_384
"""Maximum number of pending requests on one link."""
_FIELD_MAX = 0xFFFF_FFFF
"""The highest request id, and the longest timeout in milliseconds, that a frame can carry."""

PART_BYTES = 8 * 1024
"""A backlog of received bytes is handled in parts of this size. Each part also includes the rest of
a partly received frame."""

PROBE_AFTER_S = 0.5
SUSPECT_AFTER_S = 1.0
SILENT_S = 5.0
"""How long a link may be silent before it is closed. This is longer than an overloaded node can
take to answer a cheap request."""
SILENCE_STEP_S = 0.5
"""Maximum time between two calls of `Link.sweep` while requests are pending."""
RECEIPT_S = 0.25
"""Interval between receipts. The sender cannot see its own progress if a proxy buffers for it."""
STALL_S_MIN = 2 * RECEIPT_S
"""Minimum time without progress after which a transfer counts as stalled."""
IDLE_S = 5.0
"""A link counts as idle if it has answered no request that was sent within this time."""
HELD_ROUND_TRIPS_MIN = 3
"""A request waits for a probe only if it has time for this many round trips, including a spare."""
BACKED_UP_S = 1.0
"""The backlog from which a link that delivers only late replies drains."""
TOO_LATE = "the request arrived too late"
"""The error message for a request whose timeout expired before the receiver could read it."""

log = get_logger("dynamo_py.net.links.link")

OnReply = Callable[[Message | DynamoError], None]
"""A callback that is called once, with the reply to a request or with the request's error."""
OnNthReply = Callable[[int, Message | DynamoError], None]
"""An `OnReply` for several requests, which also receives the index of the request."""

Reply = tuple[int, Message, int]
"""A request's id, the message that answers the request, and additional flags for its frame."""


def one_by_one[L: LinkCore](
    handle: Callable[[L, Frame], None],
) -> Callable[[L, Sequence[Frame]], None]:
    """Turn a handler of single requests into a `LinkOwner.handle` callback."""

    def handle_each(link: L, frames: Sequence[Frame]) -> None:
        for frame in frames:
            handle(link, frame)

    return handle_each


class Refusal(NamedTuple):
    """Describes which requests an overloaded node rejects without decoding them, and its reply.

    Under overload, most rejections happen this way.
    """

    skipped: Skipped
    answer: Message
    on_rejected: Callable[[list[int]], None]
    """Called with the message number of each request that was rejected."""


class Timestamps(Protocol):
    """The interface of the hybrid logical clock that gives each frame of a link its timestamp."""

    def now(self) -> int:
        """Return the timestamp for an outgoing frame, or 0 for no timestamp."""
        ...

    def own(self) -> int:
        """Return this side's own clock time, for the frames that nodes use to compare their
        clocks."""
        ...

    def observe(self, timestamp: int) -> None:
        """Advance the clock to the timestamp of an incoming frame. This must not raise."""
        ...


class NoTimestamps:
    """The `Timestamps` of a side that has no hybrid logical clock."""

    def now(self) -> int:
        """Return 0, which means that the frame has no timestamp."""
        return 0

    own = now

    def observe(self, timestamp: int) -> None:
        """Ignore the timestamp."""


class Lagging(Protocol):
    """An event loop that measures its lag."""

    lag_ms: float


class NoLag:
    """The `Lagging` of a side that does not report its lag."""

    lag_ms = 0.0


class ByteSink(Protocol):
    """The part of the `Connection` interface that a link needs in order to send."""

    @property
    def remote(self) -> str:
        """The other side's ``host:port``, for use in messages."""
        ...

    def send_later(self, call: Callable[[], None]) -> bool:
        """Schedule ``call`` to run just before the event loop next waits for I/O."""
        ...

    def send_now(self, data: bytes | memoryview) -> int:
        """Send as much of ``data`` as possible without waiting, and return the number of bytes
        sent."""
        ...

    def unacknowledged_bytes(self) -> int:
        """Return the number of sent bytes that the other host has not acknowledged yet."""
        ...


class LinkOwner(NamedTuple):
    """The clocks, callbacks and options that a node or client provides to its links."""

    monotonic: Callable[[], float]
    timestamps: Timestamps = NoTimestamps()
    handle: Callable[[Any, Sequence[Frame]], None] = ignore
    """Called with the link and the requests that have arrived together. It must not block."""
    refusal: Callable[[Any, int], Refusal | None] = ignore
    """Called before each chunk of received bytes is decoded. It returns which requests in the chunk
    to reject, or None. The arguments are the link, and how many milliseconds the chunk has waited,
    or 0 if that is unknown."""
    sheds_load: bool = False
    """Whether to reject small requests that have spent half of their timeout in a backlog here.
    Without this, an overloaded node would answer every request too late."""
    probe: Message | None = None
    """A cheap request that every node answers. If None, `sweep` never closes a silent link."""
    may_drain: bool = False
    """Whether a link that delivers only late replies rejects requests. It needs ``probe``."""
    on_silent: Callable[[Any], None] = ignore
    """Called with a link that stays silent after a probe. Other links may be dead too."""
    on_stale_ring: Callable[[], None] = ignore
    """Called when a reply reports that the node's ring differs from the ring that the request
    used."""
    on_unexpected: OnUnexpected = raise_again
    loop: Lagging = NoLag()
    """The event loop whose lag each reply reports."""
    slowdown: Callable[[], float] | None = None
    """Returns the factor by which a link may stay silent for longer, because nodes are slow."""
    on_slow_input: Callable[[Any], None] = ignore
    """Called with a link every `RECEIPT_S`, while its frames arrive slowly."""


class LinkCore:
    """One end of an established link, without any tasks for reading and writing.

    The code that reads from the connection passes the bytes to `receive`. No method blocks.
    """

    shed = 0
    """The number of requests that were rejected because they had waited too long."""
    can_write_later = False
    """Whether `_write_rest` can take over sending even if the connection is not full."""
    is_unread = False
    """Whether the link was closed because the other side did not read its replies."""
    _last_read_bytes = 0
    """The size of the most recent read from the connection."""
    _last_delay_ms = 0
    """The delay of the last delayed request in the most recent read."""
    _progress_s = -math.inf
    """The time of the last progress."""
    _is_draining = False
    """Whether new requests are rejected until the pending probe ends."""
    _late_since_s = math.inf
    """The time of the late reply from which the backlog is measured, or infinity."""
    _backlog_end_id = 0
    """The id of the first request that was sent after `_late_since_s`."""
    _receipt_due_s = math.inf
    _excess_bytes = 0
    """The size by which the latest large reply exceeds `FRAME_BYTES_MAX`. The send queue may exceed
    its own limit by as much."""

    def __init__(self, connection: ByteSink, incoming: Incoming, owner: LinkOwner) -> None:
        """``incoming`` is the result of the connection's handshake."""
        self.connection = connection
        self.level = incoming.level
        self.node = incoming.node
        """The id of the node at the other end, or empty if the handshake did not provide it."""
        self.process = incoming.process
        self._decoder = incoming.decoder
        self._may_send_large = incoming.may_send_large
        self._transit_delay = incoming.transit_delay
        self._owner = owner
        # Copied from the owner, because they are used for every frame.
        self._monotonic = owner.monotonic
        self._timestamps = owner.timestamps
        self._handle = owner.handle
        self._find_refusal = owner.refusal
        self._loop = owner.loop
        self.remote_lag_ms = 0
        """The lag that the other side has reported in its last reply."""
        self._pending: dict[int, tuple[float, float, float, OnReply]] = {}
        """The send time, ``wait_s``, ``until_s`` and callback of each pending request, by id."""
        self._held: dict[int, Message] = {}
        """The pending requests that wait unsent for a probe's reply, by request id."""
        self._round_trip_s = incoming.round_trip_s
        """The shortest time that the handshake or a probe has taken."""
        self._answered_s = owner.monotonic()
        """The send time of the request that was answered last."""
        self._next_id = 1
        self._outbound: list[bytes | memoryview] = []
        self._outbound_bytes = 0
        self._was_alone = False
        """Whether the most recent read held exactly one frame, which suggests that requests are
        being sent one at a time."""
        self._is_scheduled = False
        """Whether sending the queue is already scheduled."""
        self.is_blocked = False
        """Whether sending is paused until the connection accepts more data. See `_write_rest`."""
        self._lost: DynamoError | None = None
        self.is_probing = False
        """Whether a probe is awaiting its reply."""
        self.received = 0
        """The number of reads from the connection so far."""
        self._received_before = 0
        """The value of `received` at the last sweep."""
        self._unacknowledged_bytes = 0
        """The number of unacknowledged bytes at the last check for silence."""
        self._was_waiting = False
        """Whether any request was pending after the last sweep."""
        self._swept_s = 0.0
        """The time of the last sweep."""
        self._silent_s = 0.0
        """How long nothing has arrived while requests were pending."""
        self._batched_reply: Message = Done()
        self._batched_ids: list[int] = []
        """The ids of the requests that `_batched_reply` answers. Its frame is not queued yet."""

    # --- requests and replies (call these from the event loop's thread) ---------------------------

    def request(
        self, message: Message, *, wait_s: float, on_reply: OnReply, until_s: float = 0.0
    ) -> None:
        """Send ``message``, and call ``on_reply`` exactly once with the reply or an error.

        Progress on the link extends ``wait_s``, at most until the time ``until_s``.

        If the request cannot be sent, ``on_reply`` is called before this method returns, with an
        error whose outcome is ``not_applied``. That happens if the link is lost, full or draining,
        if the message is too large, or if the other side's release does not know the message.
        """
        now_s = self._monotonic()
        if self._is_draining and until_s < math.inf and not releases_a_lock(message):
            busy = admission.busy(f"the link to {self.connection.remote} is too slow for the load")
            on_reply(with_cause(busy, Cause.BUSY, BUSY_LINK))
            return
        is_held = False
        if now_s - self._answered_s > IDLE_S and self._owner.probe and not is_repeatable(message):
            self.probe()  # Even if the request cannot wait, the probe measures the round trip.
            has_time = max(wait_s, until_s - now_s) >= HELD_ROUND_TRIPS_MIN * self._round_trip_s
            is_held = self.is_probing and has_time
        if self._lost is not None or self._is_full:
            on_reply(self._refusal())
            return
        request_id = self._next_id
        self._next_id = request_id % _FIELD_MAX + 1  # Skip 0, which marks a one-way message.
        if is_held:
            self._held[request_id] = message
            on_reply = partial(self._on_held_reply, request_id, on_reply)
            self._pending[request_id] = (now_s, wait_s, until_s, on_reply)
            return
        try:
            number, body = encode_request(message, self.level)
            frame: bytes | memoryview | Segments = encode_frame(
                number,
                body,
                request_id=request_id,
                # At least 1, because 0 would mean that the request has no timeout.
                wait_ms=int(max(1, min(wait_s * 1000, _FIELD_MAX))),
                timestamp=self._timestamps.now(),
                sent_ms=moment_ms(now_s),
                may_be_large=self._may_send_large,
            )
        except (ProtocolError, MemoryError) as error:
            on_reply(refusal_of(error))
            return
        # If requests go one at a time, there is nothing to batch this frame with, so it is sent
        # immediately. Any bytes that the connection does not accept are queued.
        is_alone = self._was_alone and not self._pending and not self._is_scheduled
        self._pending[request_id] = (now_s, wait_s, until_s, on_reply)
        if is_alone and isinstance(frame, bytes) and len(frame) < FLUSH_BYTES:
            frame = frame[self.connection.send_now(frame) :]
            if not frame:
                return
        self._send(frame)

    def _on_held_reply(
        self, request_id: int, on_reply: OnReply, reply: Message | DynamoError
    ) -> None:
        if self._held.pop(request_id, None):
            _fail_unsent(on_reply, reply)
        else:
            on_reply(reply)

    def request_all(
        self,
        messages: Sequence[Message],
        *,
        wait_s: float,
        on_reply: OnNthReply,
        until_s: float = 0.0,
    ) -> None:
        """Send small ``messages`` like `request`, but encode their frames together."""
        ids = range(self._next_id, self._next_id + len(messages))
        level = self.level
        callbacks = [partial(on_reply, index) for index in range(len(messages))]
        now_s = self._monotonic()
        frames = None
        has_room = len(self._pending) + len(ids) <= REQUESTS_PER_LINK_MAX and not self._is_full
        # The ids of a joint encoding are consecutive, so they must not wrap around.
        if self._lost is None and has_room and ids.stop <= _FIELD_MAX and not self._is_draining:
            with suppress(ProtocolError, MemoryError):
                frames = encode_requests(
                    [encode_body(message, level) for message in messages],
                    ids.start,
                    int(max(1, min(wait_s * 1000, _FIELD_MAX))),
                    self._timestamps.now(),
                    moment_ms(now_s),
                )
        if not frames:
            # Something has prevented a joint encoding. Send each message separately, so that only
            # those that cannot be sent fail.
            for message, callback in zip(messages, callbacks, strict=True):
                self.request(message, wait_s=wait_s, on_reply=callback, until_s=until_s)
            return
        self._next_id = ids.stop
        entries = zip(repeat(now_s), repeat(wait_s), repeat(until_s), callbacks)
        self._pending.update(zip(ids, entries, strict=True))
        self._send(frames)

    def tell(self, message: Message) -> None:
        """Send a one-way ``message``, stamped with this side's own clock time.

        There is no reply, and the message may be lost. It is always dropped if the other side runs
        a release that does not know the message.
        """
        if self._lost is None and not self._is_full:
            with suppress(ProtocolError):
                number, body = encode_body(message, self.level)
                self._send(encode_frame(number, body, timestamp=self._timestamps.own()))

    def offer(self, message: Message, *, if_suspect: bool) -> bool:
        """Send a one-way ``message`` immediately. Return False if it might not arrive.

        With ``if_suspect``, send it even if the other side has been silent.
        """
        is_known = self.level >= DECLARED[type(message)].since
        if not is_known or self._lost is not None or self._is_full:
            return False
        if self.is_suspect and not if_suspect:
            return False
        self.tell(message)
        self._flush()  # The caller may close the link next.
        return True

    def reply(self, asked: Frame, message: Message) -> None:
        """Send ``message`` as the reply to the request ``asked``."""
        self.reply_all(((asked.request_id, message, 0),))

    def reply_all(self, replies: Iterable[Reply]) -> None:
        """Send each of ``replies`` in its own frame. Do nothing if the link is lost.

        A reply that cannot be encoded is replaced by an error.
        """
        if self._lost is not None:
            return
        level = self.level
        small = []
        for request_id, message, flags in replies:
            if not request_id:
                continue  # The id 0 marks a one-way message, which gets no reply.
            try:
                number, body = encode_body(message, level)
            except (ProtocolError, WrongState) as error:  # The other side is too old for it.
                number, body = encode_body(to_message(error))
            except MemoryError as error:
                number, body = encode_body(to_message(_reply_out_of_memory(error)))
            if len(body) <= FLUSH_BYTES:
                small.append((number, body, flags, request_id))
            else:
                self._reply_large(number, body, flags, request_id)
        if not small:
            return
        frames = encode_replies(small, self._timestamps.now(), int(self._loop.lag_ms))
        # If requests arrive one at a time, no other reply will follow, so send immediately.
        if self._was_alone and not self._is_scheduled:
            frames = frames[self.connection.send_now(frames) :]
        if frames:
            self._send_reply(frames)

    def reply_shared(self, ids: Sequence[int], message: Message, flags: int) -> None:
        """Answer several requests with one copy of ``message``, which may be large.

        ``ids`` are the ids of the requests. Each frame answers up to `OTHER_IDS_MAX` of them.
        """
        try:
            number, body = encode_body(message, self.level)
        except MemoryError as error:
            number, body = encode_body(to_message(_reply_out_of_memory(error)))
        for start in range(0, len(ids), OTHER_IDS_MAX):
            if self._lost is None:
                self._reply_large(number, body, flags, *ids[start : start + OTHER_IDS_MAX])

    def _reply_large(
        self, number: int, body: bytes, flags: int, request_id: int, *other_ids: int
    ) -> None:
        """Queue a large reply, or an error if the reply exceeds a limit."""
        error: DynamoError
        try:
            # Half of the queue stays free for small replies, because a full queue closes the link.
            if self._outbound_bytes > OUTBOUND_BYTES_MAX // 2:
                raise _too_much_unread()
            frame = encode_frame(
                number,
                body,
                flags=flags | REPLY,
                request_id=request_id,
                wait_ms=int(self._loop.lag_ms),
                timestamp=self._timestamps.now(),
                other_ids=other_ids,
                may_be_large=self._may_send_large,
            )
        except (ProtocolError, Overloaded) as refused:
            error = without_frames(refused)
        except MemoryError as failed:
            error = _reply_out_of_memory(failed)
        else:
            self._excess_bytes = max(0, len(frame) - FRAME_BYTES_MAX)
            self._send_reply(frame)
            return
        # The reply was not queued, so each of its requests gets the error instead.
        self.reply_all((each, to_message(error), flags) for each in (request_id, *other_ids))

    def reply_batched(self, request_id: int, message: Message) -> None:
        """Like `reply`, but combine consecutive equal replies into one frame.

        This is meant for acknowledgements, because one commit acknowledges many requests.
        """
        if self._lost is not None or request_id == 0:
            return
        # Finish the current frame if this reply differs from it, or if it has no room for another
        # id.
        if self._batched_ids and (
            (message is not self._batched_reply and message != self._batched_reply)
            or len(self._batched_ids) > OTHER_IDS_MAX
        ):
            self._queue_batched()
        self._batched_reply = message
        self._batched_ids.append(request_id)
        self._schedule()

    def _queue_batched(self) -> None:
        ids = self._batched_ids.copy()
        self._batched_ids.clear()
        self._reply_to_all(ids, self._batched_reply)

    def _reply_to_all(self, ids: Sequence[int], message: Message) -> None:
        """Send one frame that answers all requests in ``ids`` (at most `OTHER_IDS_MAX` + 1)."""
        first, *others = ids
        number, body = encode_body(message, self.level)
        frame = encode_frame(
            number,
            body,
            flags=REPLY,
            request_id=first,
            wait_ms=int(self._loop.lag_ms),
            timestamp=self._timestamps.now(),
            other_ids=others,
        )
        self._send_reply(frame)

    def fail(self, asked: Frame, error: DynamoError) -> None:
        """Answer the request ``asked`` with an error."""
        self.reply(asked, to_message(error))

    def close(self, reason: DynamoError) -> None:
        """Close the link, and fail every pending request with ``reason``."""
        if self._lost is None:
            self._lost = without_frames(reason)
            self._end()
            pending, self._pending = self._pending, {}
            for *_, on_reply in pending.values():
                on_reply(reason)

    def close_after(self, error: DynamoError) -> None:
        """Close the link because receiving from it has raised ``error``."""
        if not isinstance(error, NodeUnavailable):
            # Pending writes may have been applied, so they need an error whose outcome is unknown.
            reason = f"the link to {self.connection.remote} was closed: {error.message}"
            error = NodeUnavailable(reason)
        self.close(error)

    def sweep(self, now: float) -> float | None:
        """Fail the requests that have timed out, and close the link if it has been silent too long.

        Return the time at which to call this method again, or None if no request is pending.
        """
        overdue = [
            request_id
            for request_id, (sent_s, wait_s, until_s, _) in self._pending.items()
            if sent_s + wait_s <= now and self.due_s(sent_s, wait_s, until_s) <= now
        ]
        for request_id in overdue:
            # The request is already gone if an earlier callback has closed this link.
            waiting = self._pending.pop(request_id, None)
            if waiting is not None:
                error = DeadlineExceeded(f"{self.connection.remote} did not answer in time")
                *_, on_reply = waiting
                on_reply(error)
        # Without a probe, a dead link looks like a slow request, so silence is not checked.
        if self._owner.probe is not None:
            self._check_silence(now)
            # Requests that have just timed out count too, because their callers may retry
            # immediately.
            self._was_waiting = bool(self._pending or overdue)
        due_times = (
            sent_s + wait_s if now < sent_s + wait_s else self.due_s(sent_s, wait_s, until_s)
            for sent_s, wait_s, until_s, _ in self._pending.values()
        )
        next_s = min(due_times, default=None)
        if next_s is None or self._owner.probe is None:
            return next_s
        return min(next_s, now + SILENCE_STEP_S)

    def due_s(self, sent_s: float, wait_s: float, until_s: float) -> float:
        """Return the time at which a request times out, unless the link makes further progress."""
        deadline = sent_s + wait_s
        # A node replies by the deadline, and bytes arrive in order. So if a request that was sent
        # even later has its reply, the link is not what delays this request.
        if self._progress_s <= sent_s or self._answered_s >= deadline:
            return deadline
        return max(deadline, min(until_s, self._progress_s + max(wait_s, STALL_S_MIN)))

    def _check_silence(self, now: float) -> None:
        """Update how long the link has been silent, and act as in the module docstring's table."""
        before_s = self._silent_s
        # Silence means nothing while bytes are unsent, because an unsent request gets no reply.
        if not self._was_waiting or self._outbound_bytes or not self._is_silent():
            self._silent_s = 0.0
        else:
            # Limit the step, because this process could not receive anything if it was paused.
            step_s, slowdown = min(now - self._swept_s, SILENCE_STEP_S), self._owner.slowdown
            self._silent_s += step_s / slowdown() if slowdown else step_s
        self._received_before, self._swept_s = self.received, now
        if self._silent_s >= SILENT_S:
            error = NodeUnavailable(f"{self.connection.remote} was silent for {SILENT_S:g} s")
            self.close(with_cause(error, Cause.NO_REPLY))
        elif before_s < SUSPECT_AFTER_S <= self._silent_s:  # Only once for each silence.
            self._owner.on_silent(self)
        elif self._silent_s >= PROBE_AFTER_S:
            self.probe()

    def _is_silent(self) -> bool:
        """Return whether no data has arrived at either end of the link since the last sweep."""
        if self.received != self._received_before:
            return False  # The common case, which needs no system call.
        before = self._unacknowledged_bytes
        self._unacknowledged_bytes = self.connection.unacknowledged_bytes()
        # If fewer bytes are unacknowledged than before, the other host has received some.
        return self._unacknowledged_bytes >= before

    def is_silent_since(self, received: int, unacknowledged_bytes: int) -> bool:
        """Return whether no data has arrived at either end since the given counts were taken.

        Progress of an upload counts as activity, even if nothing is received.
        """
        if self.received != received:
            return False
        return self.connection.unacknowledged_bytes() >= unacknowledged_bytes

    def probe(self) -> None:
        """Send a cheap request to check that the other side responds, unless a probe is pending."""
        if self._owner.probe is not None and not self.is_probing:
            self.is_probing = True
            on_reply = partial(self._on_probed, self._monotonic())
            self.request(self._owner.probe, wait_s=SILENT_S, on_reply=on_reply, until_s=math.inf)

    def _on_probed(self, probed_s: float, reply: Message | DynamoError) -> None:
        self.is_probing = self._is_draining = False
        self._late_since_s = math.inf
        if isinstance(reply, DeadlineExceeded | NodeUnavailable):
            for request_id in list(self._held):
                if waiting := self._pending.pop(request_id, None):
                    *_, on_reply = waiting
                    on_reply(reply)
        else:
            took_s = self._monotonic() - probed_s
            self._round_trip_s = min(took_s, self._round_trip_s)
            if self._held:  # Otherwise, a slow probe would leave the link idle, and be repeated.
                self._answered_s = probed_s + took_s
            for request_id in list(self._held):
                if request_id in self._pending:
                    self._release(request_id, took_s)

    def _release(self, request_id: int, round_trip_s: float) -> None:
        """Send a held request, whose wait starts again, unless its reply would come too late."""
        held_s, wait_s, until_s, on_reply = self._pending.pop(request_id)
        now_s = self._monotonic()
        left_s = max(held_s + wait_s, until_s) - now_s
        if left_s > round_trip_s:
            message = self._held.pop(request_id)
            self.request(message, wait_s=min(wait_s, left_s), on_reply=on_reply, until_s=until_s)
        else:
            # It times out unsent. After an earlier error, its caller would retry with less time.
            # The next probe must not release it, because later requests now pass it.
            del self._held[request_id]
            self._pending[request_id] = (now_s, left_s, until_s, partial(_fail_unsent, on_reply))

    @property
    def lost(self) -> DynamoError | None:
        """The reason why the link was closed, or None while it is open."""
        return self._lost

    # --- receiving and sending ------------------------------------------------------------

    def receive(self, data: bytes | memoryview) -> None:
        """Handle bytes that were read from the connection.

        Raises `ProtocolError` if they are invalid. The caller must then close the link.
        """
        self.received += 1
        self._last_read_bytes = size_bytes = len(data)
        self._last_delay_ms = 0
        if size_bytes < admission.BACKLOG_BYTES or not self._owner.sheds_load:
            self._receive_part(data)
        else:
            self._receive_backlog(data)
        if not self._decoder.partial:
            self._receipt_due_s = math.inf
        if self._decoder.partial or size_bytes >= FLUSH_BYTES:
            self._note_progress()

    def _note_progress(self) -> None:
        """Record that a transfer is under way, and send a receipt if a request arrives slowly."""
        self._progress_s = now_s = self._monotonic()
        is_serving = self._next_id == 1  # Only one side of a link sends requests.
        if self._decoder.partial and self._lost is None:
            if now_s >= self._receipt_due_s:
                self._receipt_due_s = math.inf
                self._owner.on_slow_input(self)
                if is_serving:
                    self.send_receipt()
            self._receipt_due_s = min(self._receipt_due_s, now_s + RECEIPT_S)

    def send_receipt(self) -> None:
        """Tell the other side that its requests are waiting for a transfer that makes progress."""
        if self._lost is None:
            self._reply_to_all([0], Done())

    def _receive_backlog(self, data: bytes | memoryview) -> None:
        # Handle a backlog in parts, so that the state after one part decides whether the next part
        # is rejected without decoding. Rejecting requests individually is so slow that a node that
        # has fallen behind would never catch up.
        rest = memoryview(data)
        while rest:
            size_bytes = PART_BYTES + self._decoder.lacking_bytes
            self._receive_part(rest[:size_bytes])
            rest = rest[size_bytes:]

    def _receive_part(self, data: bytes | memoryview) -> None:
        """Decode and handle received bytes, except for requests that the owner rejects."""
        if self._lost is None:  # Ignore anything that arrives after `close`.
            refusal = self._find_refusal(self, self._last_delay_ms)
            if refusal is None:
                frames = self._decoder.feed(data)
            else:
                # The decoder reads only the headers of rejected requests, and adds their ids to
                # `skipped`.
                frames = self._decoder.feed(data, refusal.skipped)
                if refusal.skipped.found:
                    self._refuse_skipped(refusal)
            # A single frame suggests that requests go one at a time, so batching would gain
            # nothing.
            self._was_alone = len(frames) == 1
            self._receive_frames(frames)

    def _refuse_skipped(self, refusal: Refusal) -> None:
        ids = [request_id for request_id, _ in refusal.skipped.found]
        for start in range(0, len(ids), OTHER_IDS_MAX):
            self._reply_to_all(ids[start : start + OTHER_IDS_MAX], refusal.answer)
        refusal.on_rejected([number for _, number in refusal.skipped.found])

    def _receive_frames(self, frames: Iterable[Frame]) -> None:
        """Deliver each reply, and then pass all requests that are still in time to the owner."""
        requests = []
        sent_ms = delay_ms = delay_ms_max = 0
        for frame in frames:
            if frame.timestamp:
                self._timestamps.observe(frame.timestamp)
            if frame.flags & REPLY:
                self._receive_reply(frame)
                continue
            if frame.sent_ms != sent_ms:  # Requests that were sent together share their delay.
                sent_ms = frame.sent_ms
                if sent_ms:
                    delay_ms = int(self._transit_delay.delay_ms(sent_ms, self._monotonic()))
                    delay_ms_max = int(self._transit_delay.delay_ms_max)
                else:
                    delay_ms = delay_ms_max = 0
            # A request without a delay or without a timeout cannot be late.
            if not delay_ms_max or not frame.wait_ms:
                requests.append(frame)
            elif delayed := self._with_delay(frame, delay_ms, delay_ms_max):
                requests.append(delayed)
        if requests:
            self._handle(self, requests)

    def _with_delay(self, frame: Frame, delay_ms: int, delay_ms_max: int) -> Frame | None:
        """Return a request with its transit delay filled in, or reject it and return None."""
        # A sender gives up after its timeout, or earlier by closing a silent link.
        is_closed = delay_ms_max >= 1000 * SUSPECT_AFTER_S and self.has_ended()
        if is_closed or delay_ms_max >= max(frame.wait_ms, SHORT_MS):
            frame = replace(frame, overdue_ms=delay_ms_max)
        # A short delay is normal for a busy event loop, and does not count towards the timeout.
        if delay_ms < SHORT_MS:
            return replace(frame, delay_ms=delay_ms)
        # `_receive_part` uses this delay to reject the next part of a backlog without decoding it.
        self._last_delay_ms = delay_ms
        if delay_ms >= frame.wait_ms:
            self.reply_batched(frame.request_id, TOO_LATE_REPLY)
            return None
        if self._owner.sheds_load and self._shed_if_held_up(frame, delay_ms):
            return None
        # The handler's requests to other nodes must time out when the caller's request does.
        return replace(frame, wait_ms=frame.wait_ms - delay_ms, delay_ms=delay_ms)

    def _receive_reply(self, frame: Frame) -> None:
        """Pass a reply to the callback of each request that it answers."""
        self.remote_lag_ms = frame.wait_ms
        # Any further flag means that the node's ring differs from the ring that the request used.
        if frame.flags != REPLY:
            self._owner.on_stale_ring()
        if not frame.other_ids and frame.request_id not in self._pending:
            if not frame.request_id:  # A receipt.
                self._progress_s = self._monotonic()
            else:  # `sweep` has already failed its request.
                self._note_late_reply(frame.request_id)
            return
        # Decode before removing the request, so that `close` still fails it if the reply is
        # invalid.
        answer: Message | DynamoError = decode_body(frame.number, frame.body)
        is_late = frame.request_id not in self._pending
        if isinstance(answer, Failure):
            answer = to_error(answer)
            is_late |= has_cause(answer, Cause.TOO_LATE)
            if isinstance(answer, DeadlineExceeded) and self._is_wrongly_late(frame, answer):
                self._close_to_resync_clocks(frame)
                return
            if isinstance(answer, Overloaded) and self._is_behind_transfer(frame, answer):
                answer = with_cause(answer, Cause.CROWDED_OUT)
        if is_late:
            self._note_late_reply(frame.request_id)
        else:
            self._late_since_s = math.inf
        self._answer(frame.request_id, answer)
        for request_id in frame.other_ids:
            self._answer(request_id, answer)

    def _note_late_reply(self, request_id: int) -> None:
        """Start to drain the link if this reply shows a backlog, and no timely one has arrived."""
        now_s = self._monotonic()
        if self._is_draining:
            self._progress_s = now_s  # The probe must not time out while the backlog moves.
        elif self._late_since_s == math.inf or request_id >= self._backlog_end_id:
            # The request is not known to be old. It may merely have had a short timeout.
            self._late_since_s, self._backlog_end_id = now_s, self._next_id
        elif self._owner.may_drain and now_s >= self._late_since_s + BACKED_UP_S:
            self._progress_s = now_s
            self.probe()
            self._is_draining = self.is_probing

    def _shed_if_held_up(self, frame: Frame, delay_ms: int) -> bool:
        """Reject a delayed request if the admission policy says so. Return whether it did."""
        rejection = admission.after_socket_wait(
            delay_ms, frame.wait_ms, size_bytes=len(frame.body), read_bytes=self._last_read_bytes
        )
        if rejection is not None:
            self.shed += 1
            # `_HELD_UP` is the same rejection, converted to a message in advance.
            self.reply_batched(frame.request_id, _HELD_UP)
        return rejection is not None

    def _is_wrongly_late(self, frame: Frame, error: DeadlineExceeded) -> bool:
        """Return whether a request was rejected as too late, although its deadline has not
        passed."""
        waiting = self._pending.get(frame.request_id)
        is_in_time = waiting is not None and self._monotonic() < waiting[0] + waiting[1]
        return is_in_time and has_cause(error, Cause.TOO_LATE)

    def _is_behind_transfer(self, frame: Frame, error: Overloaded) -> bool:
        """Return whether a request was executed, but other replies left no room for its own."""
        waiting = self._pending.get(frame.request_id)
        has_waited = waiting is not None and self._progress_s > waiting[0]
        return has_waited and error.outcome == "unknown" and not any(stated_cause(error))

    def _close_to_resync_clocks(self, frame: Frame) -> None:
        """Close the link, so that the next handshake measures the clock offset again.

        This side's clock stopped while its machine was suspended. As a result, every request
        appears to the other side to have been delayed in transit.
        """
        reason = f"the clocks of this side and {self.connection.remote} have moved apart"
        self._answer(frame.request_id, NodeUnavailable(reason, outcome="not_applied"))
        self.close(NodeUnavailable(reason))

    def _answer(self, request_id: int, answer: Message | DynamoError) -> None:
        waiting = self._pending.pop(request_id, None)
        if waiting is not None:
            self._answered_s, _, _, on_reply = waiting
            on_reply(answer)

    def _take_outbound(self) -> bytes | memoryview:
        """Remove and return the next bytes to send: the whole queue, or one chunk of a long
        queue."""
        # The equal replies that `reply_batched` has gathered have no frame yet.
        if self._batched_ids:
            self._queue_batched()
        outbound = self._outbound
        if self._outbound_bytes > SEND_CHUNK_BYTES:
            return _take_chunk(outbound)
        data = outbound[0] if len(outbound) == 1 else b"".join(outbound)
        outbound.clear()
        return data

    def _schedule(self) -> None:
        """Make sure that the queue is sent by the end of this iteration of the event loop."""
        if not self._is_scheduled:
            self._is_scheduled = True
            # If the environment cannot schedule the call, leave the sending to `_write_rest`.
            if not self.connection.send_later(self._flush):
                self.is_blocked = True
                self._write_rest(is_about_to_wait=False)

    def _flush(self) -> None:
        """Send as much as the connection accepts without waiting.

        Any remaining bytes, and any connection error, are left to `_write_rest`.
        """
        try:
            while not self.is_blocked and (data := self._take_outbound()):
                sent = self.connection.send_now(data)
                self._outbound_bytes -= sent
                if sent < len(data):
                    # A view avoids a copy each time.
                    self._outbound.insert(0, memoryview(data)[sent:])
                # Pause between chunks, because the kernel would accept several MiB in a row.
                is_much_left = self._outbound_bytes > SEND_CHUNK_BYTES
                if sent < len(data) or (self.can_write_later and is_much_left):
                    # Leave the rest to `_write_rest`. This ends the loop.
                    self.is_blocked = True
                    self._write_rest(is_about_to_wait=True)
                elif not self._outbound:
                    self._is_scheduled = False
                    return
        except MemoryError as error:
            self.close(out_of_memory(self.connection.remote, error))

    def write_more(self) -> None:
        """Resume sending. Call this when the connection can accept more data."""
        if self.is_blocked:
            self.is_blocked = False
            self._flush()

    def _send_reply(self, frame: bytes) -> None:
        self._send(frame)
        if self._outbound_bytes > OUTBOUND_BYTES_MAX + self._excess_bytes:
            self.is_unread = True
            self.close(NodeUnavailable(f"{self.connection.remote} does not read its replies"))

    def _send(self, frame: bytes | memoryview | Segments) -> None:
        if self._batched_ids:
            self._queue_batched()  # Keep the frames in order.
        # A frame with a large value stays in three parts, so that the value is not copied.
        if isinstance(frame, Segments):
            self._outbound += (frame.before, frame.value, frame.after)
        else:
            self._outbound.append(frame)
        self._outbound_bytes += len(frame)
        self._schedule()
        if self._outbound_bytes >= FLUSH_BYTES and (
            len(self._outbound) >= FLUSH_FRAMES_MIN or self._outbound_bytes >= FLUSH_BYTES_MAX
        ):
            self._flush()

    @property
    def held_bytes(self) -> int:
        """The number of bytes buffered in this link: a partly received frame, plus the send
        queue."""
        return self._decoder.pending_bytes + self._outbound_bytes

    @property
    def is_idle(self) -> bool:
        """Whether the link is open, and has neither pending requests nor unsent bytes."""
        return self._lost is None and not (self._pending or self._outbound_bytes)

    @property
    def is_suspect(self) -> bool:
        """Whether the other side has left requests or a probe unanswered, and is still silent."""
        has_received = self.received != self._received_before  # Since the last sweep.
        return (self.is_probing or self._silent_s > 0) and not has_received

    @property
    def _is_full(self) -> bool:
        return (
            self._outbound_bytes > OUTBOUND_BYTES_MAX or len(self._pending) >= REQUESTS_PER_LINK_MAX
        )

    def _refusal(self) -> DynamoError:
        remote = self.connection.remote
        if self._lost is not None:
            return NodeUnavailable(f"no connection to {remote}", outcome="not_applied")
        return Overloaded(f"too many requests or bytes are waiting for {remote}")

    # --- hooks for subclasses ---------------------------------------------------------------------

    def has_ended(self) -> bool:
        """Return whether the other side has closed the connection, even if bytes are unread."""
        return False

    def _end(self) -> None:
        """Called once, when the link is closed."""

    def _write_rest(self, *, is_about_to_wait: bool) -> None:
        """Arrange for the rest of the queue to be sent later. Called when the link becomes blocked.

        A subclass that calls `write_more` by itself has nothing to do here. ``is_about_to_wait`` is
        True if the event loop is about to wait for I/O.
        """

    def _check(self) -> None:
        assert self._outbound_bytes >= sum(map(len, self._outbound))
        assert self._lost is None or not self._pending


TOO_LATE_REPLY = to_message(with_cause(DeadlineExceeded(TOO_LATE), Cause.TOO_LATE))
_HELD_UP = to_message(admission.HELD_UP)


def _fail_unsent(on_reply: OnReply, error: Message | DynamoError) -> None:
    """Pass on the error of a request that has never been sent, and so was not applied."""
    on_reply(with_final_outcome(error, is_write=False) if isinstance(error, DynamoError) else error)


def _take_chunk(outbound: list[bytes | memoryview]) -> bytes | memoryview:
    """Remove and return up to `SEND_CHUNK_BYTES` from the front of ``outbound``.

    An item larger than that is sliced without being copied.
    """
    count = size_bytes = 0
    for piece in outbound:
        size_bytes += len(piece)
        if size_bytes > SEND_CHUNK_BYTES:
            break
        count += 1
    if count == 0:
        # Not even the first item fits.
        first = memoryview(outbound[0])
        outbound[0] = first[SEND_CHUNK_BYTES:]
        return first[:SEND_CHUNK_BYTES]
    data = outbound[0] if count == 1 else b"".join(outbound[:count])
    del outbound[:count]
    return data


def out_of_memory(remote: str, error: MemoryError) -> NodeUnavailable:
    """Log that a link is being closed for lack of memory, and return the error to close it with."""
    reason = explanation(error)
    log.error("connection closed", remote=remote, reason=reason)
    return NodeUnavailable(f"the connection to {remote} was closed: {reason}")


def _reply_out_of_memory(error: MemoryError) -> Overloaded:
    # The request was executed, so the client must be told that its outcome is unknown.
    return Overloaded(f"no reply fits into memory: {explanation(error)}", outcome="unknown")


def _too_much_unread() -> Overloaded:
    text = "too many replies are on their way to you: ask for less at a time"
    return Overloaded(text, outcome="unknown")

"""A link: one connection after the handshake, carrying any number of requests at once.

What happens to a request:

1. `request` stores the callback under a new id and queues a frame.
2. `_flush` sends all queued frames before the event loop waits, or at `FLUSH_BYTES`. A
   request that is alone is sent at once.
3. On the other side the event loop gives the received bytes to `receive`, which cuts the frames out
   of them.
4. `_receive_frame` gives each request to ``handle``, a plain call that must not block.
5. `reply`, called then or later, queues a frame with the request's id. Replies go in any order.
6. On the asking side `_receive_frame` finds the callback by the id, and calls it.

No task waits for a reply, and none is woken to send one: only what the connection does not take
at once is left to the task `_write`. Requests go one way, from the side that has connected
(docs/PROTOCOL.md). Connecting again after a loss is the job of
`dynamo_py.net.links.outgoing_links`.

`LinkCore` knows no event loop. `dynamo_py.net.links.trio_link` adds the tasks of nodes and of the
client for trio; the clients for threads and for asyncio (`dynamo_py.client`) do without.

A connection can die without notice. The kernel finds out if the other host acknowledges nothing
(`dynamo_py.net.tcp.sockets.find_silence`). If the host does, but no answer comes, as through a
proxy whose own connection is dead, `sweep` finds out:

    a request is open, nothing arrives for `PROBE_AFTER_S`   send the probe, a cheap request
    still nothing arrives for `DOUBT_AFTER_S`                call `on_silent`: `Links` dials again,
                                                             and closes this link if it can
    still nothing arrives for `SILENT_S`                     close the link

So one slow request does not end a link whose node is alive: other replies, or that to the probe,
show it.

Invariant: the callback of each request is called exactly once: by the reply, by `sweep` when its
time is up, by the loss of the link, or by `request` itself if it cannot be sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    WrongState,
    without_frames,
)
from dynamo_py.net import admission
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.transit_delay import SHORT_MS, moment_ms
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.unexpected_errors import OnUnexpected, raise_again
from dynamo_py.runtime.large_values import Segments
from dynamo_py.runtime.process_limits import explanation, refusal_of
from dynamo_py.wire.codec import decode_body, encode_body, encode_request
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.frames import (
    OTHER_IDS_MAX,
    REPLY,
    Frame,
    Skipped,
    encode_frame,
)
from dynamo_py.wire.messages import Done, Failure, Message

FLUSH_BYTES = 4 * 1024
"""This much is sent before the iteration ends, so that the other side can begin."""
SENT_AT_ONCE_BYTES = 512 * 1024
"""Where more is queued, the event loop has other work after each part of this size."""
OUTBOUND_BYTES_MAX = 128 * 1024 * 1024
"""How many bytes may wait to be sent on one link. Above it requests are refused, and a link whose
other side does not read its replies is closed. Above half of it a reply of more than `FLUSH_BYTES`
is replaced by an `Overloaded` error."""
REQUESTS_PER_LINK_MAX = 16_384
"""How many requests may be open on one link."""

PART_BYTES = 8 * 1024
"""What has piled up is handled in parts of this size, and the end of a frame that has begun."""

PROBE_AFTER_S = 0.5
DOUBT_AFTER_S = 1.0
SILENT_S = 5.0
"""Longer than an overloaded node may keep its event loop from a cheap request."""
SILENCE_STEP_S = 0.5
"""While requests are open, this is the longest time between two calls of `Link.sweep`."""
TOO_LATE = "the request arrived too late"
"""The text of the error with which a link refuses a request that was held up for too long."""

log = get_logger(__name__)

OnReply = Callable[[Message | DynamoError], None]
"""Called once, with the answer to a request or with the error that it ended with."""


class Refusal(NamedTuple):
    """Which requests are refused before they are decoded. Most are, where too many arrive."""

    skipped: Skipped
    answer: Message
    note: Callable[[int], None]
    """Called with the number of requests that were refused."""


class Timestamps(Protocol):
    """What a link needs of a hybrid clock: every frame carries a timestamp."""

    def now(self) -> int:
        """The timestamp for an outgoing frame, 0 for none."""
        ...

    def own(self) -> int:
        """The time by this side's own clock, for frames by which nodes compare theirs."""
        ...

    def observe(self, timestamp: int) -> None:
        """Advance the clock to an incoming frame's timestamp; must not raise."""
        ...


class NoTimestamps:
    """For a side without a hybrid clock."""

    def now(self) -> int:
        """0: no timestamp."""
        return 0

    own = now

    def observe(self, timestamp: int) -> None:
        """Ignore the timestamp."""


class ByteSink(Protocol):
    """What a link needs of its connection to send; `Connection` says what each call does."""

    @property
    def remote(self) -> str:
        """The other side's ``host:port``, to be shown."""
        ...

    def send_later(self, call: Callable[[], None]) -> bool:
        """Have ``call`` called when the event loop is next about to wait for I/O."""
        ...

    def send_now(self, data: bytes | memoryview) -> int:
        """Send what can be sent without waiting; returns how many bytes."""
        ...

    def unacknowledged_bytes(self) -> int:
        """How many sent bytes have not arrived at the other host yet."""
        ...


def _ignore_event(*event: object) -> None:
    """Do nothing. This is the default for callbacks that an owner does not need."""


class LinkOwner(NamedTuple):
    """What links use of the node or client that has them, and what they tell it."""

    monotonic: Callable[[], float]
    timestamps: Timestamps = NoTimestamps()
    handle: Callable[[Any, Frame], None] = _ignore_event
    """Called with each request that comes in, and its link; must not block."""
    refusal: Callable[[int], Refusal | None] = _ignore_event
    """Asked before each piece that arrives, with how long that has waited if this is known."""
    sheds_load: bool = False
    """Whether to refuse small requests that have waited here for half of their time. Where more
    come in than can be served, all would be answered too late else."""
    probe: Message | None = None
    """A cheap request that every node answers; without it silence does not end a link."""
    on_silent: Callable[[Any], None] = _ignore_event
    """Called with a link whose probe has found no answer so far: others may be dead, too."""
    on_stale_ring: Callable[[], None] = _ignore_event
    """Called when a reply says that the node has another ring than the request."""
    on_unexpected: OnUnexpected = raise_again


class LinkCore:
    """One end of a connection after the handshake, without the tasks that read and write.

    Whoever reads the connection passes the bytes to `receive`. Never waits.
    """

    shed = 0
    """How many requests were refused since they had waited for too long."""
    can_write_later = False
    """Whether `_write_rest` may be called while the connection takes more."""
    is_unread = False
    """Whether it was closed since the other side does not read its replies."""
    _arrived_bytes = 0
    """The size of the piece that arrived last."""
    _held_up_ms = 0
    """How long a request in it was held up, the last one that was."""

    def __init__(self, connection: ByteSink, incoming: Incoming, owner: LinkOwner) -> None:
        """``incoming`` is what the handshake has settled."""
        self.connection = connection
        self.level = incoming.level
        self.node = incoming.node
        """The id of the node at the other end, if the handshake has told it."""
        self._decoder = incoming.decoder
        self._transit_delay = incoming.transit_delay
        self._owner = owner
        # For each frame:
        self._monotonic = owner.monotonic
        self._timestamps = owner.timestamps
        self._handle = owner.handle
        self._asks_refusal = owner.refusal
        self._pending: dict[int, tuple[float, OnReply]] = {}
        """The deadline and the callback of each open request, by its id."""
        self._next_id = 1
        self._outbound: list[bytes | memoryview] = []
        self._outbound_bytes = 0
        self._was_alone = False
        """Whether the last piece that arrived was no more than one frame: requests come singly."""
        self._is_scheduled = False
        """Whether what is queued will be sent without a further call of `_schedule`."""
        self.is_blocked = False
        """Whether it waits until the connection takes more: see `_write_rest`."""
        self._lost: DynamoError | None = None
        self._is_probing = False
        """Whether the probe is open."""
        self.received = 0
        """How many pieces have arrived."""
        self._received_before = 0
        """`received` at the last sweep."""
        self._unacknowledged_bytes = 0
        """How many sent bytes had not arrived yet when this was last of interest."""
        self._was_waiting = False
        """Whether a request was open after the last sweep."""
        self._swept_s = 0.0
        """When the last sweep was."""
        self._silent_s = 0.0
        """For how long nothing has arrived while requests were open."""
        self._batched_reply: Message = Done()
        self._batched_ids: list[int] = []
        """The requests that `_batched_reply` answers, for which no frame is queued yet."""

    # --- asking and answering: plain calls, from the event loop's thread ---------------------

    def request(self, message: Message, *, wait_s: float, on_reply: OnReply) -> None:
        """Send ``message``; ``on_reply`` is called exactly once, with the answer or an error.

        It is called before this returns if the request cannot be sent: the link is lost or full,
        the message too large, or unknown to the other side's release. The error's outcome is
        ``not_applied`` then.
        """
        if self._lost is not None or self._is_full:
            on_reply(self._refusal())
            return
        request_id = self._next_id
        self._next_id = request_id % 0xFFFF_FFFF + 1
        now_s = self._monotonic()
        try:
            number, body = encode_request(message, self.level)
            frame: bytes | memoryview | Segments = encode_frame(
                number,
                body,
                request_id=request_id,
                wait_ms=int(max(1, min(wait_s * 1000, 0xFFFF_FFFF))),
                timestamp=self._timestamps.now(),
                sent_ms=moment_ms(now_s),
            )
        except (ProtocolError, MemoryError) as error:
            on_reply(refusal_of(error))
            return
        is_alone = self._was_alone and not self._pending and not self._is_scheduled
        self._pending[request_id] = (now_s + wait_s, on_reply)
        if is_alone and isinstance(frame, bytes) and len(frame) < FLUSH_BYTES:
            sent = self.connection.send_now(frame)
            if sent == len(frame):
                return
            frame = frame[sent:]
        self._send(frame)

    def tell(self, message: Message) -> None:
        """Send ``message`` without asking for a reply, with the time by this side's own clock.

        It may be lost, and is where the other side's release does not know it.
        """
        if self._lost is None and not self._is_full:
            with suppress(ProtocolError):
                number, body = encode_body(message, self.level)
                self._send(encode_frame(number, body, timestamp=self._timestamps.own()))

    def reply(self, asked: Frame, message: Message, *, flags: int = 0) -> None:
        """Answer the request ``asked``. Does nothing if the link is lost."""
        if self._lost is not None or asked.request_id == 0:
            return
        try:
            number, body = encode_body(message, self.level)
        except (ProtocolError, WrongState) as error:  # It is too old for what it has asked for.
            number, body = encode_body(to_message(error))
        except MemoryError as error:
            number, body = encode_body(to_message(_no_room_for_reply(error)))
        if len(body) > FLUSH_BYTES and self._outbound_bytes > OUTBOUND_BYTES_MAX // 2:
            number, body = encode_body(to_message(_too_much_unread()))
        try:
            frame = encode_frame(
                number,
                body,
                flags=flags | REPLY,
                request_id=asked.request_id,
                timestamp=self._timestamps.now(),
            )
        except ProtocolError as error:
            self.reply(asked, to_message(error))
            return
        except MemoryError as error:
            self.reply(asked, to_message(_no_room_for_reply(error)))
            return
        self._send_reply(frame)

    def reply_batched(self, asked: Frame, message: Message) -> None:
        """As `reply`, but equal answers in a row are sent as one frame.

        For acknowledgements: one commit answers many requests.
        """
        if self._lost is not None or asked.request_id == 0:
            return
        if self._batched_ids and (
            (message is not self._batched_reply and message != self._batched_reply)
            or len(self._batched_ids) > OTHER_IDS_MAX
        ):
            self._queue_batched()
        self._batched_reply = message
        self._batched_ids.append(asked.request_id)
        self._schedule()

    def _queue_batched(self) -> None:
        ids = self._batched_ids.copy()
        self._batched_ids.clear()
        self._reply_to_all(ids, self._batched_reply)

    def _reply_to_all(self, ids: Sequence[int], message: Message) -> None:
        """Send one reply to at most `OTHER_IDS_MAX` requests and one."""
        first, *others = ids
        number, body = encode_body(message, self.level)
        frame = encode_frame(
            number,
            body,
            flags=REPLY,
            request_id=first,
            timestamp=self._timestamps.now(),
            other_ids=others,
        )
        self._send_reply(frame)

    def fail(self, asked: Frame, error: DynamoError) -> None:
        """Answer the request ``asked`` with an error."""
        self.reply(asked, to_message(error))

    def close(self, reason: DynamoError) -> None:
        """End the link: every open request fails with ``reason``."""
        if self._lost is None:
            self._lost = without_frames(reason)
            self._end()
            pending, self._pending = self._pending, {}
            for _, on_reply in pending.values():
                on_reply(reason)

    def close_after(self, error: DynamoError) -> None:
        """End the link since what has arrived on it, or nothing, has raised ``error``."""
        if not isinstance(error, NodeUnavailable):
            # Translated, since open writes may have happened: the outcome is unknown.
            reason = f"the link to {self.connection.remote} was closed: {error.message}"
            error = NodeUnavailable(reason)
        self.close(error)

    def sweep(self, now: float) -> float | None:
        """End the requests whose time is up, and the link if it is dead.

        Returns when to call it again, None if no request is open.
        """
        overdue = [i for i, (deadline, _) in self._pending.items() if deadline <= now]
        for request_id in overdue:
            # It is gone already if the callback of an earlier one has closed this link.
            waiting = self._pending.pop(request_id, None)
            if waiting is not None:
                error = DeadlineExceeded(f"{self.connection.remote} did not answer in time")
                waiting[1](error)
        if self._owner.probe is not None:
            self._judge_silence(now)
            # Also for a caller who has given up, and may ask again at once.
            self._was_waiting = bool(self._pending or overdue)
        next_s = min((deadline for deadline, _ in self._pending.values()), default=None)
        if next_s is None or self._owner.probe is None:
            return next_s
        return min(next_s, now + SILENCE_STEP_S)

    def _judge_silence(self, now: float) -> None:
        before_s = self._silent_s
        # A request that the connection has not taken yet cannot have been answered.
        if not self._was_waiting or self._outbound_bytes or not self._is_silent():
            self._silent_s = 0.0
        else:
            # While this process stood still, it could not hear anything.
            self._silent_s += min(now - self._swept_s, SILENCE_STEP_S)
        self._received_before, self._swept_s = self.received, now
        if self._silent_s >= SILENT_S:
            self.close(NodeUnavailable(f"{self.connection.remote} was silent for {SILENT_S:g} s"))
        elif self._silent_s >= DOUBT_AFTER_S > before_s:
            self._owner.on_silent(self)
        elif self._silent_s >= PROBE_AFTER_S:
            self.probe()

    def _is_silent(self) -> bool:
        """Whether nothing has arrived since the last sweep, neither here nor there."""
        if self.received != self._received_before:
            return False  # As for nearly every sweep: the kernel is not asked.
        before = self._unacknowledged_bytes
        self._unacknowledged_bytes = self.connection.unacknowledged_bytes()
        return self._unacknowledged_bytes >= before

    def is_silent_since(self, received: int, unacknowledged_bytes: int) -> bool:
        """Whether nothing has arrived since then, neither here nor, as in an upload, there."""
        if self.received != received:
            return False
        return self.connection.unacknowledged_bytes() >= unacknowledged_bytes

    def probe(self) -> None:
        """Send a request that the other side answers at once, unless one is open."""
        if self._owner.probe is not None and not self._is_probing:
            self._is_probing = True
            self.request(self._owner.probe, wait_s=SILENT_S, on_reply=self._on_probed)

    def _on_probed(self, reply: Message | DynamoError) -> None:
        self._is_probing = False

    @property
    def lost(self) -> DynamoError | None:
        """Why the link has ended, None while it lives."""
        return self._lost

    # --- receiving and sending ------------------------------------------------------------

    def receive(self, data: bytes | memoryview) -> None:
        """Handle what has arrived; raises `ProtocolError` if it cannot be: then close the link."""
        self.received += 1
        self._arrived_bytes, self._held_up_ms = len(data), 0
        if len(data) < admission.PILED_UP_BYTES or not self._owner.sheds_load:
            self._receive_part(data)
            return
        # What becomes of one part says whether the next is refused unread. To refuse each request
        # by itself takes so long that a node which has fallen behind would never catch up.
        rest = memoryview(data)
        while rest:
            size_bytes = PART_BYTES + self._decoder.lacking_bytes
            self._receive_part(rest[:size_bytes])
            rest = rest[size_bytes:]

    def _receive_part(self, data: bytes | memoryview) -> None:
        if self._lost is None:  # Nothing that arrives after `close` is handled.
            refusal = self._asks_refusal(self._held_up_ms)
            if refusal is None:
                frames = self._decoder.feed(data)
            else:
                frames = self._decoder.feed(data, refusal.skipped)
                if refusal.skipped.ids:
                    self._refuse_skipped(refusal)
            self._was_alone = len(frames) == 1
            for frame in frames:
                self._receive_frame(frame)

    def _refuse_skipped(self, refusal: Refusal) -> None:
        ids = refusal.skipped.ids
        for begin in range(0, len(ids), OTHER_IDS_MAX):
            self._reply_to_all(ids[begin : begin + OTHER_IDS_MAX], refusal.answer)
        refusal.note(len(ids))

    def _receive_frame(self, frame: Frame) -> None:
        if frame.timestamp:
            self._timestamps.observe(frame.timestamp)
        if not frame.flags & REPLY:
            delay_ms = self._delay_ms(frame)
            if delay_ms >= SHORT_MS:
                self._held_up_ms = delay_ms
                if delay_ms >= frame.wait_ms:
                    self.reply_batched(frame, _TOO_LATE)
                    return
                if self._owner.sheds_load and self._shed_if_held_up(frame, delay_ms):
                    return
                # What the handler asks of other nodes must end when the asking side gives up.
                frame = replace(frame, wait_ms=frame.wait_ms - delay_ms, delay_ms=delay_ms)
            elif delay_ms:
                frame = replace(frame, delay_ms=delay_ms)
            self._handle(self, frame)
            return
        if frame.flags != REPLY:
            self._owner.on_stale_ring()
        if not frame.other_ids and frame.request_id not in self._pending:
            return  # The reply is late: `sweep` has ended the request.
        # Before the request is ended: if this is broken, `close` ends it with all others.
        answer: Message | DynamoError = decode_body(frame.number, frame.body)
        if isinstance(answer, Failure):
            answer = to_error(answer)
            if isinstance(answer, DeadlineExceeded) and self._is_wrongly_late(frame, answer):
                self._restart_measuring(frame)
                return
        self._answer(frame.request_id, answer)
        for request_id in frame.other_ids:
            self._answer(request_id, answer)

    def _shed_if_held_up(self, frame: Frame, delay_ms: int) -> bool:
        """Reject a delayed request if the admission policy says so. Return whether it did."""
        rejection = admission.after_socket_wait(
            delay_ms, frame.wait_ms, size_bytes=len(frame.body), read_bytes=self._arrived_bytes
        )
        if rejection is not None:
            self.shed += 1
            self.reply_batched(frame, _HELD_UP)
        return rejection is not None

    def _is_wrongly_late(self, frame: Frame, error: DeadlineExceeded) -> bool:
        """Whether a request was refused as late that cannot have been: its time is not up yet."""
        waiting = self._pending.get(frame.request_id)
        return error.message == TOO_LATE and waiting is not None and self._monotonic() < waiting[0]

    def _restart_measuring(self, frame: Frame) -> None:
        """Close the link: the next handshake measures the two clocks again.

        The clock of this side stood still while its machine slept. By it the other side takes every
        request for one that was held up on its way.
        """
        reason = f"the clocks of this side and {self.connection.remote} have moved apart"
        self._answer(frame.request_id, NodeUnavailable(reason, outcome="not_applied"))
        self.close(NodeUnavailable(reason))

    def _answer(self, request_id: int, answer: Message | DynamoError) -> None:
        waiting = self._pending.pop(request_id, None)
        if waiting is not None:
            waiting[1](answer)

    def _delay_ms(self, frame: Frame) -> int:
        """How long a request was delayed on its way, in whole milliseconds."""
        if not frame.sent_ms or not frame.wait_ms:
            return 0
        return int(self._transit_delay.delay_ms(frame.sent_ms, self._monotonic()))

    def _take_outbound(self) -> bytes | memoryview:
        """Take out of the queue what is to be sent next: all, or a part of much."""
        if self._batched_ids:
            self._queue_batched()
        outbound = self._outbound
        if self._outbound_bytes > SENT_AT_ONCE_BYTES:
            return _take_part(outbound)
        data = outbound[0] if len(outbound) == 1 else b"".join(outbound)
        outbound.clear()
        return data

    def _schedule(self) -> None:
        """Have the queue sent when this iteration of the event loop ends, at the latest."""
        if not self._is_scheduled:
            self._is_scheduled = True
            if not self.connection.send_later(self._flush):
                self.is_blocked = True
                self._write_rest(is_about_to_wait=False)

    def _flush(self) -> None:
        """Send what the connection takes at once. The rest, or an error: see `_write_rest`."""
        try:
            while not self.is_blocked and (data := self._take_outbound()):
                sent = self.connection.send_now(data)
                self._outbound_bytes -= sent
                if sent < len(data):
                    self._outbound.insert(0, memoryview(data)[sent:])  # Not copied for each call.
                # Else the kernel would take several MiB in a row.
                is_much_left = self._outbound_bytes > SENT_AT_ONCE_BYTES
                if sent < len(data) or (self.can_write_later and is_much_left):
                    self.is_blocked = True
                    self._write_rest(is_about_to_wait=True)
                elif not self._outbound:
                    self._is_scheduled = False
                    return
        except MemoryError as error:
            self.close(out_of_memory(self.connection.remote, error))

    def write_more(self) -> None:
        """Go on sending, since the connection takes more."""
        if self.is_blocked:
            self.is_blocked = False
            self._flush()

    def _send_reply(self, frame: bytes) -> None:
        self._send(frame)
        if self._outbound_bytes > OUTBOUND_BYTES_MAX:
            self.is_unread = True
            self.close(NodeUnavailable(f"{self.connection.remote} does not read its replies"))

    def _send(self, frame: bytes | memoryview | Segments) -> None:
        if self._batched_ids:
            self._queue_batched()  # Frames keep their order.
        if isinstance(frame, Segments):
            self._outbound += (frame.before, frame.value, frame.after)
        else:
            self._outbound.append(frame)
        self._outbound_bytes += len(frame)
        self._schedule()
        if self._outbound_bytes >= FLUSH_BYTES:
            self._flush()

    @property
    def held_bytes(self) -> int:
        """How many bytes wait here: a frame that has begun to arrive, and what is to be sent."""
        return self._decoder.pending_bytes + self._outbound_bytes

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

    # --- what the tasks add ------------------------------------------------------------------

    def _end(self) -> None:
        """Called once, when the link ends."""

    def _write_rest(self, *, is_about_to_wait: bool) -> None:
        """The link `is_blocked`: have the rest sent later, unless `write_more` is called anyway.

        ``is_about_to_wait`` says whether the event loop is about to wait for I/O.
        """

    def _check(self) -> None:
        assert self._outbound_bytes >= sum(map(len, self._outbound))
        assert self._lost is None or not self._pending


_TOO_LATE = to_message(DeadlineExceeded(TOO_LATE))
_HELD_UP = to_message(admission.HELD_UP)


def _take_part(outbound: list[bytes | memoryview]) -> bytes | memoryview:
    """Take up to `SENT_AT_ONCE_BYTES` from the front: of a large piece a part, which is no copy."""
    count = size_bytes = 0
    for piece in outbound:
        size_bytes += len(piece)
        if size_bytes > SENT_AT_ONCE_BYTES:
            break
        count += 1
    if count == 0:
        first = memoryview(outbound[0])
        outbound[0] = first[SENT_AT_ONCE_BYTES:]
        return first[:SENT_AT_ONCE_BYTES]
    data = outbound[0] if count == 1 else b"".join(outbound[:count])
    del outbound[:count]
    return data


def out_of_memory(remote: str, error: MemoryError) -> NodeUnavailable:
    """Log that a link is closed since its bytes found no room; returns the reason for `close`."""
    reason = explanation(error)
    log.error("connection closed", remote=remote, reason=reason)
    return NodeUnavailable(f"the connection to {remote} was closed: {reason}")


def _no_room_for_reply(error: MemoryError) -> Overloaded:
    # The outcome is unknown to the client, because the request was carried out.
    return Overloaded(f"no reply fits into memory: {explanation(error)}", outcome="unknown")


def _too_much_unread() -> Overloaded:
    text = "too many replies are on their way to you: ask for less at a time"
    return Overloaded(text, outcome="unknown")

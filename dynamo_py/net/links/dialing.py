"""The rules for dialing: when to connect, to which endpoint, and when to give up. No I/O.

An *address* is a ``host:port``. Its *endpoints* are the IP addresses that the host resolves to,
each with the port.

All outgoing connections follow these rules, in nodes and in the trio, asyncio and sync clients. The
code that does the I/O reports each event, and asks what to do next. It also passes in the clock and
the random generator.

A `Dialer` tracks one address, which is in one of three states:

                start_attempt           made
         pausing ──────────▶ dialing ──────────▶ linked
          ▲   ▲                 │                   │
          │   └──── failed ─────┘                   │
          └───────────────── lost ──────────────────┘

    pausing   Lasts for `pause_s`. Each failure doubles the backoff, and a successful connection
              resets it. Jitter keeps nodes from dialing in lockstep.
    dialing   During the first attempt, `is_new` is True, because the node is not known to be down.
              If the node is only too busy for another TLS handshake, `is_new` stays True for up to
              `HANDSHAKE_S`.
    linked    `reason` is None.

`HappyEyeballs` tracks one attempt. It dials the endpoints in order, and starts the next endpoint
while earlier ones are still pending. The first endpoint to complete its handshake is used, and is
tried first in the next attempt. The attempt fails when all endpoints have failed.

If the name of a member does not resolve, a node dials the member's `last_known` endpoints instead,
so that a cluster survives an outage of DNS. If another node answers there, the handshake fails
without recording anything about that node. A client expects no particular node at an address, and
therefore fails.

Each step has a timeout: `LOOK_UP_S` for name resolution, `CONNECT_S` for opening a connection, and
`HANDSHAKE_S` for the handshake. If an established link falls silent, `LinkCore.sweep` checks it,
and `dynamo_py.net.links.outgoing_links` compares it with a second connection to the same node.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple

from dynamo_py.errors import DynamoError, NodeUnavailable, stated_cause
from dynamo_py.net.tcp.sockets import Endpoint, HandshakeRefused, numeric_address
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.reasons.kinds import Cause

BACKOFF_FIRST_S = 0.05
"""The backoff before redialing after a link is lost.

Each failed attempt doubles the backoff, up to `BACKOFF_MAX_S`, and jitter shortens it by up to
half. It is measured from the start of the previous attempt, so there is no pause after a long-lived
link or after an attempt that timed out.
"""
BACKOFF_MAX_S = 1.0
REFUSED_MAX_S = 4.0
"""Maximum backoff after a node was too busy for a TLS handshake (`HandshakeRefused`).

Each such rejection quadruples the backoff. It is measured from the rejection, because clients that
retried immediately would keep the node busy.
"""
OVERDUE_AFTER_S = 0.3
"""An attempt that started longer ago than this has probably lost its first packet, which the
operating system retransmits only after 1 s. It is replaced by a new attempt when the address
appears to be reachable again. The time doubles with each replacement, because two slow nodes would
otherwise restart each other's attempts forever."""
FAR_OVERDUE_AFTER_S = 2.0
"""Replaces `OVERDUE_AFTER_S` for a node in another region, because connecting takes up to three
long round trips."""
NEXT_ENDPOINT_S = 0.5
"""How long to wait for the pending endpoints of an address before also dialing the next endpoint.

RFC 8305 recommends 0.25 s for a TCP connection alone. Here the wait includes the handshake, and a
busy node should not be sent additional handshakes.
"""


class DialFailure(NamedTuple):
    """The message of a failed attempt's error, its `Cause` if it has one, and the subject."""

    message: str
    cause: str
    subject: str


class Dialer:
    """The connection state of one address: whether it has a link, and when to dial it next."""

    def __init__(self, monotonic: Callable[[], float], random: Random) -> None:
        self._monotonic = monotonic
        self._random = random
        self.reason: str | None = "not connected yet"
        """The reason why there is no link, or None while a link is open."""
        self.refusal: DynamoError | None = None
        """The error with which the node rejected the last handshake, or None if it did not."""
        self.failure: DialFailure | None = None
        """Why the last attempt has failed, or None if it has not."""
        self.endpoints: Sequence[str] = ()
        """The endpoints of the latest attempt that has got as far as dialing."""
        self.is_new = True
        """Whether the first attempt has not ended yet."""
        self.is_busy = False
        """Whether the node was too busy for the last TLS handshake, which shows that it is up."""
        self.is_dialing = False
        self.is_far = False
        """Whether the address is in another region."""
        self._new_until_s = monotonic() + HANDSHAKE_S
        self._is_looking_up = False
        self._replaced = 0
        """Number of consecutive attempts that were replaced before they ended."""
        self._started_s = -math.inf
        self._backoff_s = BACKOFF_FIRST_S
        self._dial_at = -math.inf
        self._last_endpoint = ""
        """The endpoint that most recently completed a handshake."""
        self._caller = ""
        """The endpoint on the host from which the node has most recently connected to this side."""

    # --- events -----------------------------------------------------------------------------------

    def start_attempt(self) -> None:
        """Record the start of an attempt, which resolves the address and then dials its
        endpoints."""
        self._started_s = self._monotonic()
        self._replaced = self._replaced + 1 if self.is_dialing else 0
        self.is_dialing = self._is_looking_up = True

    def found[P: str](self, endpoints: Iterable[P]) -> list[P]:
        """Record that the address resolved to ``endpoints``, and return them in dialing order."""
        self._started_s, self._is_looking_up = self._monotonic(), False
        # False sorts first, so the endpoint that worked last time is tried first.
        last = numeric_address(self._last_endpoint)
        ordered = sorted(endpoints, key=lambda endpoint: numeric_address(endpoint) != last)
        self.endpoints = tuple(ordered)
        return ordered

    def called_from(self, address: str, remote: str) -> None:
        """Record that the node at ``address`` has connected to this side from ``remote``."""
        self._caller = Endpoint(address, remote.rpartition(":")[0].strip("[]"))

    def made(self, endpoint: str) -> None:
        """Record that a link to ``endpoint`` has been established."""
        self.reason = self.refusal = self.failure = None
        self.is_new = self.is_dialing = self.is_busy = False
        self._last_endpoint, self._backoff_s = endpoint, BACKOFF_FIRST_S

    def failed(self, error: DynamoError) -> None:
        """Record that the attempt has failed, and increase the backoff."""
        now = self._monotonic()
        self.is_busy = isinstance(error, HandshakeRefused)
        if self.is_busy:
            # A busy node is up, so the first attempt counts as unfinished for up to `HANDSHAKE_S`.
            # This backoff counts from now, so that the node gets a real pause.
            self.is_new = self.is_new and now < self._new_until_s
            self._pause(now, min(self._backoff_s * 4, REFUSED_MAX_S))
        else:
            self.is_new = False
            # This backoff counts from the start of the attempt, so a timeout adds no pause.
            self._pause(self._started_s, min(self._backoff_s * 2, BACKOFF_MAX_S))
        self.reason = error.message
        # `NodeUnavailable` means that the node is unreachable or busy. Other errors are rejections.
        self.refusal = None if isinstance(error, NodeUnavailable) else error
        cause, subject = stated_cause(error)
        if self.refusal and not cause:
            cause = Cause.HANDSHAKE_FAILED
        self.failure = DialFailure(error.message, cause, subject)

    def lost(self, reason: str) -> None:
        """Record that the link has been lost."""
        self.reason = reason
        self._pause(self._started_s, BACKOFF_FIRST_S)

    def note_silence(self, error: DynamoError | None) -> None:
        """Keep the ``error`` that has ended a link as `failure`, if the process sent nothing.

        If that process hangs, the next attempt takes `HANDSHAKE_S` to fail.
        """
        if error is not None and stated_cause(error)[0] == Cause.NO_REPLY:
            self.failure = DialFailure(error.message, Cause.NO_REPLY, "")

    def renew(self) -> None:
        """Treat the next attempt as the first, because nothing recent is known about the node."""
        self.reason, self.refusal, self.is_new = "not connected yet", None, True
        self._new_until_s = self._monotonic() + HANDSHAKE_S

    def give_up(self, reason: str) -> None:
        """Mark the address so that it is never dialed again."""
        self.reason, self.is_new, self._dial_at = reason, False, math.inf

    def _pause(self, since_s: float, backoff_s: float) -> None:
        self.is_dialing = self._is_looking_up = False
        self._backoff_s = backoff_s
        self._dial_at = since_s + backoff_s * self._random.uniform(0.5, 1.0)

    # --- decisions --------------------------------------------------------------------------------

    @property
    def pause_s(self) -> float:
        """How long to wait before the next attempt."""
        return max(0.0, self._dial_at - self._monotonic())

    @property
    def last_known(self) -> list[str]:
        """The endpoints to dial if the name does not resolve.

        A process that has just started has reached no endpoint yet, but the other members connect
        to it.
        """
        known = filter(None, (self._last_endpoint, self._caller))
        return list({numeric_address(each): each for each in known}.values())

    @property
    def is_given_up(self) -> bool:
        """Whether the address will never be dialed again."""
        return self._dial_at == math.inf

    @property
    def is_overdue(self) -> bool:
        """Whether there is no link, and the last attempt is so old that a new attempt may do
        better."""
        # Another attempt would only add to the load of a slow name server or a busy node.
        if self.reason is None or self._is_looking_up or self.is_busy:
            return False
        after_s = FAR_OVERDUE_AFTER_S if self.is_far else OVERDUE_AFTER_S
        # Each replacement doubles the time that the running attempt gets. Otherwise two slow nodes
        # would restart each other's attempts forever.
        doublings = self._replaced if self.is_dialing else 0
        return self._monotonic() - self._started_s > after_s * (1 << doublings)


class HappyEyeballs[T]:
    """Decides which endpoint to try next while earlier endpoints are still pending (RFC 8305)."""

    def __init__(self, endpoints: Iterable[T], monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._endpoints = list(endpoints)
        self._running = 0
        self._errors: list[DynamoError] = []
        self._next_at = -math.inf

    def next(self) -> T | None:
        """Return the endpoint to try now, or None to wait until one finishes or `wait_s` has
        passed.

        If all endpoints have failed, raise the first error that came from a node. If no node
        answered, raise the first connection error.
        """
        if self._endpoints and self._monotonic() >= self._next_at:
            self._running += 1
            self._next_at = self._monotonic() + NEXT_ENDPOINT_S
            return self._endpoints.pop(0)
        # No endpoint is pending and none is left to try, so all have failed.
        if not self._running:
            # A plain `NodeUnavailable` is a connection error. It sorts last, because False < True.
            raise min(self._errors, key=lambda error: type(error) is NodeUnavailable)
        return None

    def failed(self, error: DynamoError) -> None:
        """Record that an endpoint has failed, so that the next endpoint can be tried
        immediately."""
        self._running -= 1
        self._errors.append(error)
        self._next_at = -math.inf

    @property
    def wait_s(self) -> float:
        """How long to wait for the pending endpoints before `next` returns another endpoint."""
        return max(0.0, self._next_at - self._monotonic()) if self._endpoints else math.inf

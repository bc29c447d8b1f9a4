"""When to dial an address, which place of it, how long to wait, and when to give up. No I/O.

All outgoing connections follow these rules: those of nodes, and of the clients for trio, asyncio
and threads. Whoever does the waiting tells what has happened, and asks what comes next. Clock and
random generator are passed in.

An address, a `Dialer`, is in one of three states:

                start_attempt           made
         pausing ──────────▶ dialing ──────────▶ linked
          ▲   ▲                 │                   │
          │   └──── failed ─────┘                   │
          └───────────────── lost ──────────────────┘

    pausing   for `pause_s`. Each failure doubles the pause, a link resets it. Random parts keep
              nodes from dialing in step.
    dialing   The first attempt `is_new`: nothing speaks against the node so far. A node that has
              only too many TLS handshakes to do leaves it new, for as long as a handshake may take.
    linked    `reason` is None.

An attempt, a `HappyEyeballs`, dials the places for which the address stands: one after the other,
and the next one while the earlier ones may still answer. The first that finishes its handshake is
used, and tried first the next time. The attempt fails once all have.

What takes too long is given up: finding the addresses of a name after `LOOK_UP_S`, opening a
connection after `CONNECT_S`, the handshake after `HANDSHAKE_S`. A link that falls silent is judged
by `LinkCore.sweep`, and by a second connection to its node (`dynamo_py.net.links.outgoing_links`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from random import Random
from typing import Generic, TypeVar

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.tcp.sockets import HandshakeRefused, numeric_address
from dynamo_py.wire.handshake import HANDSHAKE_S

BACKOFF_FIRST_S = 0.05
"""The pause before dialing again after a link was lost. Each failed attempt doubles it, up to
`BACKOFF_MAX_S`; at random it is shortened by up to half. It counts from the beginning of the last
attempt: after a link that has lasted, or an attempt that has waited in vain, there is none."""
BACKOFF_MAX_S = 1.0
REFUSED_MAX_S = 4.0
"""The longest pause after a `HandshakeRefused`. Each further one makes it four times as long. It
counts from the refusal: who came back at once would keep the node busy."""
IN_VAIN_S = 0.3
"""An attempt that has taken longer has probably lost its first packet, which the system repeats
after 1 s only. Another one begins when the address seems to be reachable again."""
NEXT_PLACE_S = 0.5
"""Where an address stands for several places, the next one is dialed as well once the others have
not answered for this long. RFC 8305 recommends 0.25 s for a TCP connection alone; here the
handshake is part of the answer, and a busy node should not get more of them."""

T = TypeVar("T")
P = TypeVar("P", bound=str)


class Dialer:
    """One address: whether there is a link to it, and when to dial it next."""

    def __init__(self, monotonic: Callable[[], float], random: Random) -> None:
        self._monotonic = monotonic
        self._random = random
        self.reason: str | None = "not connected yet"
        """Why there is no link; None while there is one."""
        self.refusal: DynamoError | None = None
        """The error with which the node there has refused the last handshake, if it did."""
        self.is_new = True
        """Whether the first attempt has not ended yet."""
        self.is_dialing = False
        self._new_until_s = monotonic() + HANDSHAKE_S
        self._is_looking_up = False
        self._began_s = -math.inf
        self._backoff_s = BACKOFF_FIRST_S
        self._dial_at = -math.inf
        self._answers_at = ""
        """The place that has answered last."""

    # --- what has happened -----------------------------------------------------------------------

    def start_attempt(self) -> None:
        """An attempt begins: the places of the address are looked up, then dialed."""
        self._began_s = self._monotonic()
        self.is_dialing = self._is_looking_up = True

    def found(self, places: Iterable[P]) -> list[P]:
        """The address stands for ``places``; returns them in the order in which to dial them."""
        self._began_s, self._is_looking_up = self._monotonic(), False
        return sorted(places, key=lambda place: numeric_address(place) != self._answers_at)

    def made(self, place: str) -> None:
        """There is a link, to ``place``."""
        self.reason = self.refusal = None
        self.is_new = self.is_dialing = False
        self._answers_at, self._backoff_s = numeric_address(place), BACKOFF_FIRST_S

    def failed(self, error: DynamoError) -> None:
        """The attempt has failed."""
        now = self._monotonic()
        if isinstance(error, HandshakeRefused):
            self.is_new = self.is_new and now < self._new_until_s
            self._pause(now, min(self._backoff_s * 4, REFUSED_MAX_S))
        else:
            self.is_new = False
            self._pause(self._began_s, min(self._backoff_s * 2, BACKOFF_MAX_S))
        self.reason = error.message
        self.refusal = None if isinstance(error, NodeUnavailable) else error

    def lost(self, reason: str) -> None:
        """The link has ended."""
        self.reason = reason
        self._pause(self._began_s, BACKOFF_FIRST_S)

    def give_up(self, reason: str) -> None:
        """Never dial."""
        self.reason, self.is_new, self._dial_at = reason, False, math.inf

    def _pause(self, since_s: float, backoff_s: float) -> None:
        self.is_dialing = self._is_looking_up = False
        self._backoff_s = backoff_s
        self._dial_at = since_s + backoff_s * self._random.uniform(0.5, 1.0)

    # --- what to do ------------------------------------------------------------------------------

    @property
    def pause_s(self) -> float:
        """How long to wait before the next attempt."""
        return max(0.0, self._dial_at - self._monotonic())

    @property
    def is_given_up(self) -> bool:
        """Whether it is never dialed."""
        return self._dial_at == math.inf

    @property
    def is_overdue(self) -> bool:
        """Whether another attempt may do better than the last, since that dialed long ago."""
        if self.reason is None or self._is_looking_up:  # A slow name server is not asked twice.
            return False
        return self._monotonic() - self._began_s > IN_VAIN_S


class HappyEyeballs(Generic[T]):
    """Which of several places to try next, while the earlier ones may still answer (RFC 8305)."""

    def __init__(self, places: Iterable[T], monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._places = list(places)
        self._running = 0
        self._errors: list[DynamoError] = []
        self._next_at = -math.inf

    def next(self) -> T | None:
        """The place to try now, None if there is none: then wait for an event, or for `wait_s`.

        Once all have failed this raises the first error that a node has sent, or the first one.
        """
        if self._places and self._monotonic() >= self._next_at:
            self._running += 1
            self._next_at = self._monotonic() + NEXT_PLACE_S
            return self._places.pop(0)
        if not self._running:
            raise min(self._errors, key=lambda error: type(error) is NodeUnavailable)
        return None

    def failed(self, error: DynamoError) -> None:
        """A place has failed: the next one has its turn."""
        self._running -= 1
        self._errors.append(error)
        self._next_at = -math.inf

    @property
    def wait_s(self) -> float:
        """How long to wait for those that are being tried, before `next` has another one."""
        return max(0.0, self._next_at - self._monotonic()) if self._places else math.inf

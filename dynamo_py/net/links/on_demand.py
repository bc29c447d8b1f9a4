"""The rules for opening links on demand, and for closing idle links. No I/O.

In a small cluster, every link is always open. In a large cluster:

1. The first message for an address starts a dial, and waits in a `DialQueue`.
2. If the dial fails, the waiting requests fail as ``not_applied``, because none was sent. For
   `FAILURE_S`, further requests fail immediately, and start another dial in the background.
3. `LinkUsage` decides when the link has been idle for long enough to close it.

Only the side that opened a link sends requests on it, and only that side closes it for being idle.
It does so while no request is pending, so a request cannot race with the closing.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.process_limits import files_max
from dynamo_py.wire.messages import Message

MESH_NODES_MAX = 12
"""Maximum size of a cluster in which each node stays connected to all other nodes."""
CLIENT_MESH_NODES_MAX = 6
"""Maximum size of a cluster in which a client stays connected to all nodes."""
IDLE_S = 15.0
"""Idle time after which a link is closed, if it may have been needed only once."""
IDLE_S_MAX = 120.0
"""Replaces `IDLE_S` for a link that was needed again within this time after it was closed."""
IDLE_CHECK_S = 5.0
"""Interval between checks for idle links."""
FAILURE_S = 5.0
"""How long after a failed dial or a lost link requests fail without waiting for a new dial."""
TEST_INTERVAL_S = 10.0
"""Minimum time between two tests of silent links. Each test costs a handshake, and many silent
links usually mean that nodes are overloaded. If a test finds a dead link, all links are tested."""
CLIENT_DIAL_S = 0.25
"""How long a client's requests wait for a dial before they try another node. The dial continues."""
QUEUED_MAX = 4096
"""Maximum number of messages that wait for one dial."""


class DemandLimits(NamedTuple):
    """The limits of a node or client that opens its links on demand."""

    dial_s: float = math.inf
    """How long after the start of a dial requests stop waiting for it."""
    links_max: float = math.inf
    """Number of links at which each new link replaces an idle link, if there is one."""


def limits_of_node(nodes: int) -> DemandLimits | None:
    """Return a node's limits in a cluster of this size, or None to keep all links open.

    A node's request is meant for one particular member, so it waits as long as its timeout allows.
    """
    return DemandLimits() if nodes > MESH_NODES_MAX else None


def limits_of_client(nodes: int) -> DemandLimits | None:
    """Like `limits_of_node`, for a client. It leaves half of the descriptors to its program."""
    return DemandLimits(CLIENT_DIAL_S, files_max() // 2) if nodes > CLIENT_MESH_NODES_MAX else None


class LinkUsage:
    """Tracks when the link to one address was last used."""

    def __init__(self) -> None:
        self.is_used = False
        """Whether a message was sent since the last check. A flag costs less than a clock read."""
        self.used_s = -math.inf
        self.opened_s = -math.inf
        self._idle_s = IDLE_S

    def opened(self, now: float, *, is_far: bool) -> None:
        """Record the start of a dial. A link to another region is slow to open, so it is kept."""
        # An idle link is closed `_idle_s` after its last use. Check if it is needed again soon
        # after.
        is_recurring = now - self.used_s < self._idle_s + IDLE_S_MAX
        self._idle_s = IDLE_S_MAX if is_recurring or is_far else IDLE_S
        self.opened_s = self.used_s = now

    def is_expired(self, now: float, *, is_busy: bool) -> bool:
        """Return whether to close the link. Call this every `IDLE_CHECK_S`."""
        if self.is_used or is_busy:
            self.is_used, self.used_s = False, now
        return now - self.used_s >= self._idle_s


class Queued(NamedTuple):
    """A message that waits for a link."""

    message: Message
    on_reply: OnReply | None = None
    """None for a one-way message."""
    deadline: float = math.inf
    node: bytes | None = None
    """The id of the only node that may receive the message."""
    until_s: float = 0.0
    """See `LinkCore.request`."""


class DialQueue(deque[Queued]):
    """The messages that wait for one dial, in the order in which they have to be sent."""

    @property
    def is_full(self) -> bool:
        """Whether further messages have to be rejected."""
        return len(self) >= QUEUED_MAX

    def take_expired(self, now: float) -> list[OnReply]:
        """Remove the messages whose deadline has passed, and return their callbacks."""
        messages = list(self)
        self.clear()
        self.extend(each for each in messages if each.deadline > now)
        return [each.on_reply for each in messages if each.deadline <= now and each.on_reply]

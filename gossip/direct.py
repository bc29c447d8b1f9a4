"""Direct payloads, which travel on their publisher's own messages and are not relayed.

An ordinary payload reaches every member, so a change by all n members costs n² updates. A direct
payload is attached to the sender's record in each ping and ack. It reaches the sender's *contacts*,
the members with which the sender has recently exchanged a probe, and each probe repairs any loss.

Direct payloads stay out of the member table, because push-pulls would spread them. If their
publisher is no longer alive, they become ordinary payloads, so that they outlast its contacts.
"""

from __future__ import annotations

import math

import msgspec

from .config import GossipConfig
from .events import PayloadChanged
from .members import Member, Payload, State
from .membership import Membership
from .messages import Ack, Body, Gossip, Message, Ping, Update

CONTACT_PERIODS = 60
"""Number of probe periods for which a member stays a contact after its last ping or ack."""


class DirectPayloads:
    """This node's direct payloads, and the direct payloads that it has received."""

    def __init__(self, config: GossipConfig, membership: Membership) -> None:
        self._config = config
        self._membership = membership
        self._own: dict[int, Payload] = {}
        self._received: dict[bytes, dict[int, Payload]] = {}
        self._probed_at: dict[bytes, float] = {}
        self._suspected: set[bytes] = set()
        """The members that have become suspect since their last probe. They are not contacts, but
        still get announcements, because this node may still be one of their contacts."""
        self.announce_at = math.inf
        """The time at which to announce this node's payloads."""

    def publish(self, now: float, topic: int, payload: Payload, *, is_urgent: bool) -> None:
        """Replace one of this node's payloads. Raises `GossipError` if it is invalid."""
        self._membership.check_payload(topic, *payload)
        self._own = {**self._own, topic: payload}
        if is_urgent:
            delay_s = self._config.gossip_interval_s * self._membership.slowdown(now)
            self.announce_at = min(self.announce_at, now + delay_s)

    def sender(self, body: Body) -> Member:
        """Return this node's record for a message with this body.

        The record includes the direct payloads in pings, acks and `Gossip` messages.
        """
        if self._own and isinstance(body, Ping | Ack | Gossip):
            return msgspec.structs.replace(self._membership.me, payloads=self._own)
        return self._membership.me

    def receive(self, now: float, message: Message) -> None:
        """Store the sender's direct payloads. Its record must have been merged already."""
        node, payloads = message.sender.node, message.sender.payloads
        if (known := self._membership.table.get(node)) is None:
            return
        if known.state is not State.ALIVE:
            # The sender is not considered alive, so its payloads become ordinary payloads at once.
            self._received.setdefault(node, {}).update(payloads)
            self.release(now, node)
            return
        if isinstance(message.body, Ping | Ack):
            self._probed_at[node] = now
            self._suspected.discard(node)
        # Other topics are kept, because a restarted member may ask for its earlier payloads.
        for topic, payload in payloads.items():
            received = self._received.setdefault(node, {})
            if received.get(topic) != payload:
                received[topic] = payload
                self._membership.report(PayloadChanged(node, topic, *payload))

    def release(self, now: float, node: bytes) -> None:
        """Turn the direct payloads of a member that is not alive into ordinary payloads."""
        payloads, known = self._received.pop(node, None), self._membership.table.get(node)
        if known is not None and known.state is State.SUSPECT:
            self._suspected.add(node)
        else:
            self._suspected.discard(node)
            self._probed_at.pop(node, None)
        if payloads and known is not None:
            self._membership.apply(now, Update(msgspec.structs.replace(known, payloads=payloads)))

    def latest(self, node: bytes, topic: int) -> Payload | None:
        """Return the newer of another member's direct and ordinary payload."""
        if (known := self._membership.table.get(node)) is None:
            return None
        both = (known.payloads.get(topic), self._received.get(node, {}).get(topic))
        return max(filter(None, both), default=None)

    def is_contact(self, now: float, node: bytes) -> bool:
        """Return whether a member has recently sent a ping or ack, and not been suspect since."""
        return node not in self._suspected and self._has_probed(now, node)

    def _has_probed(self, now: float, node: bytes) -> bool:
        return now < self._probed_at.get(node, -math.inf) + CONTACT_PERIODS * self._config.period_s

    def take_audience(self, now: float) -> list[Member]:
        """If an announcement is due, count it as sent, and return the recently probed members."""
        if now < self.announce_at:
            return []
        self.announce_at = math.inf
        audience = (node for node in self._probed_at if self._has_probed(now, node))
        return list(filter(None, map(self._membership.table.get, audience)))

"""The events that `Swim` takes, and the actions that it returns."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from .members import Member
from .messages import Message


class Tick(msgspec.Struct, frozen=True):
    """The time given by `Swim.deadline` has passed."""


class Received(msgspec.Struct, frozen=True):
    """A message arrived."""

    message: Message


class LinkLost(msgspec.Struct, frozen=True):
    """The transport reports that a connection to this address was refused or lost."""

    address: str


class LinkMade(msgspec.Struct, frozen=True):
    """The transport reports a new connection to this address."""

    address: str


class SetPayload(msgspec.Struct, frozen=True):
    """A request to publish a new payload of this node under ``topic``."""

    topic: int
    version: int
    data: bytes
    is_direct: bool = False
    """Whether only this node's contacts receive the payload (see `gossip.direct`)."""
    is_urgent: bool = False
    """Whether a direct payload is sent to all contacts without waiting for the next probes."""


class Leave(msgspec.Struct, frozen=True):
    """A request for this node to leave the cluster gracefully."""


class SetAddress(msgspec.Struct, frozen=True):
    """A request to announce a new address at which other nodes can reach this node."""

    address: str


class SetSites(msgspec.Struct, frozen=True):
    """A request to replace the sites of all members, including this node. See `gossip.sites`."""

    by_node: Mapping[bytes, str]


class SetMachines(msgspec.Struct, frozen=True):
    """A request to replace the machines of all members. See `gossip.machines`."""

    by_node: Mapping[bytes, str]


Event = (
    Tick | Received | LinkLost | LinkMade | SetPayload | SetAddress | SetSites | SetMachines | Leave
)


class Send(msgspec.Struct, frozen=True):
    """An instruction to send ``message`` to ``address``. Delivery need not be reliable."""

    address: str
    message: Message


class MemberChanged(msgspec.Struct, frozen=True):
    """The state, incarnation, address or name of a member has changed. The member may be this node.

    ``before`` is None for a new member. ``after`` is None if the member was removed from the member
    table. That happens long after it went down or left, or sooner if the table is full.
    """

    before: Member | None
    after: Member | None


class PayloadChanged(msgspec.Struct, frozen=True):
    """A member has published a new payload.

    If ``node`` is this node's own id, the cluster still holds a payload with a higher version from
    before this node restarted. To replace that payload, publish yours again with an even higher
    version.
    """

    node: bytes
    topic: int
    version: int
    data: bytes


Change = MemberChanged | PayloadChanged
Action = Send | MemberChanged | PayloadChanged

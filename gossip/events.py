"""The events that `Swim` takes, and the actions that it returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .members import Member
from .messages import Message


@dataclass(frozen=True, slots=True)
class Tick:
    """The time given by `Swim.deadline` has passed."""


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived."""

    message: Message


@dataclass(frozen=True, slots=True)
class LinkLost:
    """The transport reports that a connection to this address was refused or lost."""

    address: str


@dataclass(frozen=True, slots=True)
class LinkMade:
    """The transport reports a new connection to this address."""

    address: str


@dataclass(frozen=True, slots=True)
class SetPayload:
    """A request to publish a new payload of this node under ``topic``."""

    topic: int
    version: int
    data: bytes
    is_direct: bool = False
    """Whether only this node's contacts receive the payload (see `gossip.direct`)."""
    is_urgent: bool = False
    """Whether a direct payload is sent to all contacts without waiting for the next probes."""


@dataclass(frozen=True, slots=True)
class Leave:
    """A request for this node to leave the cluster gracefully."""


@dataclass(frozen=True, slots=True)
class SetAddress:
    """A request to announce a new address at which other nodes can reach this node."""

    address: str


@dataclass(frozen=True, slots=True)
class SetSites:
    """A request to replace the sites of all members, including this node. See `gossip.sites`."""

    by_node: Mapping[bytes, str]


@dataclass(frozen=True, slots=True)
class SetMachines:
    """A request to replace the machines of all members. See `gossip.machines`."""

    by_node: Mapping[bytes, str]


Event = (
    Tick | Received | LinkLost | LinkMade | SetPayload | SetAddress | SetSites | SetMachines | Leave
)


@dataclass(frozen=True, slots=True)
class Send:
    """An instruction to send ``message`` to ``address``. Delivery need not be reliable."""

    address: str
    message: Message


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """The state, incarnation, address or name of a member has changed. The member may be this node.

    ``before`` is None for a new member. ``after`` is None if the member was removed from the member
    table. That happens long after it went down or left, or sooner if the table is full.
    """

    before: Member | None
    after: Member | None


@dataclass(frozen=True, slots=True)
class PayloadChanged:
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

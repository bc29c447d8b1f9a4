"""The record that describes a cluster member, and the rules for merging two such records.

If two records describe the same node, the winner is chosen as follows:

1. The higher incarnation number wins. Only the node itself increases its incarnation, which is how
   it refutes claims that other nodes make about it.
2. If the incarnations are equal, the worse state wins: alive < suspect < down < left. "Left" ranks
   highest because it comes from the node itself, whereas other nodes only infer suspect and down.
3. If the states are also equal, the greater address wins, and then the greater name. This rule is
   arbitrary, but gives the same result on every node. The node itself refutes a wrong address or
   name (see `gossip.membership`).

Payloads are merged separately for each topic. The higher version wins, and if the versions are
equal, the greater bytes win.

Merging is commutative, associative and idempotent, so all nodes converge regardless of the order in
which they receive updates.

Source: Das et al. 2002 (SWIM), section 4.2. In the paper, "down" is final. Here a node may refute
it, because nodes keep their id when they restart.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Mapping
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

# These limits ensure that a member with all its payloads fits into one message.
NODE_BYTES_MAX = 32
NAME_LENGTH_MAX = 128
ADDRESS_LENGTH_MAX = 256
INCARNATION_MAX = 2**62
VERSION_MAX = 2**62
TOPIC_MAX = 15
PAYLOAD_BYTES_MAX = 3072
ACCUSERS_MAX = 8

NodeId = Annotated[bytes, Meta(min_length=1, max_length=NODE_BYTES_MAX)]
Address = Annotated[str, Meta(min_length=1, max_length=ADDRESS_LENGTH_MAX)]
Topic = Annotated[int, Meta(ge=0, le=TOPIC_MAX)]


class State(enum.IntEnum):
    """The state of a member. If two records have the same incarnation, the higher value wins."""

    ALIVE = 0
    SUSPECT = 1
    DOWN = 2
    LEFT = 3


class Payload(NamedTuple):
    """Data that a member publishes about itself under one topic. The protocol treats it as
    opaque."""

    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)]
    data: Annotated[bytes, Meta(max_length=PAYLOAD_BYTES_MAX)]


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The record of one cluster member. ``payloads`` is keyed by topic and must not be modified."""

    node: NodeId
    name: Annotated[str, Meta(max_length=NAME_LENGTH_MAX)]
    address: Address
    incarnation: Annotated[int, Meta(ge=0, le=INCARNATION_MAX)] = 0
    state: State = State.ALIVE
    payloads: Mapping[Topic, Payload] = msgspec.field(default_factory=dict)

    @property
    def is_live(self) -> bool:
        """Whether the member is alive or suspect, and therefore takes part in the protocol."""
        return self.state <= State.SUSPECT

    def precedence(self) -> tuple[int, int, str, str]:
        """Return the key for comparing records of the same node. The greater key wins a merge."""
        return (self.incarnation, self.state, self.address, self.name)

    def core(self) -> Member:
        """Return this record without its payloads."""
        if not self.payloads:
            return self
        return msgspec.structs.replace(self, payloads={})


def merge(one: Member, other: Member) -> Member:
    """Merge two records of the same node. Return ``one`` itself if ``other`` adds nothing new."""
    assert one.node == other.node
    winner = other if other.precedence() > one.precedence() else one
    payloads = _merge_payloads(one.payloads, other.payloads) if other.payloads else one.payloads
    if payloads == winner.payloads:
        return winner
    return msgspec.structs.replace(winner, payloads=payloads)


def _merge_payloads(
    ours: Mapping[int, Payload], theirs: Mapping[int, Payload]
) -> Mapping[int, Payload]:
    newer = {
        topic: payload
        for topic, payload in theirs.items()
        if topic not in ours or payload > ours[topic]
    }
    if not newer:
        return ours
    # Sort by topic, so that equal members encode to equal bytes.
    return dict(sorted({**ours, **newer}.items()))


def fingerprint(member: Member) -> int:
    """Return a 63-bit hash of the record. It covers the payloads' versions, but not their data."""
    versions = [(topic, payload.version) for topic, payload in sorted(member.payloads.items())]
    content = msgspec.msgpack.encode((member.node, member.precedence(), versions))
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big") >> 1

"""Locks as they are stored: a key of the bucket `LOCKS` whose value is a `Claim` in JSON."""

from __future__ import annotations

import msgspec

from dynamo_py.errors import UNREADABLE
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import SEPARATOR

LOCKS = f"{STRONG}locks"
"""The bucket in which each lock is the key of its name."""
LOCK_PREFIX = LOCKS.encode() + SEPARATOR
"""The start of the routing key of every lock."""
CLAIM_BYTES_MAX = 1024
"""Maximum size of a value that nodes try to read as a claim."""


class Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value that a client stores to take or renew a lock.

    Release 0.3 writes only ``id`` and ``ttl_s``, and ignores the other fields.
    """

    id: str
    """Random, and different each time that the lock is taken."""
    ttl_s: float
    name: str = ""
    """The host name and process id of the client."""
    waited_s: float | None = None
    """How long the client has been waiting for the lock; None if it holds the lock already."""
    will_retry: bool = False
    """Whether the client asks again if this claim is rejected."""

    @property
    def holder(self) -> str:
        """The client's name, or the id if the client gave no name."""
        return self.name or self.id


_decode = msgspec.json.Decoder(Claim).decode


def encode_claim(claim: Claim) -> bytes:
    """Return ``claim`` as the value of a lock's key."""
    return msgspec.json.encode(claim)


def decode_claim(value: bytes | None) -> Claim | None:
    """Return the claim in a value, or None if the value is something else."""
    if value is None or len(value) > CLAIM_BYTES_MAX:
        return None
    try:
        return _decode(value)
    except UNREADABLE:
        return None

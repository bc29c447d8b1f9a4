"""The storage format of locks. A lock is a key in the `LOCKS` bucket, holding a JSON `Claim`."""

from __future__ import annotations

import msgspec

from dynamo_py.errors import UNREADABLE
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import SEPARATOR

LOCKS = f"{STRONG}locks"
"""The strong bucket that stores all locks. A lock's name is its key."""
LOCK_PREFIX = LOCKS.encode() + SEPARATOR
"""The prefix of the routing key of every lock."""
CLAIM_BYTES_MAX = 1024
"""Maximum size of a value that nodes try to parse as a claim."""


class Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value that a client stores to take or renew a lock.

    Release 0.3 writes only ``id`` and ``ttl_s``, and ignores the other fields.
    """

    id: str
    """A random id, which is different each time the lock is acquired."""
    ttl_s: float
    name: str = ""
    """The host name and process id of the client."""
    waited_s: float | None = None
    """How long the client has been waiting for the lock, or None if it already holds the lock."""
    will_retry: bool = False
    """Whether the client will retry if this claim is rejected."""

    @property
    def holder(self) -> str:
        """The client's name, or the claim's id if the client sent no name."""
        return self.name or self.id


_decode = msgspec.json.Decoder(Claim).decode


def encode_claim(claim: Claim) -> bytes:
    """Encode ``claim`` as the value of a lock's key."""
    return msgspec.json.encode(claim)


def decode_claim(value: bytes | None) -> Claim | None:
    """Decode the value of a lock's key. Return None if it is not a valid claim."""
    if value is None or len(value) > CLAIM_BYTES_MAX:
        return None
    try:
        return _decode(value)
    except UNREADABLE:
        return None

"""The expiry stamp and origin that an update inherits from plain values. This module is pure.

They let an `expire` that the update has not seen apply to its result. The coordinator derives them
from its own replica. The client sends them too, because that replica may lack what it has read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from dynamo_py.causality.attempts import TIMESTAMP_BYTES
from dynamo_py.causality.hlc import later
from dynamo_py.causality.siblings import ORIGINS_MAX, ExpiryOrigin, ExpiryStamp, Sibling
from dynamo_py.errors import UNREADABLE

FAR_FUTURE = 2**63
"""A timestamp that is thousands of years away. Beyond it, stamps may only rise in small steps."""
ENCODED_BYTES_MAX = 1024
"""Maximum size of an encoded `InheritedExpiry`. A full list of origins takes less than half."""


class InheritedExpiry(NamedTuple):
    """The stamp and the origin of the expiry time that an update has read."""

    stamp: ExpiryStamp
    origin: ExpiryOrigin


_decoder = msgspec.msgpack.Decoder(InheritedExpiry)


def encoded_inheritance(values: Sequence[Sibling], expires_ms: int) -> bytes:
    """Return the result of `inherited_from` as `Put.inherited_expiry`."""
    return msgspec.msgpack.encode(inherited_from(values, expires_ms)) if values else b""


def decode_inherited(data: bytes) -> InheritedExpiry | None:
    """Decode `Put.inherited_expiry`. Return None if it is empty or invalid."""
    if len(data) > ENCODED_BYTES_MAX:
        return None
    try:
        inherited = _decoder.decode(data)
    except UNREADABLE:
        return None
    # The stamp must leave room for later ones.
    return inherited if 0 <= inherited.stamp.timestamp < FAR_FUTURE else None


def inherited_from(values: Sequence[Sibling], expires_ms: int) -> InheritedExpiry:
    """Return the inheritance of an update that replaces ``values``, and ends at ``expires_ms``."""
    source = max(values, key=lambda each: (each.expires_ms == expires_ms, each.expiry_stamp))
    stamp, origin = source.expiry_stamp, source.expiry_origin
    if len(values) == 1:
        return InheritedExpiry(stamp, origin)
    lists = {each.expiry_origin.attempts for each in values}
    # The attempts of a retried write count as one origin, with the time of the first.
    by_id = {each[TIMESTAMP_BYTES:]: each for each in sorted(set().union(*lists), reverse=True)}
    if all(len(each) == len(by_id) for each in lists):  # All values have the same origins.
        return InheritedExpiry(stamp, origin)
    stamps = {each.expiry_stamp for each in values}
    if len(stamps) > 1:
        # Override an `expire` of only some values, instead of passing it on to the others' edits.
        stamp = ExpiryStamp(later(0, max(stamps).timestamp), is_change=False)
    attempts = sorted(by_id.values())
    del attempts[1 : 1 - ORIGINS_MAX]  # See `ExpiryOrigin.may_omit`.
    return InheritedExpiry(stamp, origin._replace(attempts=tuple(attempts)))

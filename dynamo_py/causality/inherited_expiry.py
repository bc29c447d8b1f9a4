"""The expiry stamp and origin that an update inherits from plain values. This module is pure.

They let an `expire` that the update has not seen apply to its result. The coordinator derives them
from its own replica. The client sends them too, because that replica may lack what it has read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from dynamo_py.causality.hlc import later
from dynamo_py.causality.siblings import ExpiryOrigin, ExpiryStamp, Sibling
from dynamo_py.errors import UNREADABLE

FAR_FUTURE = 2**63
"""A timestamp that is thousands of years away. Beyond it, stamps may only rise in small steps."""
MERGED_ORIGINS_MAX = 16
"""Number of origins beyond which a merged value lists only the values of its latest merge."""
ENCODED_BYTES_MAX = 8192
"""Maximum size of an encoded `InheritedExpiry`, which has room for a merge of 400 siblings."""


class InheritedExpiry(NamedTuple):
    """The stamp and the origin of the expiry time that an update has read."""

    stamp: ExpiryStamp
    origin: ExpiryOrigin
    """After a merge, its ``write_id`` is empty until the update's own id replaces it."""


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
    origins = [each.expiry_origin for each in values] if len(values) > 1 else []
    own_ids = {each.write_id for each in origins}
    if len(own_ids) < 2:
        return InheritedExpiry(stamp, origin)
    stamps = {each.expiry_stamp for each in values}
    if len(stamps) > 1:
        # Override an `expire` of only some values, instead of passing it on to the others' edits.
        stamp = ExpiryStamp(later(0, max(stamps).timestamp), is_change=False)
    # A value that is itself a merge passes its origins on. A list that omitted some of them would
    # let an `expire` of the rest shorten the whole value, so a long list is replaced as a whole.
    all_ids = {first for each in origins for first in each.merged_ids or [each.write_id]}
    has_room = len(all_ids) <= MERGED_ORIGINS_MAX or all_ids == own_ids
    merged_ids = tuple(sorted(all_ids if has_room else own_ids))
    is_partial = not has_room or any(each.is_partial for each in origins)
    return InheritedExpiry(
        stamp, origin._replace(write_id=b"", merged_ids=merged_ids, is_partial=is_partial)
    )

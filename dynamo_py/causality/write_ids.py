"""The layout of write ids, which consist of a lane and a sequence number.

A write id has 16 bytes, and all attempts (retries) of a write carry the same id. Nodes accept any
id. However, they can recognize a retry after an unlimited number of later writes only if the client
organizes its writes into *lanes*, which follow two rules:

- A lane has at most one write in flight for each key, and its sequence numbers increase.
- The client abandons a lane as soon as one of its writes is retried or has an unknown outcome.

Only the last write of a lane can therefore have a second attempt, and a record needs to remember
only one write per lane.

    bytes     0-1     2-6     7-9        10-15
    ordinary  marker  lane    sequence   ``change``, or random
    strong    marker  lane    ``seq``    sequence

In a strong bucket, the sequence number is the client's estimate of the cluster's time, in ticks.
This allows nodes to evict whole lanes, and then to reject all sequence numbers up to the highest
that they have evicted (see `dynamo_py.requests.strong.receipts`). A wrong estimate can cause a
write to be rejected, but never causes a wrong result.

A restored value has a third kind of id: its original hybrid timestamp (8 bytes), a nonce (4 bytes)
and a checksum of both (4 bytes). This preserves the time of the original write until the value is
overwritten, without a change to the record format. The probability that a random id is mistaken for
this kind is 2^-38.

This module does no I/O.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

MARKER: Final = b"\xd7\x4c"
"""Prefix that distinguishes write ids with a lane from the random ids of other clients."""
LANE_BYTES: Final = 7
"""Length of the prefix that identifies the lane, including the marker."""
SEQUENCE_BYTES: Final = 3
"""Length of the sequence number in an ordinary bucket."""
STRONG_MARKER: Final = b"seq"
STRONG_SEQUENCE_BYTES: Final = 6
TICKS_PER_MS: Final = 32
"""Resolution of the time-based sequence numbers in strong buckets, which last until the year
2248."""
CHANGE: Final = b"change"
"""Suffix of the write id for a value that `update` has computed from the previous value."""
ORIGINAL_TIMESTAMP_END: Final = 2**58
"""Exclusive upper limit, in the year 2109, on the timestamp that a restored value can keep."""

_STRONG_SEQUENCE_AT = LANE_BYTES + len(STRONG_MARKER)


def strong_write_id(lane: bytes, sequence: int) -> bytes:
    """Return the id of a write to a strong bucket."""
    return lane + STRONG_MARKER + sequence.to_bytes(STRONG_SEQUENCE_BYTES, "big")


def strong_sequence_of(write_id: bytes) -> int:
    """Return the sequence number in a strong bucket's write id, or 0 if the id has no lane."""
    if write_id.startswith(MARKER) and write_id.startswith(STRONG_MARKER, LANE_BYTES):
        return int.from_bytes(write_id[_STRONG_SEQUENCE_AT:], "big")
    return 0


def restored_write_id(original_timestamp: int, nonce: int) -> bytes:
    """Return the write id for restoring a value first written at ``original_timestamp``."""
    head = original_timestamp.to_bytes(8, "big") + (nonce % 2**32).to_bytes(4, "big")
    return head + crc32(head).to_bytes(4, "big")


def original_timestamp_of(write_id: bytes) -> int:
    """Return the original timestamp in a restored value's write id, or 0 for any other id."""
    timestamp = int.from_bytes(write_id[:8], "big")
    if timestamp >= ORIGINAL_TIMESTAMP_END or write_id[12:] != crc32(write_id[:12]).to_bytes(4):
        return 0
    return timestamp

"""The structure of write ids: a lane and a sequence number. Pure.

A write id has 16 bytes, and all attempts of a write carry the same id. Nodes accept any id. They
can recognise a retry after any number of later writes only if the client uses *lanes*:

- A lane has at most one write in flight for each key, and its sequence numbers rise.
- The client abandons a lane when one of its writes was retried, or ended with an unknown outcome.

So only the last write of a lane can have a second attempt, and a record needs to remember only one
write for each lane.

    bytes     0-1     2-6     7-9        10-15
    ordinary  marker  lane    sequence   ``change``, or random
    strong    marker  lane    ``seq``    sequence

In a strong bucket the sequence number is the client's estimate of the cluster's time, in ticks.
That lets nodes forget whole lanes, and refuse all numbers up to the highest that they have
forgotten (`dynamo_py.strong.receipts`). A wrong estimate causes a refusal, never a wrong result.

A restored value has an id of a third kind: its original hybrid timestamp (8 bytes), a nonce (4) and
a checksum of both (4). So the value remembers when it was first written, until the next write
replaces it, and the record format stays the same. A random id passes the checks with a probability
of 2^-38.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

MARKER: Final = b"\xd7\x4c"
"""Distinguishes these ids from the random ones of other clients."""
LANE_BYTES: Final = 7
"""Length of the prefix that names the lane, including the marker."""
SEQUENCE_BYTES: Final = 3
"""Length of the sequence number in an ordinary bucket."""
STRONG_MARKER: Final = b"seq"
STRONG_SEQUENCE_BYTES: Final = 6
TICKS_PER_MS: Final = 32
"""Resolution of sequence numbers in strong buckets. They last until the year 2248."""
CHANGE: Final = b"change"
"""Ends the id of a value that `update` has computed from the previous value."""
ORIGINAL_TIMESTAMP_END: Final = 2**58
"""Restored values remember timestamps below this one, which is in the year 2109."""

_STRONG_SEQUENCE_AT = LANE_BYTES + len(STRONG_MARKER)


def strong_write_id(lane: bytes, sequence: int) -> bytes:
    """Return the id of a write to a strong bucket."""
    return lane + STRONG_MARKER + sequence.to_bytes(STRONG_SEQUENCE_BYTES, "big")


def strong_sequence_of(write_id: bytes) -> int:
    """Return the sequence number of a write to a strong bucket; 0 if its id has no lane."""
    if write_id.startswith(MARKER) and write_id.startswith(STRONG_MARKER, LANE_BYTES):
        return int.from_bytes(write_id[_STRONG_SEQUENCE_AT:], "big")
    return 0


def restored_write_id(original_timestamp: int, nonce: int) -> bytes:
    """Return the id for restoring a value that was first written at ``original_timestamp``."""
    head = original_timestamp.to_bytes(8, "big") + (nonce % 2**32).to_bytes(4, "big")
    return head + crc32(head).to_bytes(4, "big")


def original_timestamp_of(write_id: bytes) -> int:
    """Return the timestamp in the id of a restored value; 0 for any other id."""
    timestamp = int.from_bytes(write_id[:8], "big")
    if timestamp >= ORIGINAL_TIMESTAMP_END or write_id[12:] != crc32(write_id[:12]).to_bytes(4):
        return 0
    return timestamp

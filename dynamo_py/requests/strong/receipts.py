"""Receipts store the results of writes to a strong key, so that no retry is applied twice.

A *lane* is a series of writes by one client, of which only the last can be retried
(`dynamo_py.causality.write_ids`). A key's record keeps one receipt for each lane, so Paxos chooses
the receipts together with the value. A receipt either holds the write's result, or marks the write
as *void*. A void write was rejected, and no attempt that arrives later may apply it. The write that
stored the current value needs no receipt until a write from another lane replaces that value.

Receipts are not kept forever. Removing a receipt raises a *floor* to the write's sequence number,
and a write at or below the floor is rejected unless its receipt is found. A busy key has its own
floor. The tombstone collector removes the receipts of idle keys, and raises the floor of the whole
cluster (`dynamo_py.requests.strong.floor`). Clocks only determine when receipts are removed, so
safety does not depend on them.

The receipts and the key's floor are stored in ``Record.retired``. Their length differs from the
write ids that earlier releases store there, so those releases preserve them without interpreting
them.

This module does no I/O.

Source: Liskov, Shrira and Wroclawski 1991 (at-most-once messages with a lower bound).
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

from dynamo_py.causality import Record
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.write_ids import (
    LANE_BYTES,
    MARKER,
    STRONG_MARKER,
    STRONG_SEQUENCE_BYTES,
    TICKS_PER_MS,
    strong_sequence_of,
)

RECEIPTS_MAX = 4096
"""Maximum number of receipts in a record. Each takes about 35 bytes."""
FEW_RECEIPTS = 16
"""Number of receipts that a record keeps regardless of age, until tombstone collection trims it."""
KEPT_TICKS = 60_000 * TICKS_PER_MS
"""How long a busy key keeps the receipts beyond `FEW_RECEIPTS` (one minute)."""

_FIXED = struct.Struct(">16sQQ")
_ID_BYTES = 16


class WriteReceipt(NamedTuple):
    """The stored result of one write, which is returned again if the write is retried."""

    write_id: bytes
    timestamp: int
    number: int = 0
    """The number of the record that the write stored, or 0 if the write was rejected for good."""
    amount: int = 0
    """The counter's value after the write, if the key is a counter."""

    def encoded(self) -> bytes:
        """Return the receipt as an entry of ``Record.retired``."""
        # The amount follows the fixed fields, with room for its sign bit. 0 takes no bytes.
        size_bytes = self.amount.bit_length() // 8 + 1 if self.amount else 0
        amount = self.amount.to_bytes(size_bytes, "big", signed=True)
        return _FIXED.pack(self.write_id, self.timestamp, self.number) + amount


class Receipts:
    """The write receipts and the retry floor of one key."""

    def __init__(self, retired: tuple[bytes, ...]) -> None:
        """Parse ``retired``, which is the field of that name in the key's record."""
        self.floor = 0
        """The highest sequence number whose receipt may have been removed from this key."""
        self._by_lane: dict[bytes, bytes] = {}
        self._plain_ids: list[bytes] = []
        # The length of an entry tells its kind: a receipt, the floor, or a plain write id.
        for entry in retired:
            if len(entry) >= _FIXED.size:
                self._by_lane[lane_of(entry)] = entry
            elif len(entry) == STRONG_SEQUENCE_BYTES:
                self.floor = max(self.floor, int.from_bytes(entry, "big"))
            else:
                self._plain_ids.append(entry)

    def last_of_lane(self, write_id: bytes) -> WriteReceipt | None:
        """Return the stored receipt for the lane that ``write_id`` belongs to, if there is any."""
        entry = self._by_lane.get(lane_of(write_id))
        if entry is None:
            return None
        amount = int.from_bytes(entry[_FIXED.size :], "big", signed=True)
        write_id, timestamp, number = _FIXED.unpack_from(entry)
        return WriteReceipt(write_id, timestamp, number, amount)

    def add(self, receipt: WriteReceipt) -> None:
        """Store ``receipt``, unless its lane already has a receipt for a later write."""
        lane, entry = lane_of(receipt.write_id), receipt.encoded()
        # An entry starts with its write id, so the later write of a lane has the greater entry.
        self._by_lane[lane] = max(entry, self._by_lane.get(lane, entry))

    def add_plain_id(self, write_id: bytes) -> None:
        """Record an applied write in the form that release 0.3 recognizes."""
        # A shorter id could be mistaken for the floor.
        if len(write_id) == _ID_BYTES and write_id not in self._plain_ids:
            self._plain_ids.append(write_id)

    def discard_lane(self, write_id: bytes) -> None:
        """Remove the receipt of a lane that has moved on to a new write, ``write_id``."""
        self._by_lane.pop(lane_of(write_id), None)

    def evict(self, now_ticks: int) -> None:
        """Remove old or excess receipts, and raise the key's floor to cover them."""
        if len(self._by_lane) <= FEW_RECEIPTS:
            return
        started = list(map(_ticks_of, self._by_lane.values()))
        if len(started) <= RECEIPTS_MAX and min(started) > now_ticks - KEPT_TICKS:
            return
        by_age = sorted(zip(started, self._by_lane, strict=True))
        # Go from the oldest receipt on, and always keep the `FEW_RECEIPTS` newest.
        for ticks, lane in by_age[:-FEW_RECEIPTS]:
            if len(self._by_lane) <= RECEIPTS_MAX and ticks > now_ticks - KEPT_TICKS:
                break
            entry = self._by_lane.pop(lane)
            self.floor = max(self.floor, strong_sequence_of(entry[:_ID_BYTES]))

    def encoded(self) -> tuple[bytes, ...]:
        """Return the receipts and the floor, encoded for ``Record.retired``."""
        entries = [*self._by_lane.values(), *self._plain_ids]
        if self.floor:
            entries.append(self.floor.to_bytes(STRONG_SEQUENCE_BYTES, "big"))
        return tuple(sorted(entries))

    def highest_sequence(self) -> int:
        """Return the lowest floor that covers all receipts of this key and the key's own floor."""
        sequences = (strong_sequence_of(entry[:_ID_BYTES]) for entry in self._by_lane.values())
        return max((self.floor, *sequences))

    def _check(self) -> None:
        assert all(lane_of(entry) == lane for lane, entry in self._by_lane.items())
        parsed = Receipts(self.encoded())
        assert (parsed.floor, parsed._by_lane) == (self.floor, self._by_lane), "misread entry"


def lane_of(write_id: bytes) -> bytes:
    """Return the lane of a write id or a receipt. An id that has no lane acts as its own lane."""
    has_lane = write_id.startswith(MARKER) and write_id.startswith(STRONG_MARKER, LANE_BYTES)
    return write_id[: LANE_BYTES if has_lane else _ID_BYTES]


def floor_after_collection(record: Record, *, is_dropped: bool) -> int:
    """Return the floor that participants must store before ``record`` is trimmed or purged."""
    floor = Receipts(record.retired).highest_sequence()
    dropped = record.siblings if is_dropped else ()
    return max((floor, *(strong_sequence_of(sibling.write_id) for sibling in dropped)))


@lru_cache(maxsize=RECEIPTS_MAX)  # Each round of a busy key goes through all of its receipts.
def _ticks_of(entry: bytes) -> int:
    """Return the time at which a write started, or was stored if its id contains no time."""
    write_id, timestamp, _ = _FIXED.unpack_from(entry)
    return strong_sequence_of(write_id) or milliseconds(timestamp) * TICKS_PER_MS

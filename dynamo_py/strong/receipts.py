"""Receipts: the results of earlier writes to a strong key, so that no retry is applied twice. Pure.

The key's record keeps one receipt for each lane (`dynamo_py.causality.write_ids`), so receipts are
chosen together with the value. A receipt says either what the write returned, or that the write is
*void*: it was refused, and no attempt that arrives later may apply it. The write that stored the
present value needs no receipt until a write of another lane replaces it.

Receipts are not kept for ever. Removing one raises a *floor* to its sequence number, and a write at
or below the floor is refused unless its receipt is found. A busy key has a floor of its own. The
tombstone collector removes the receipts of idle keys, and raises the floor of the cluster
(`dynamo_py.strong.floor`). Clocks only decide when this happens, so safety does not depend on them.

Receipts and floor are stored in ``Record.retired``. They differ in length from the write ids that
earlier releases keep there, so those releases carry them along unread.

Source: Liskov, Shrira and Wroclawski 1991 (at-most-once messages with a lower bound).
"""

from __future__ import annotations

import struct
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
"""Maximum number of receipts in a record, about 35 bytes each."""
FEW_RECEIPTS = 16
"""Up to this number of receipts stay in a record until the tombstone collector removes them."""
KEPT_TICKS = 60_000 * TICKS_PER_MS
"""How long a busy key keeps further receipts: one minute."""

_FIXED = struct.Struct(">16sQQ")
_ID_BYTES = 16


class WriteReceipt(NamedTuple):
    """The result of one write."""

    write_id: bytes
    timestamp: int
    number: int = 0
    """The number of the record that the write stored; 0 if the write is void."""
    amount: int = 0
    """The value of a counter after the write."""

    def encoded(self) -> bytes:
        """Return the receipt as an entry of ``Record.retired``."""
        size_bytes = self.amount.bit_length() // 8 + 1 if self.amount else 0
        amount = self.amount.to_bytes(size_bytes, "big", signed=True)
        return _FIXED.pack(self.write_id, self.timestamp, self.number) + amount


class Receipts:
    """The receipts and the floor of one key."""

    def __init__(self, retired: tuple[bytes, ...]) -> None:
        """``retired`` is that field of the key's record."""
        self.floor = 0
        """The highest sequence number whose receipt may have been removed from this key."""
        self._by_lane: dict[bytes, bytes] = {}
        self._plain_ids: list[bytes] = []
        for entry in retired:
            if len(entry) >= _FIXED.size:
                self._by_lane[lane_of(entry)] = entry
            elif len(entry) == STRONG_SEQUENCE_BYTES:
                self.floor = max(self.floor, int.from_bytes(entry, "big"))
            else:
                self._plain_ids.append(entry)

    def last_of_lane(self, write_id: bytes) -> WriteReceipt | None:
        """Return the receipt that is kept for the lane of ``write_id``."""
        entry = self._by_lane.get(lane_of(write_id))
        if entry is None:
            return None
        amount = int.from_bytes(entry[_FIXED.size :], "big", signed=True)
        write_id, timestamp, number = _FIXED.unpack_from(entry)
        return WriteReceipt(write_id, timestamp, number, amount)

    def add(self, receipt: WriteReceipt) -> None:
        """Keep ``receipt``, unless its lane has a later one."""
        lane, entry = lane_of(receipt.write_id), receipt.encoded()
        self._by_lane[lane] = max(entry, self._by_lane.get(lane, entry))

    def discard_lane(self, write_id: bytes) -> None:
        """Remove the receipt of a lane that has gone on to the write ``write_id``."""
        self._by_lane.pop(lane_of(write_id), None)

    def evict(self, now_ticks: int) -> None:
        """Remove receipts that are old, or too many, and raise the floor accordingly."""
        if len(self._by_lane) <= FEW_RECEIPTS:
            return
        by_age = sorted((_ticks_of(entry), lane) for lane, entry in self._by_lane.items())
        for ticks, lane in by_age[:-FEW_RECEIPTS]:
            if len(self._by_lane) <= RECEIPTS_MAX and ticks > now_ticks - KEPT_TICKS:
                break
            entry = self._by_lane.pop(lane)
            self.floor = max(self.floor, strong_sequence_of(entry[:_ID_BYTES]))

    def encoded(self) -> tuple[bytes, ...]:
        """Return the field ``Record.retired``."""
        entries = [*self._by_lane.values(), *self._plain_ids]
        if self.floor:
            entries.append(self.floor.to_bytes(STRONG_SEQUENCE_BYTES, "big"))
        return tuple(sorted(entries))

    def highest_sequence(self) -> int:
        """Return the floor that replaces all receipts of this key, and its own floor."""
        sequences = (strong_sequence_of(entry[:_ID_BYTES]) for entry in self._by_lane.values())
        return max((self.floor, *sequences))


def lane_of(write_id: bytes) -> bytes:
    """Return the lane of a write id, or of a receipt. An id without a lane is its own."""
    has_lane = write_id.startswith(MARKER) and write_id.startswith(STRONG_MARKER, LANE_BYTES)
    return write_id[: LANE_BYTES if has_lane else _ID_BYTES]


def floor_after_collection(record: Record, *, is_dropped: bool) -> int:
    """Return the floor that all members need before ``record`` is trimmed or dropped."""
    floor = Receipts(record.retired).highest_sequence()
    dropped = record.siblings if is_dropped else ()
    return max((floor, *(strong_sequence_of(sibling.write_id) for sibling in dropped)))


def _ticks_of(entry: bytes) -> int:
    """Return when a write began, or when it was stored if its id does not say."""
    write_id, timestamp, _ = _FIXED.unpack_from(entry)
    return strong_sequence_of(write_id) or milliseconds(timestamp) * TICKS_PER_MS

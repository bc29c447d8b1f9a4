"""Chooses which of a key's saved values a restore writes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from itertools import starmap

from msgspec.structs import replace

from dynamo_py.backup.format import BackupRow, Base64, SavedSettings, Value, bytes_of
from dynamo_py.causality import Dot, Record, Sibling, with_fields
from dynamo_py.causality.data_types import (
    DATA_TYPES,
    TYPE_FIELD,
    TypeState,
    decode_state,
    encode_state,
)
from dynamo_py.causality.siblings import EXPIRY_FIELD, stamp_in
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.causality.write_ids import ORIGINAL_TIMESTAMP_END, restored_write_id
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.backups import SavedValue
from dynamo_py.wire.client.buckets import is_strong


class ValueChooser:
    """Selects the values of a backup row that a client of the original cluster would see if it read
    the key at ``now_ms``."""

    def __init__(self, settings: SavedSettings, now_ms: int) -> None:
        self._now_ms = now_ms
        self._is_last_write_wins = settings.last_write_wins()

    def choose(self, row: BackupRow, routing_key: bytes) -> tuple[int, list[SavedValue]]:
        """Return the timestamp and the values to write when restoring ``row`` as ``routing_key``.

        If the key has expired, the returned values are expired too.
        """
        values = row.values if len(row.values) == 1 else self._visible(row)
        saved = [
            SavedValue(bytes_of(value.value), value.expires_ms, _fields_of(value))
            for value in values
        ]
        # A strong key holds a single value, so merge the states of a counter, set or map.
        if len(saved) > 1 and is_strong(routing_key):
            saved = with_merged_states(saved)
        return max(value.timestamp for value in values), saved

    def _visible(self, row: BackupRow) -> list[Value]:
        """Return the siblings that have not expired, so that an expired sibling's timestamp is not
        applied to the others.

        If all siblings have expired, or if the winner under last-write-wins has, return only the
        newest sibling, which is expired.
        """
        # Build a record, so that the nodes' own rules decide which values are visible.
        record = Record(siblings=tuple(starmap(_sibling_of, enumerate(row.values))))
        if not visible_values(record, self._now_ms, self._is_last_write_wins(row.bucket)):
            return row.values[-1:]
        # Each sibling's timestamp is its index in the row. See `_sibling_of`.
        return [
            replace(row.values[each.timestamp], value=Base64(each.value or b""))
            for each in live_values(record, self._now_ms)
            # Siblings that expire together already have the same expiry time in the row.
            if record.siblings[each.timestamp].is_value_at(self._now_ms)
        ]


def _sibling_of(number: int, value: Value) -> Sibling:
    """Convert a row's value to a sibling whose timestamp is its ``number`` in the row."""
    # The row's expiry times are final, and only restored siblings never renew each other.
    write_id = restored_write_id(ORIGINAL_TIMESTAMP_END - 1, nonce=number)
    dot, data = Dot(0, 0, number), bytes_of(value.value)
    sibling = Sibling(dot, data, number, write_id, expires_ms=value.expires_ms)
    return with_fields(sibling, _fields_of(value))


def with_merged_states(values: Sequence[SavedValue]) -> list[SavedValue]:
    """Merge siblings into one value if they are all states of the same kind of CRDT (counter, set
    or map), as a reader would. Otherwise, return them unchanged."""
    kinds = {each.fields.get(TYPE_FIELD, b"").decode(errors="replace") for each in values}
    if len(values) == 1 or len(kinds) > 1 or not kinds <= {*DATA_TYPES}:
        return list(values)
    try:
        state = reduce(TypeState.merge, (decode_state(each.value) for each in values))
    except DynamoError:  # A client has stored a value that is not a valid state of this type.
        return list(values)
    times_ms = [each.expires_ms for each in values]
    # Keep the fields of the value with the latest `expire`, or of the newest value if tied.
    fields = max(reversed(values), key=lambda each: stamp_in(each.fields)).fields
    expires_ms = 0 if min(times_ms) == 0 else max(times_ms)  # 0 means that a value never expires.
    return [SavedValue(encode_state(state), expires_ms, fields)]


def _fields_of(value: Value) -> dict[str, bytes]:
    """Return the fields to restore. Release 0.3 also backs up stamps that no `expire` has set."""
    fields = {name: bytes_of(data) for name, data in value.fields.items()}
    if EXPIRY_FIELD in fields and not stamp_in(fields).is_change:
        del fields[EXPIRY_FIELD]
    return fields

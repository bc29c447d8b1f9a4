"""Chooses which of a key's saved values a restore writes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

from dynamo_py.backup.format import BackupRow, SavedSettings, Value, bytes_of
from dynamo_py.causality.data_types import (
    DATA_TYPES,
    TYPE_FIELD,
    TypeState,
    decode_state,
    encode_state,
)
from dynamo_py.causality.siblings import EXPIRY_FIELD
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
        if len(saved) > 1 and is_strong(routing_key):
            saved = with_merged_states(saved)
        return max(value.timestamp for value in values), saved

    def _visible(self, row: BackupRow) -> list[Value]:
        """Return the siblings that have not expired, so that an expired sibling's timestamp is not
        applied to the others.

        If all siblings have expired, or if the winner under last-write-wins has, return only the
        newest sibling, which is expired.
        """
        alive = [value for value in row.values if not 0 < value.expires_ms <= self._now_ms]
        is_winner_gone = self._is_last_write_wins(row.bucket) and row.values[-1] not in alive
        return alive if alive and not is_winner_gone else row.values[-1:]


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
    return [SavedValue(encode_state(state), min(times_ms) and max(times_ms), values[-1].fields)]


def _fields_of(value: Value) -> dict[str, bytes]:
    """Return the fields to restore. Release 0.3 can back up an expiry stamp during an upgrade."""
    return {name: bytes_of(data) for name, data in value.fields.items() if name != EXPIRY_FIELD}

"""Chooses the values of a saved key that a restore writes. Pure."""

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
from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.backups import SavedValue
from dynamo_py.wire.client.buckets import FIRST_PROPERTIES, is_strong, type_of


class ValueChooser:
    """Reads rows as clients of the backed-up cluster would have read their keys at ``now_ms``."""

    def __init__(self, settings: SavedSettings, now_ms: int) -> None:
        self._now_ms = now_ms
        self._resolvers = {name: each.resolver for name, each in FIRST_PROPERTIES.items()} | {
            each.bucket: each.properties.get("resolver", "") for each in settings.buckets
        }

    def choose(self, row: BackupRow, routing_key: bytes) -> tuple[int, list[SavedValue]]:
        """Return the time and the values with which to restore ``row`` as ``routing_key``.

        If the key has expired, these are expired values.
        """
        values = row.values if len(row.values) == 1 else self._visible(row)
        saved = [
            SavedValue(
                bytes_of(value.value),
                value.expires_ms,
                {name: bytes_of(content) for name, content in value.fields.items()},
            )
            for value in values
        ]
        if len(saved) > 1 and is_strong(routing_key):
            saved = with_merged_states(saved)
        return max(value.timestamp for value in values), saved

    def _visible(self, row: BackupRow) -> list[Value]:
        """Leave out expired siblings, so that their time does not count for the others."""
        alive = [value for value in row.values if not 0 < value.expires_ms <= self._now_ms]
        resolver = self._resolvers.get(row.bucket) or self._resolvers.get(type_of(row.bucket))
        is_winner_gone = resolver == LAST_WRITE_WINS and row.values[-1] not in alive
        return alive if alive and not is_winner_gone else row.values[-1:]


def with_merged_states(values: Sequence[SavedValue]) -> list[SavedValue]:
    """Merge siblings that are all states of one counter, set or map, as readers do."""
    kinds = {each.fields.get(TYPE_FIELD, b"").decode(errors="replace") for each in values}
    if len(values) == 1 or len(kinds) > 1 or not kinds <= {*DATA_TYPES}:
        return list(values)
    try:
        state = reduce(TypeState.merge, (decode_state(each.value) for each in values))
    except DynamoError:  # A client has stored something else under this type.
        return list(values)
    times_ms = [each.expires_ms for each in values]
    return [SavedValue(encode_state(state), min(times_ms) and max(times_ms), values[-1].fields)]

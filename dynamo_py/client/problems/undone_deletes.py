"""Warns about values that may be wrong, after a race with a delete, restore or expiry."""

from __future__ import annotations

from dynamo_py.causality import Record, Sibling
from dynamo_py.causality.data_types import data_type_of, merged_state
from dynamo_py.causality.races import (
    RACED_TERMS,
    has_expiry_raced,
    has_restore_raced,
    has_stamp_ahead,
)
from dynamo_py.causality.resets import merged_resets
from dynamo_py.causality.visibility import live_values
from dynamo_py.causality.write_ids import CHANGE
from dynamo_py.runtime.observability.log import get_logger

INTERVAL_MS = 60_000
"""Length of the intervals in which a process logs one line for each key and kind of value."""
KEYS_MAX = 20
"""Maximum number of keys that are logged in one interval for each kind of value."""
UNDONE_DELETE = (
    "a value was changed while it was being deleted or restored, and may include deleted"
    " contents or lack restored ones: check it, or delete it and write or restore it again"
)
RACED_EXPIRY = (
    "a key had concurrent writes with different expiry times, so contents may expire too early or"
    " too late: check the value, delete the key, and write it again with the intended ttl"
)
STAMP_AHEAD = (
    "a key's expiry time was set by a clock that was ahead, and may have overridden a later call:"
    " check its ttl, and call expire again if it is wrong"
)
_MESSAGES = {"expiry": RACED_EXPIRY, "clock": STAMP_AHEAD, "terms": RACED_TERMS}

log = get_logger("dynamo_py.client.problems.undone_deletes")
_logged: dict[str, tuple[int, set[str | bytes]]] = {}
"""For each kind of value, the interval of its latest line, and the keys logged in it."""


def check_for_undone_delete(
    key: str | bytes, record: Record, now_ms: int, is_last_write_wins: bool = False
) -> None:
    """Log a warning if the values of ``record`` are suspect."""
    if kind := suspect_kind(record, now_ms, is_last_write_wins):
        log_undone_delete(key, kind, now_ms)


def log_undone_delete(key: str | bytes, kind: str, now_ms: int) -> None:
    """Call `warn_of_undone_delete`, at most once in each interval for each key and ``kind``."""
    interval, keys = _logged.get(kind, (-1, set()))
    if interval != now_ms // INTERVAL_MS:
        _, keys = _logged[kind] = now_ms // INTERVAL_MS, set()
    if len(keys) < KEYS_MAX and key not in keys:
        keys.add(key)
        warn_of_undone_delete(key, kind)


def warn_of_undone_delete(key: str | bytes, kind: str) -> None:
    """Warn about ``key``, for which `suspect_kind` has returned ``kind``."""
    log.warning(_MESSAGES.get(kind, UNDONE_DELETE), key=key, kind=kind)


def suspect_kind(record: Record, now_ms: int, is_last_write_wins: bool = False) -> str:
    """Return "restore", "expiry", "clock", "update" or a data type for a suspect value, or ""."""
    if len(record.siblings) == 1 and type(record.siblings[0]) is Sibling:  # The usual case.
        return ""
    if has_restore_raced(record):
        return "restore"
    # An undone delete comes first, because the advice for a raced expiry would keep its contents.
    if kind := _undeleted_kind(record, now_ms):
        return kind
    if has_expiry_raced(record, now_ms, is_last_write_wins):
        return "expiry"
    return "clock" if has_stamp_ahead(record, now_ms) else ""


def _undeleted_kind(record: Record, now_ms: int) -> str:
    """Return the kind of a value that may include deleted contents, or ""."""
    resets = merged_resets(record.siblings)
    has_tombstone = len(record.siblings) > 1 and any(s.value is None for s in record.siblings)
    if not (has_tombstone or resets.has_suspects):
        return ""
    values = live_values(record, now_ms)
    for value in values:
        if kind := data_type_of(value):
            if resets.is_suspect(merged_state(values, kind)):
                return kind
        elif has_tombstone and value.write_id.endswith(CHANGE):
            return "update"
    return ""

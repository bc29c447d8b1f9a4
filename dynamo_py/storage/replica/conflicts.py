"""Tracking of keys that have siblings (several concurrent values).

`Conflicts` lists such keys for operators, and `SiblingWarnings` warns about keys with many
siblings. Many siblings usually mean that clients write without passing a context, and that their
puts will eventually be rejected. The metrics count every such put. The log mentions each key at
most once an hour, and only a limited number of keys per hour. `GrowthWarnings` does the same for
maps that have grown because many actors have changed their counters, and `MergeWarnings` for
siblings that may merge to a wrong value. Beyond the hourly limit, `MergeWarnings` still logs one
key a minute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.races import RACED_TERMS
from dynamo_py.causality.siblings import TIMES_FIELD, Record, Sibling
from dynamo_py.config import SIBLINGS_BYTES_MAX, SIBLINGS_MAX
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import printable
from dynamo_py.runtime.observability.rankings import drop_lower_half
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.data_types import REWRITE, STATE_BYTES_MAX
from dynamo_py.wire.keys import SEPARATOR, SHORT_KEY_BYTES_MAX, short_key
from dynamo_py.wire.terms import HEADER_INDEX

WARNING_INTERVAL_MS = 3_600_000
"""Minimum time between two warnings about the same key."""
WARNED_KEYS_MAX = 100
"""Approximate maximum number of keys that are logged within one `WARNING_INTERVAL_MS`."""
OVERFLOW_INTERVAL_MS = 60_000
"""Minimum time between two warnings about merges, once `WARNED_KEYS_MAX` keys have been logged."""
LOGGED_KEY_BYTES_MAX = 100
"""Maximum number of bytes of a key that appear in the log."""

KEYS_MAX = 1000
"""Maximum number of keys that `Conflicts` tracks. At the limit, the half with the fewest values
is dropped."""
KEYS_BYTES_MAX = 1024 * 1024
"""Total size of the tracked keys from which a further long key has the same effect."""
OVERSIZED_BYTES = 3 * SIBLINGS_BYTES_MAX
"""Size of a record above which it is reported, because it may not fit into an ordinary frame."""
MISSED_REPLACEMENT = (
    "an update may have missed a concurrent delete, overwrite or expiry, so old contents may have"
    " returned: check the value, or delete it and write it again"
)
MISSED_EXPIRY = (
    "a key had concurrent writes with different expiry times, so it may lack a change, or expire"
    " too early or too late: check its value and its ttl"
)

log = get_logger("dynamo_py.replica.conflicts")


class Conflicts:
    """The keys that this node has stored with more than one value since it started."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.warnings = MergeWarnings(wall_ms)
        self.values: dict[bytes, int] = {}
        """The number of values of each key."""

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Update the tracked keys, after the store has accepted ``changes``."""
        for change in changes:
            record = change.record
            if record is not None and len(record.siblings) > 1:
                self.note(change.key, record)
                if _may_merge_terms(record):
                    self.warnings.note(change.key, RACED_TERMS)
                if (size := len(change.after or b"")) > OVERSIZED_BYTES:
                    log.warning(
                        "oversized key: merge its siblings", key=shown_key(change.key), bytes=size
                    )
            elif self.values:
                self.values.pop(change.key, None)

    def note(self, key: bytes, record: Record) -> None:
        """Update the tracked number of values of ``key``, after ``record`` was stored for it.

        Counters, sets and maps are not counted as conflicts, because they merge automatically.
        """
        count = sum(each.value is not None and not data_type_of(each) for each in record.siblings)
        if count < 2:
            self.values.pop(key, None)
            return
        while key not in self.values and not self._has_room_for(key):
            # Keep the keys with the most values.
            drop_lower_half(self.values, int)
        self.values[key] = count

    def _has_room_for(self, key: bytes) -> bool:
        if len(self.values) < 2:  # `drop_lower_half` would drop nothing.
            return True
        # Adding up the sizes is O(n), and the limit on the number is enough for short keys.
        is_short = len(key) <= SHORT_KEY_BYTES_MAX
        return len(self.values) < KEYS_MAX and (
            is_short or sum(map(len, self.values)) < KEYS_BYTES_MAX
        )

    def _check(self) -> None:
        assert len(self.values) <= KEYS_MAX
        assert all(count > 1 for count in self.values.values())


class _KeyWarnings:
    """Limits how often one kind of warning about keys is logged."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._warned_ms: dict[bytes, int] = {}
        """The time of the last warning about each key."""
        self.warned = 0
        """Number of writes that deserved a warning, whether it was logged or not."""

    def _count(self, key: bytes) -> bool:
        """Count a write that deserves a warning, and return whether to log the warning."""
        self.warned += 1
        now_ms = self._wall_ms()
        short = short_key(key)
        if short not in self._warned_ms and len(self._warned_ms) >= WARNED_KEYS_MAX:
            self._drop_before(now_ms - WARNING_INTERVAL_MS)
        warned_ms = self._warned_ms.get(short)
        # Stay silent if too many keys, or this key, have been logged within the interval.
        if warned_ms is None and len(self._warned_ms) >= WARNED_KEYS_MAX:
            return False
        if warned_ms is not None and warned_ms <= now_ms < warned_ms + WARNING_INTERVAL_MS:
            return False
        self._warned_ms[short] = now_ms
        return True

    def _drop_before(self, before_ms: int) -> None:
        self._warned_ms = {key: ms for key, ms in self._warned_ms.items() if ms > before_ms}

    def _check(self) -> None:
        assert len(self._warned_ms) <= WARNED_KEYS_MAX


class SiblingWarnings(_KeyWarnings):
    """Counts the puts that leave a key with many siblings, and logs a warning with the key."""

    refused = 0
    """Number of puts that were rejected because they would have left too many siblings."""

    def note(self, key: bytes, count: int) -> None:
        """Count a put that left ``key`` with many siblings, and log a rate-limited warning."""
        if self._count(key):
            log.warning(
                "many siblings: do its writers pass the context that they have read?",
                key=shown_key(key),
                siblings=count,
                refused_above=SIBLINGS_MAX,
            )

    def metrics(self) -> dict[str, float]:
        """Return the sibling counters, keyed by metric name."""
        return {
            "puts_with_many_siblings_total": self.warned,
            "puts_with_too_many_siblings_total": self.refused,
        }


class GrowthWarnings(_KeyWarnings):
    """Counts the writes of maps that are overgrown with parts, and logs a warning with the key."""

    def note(self, key: bytes, size_bytes: int) -> None:
        """Count a write that left ``key`` overgrown, and log a rate-limited warning."""
        if self._count(key):
            log.warning(
                f"map is approaching its size limit: {REWRITE}",
                key=shown_key(key),
                size_bytes=size_bytes,
                refused_above=STATE_BYTES_MAX,
            )

    def metrics(self) -> dict[str, float]:
        """Return the counter, keyed by metric name."""
        return {"writes_of_overgrown_maps_total": self.warned}


class MergeWarnings(_KeyWarnings):
    """Logs the keys whose siblings may merge to a wrong value, which readers may not notice."""

    _overflow_ms = 0
    """The time of the last warning beyond `WARNED_KEYS_MAX`."""

    def note(self, key: bytes, event: str) -> None:
        """Log a rate-limited warning about ``key``."""
        if self._count(key):
            log.warning(event, key=shown_key(key))
        elif short_key(key) not in self._warned_ms:
            # An hour of silence would suggest that no further key is affected.
            now_ms = self._wall_ms()
            if not 0 <= now_ms - self._overflow_ms < OVERFLOW_INTERVAL_MS:
                self._overflow_ms = now_ms
                log.warning(event, key=shown_key(key), other_keys="too many to log")


def _may_merge_terms(record: Record) -> bool:
    """Return whether the values of ``record`` merge by field, and differ in their index headers."""
    values = [each for each in record.siblings if each.value is not None]
    return any(TIMES_FIELD in each.value_fields for each in values) and have_different_terms(values)


def have_different_terms(siblings: Iterable[Sibling]) -> bool:
    """Return whether ``siblings`` differ in their ``X-Riak-Index-…`` headers."""
    headers = {
        frozenset(item for item in each.value_fields.items() if item[0].startswith(HEADER_INDEX))
        for each in siblings
    }
    return len(headers) > 1


def shown_key(key: bytes) -> str:
    """Format a routing key as ``bucket/key`` for the log, truncated and safely escaped."""
    text = key[:LOGGED_KEY_BYTES_MAX].replace(SEPARATOR, b"/", 1).decode(errors="backslashreplace")
    return printable(text)

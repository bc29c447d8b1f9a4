"""Checks the states that one reader of the change feed receives.

A state is older than an earlier one if it has a value that the earlier state had superseded, or if
it lacks a value that has not been superseded. The second case looks like a delete whose tombstone
has been collected, so it is detected only when the value returns, or at the end of the run.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dynamo_py.causality import EMPTY, Dot, Record


class FeedView:
    """The latest state of each key with a prefix, according to one reader."""

    def __init__(self, prefix: bytes = b"") -> None:
        self._prefix = prefix
        self.records: dict[bytes, Record] = {}
        self._replaced: set[tuple[bytes, Dot, bytes]] = set()
        """The key, dot and write ID of each value that was shown and has disappeared since."""

    def apply(self, key: bytes, record: Record) -> list[str]:
        """Store the key's next state. Return a violation if it is older than an earlier state.

        A value is identified by its write: the dot (the write's entry in the version vector) and
        the write ID.
        """
        if not key.startswith(self._prefix):
            return [f"{key!r} was shown to a reader of {self._prefix!r}"]
        before = self.records.get(key, EMPTY)
        self.records[key] = record
        old_writes, new_writes = _writes(before), _writes(record)
        for dot, write_id in old_writes.keys() - new_writes.keys():
            self._replaced.add((key, dot, write_id))

        violations = []
        for (dot, write_id), value in new_writes.items():
            if (dot, write_id) in old_writes:
                continue
            # The previous state lacked this value. If its version vector covered the value, that
            # state had already superseded it.
            was_gone = before.vector.covers(dot) or (key, dot, write_id) in self._replaced
            if was_gone:
                violations.append(
                    f"{key!r} had an older state after a newer one: {value!r:.40} was gone and"
                    " is back"
                )
        return violations

    def differences(
        self, final: Mapping[bytes, Record], now_ms: int, hidden: Collection[bytes] = ()
    ) -> list[str]:
        """Return a violation for each key that the feed last showed with other values than the
        nodes store at the end of the run (``final``).

        Last-write-wins hides the values of the keys in ``hidden``, so the feed may omit these keys.
        """
        final_keys = {key for key in final if key.startswith(self._prefix)}
        violations = []
        for key in sorted(self.records.keys() | final_keys):
            shown = values_at(self.records.get(key, EMPTY), now_ms)
            stored = values_at(final.get(key, EMPTY), now_ms)
            is_rightly_omitted = not shown and key in hidden
            if shown != stored and not is_rightly_omitted:
                violations.append(
                    f"{key!r} ends as {stored!r:.60}, but was last shown as {shown!r:.60}"
                )
        return violations


def values_at(record: Record, now_ms: int) -> list[bytes]:
    """Return the record's distinct values that have not expired, sorted."""
    return sorted({each.value or b"" for each in record.siblings if each.is_value_at(now_ms)})


def _writes(record: Record) -> dict[tuple[Dot, bytes], bytes]:
    return {(s.dot, s.write_id): s.value for s in record.siblings if s.value is not None}

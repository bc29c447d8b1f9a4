"""Asserts that a purge or a trim loses nothing but obsolete data (P8 of docs/design/tombstones.md).

`Replica.collect` skips each row of a collector that does not meet the condition. These checks then
look at the changes that it is about to submit, so no request can make them fail.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dynamo_py.causality import Record, decode_outline
from dynamo_py.causality.intents import is_unfinished
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.trees.hash_tree import digest_of


def assert_may_remove(
    changes: Iterable[RecordChange], rows: Sequence[tuple[bytes, int, bool]], now_ms: int
) -> None:
    """Check the changes that result from a collector's ``rows``. See `Replica.collect`."""
    requested = set(rows)
    for change in changes:
        held = change.before or b""
        # A row has the key, the digest of the inspected record, and whether to purge it.
        row = (change.key, digest_of(change.key, held), change.after is None)
        assert row in requested, "P8: the record has changed since its inspection"
        before = decode_outline(held)
        assert not is_unfinished(before), "P8: the record belongs to an unfinished transaction"
        if change.after is None:
            has_value = any(sibling.is_value_at(now_ms) for sibling in before.siblings)
            assert not has_value, "P8: a purged record still has a value"
        else:
            assert_keeps_versions(before, decode_outline(change.after))


def assert_keeps_versions(before: Record, after: Record) -> None:
    """Check a trim. If a version were no longer covered, a merge could not supersede it."""
    dots = [sibling.dot for sibling in before.siblings]
    assert [sibling.dot for sibling in after.siblings] == dots, "P8: a trim has lost a version"
    for dot in filter(before.vector.covers, dots):
        assert after.vector.covers(dot), "P8: a trim has removed a version from the vector"

"""Which keys have several values is known as long as they do."""

from __future__ import annotations

from dynamo_py.causality import Dot, Record, Sibling
from dynamo_py.causality.siblings import with_fields
from dynamo_py.storage.replica.conflicts import KEYS_MAX, Conflicts


def record_of(*values: bytes | None, **fields: bytes) -> Record:
    """A record whose siblings have these values."""
    siblings = [Sibling(Dot(1, 1, i), value, i, b"") for i, value in enumerate(values)]
    return Record(siblings=tuple(with_fields(each, fields) for each in siblings))


def test_a_key_counts_until_its_values_are_merged():
    conflicts = Conflicts(lambda: 0)
    conflicts.note(b"k", record_of(b"a", b"b", None))
    assert conflicts.values == {b"k": 2}
    conflicts.note(b"k", record_of(b"c"))
    assert not conflicts.values


def test_counters_are_no_conflicts_and_the_number_of_keys_is_bounded():
    conflicts = Conflicts(lambda: 0)
    conflicts.note(b"k", record_of(b"a", b"b", type=b"counter"))
    assert not conflicts.values
    for number in range(KEYS_MAX + 1):
        conflicts.note(b"%d" % number, record_of(b"a", b"b"))
    conflicts.note(b"late", record_of(b"a", b"b", b"c"))
    assert conflicts.values[b"late"] == 3, "small conflicts do not hide a larger one"
    conflicts._check()

"""The cache of rows returns the last value or none, and stays within its bytes."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.row_cache import ROW_BYTES_MAX, ROW_OVERHEAD_BYTES, RowCache

KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
VALUES = st.none() | st.binary(max_size=50)


@given(st.lists(st.tuples(KEYS, VALUES), max_size=30))
def test_a_row_has_its_last_value_or_is_not_in_the_cache(changes):
    cache = RowCache(bytes_max=3 * ROW_OVERHEAD_BYTES)
    last: dict[bytes, bytes | None] = {}
    for key, value in changes:
        if value is None or cache.get(key[0] % 2, key) is not None:
            cache.renew([RowChange(Space.RECORDS, key[0] % 2, key, value)])
        else:
            cache.put(key[0] % 2, key, value)
        last[key] = value
        cache._check()
        assert all(cache.get(k[0] % 2, k) in (None, v) for k, v in last.items())


def test_the_least_recently_used_row_of_a_partition_is_evicted_first():
    cache = RowCache(bytes_max=2 * (ROW_OVERHEAD_BYTES + 2))
    cache.put(0, b"a", b"1")
    cache.put(0, b"b", b"2")
    assert cache.get(0, b"a") == b"1"
    cache.put(0, b"c", b"3")
    assert [cache.get(0, key) for key in (b"a", b"b", b"c")] == [b"1", None, b"3"]


def test_rows_that_are_read_stay_while_many_new_ones_come():
    cache = RowCache(bytes_max=1000 * (ROW_OVERHEAD_BYTES + 10))
    read = [(number % 64, b"r%d" % number) for number in range(200)]
    for row in read:
        cache.put(*row, b"1")
    for number in range(5000):
        cache.put(0, b"n%d" % number, b"1")
        cache.get(*read[number % 200])
    assert sum(cache.get(*row) is not None for row in read) > 180


def test_a_removed_row_is_not_returned():
    cache = RowCache()
    cache.put(0, b"a", b"1")
    cache.renew([RowChange(Space.RECORDS, 0, b"a", None)])
    assert cache.get(0, b"a") is None
    assert cache.size_bytes == 0


def test_a_large_row_is_not_kept_and_evicts_nothing():
    cache = RowCache()
    cache.put(0, b"a", b"1")
    cache.put(0, b"b", bytes(ROW_BYTES_MAX + 1))
    assert cache.get(0, b"b") is None
    assert cache.get(0, b"a") == b"1"


def test_a_row_that_has_become_large_leaves():
    cache = RowCache()
    cache.put(0, b"a", b"1")
    cache.renew([RowChange(Space.RECORDS, 0, b"a", bytes(ROW_BYTES_MAX + 1))])
    assert cache.get(0, b"a") is None
    assert cache.size_bytes == 0


def test_a_row_that_was_not_read_stays_out_when_it_changes():
    cache = RowCache()
    cache.renew([RowChange(Space.RECORDS, 0, b"a", b"1")])
    assert cache.get(0, b"a") is None


def test_a_hint_does_not_replace_the_cached_record_of_its_key():
    cache = RowCache()
    cache.put(0, b"a", b"record")
    cache.renew([RowChange(Space.HINTS, 0, b"a", b"hint")])
    assert cache.get(0, b"a") == b"record"

"""Pages of one copy: together they have all records in key order, whatever the page size."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality import NOTHING_SEEN, decode_record
from dynamo_py.storage.engine import RowPage, Space
from dynamo_py.storage.replica.paging import BARE_FROM_BYTES, ROWS_MAX, page_reader
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.peer.replicas import GetPage
from single_steps import write_one

P = 5
KEYS = st.sets(st.text("ab", min_size=1, max_size=4).map(str.encode), max_size=20)


def fill(node, keys, *, partition=P, value=b"v" * 50) -> None:
    for number, key in enumerate(sorted(keys)):
        write = Write(NOTHING_SEEN, value, number.to_bytes(16, "big"), False, 0)
        write_one(node.replica, partition, key, write)


def read(node, *, prefix=b"", start=b"", limit, bare=False, **limits):
    return page_reader(node.replica, GetPage(P, 0, prefix, start, limit, bare, **limits))(P)


def pages(node, *, limit, **asked):
    start: bytes | None = b""
    while start is not None:
        page = read(node, start=start, limit=limit, **asked)
        yield page
        start = page.next_start


def keys_in(found) -> list[bytes]:
    return [key for page in found for key, _ in page.rows]


@given(keys=KEYS, limit=st.integers(1, 25))
def test_the_pages_of_a_partition_have_all_its_keys_in_order(make_node, keys, limit):
    node = make_node(1)
    fill(node, keys)
    fill(node, keys, partition=P + 1)
    assert keys_in(pages(node, limit=limit)) == sorted(keys)


@given(keys=KEYS, limit=st.integers(1, 25), prefix=st.text("ab", max_size=3).map(str.encode))
def test_the_pages_of_a_prefix_have_exactly_the_keys_that_begin_with_it(
    make_node, keys, limit, prefix
):
    node = make_node(1)
    fill(node, keys)
    wanted = sorted(key for key in keys if key.startswith(prefix))
    assert keys_in(pages(node, prefix=prefix, limit=limit)) == wanted


@given(
    keys=KEYS,
    limit=st.integers(1, 25),
    prefix=st.text("ab", max_size=2).map(str.encode),
    low=st.text("ab", max_size=3).map(str.encode),
    high=st.text("ab", max_size=3).map(str.encode),
)
def test_pages_have_the_keys_between_two_in_both_directions(
    make_node, keys, limit, prefix, low, high
):
    node = make_node(1)
    fill(node, keys)
    wanted = sorted(
        key for key in keys if key.startswith(prefix) and low <= key and (not high or key < high)
    )
    asked = {"limit": limit, "prefix": prefix, "low": low, "high": high}
    assert keys_in(pages(node, **asked)) == wanted
    assert keys_in(pages(node, **asked, reverse=True)) == wanted[::-1]


def test_a_key_that_equals_the_prefix_comes_first(node):
    fill(node, {b"a", b"ab", b"b"})
    assert keys_in(pages(node, prefix=b"a", limit=1)) == [b"a", b"ab"]


def test_the_last_page_of_a_prefix_has_no_next_start(node):
    fill(node, {b"a", b"b", b"c"})
    page = read(node, prefix=b"a", limit=1)
    assert page.next_start is None


def test_a_page_does_not_end_at_a_damaged_key_beyond_the_prefix(node):
    fill(node, {b"a1", b"b", b"c"})
    node.store.damage(Space.RECORDS, P, b"b")
    page = read(node, prefix=b"a", start=b"a1", limit=1)
    assert page == RowPage(())


def test_large_bare_rows_have_empty_values_and_tombstones_stay_tombstones(node):
    fill(node, {b"live"}, value=bytes(BARE_FROM_BYTES))
    fill(node, {b"dead"}, value=None)
    ((dead_key, dead), (live_key, live)) = next(pages(node, limit=10, bare=True)).rows
    assert (dead_key, live_key) == (b"dead", b"live")
    assert decode_record(dead).values(0) == ()
    (sibling,) = decode_record(live).values(0)
    assert sibling.value == b""
    (full_dead, full_live) = (row for _, row in next(pages(node, limit=10)).rows)
    assert decode_record(dead) == decode_record(full_dead)
    assert decode_record(live).context() == decode_record(full_live).context()


def test_small_bare_rows_keep_their_values(node):
    fill(node, {b"a", b"b"})
    assert list(pages(node, limit=10, bare=True)) == list(pages(node, limit=10))


@pytest.mark.parametrize("prefix", [b"", b"a", b"ab"])
def test_a_page_names_damaged_rows_and_has_all_others(node, prefix):
    fill(node, {b"aa", b"ab", b"abc", b"b"})
    node.store.damage(Space.RECORDS, P, b"ab")
    found = list(pages(node, prefix=prefix, limit=1))
    wanted = [key for key in (b"aa", b"abc", b"b") if key.startswith(prefix)]
    assert keys_in(found) == wanted
    assert [key for page in found for key in page.damaged_keys] == [b"ab"]


@pytest.mark.parametrize(("asked", "used"), [(0, 1), (10**9, ROWS_MAX)])
def test_the_number_of_rows_is_bounded_whatever_limit_is_asked_for(node, asked, used):
    limits: list[int] = []
    scan = node.store.scan

    def remember(space, partition, start, limit, within):
        limits.append(limit)
        return scan(space, partition, start, limit, within)

    node.store.scan = remember
    read(node, limit=asked)
    assert limits == [used]

"""Push-pull: two tables find out in which records they differ."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip import Member
from gossip.messages import (
    DIGESTS_PER_MESSAGE_MAX,
    RANGES_PER_MESSAGE_MAX,
    Digests,
    RangeDigests,
    Update,
)
from gossip.push_pull import differences, differing_ranges, digest_pages, first_answer, split
from gossip.table import MemberTable

ME = Member(b"\x00me", "me", "me:1")


def table_of(incarnations: dict[int, int]) -> MemberTable:
    table = MemberTable(ME, members_max=5000)
    for number, incarnation in incarnations.items():
        table.put(Member(number.to_bytes(2, "big"), "name", "a:1", incarnation), now=0.0)
    return table


tables = st.dictionaries(st.integers(1, 20), st.integers(0, 2)).map(table_of)


@given(tables, tables, st.integers(1, 5))
def test_pages_of_digests_show_all_differences(ours, theirs, page_entries):
    to_send: list[bytes] = []
    to_ask: list[bytes] = []
    for page in digest_pages(theirs, page_entries=page_entries):
        assert len(page.entries) <= page_entries
        more_to_send, more_to_ask = differences(ours, page)
        to_send += more_to_send
        to_ask += more_to_ask
    assert to_send == [m.node for m in ours.snapshot() if theirs.get(m.node) != m]
    assert to_ask == [m.node for m in theirs.snapshot() if ours.get(m.node) != m]


def big_tables(count: int) -> st.SearchStrategy[MemberTable]:
    """Tables of the same members, except for some that are unknown or known differently."""
    changes = st.dictionaries(st.integers(1, count), st.none() | st.integers(1, 2), max_size=20)

    def changed(changes: dict[int, int | None]) -> MemberTable:
        known = {**dict.fromkeys(range(1, count + 1), 0), **changes}
        return table_of({number: kept for number, kept in known.items() if kept is not None})

    return changes.map(changed)


@given(big_tables(100), big_tables(100))
def test_ranges_and_then_digests_show_all_differences(asker, answerer):
    ranges = first_answer(answerer)
    assert isinstance(ranges, RangeDigests)
    to_send: list[bytes] = []
    to_ask: list[bytes] = []
    for low, high in differing_ranges(asker, ranges.entries):
        for page in digest_pages(asker, low, high):
            more_to_send, more_to_ask = differences(answerer, page)
            to_send += more_to_send
            to_ask += more_to_ask
    assert to_send == [m.node for m in answerer.snapshot() if asker.get(m.node) != m]
    assert to_ask == [m.node for m in asker.snapshot() if answerer.get(m.node) != m]


def test_only_digests_of_the_ranges_that_differ_are_sent():
    alike = dict.fromkeys(range(1000), 0)
    for changed, ranges_wanted in (((500,), 1), ((100, 900), 2), ((500, 531), 1)):
        ranges = first_answer(table_of({**alike, **dict.fromkeys(changed, 1)}))
        assert isinstance(ranges, RangeDigests)
        assert len(ranges.entries) == 33
        asker = table_of(alike)
        differing = differing_ranges(asker, ranges.entries)
        assert len(differing) == ranges_wanted
        pages = [page for low, high in differing for page in digest_pages(asker, low, high)]
        assert sum(len(page.entries) for page in pages) == 31 * len(changed)


def test_a_range_without_members_has_an_empty_page():
    assert digest_pages(table_of({}), b"\x01", b"\x02") == [Digests(b"\x01", b"\x02", ())]


def test_a_new_node_asks_for_all_records_with_one_page():
    ranges = first_answer(table_of(dict.fromkeys(range(1000), 0)))
    assert isinstance(ranges, RangeDigests)
    assert differing_ranges(table_of({}), ranges.entries) == [(b"", b"")]
    (page,) = digest_pages(table_of({}))
    assert [entry.node for entry in page.entries] == [ME.node]


def test_a_small_table_is_not_cut_into_ranges():
    assert isinstance(first_answer(table_of(dict.fromkeys(range(31), 0))), Digests)
    assert isinstance(first_answer(table_of(dict.fromkeys(range(32), 0))), RangeDigests)


@pytest.mark.slow
def test_the_ranges_of_the_largest_table_fit_into_one_message():
    table = MemberTable(ME, members_max=65_536)
    for number in range(65_535):
        table.put(Member(number.to_bytes(3, "big"), "", "a"), now=0.0)
    ranges = first_answer(table)
    assert isinstance(ranges, RangeDigests)
    assert 1 < len(ranges.entries) <= RANGES_PER_MESSAGE_MAX
    assert len(table) / len(ranges.entries) <= DIGESTS_PER_MESSAGE_MAX


@given(st.lists(st.integers(0, 300), max_size=20), st.integers(100, 600))
def test_updates_are_split_in_order_into_groups_that_fit(sizes, bytes_max):
    updates = [Update(Member(b"n", "x" * (size % 128), "a:1")) for size in sizes]
    groups = split(updates, bytes_max)
    assert [update for group in groups for update in group] == updates
    for group in groups:
        assert len(group) <= 1 or sum(update.bytes_max() for update in group) <= bytes_max

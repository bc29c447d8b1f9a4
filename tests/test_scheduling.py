"""A parallel run has every test once, and begins with the tests that wait."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from scheduling import WAITING, shares_of


class Item(NamedTuple):
    path: str
    name: str
    marker: str = ""

    @property
    def nodeid(self):
        return f"{self.path}::{self.name}"

    def get_closest_marker(self, name):
        return name if name == self.marker else None


FILES = ["tests/docs/test_a.py", "tests/e2e/test_b.py", "tests/ring/test_c.py"]
MARKERS = ["", "long"]
ITEMS = st.builds(Item, st.sampled_from(FILES), st.sampled_from("xyz"), st.sampled_from(MARKERS))


@given(st.lists(ITEMS), st.integers(2, 4))
def test_no_test_is_lost_or_repeated(items, workers):
    shares = shares_of(items, workers)
    assert sorted(item for share in shares for item in share) == sorted(items)


def test_all_workers_but_one_begin_with_tests_that_wait_and_all_end_with_short_tests():
    pages = [Item("tests/docs/test_a.py", f"page {n}", "long") for n in range(2)]
    cluster = [Item("tests/e2e/test_b.py", f"cluster {n}", "long") for n in range(2)]
    short = [Item("tests/ring/test_c.py", f"short {n}") for n in range(8)]
    long = [Item("tests/ring/test_d.py", f"long {n}", "long") for n in range(3)]
    assert shares_of([*pages, *cluster, *short, *long], 3) == [
        [pages[0], *cluster, long[0], short[0]],
        [pages[1], long[1], *short[1:4]],
        [long[2], *short[4:]],
    ]


def test_the_places_of_the_tests_that_wait_exist():
    root = Path(__file__).parents[1]
    assert [place for place in WAITING if not (root / place).exists()] == []

"""Newer rows, of pending commits or of a log, laid over a page of older ones. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate
from operator import itemgetter
from typing import Final, NamedTuple

from dynamo_py.storage.engine import ALL_KEYS, SCAN_BYTES_MAX, KeyRange, RowPage


class Newer(NamedTuple):
    """The last changes of rows, in any order."""

    rows: Mapping[bytes, bytes | None]
    """None: removed."""
    end: bytes | None = None
    """The key up to which they were looked for; None: all of them are here."""


NOTHING_NEWER: Final = Newer({})


def overlaid(page: RowPage, newer: Newer, left: KeyRange) -> RowPage:
    """``page``, the first one of ``left``, with the newer rows.

    It ends where the first of both does, and may have more rows than the page had.
    """
    if not newer.rows:
        return page
    ends = [end for end in (page.next_start, newer.end) if end is not None]
    end = (max if left.is_reversed else min)(ends, default=None)
    seen, news = left.until(end), newer.rows
    rows = [row for row in page.rows if row[0] not in news and row[0] in seen]
    rows += [(key, value) for key, value in news.items() if value is not None and key in seen]
    rows.sort(reverse=left.is_reversed)
    damaged = tuple(key for key in page.damaged_keys if key not in news and key in seen)
    return RowPage(tuple(rows), damaged, end)


def cut(page: RowPage, limit: int, within: KeyRange = ALL_KEYS) -> RowPage:
    """``page`` with at most ``limit`` rows and damaged keys, and about `SCAN_BYTES_MAX` bytes.

    ``next_start`` moves accordingly.
    """
    sizes = [(key, len(value)) for key, value in page.rows]
    if page.damaged_keys:
        sizes += [(key, 0) for key in page.damaged_keys]
        sizes.sort(reverse=within.is_reversed)
    totals = accumulate(map(itemgetter(1), sizes))
    number = next((n for n, total in enumerate(totals, 1) if total >= SCAN_BYTES_MAX), len(sizes))
    number = min(number, limit)
    if number == len(sizes):
        return page
    last = sizes[number - 1][0]
    seen = within.until(last)
    rows = tuple(row for row in page.rows if row[0] in seen)
    return RowPage(rows, tuple(key for key in page.damaged_keys if key in seen), last)

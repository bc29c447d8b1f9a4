"""Writes exported keys as CSV (RFC 4180) or TSV, escaping any cell that a spreadsheet would
evaluate as a formula."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dyn_cli.files.saved import COLUMNS, Saved, to_cells

_NEEDS_QUOTES = re.compile(r'[",;\t\r\n]')
"""Matches the characters that require a cell to be quoted. All common delimiters are included,
because a spreadsheet may split cells at any of them."""


def header(delimiter: str) -> bytes:
    """Return the header line of an exported file."""
    return _line(COLUMNS, delimiter)


def row_of(saved: Saved, delimiter: str) -> bytes:
    """Encode an exported key as one CSV row, including its line break."""
    return _line(to_cells(saved, escapes_formulas=True), delimiter)


def _line(cells: Sequence[str], delimiter: str) -> bytes:
    return delimiter.encode().join(map(_quoted, cells)) + b"\r\n"


def _quoted(cell: str) -> bytes:
    data = cell.encode()
    return b'"%b"' % data.replace(b'"', b'""') if _NEEDS_QUOTES.search(cell) else data

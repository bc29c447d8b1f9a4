"""Writes exported keys as CSV (RFC 4180) or TSV in which no cell is a spreadsheet formula."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dyn_cli.files.saved import COLUMNS, Saved, to_cells

_NEEDS_QUOTES = re.compile(r'[",;\t\r\n]')
"""Includes the other delimiters at which a spreadsheet may split a cell."""


def header(delimiter: str) -> bytes:
    """Return the first line of an exported file."""
    return _line(COLUMNS, delimiter)


def row_of(saved: Saved, delimiter: str) -> bytes:
    """Return a key as a row."""
    return _line(to_cells(saved, escapes_formulas=True), delimiter)


def _line(cells: Sequence[str], delimiter: str) -> bytes:
    return delimiter.encode().join(map(_quoted, cells)) + b"\r\n"


def _quoted(cell: str) -> bytes:
    data = cell.encode()
    return b'"%b"' % data.replace(b'"', b'""') if _NEEDS_QUOTES.search(cell) else data

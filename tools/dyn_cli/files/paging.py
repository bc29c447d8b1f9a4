"""Converts another database's paged key listing into numbered rows that an import can resume."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dyn_cli.files.rows import ImportedKey, SourceRow

_TEXT_BYTES_MAX = 64 * 1024
"""Maximum length of a key in the file of rejected rows."""


class SourceKey(NamedTuple):
    """A key read from another database, or a report that part of that database cannot be read."""

    name: bytes
    content: ImportedKey | str
    """The key and its values, or the reason why they cannot be read."""
    loss: str = ""


Page = tuple[Iterable[SourceKey], str]
"""A batch of keys, and the position at which a later run can resume once all of them are stored."""


def rows_of(pages: Iterable[Page], line: int) -> Iterator[SourceRow]:
    """Yield a row for each key, numbered consecutively from ``line``.

    Only the last row of each page has a position at which the import can resume.
    """
    for page, end in pages:
        # Yield each row one step late, because only the end of the page shows which row is last.
        row = None
        for found in page:
            if row is not None:
                yield row
            row = SourceRow(
                end=None,
                line=line,
                text=found.name[:_TEXT_BYTES_MAX],
                content=found.content,
                loss=found.loss,
            )
            line += 1
        if row is not None:
            yield row._replace(end=end)

"""Turns the keys that another store lists page by page into numbered, resumable rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dyn_cli.files.rows import ImportedKey, SourceRow

_TEXT_BYTES_MAX = 64 * 1024
"""Maximum length of a key in the file of rejected rows."""


class SourceKey(NamedTuple):
    """A key of another store, or a part of that store that cannot be read."""

    name: bytes
    content: ImportedKey | str
    """As in `SourceRow`."""
    loss: str = ""


Page = tuple[Iterable[SourceKey], str]
"""Some keys, and the position at which a later run resumes after all of them."""


def rows_of(pages: Iterable[Page], line: int) -> Iterator[SourceRow]:
    """Number the keys from ``line`` on, and give the last row of each page its position."""
    for page, end in pages:
        row = None
        for found in page:
            if row is not None:
                yield row
            row = SourceRow(None, line, found.name[:_TEXT_BYTES_MAX], found.content, found.loss)
            line += 1
        if row is not None:
            yield row._replace(end=end)

"""The encoding of index entries.

An entry consists of a *head* and a record's key. The head holds one term for each field of the
index, so entries sort by their terms, field by field, and then by key.

A JSON text such as ``"9.50"`` or ``"2027-01-05T12:00:00Z"`` has two terms. Its *literal* term sorts
as text, and its *parsed* term sorts by number or by time. A query must see only one of the two, and
must not have to skip the other. Entries are therefore stored separately by *shape*, which is a
string with the *kind* of each term:

    0   missing or null           v   boolean
    n   number                    x   bytes
    t   other text                d   literal term of a text that holds a number; D is parsed
    u   time (CBOR)               s   literal term of a text that holds a time; S is parsed
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import product

from dynamo_py.replica.index.fields import Columns
from dynamo_py.wire.terms import MISSING, DecimalText, TimeText, indexable, parse_text, term_of

END = b"\0\1"
"""The end of a head. A NUL inside a term is escaped as NUL, 255, so this marker and the next two
sort before any longer term that starts with the same bytes."""
BETWEEN = b"\0\2"
"""The separator between the terms of a compound index."""
AFTER = b"\0\3"
"""A suffix that makes a bound sort after all entries that start with the same terms."""
KINDS = "0ntuvxdDsS"
PARSED_KINDS = ("D", "S")
TRUNCATED_BYTES = 256
"""The length to which release 0.3 truncates terms."""


def kind_of(value: object, term: bytes) -> str:
    """Return the kind of a value's term. Every literal text counts as ``t``."""
    if type(value) is TimeText:
        return "S"
    return "D" if type(value) is DecimalText else chr(term[0])


def shaped_heads(columns: Columns, *, is_json: bool) -> Iterator[tuple[str, bytes]]:
    """Yield the shape and the head of each entry for ``columns``.

    There are no entries if the first field is missing.
    """
    first, *others = columns
    if not others:
        for kind, term in _terms(first, is_json):
            yield kind, escaped(term) + END
        return
    later = [list(_terms(column, is_json)) or [("0", MISSING)] for column in others]
    for combination in product(_terms(first, is_json), *later):
        kinds, terms = zip(*combination, strict=True)
        yield "".join(kinds), joined(terms) + END


def _terms(column: Collection[object], is_json: bool) -> Iterator[tuple[str, bytes]]:
    """Yield the kind and the term of each element. A text that can be parsed has two terms."""
    for value in indexable(column):
        if (term := term_of(value)) is None:
            continue
        parsed = parse_text(value) if is_json and type(value) is str else None
        if parsed is None:
            yield chr(term[0]), term
        else:
            kind = kind_of(parsed, term)
            yield kind.lower(), term
            yield kind, term_of(parsed) or b""


def escaped(term: bytes) -> bytes:
    """Escape the NUL bytes in a term."""
    return term.replace(b"\0", b"\0\xff")


def joined(terms: Iterable[bytes]) -> bytes:
    """Encode the terms of a head, without its end marker."""
    return BETWEEN.join(map(escaped, terms))


def entry_of(term: bytes, key: bytes) -> bytes:
    """Encode the entry of a single term and a record's key."""
    return b"".join((escaped(term), END, key))


def split_entry(entry: bytes) -> tuple[bytes, bytes]:
    """Split an entry into its term and its key. In a compound index, the terms stay joined."""
    term, _, key = entry.partition(END)
    return term.replace(b"\0\xff", b"\0"), key


def has_long_term(entries: Iterable[bytes | None]) -> bool:
    """Return whether release 0.3 may order any of the entries differently, by a truncated term."""
    return any(len(split_entry(each)[0]) >= TRUNCATED_BYTES for each in entries if each)

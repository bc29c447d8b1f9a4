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

A *term* is a value encoded as bytes that sort like the value. A *column* holds all elements of one
field, which has several if it is a list.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import product

from dynamo_py.storage.replica.index.fields import Columns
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
TERM_BYTES_MAX = 32 * 1024
"""Maximum length of a term in an entry, which keeps a cursor small enough for a request. Longer
terms are truncated, so entries whose terms share this long a prefix are ordered by key."""
TERM_BYTES_OF_0_3 = 256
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
    # In an index of one field, a head is an entry with an empty key.
    if not others:
        for kind, term in _terms(first, is_json):
            yield kind, entry_of(term, b"")
        return
    # A later field without a term counts as missing, so that the record still has entries.
    later = [list(_terms(column, is_json)) or [("0", MISSING)] for column in others]
    for combination in product(_terms(first, is_json), *later):
        kinds, terms = zip(*combination, strict=True)
        yield "".join(kinds), head_of(terms)


def _terms(column: Collection[object], is_json: bool) -> Iterator[tuple[str, bytes]]:
    """Yield the kind and the term of each element. A text that can be parsed has two terms."""
    for value in indexable(column):
        if (term := term_of(value)) is None:
            continue
        parsed = parse_text(value) if is_json and type(value) is str else None
        if parsed is None:
            # A term starts with the letter of its kind.
            yield chr(term[0]), term
        else:
            # The literal term has the lower-case kind, and the parsed term the upper-case kind.
            kind = kind_of(parsed, term)
            yield kind.lower(), term
            yield kind, term_of(parsed) or b""


def _escaped(term: bytes) -> bytes:
    return term.replace(b"\0", b"\0\xff")


def joined(terms: Iterable[bytes]) -> bytes:
    """Encode whole terms as bytes that sort like the tuple of the terms."""
    return BETWEEN.join(map(_escaped, terms))


def head_of(terms: Iterable[bytes]) -> bytes:
    """Encode the head of an entry."""
    return joined(term[:TERM_BYTES_MAX] for term in terms) + END


def entry_of(term: bytes, key: bytes) -> bytes:
    """Encode the entry of a single term and a record's key."""
    return b"".join((_escaped(term[:TERM_BYTES_MAX]), END, key))


def stored_bound(terms: Iterable[bytes]) -> list[bytes]:
    """Shorten a query's bound so that it includes all entries whose truncated terms may match."""
    kept = []
    for term in terms:
        kept.append(term[:TERM_BYTES_MAX])
        # After a truncated term, the later terms no longer determine the order.
        if len(term) >= TERM_BYTES_MAX:
            break
    return kept


def split_entry(entry: bytes) -> tuple[bytes, bytes]:
    """Split an entry into its term and its key. In a compound index, the terms stay joined."""
    term, _, key = entry.partition(END)
    return term.replace(b"\0\xff", b"\0"), key


def key_of_entry(entry: bytes) -> bytes:
    """Return the key of an entry's record, without the bucket."""
    return entry.partition(END)[2]


def has_long_term(entries: Iterable[bytes | None]) -> bool:
    """Return whether release 0.3 may order any of the entries differently, by a truncated term."""
    return any(len(split_entry(each)[0]) >= TERM_BYTES_OF_0_3 for each in entries if each)


def is_truncated(entry: bytes) -> bool:
    """Return whether the single term of an entry may be truncated."""
    return len(split_entry(entry)[0]) >= TERM_BYTES_MAX

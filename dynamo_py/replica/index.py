"""The index of one node: by which terms its records can be found.

Each record's entries are derived from it, and stored in the same commit. So they follow whatever
changes records, and no crash parts the two. An entry says nothing of other copies: whoever reads it
compares it with the merged record.

An entry is a row without a value. All of a node lie in one order, whatever their partition:

    bucket, NUL, field, NUL, term, end, key

What is indexed: the fields that a bucket's properties name, of values that are JSON or CBOR
objects, and the index fields that HTTP clients give with a value (``i:age_int``), in every bucket.

`dynamo_py.replica.index_parts` says of which records there are entries: those from before a field
was indexed get theirs in the background.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Protocol

import cbor2
import msgspec

from dynamo_py.causality import SiblingWithFields, decode_record, has_fields
from dynamo_py.causality.siblings import Sibling
from dynamo_py.config import CBOR_DEPTH_MAX
from dynamo_py.errors import UNREADABLE
from dynamo_py.replica.index_parts import IndexParts
from dynamo_py.replica.store import RowStore
from dynamo_py.storage.engine import KeyRange, RowChange, RowPage, Space, with_prefix
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.terms import HEADER_INDEX, term_of, terms_of

ENTRIES: Final = -2
"""The partition of `Space.META` that has the entries. No partition of the ring has this number."""

TERM_BYTES_MAX = 256
"""An entry has no more of a term. Longer ones that begin alike lie in the order of their keys."""

_HEADER_INDEX = HEADER_INDEX.encode()
"""Any record with such a field has these bytes."""

_END = b"\0\1"
_AFTER_END = b"\0\2"
"""NUL in a term is followed by 255. So a term's end comes before all that begins with the term."""
_NUMBER = re.compile(rb"[+-]?\d+")
_BETWEEN_TEXTS = re.compile(rb",\s")


class IndexedFields(NamedTuple):
    """The fields of a bucket that are indexed."""

    codec: str
    names: tuple[str, ...]
    read: Callable[[bytes], Iterable[object]]
    """Returns their values, and raises one of `UNREADABLE`."""


NO_FIELDS: Final = IndexedFields("", (), lambda value: ())


def indexed_fields(properties: BucketProperties) -> IndexedFields:
    """What the properties of a bucket have indexed."""
    if not properties.indexed:
        return NO_FIELDS
    return _fields(properties.codec, tuple(properties.indexed.split(",")))


@lru_cache(maxsize=1024)
def _fields(codec: str, names: tuple[str, ...]) -> IndexedFields:
    read = partial(_in_object, _load_cbor, names) if codec == "cbor" else _json_reader(names)
    return IndexedFields(codec, names, read)


def _json_reader(names: Sequence[str]) -> Callable[[bytes], Iterable[object]]:
    """Reads no more of a value than these fields, where msgspec can; else all, as clients do."""
    read_all = partial(_in_object, json.loads, names)
    attributes = [f"field_{number}" for number in range(len(names))]
    try:
        kind = msgspec.defstruct(
            "Indexed",
            [(attribute, Any, None) for attribute in attributes],
            rename=dict(zip(attributes, names, strict=True)),
            gc=False,
        )
    except ValueError:  # A name with a quote or a backslash.
        return read_all
    decode = msgspec.json.Decoder(kind).decode

    def read(value: bytes) -> Iterable[object]:
        try:
            return msgspec.structs.astuple(decode(value))
        except UNREADABLE:  # Python's own JSON has more, such as NaN.
            return read_all(value)

    return read


def _load_cbor(value: bytes) -> object:
    return cbor2.load(io.BytesIO(value), max_depth=CBOR_DEPTH_MAX)


def _in_object(
    load: Callable[[bytes], object], names: Sequence[str], value: bytes
) -> Iterable[object]:
    found = load(value)
    return map(found.get, names) if isinstance(found, dict) else ()


def terms_in(fields: IndexedFields, siblings: Iterable[Sibling]) -> Iterator[tuple[str, bytes]]:
    """Each indexed field of some siblings, and a term that it has."""
    for sibling in siblings:
        if sibling.value is None:
            continue
        if fields.names:
            # A value that is no object is stored without entries.
            with suppress(*UNREADABLE, cbor2.CBORDecodeError, ValueError, RecursionError):
                for name, value in zip(fields.names, fields.read(sibling.value), strict=False):
                    for term in terms_of(value):
                        yield name, term
        if type(sibling) is SiblingWithFields:
            for name, content in sibling.fields:
                if name.startswith(HEADER_INDEX):
                    for term in header_terms(name, content):
                        yield name, term


def header_texts(name: str, content: bytes) -> list[bytes]:
    """The texts of the terms in an index field of an HTTP client.

    A comma separates them where white space follows: ``52.52,13.40`` is one. Numbers have none.
    """
    parts = content.split(b",") if name.endswith("_int") else _BETWEEN_TEXTS.split(content)
    return [text for part in parts if (text := part.strip())]


def header_terms(name: str, content: bytes) -> Iterator[bytes]:
    """The terms in an index field of an HTTP client; what is no number is none of an ``_int``."""
    is_number = name.endswith("_int")
    for text in header_texts(name, content):
        if is_number and _NUMBER.fullmatch(text):
            # Hexadecimal digits keep the order, and Python reads any number of them.
            yield term_of(int(text, 16)) or b""
        elif not is_number:
            yield term_of(text) or b""


class KnownBuckets(Protocol):
    """What an index needs of `dynamo_py.cluster.buckets.BucketMap`."""

    def properties_of_key(self, key: bytes) -> BucketProperties:
        """The properties of the bucket of a routing key."""
        ...


class _NoBuckets:
    """Until the node knows its cluster."""

    def properties_of_key(self, key: bytes) -> BucketProperties:
        return NO_PROPERTIES


class Index:
    """Derives entries, and reads them. Belongs to the event loop's thread."""

    def __init__(self, store: RowStore, parts: IndexParts) -> None:
        self._store = store
        self.parts = parts
        self.buckets: KnownBuckets = _NoBuckets()

    def changes(self, key: bytes, before: bytes | None, after: bytes | None) -> list[RowChange]:
        """What to store with a record that replaces another one; None: there is none."""
        properties = self.buckets.properties_of_key(key)
        if not (
            (properties is not NO_PROPERTIES and properties.indexed)
            or (before and has_fields(before) and _HEADER_INDEX in before)
            or (after and has_fields(after) and _HEADER_INDEX in after)
        ):
            return []
        old, new = self.entries(key, before), self.entries(key, after)
        changes = [RowChange(Space.META, ENTRIES, entry, None) for entry in old - new]
        changes += [RowChange(Space.META, ENTRIES, entry, b"") for entry in new - old]
        if changes and not self.parts.is_stored:
            changes.append(self.parts.row())
        return changes

    def lacking(self, key: bytes, record: bytes) -> list[RowChange]:
        """The entries of a stored record that there are not."""
        wanted = self.entries(key, record)
        held = self._store.stored_among(Space.META, ENTRIES, list(wanted))
        return [RowChange(Space.META, ENTRIES, entry, b"") for entry in wanted - held]

    def entries(self, key: bytes, record: bytes | None) -> set[bytes]:
        """All entries of a record."""
        if record is None:
            return set()
        bucket, _, own_key = key.partition(SEPARATOR)
        fields = indexed_fields(self.buckets.properties_of_key(key))
        return {
            b"".join((bucket, SEPARATOR, name.encode(), SEPARATOR, entry_of(term, own_key)))
            for name, term in terms_in(fields, decode_record(record).siblings)
        }

    def page(self, asked: GetEntries, proposed: Iterable[tuple[bytes, bytes]]) -> RowPage:
        """The next entries between two terms, as rows without values.

        Their keys begin with the term, as `split_entry` reads it. ``proposed`` are keys with
        records that are not stored as copies: their entries are among the others.
        """
        self.parts.is_waited_for = self.parts.unbuilt() is not None
        prefix = b"".join((asked.bucket, asked.field.encode(), SEPARATOR))
        high = (
            prefix + _in_order(asked.high) + _AFTER_END if asked.high else with_prefix(prefix).high
        )
        within = KeyRange(prefix + _in_order(asked.low), high, asked.reverse)
        start = prefix + asked.start if asked.start else b""
        page = self._store.scan(Space.META, ENTRIES, start, asked.limit, within)
        # A damaged entry still says all that there is to know: its key.
        keys = {*(key for key, _ in page.rows), *page.damaged_keys}
        seen = within.after(start).until(page.next_start)
        keys.update(entry for each in proposed for entry in self.entries(*each) if entry in seen)
        rows = tuple((key[len(prefix) :], b"") for key in sorted(keys, reverse=asked.reverse))
        return RowPage(rows, (), page.next_start and page.next_start[len(prefix) :])


def entry_of(term: bytes, key: bytes) -> bytes:
    """The end of an entry: a term, and the key of a record that has it, in their order."""
    return b"".join((_in_order(term), _END, key))


def split_entry(entry: bytes) -> tuple[bytes, bytes]:
    """The term, cut to `TERM_BYTES_MAX`, and the key of the end of an entry."""
    term, _, key = entry.partition(_END)
    return term.replace(b"\0\xff", b"\0"), key


def split_row(row: bytes) -> tuple[bytes, str, bytes]:
    """The bucket, the field and the key of an entry."""
    bucket, field, entry = row.split(SEPARATOR, 2)
    return bucket, field.decode(), split_entry(entry)[1]


def _in_order(term: bytes) -> bytes:
    return term[:TERM_BYTES_MAX].replace(b"\0", b"\0\xff")

"""A node's secondary index, which finds records by their field values (*terms*).

A record's index entries are derived from the record, and stored in the same commit. Everything that
changes a record therefore updates its entries, and a crash cannot leave the two inconsistent. An
entry reflects only this node's replica, so a reader must check it against the record merged from
several replicas.

An entry is a row without a value. All of a node's entries are in one sorted sequence, regardless of
their partition. The key of an entry has this layout:

    bucket, NUL, field, NUL, term, end marker, key

Two kinds of fields are indexed:

- the fields that a bucket's properties list, if the value is a JSON or CBOR object;
- in every bucket, the index headers that HTTP clients send with a value (such as ``i:age_int``).

Every element of a list has an entry, and every entry repeats the key, so a small value could need
gigabytes of entries. A record whose entries would exceed `ENTRIES_MAX` or `ENTRIES_BYTES_MAX` is
*oversized*. It gets a single *marker* instead, which is an entry with an empty field and an empty
term. A find searches marked records directly, so it is slower but misses nothing. No write is
rejected, because repair, restores and merges of siblings must always succeed.

Records that were stored before a field was indexed get their entries in the background.
`dynamo_py.replica.index.index_parts` tracks the progress.
"""

from __future__ import annotations

import io
import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, groupby, islice
from typing import Any, Final, NamedTuple, Protocol

import cbor2
import msgspec

from dynamo_py.causality import SiblingWithFields, decode_record
from dynamo_py.causality.codec import WITH_FIELDS
from dynamo_py.causality.siblings import Sibling
from dynamo_py.config import CBOR_DEPTH_MAX
from dynamo_py.errors import UNREADABLE, Damaged
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.conflicts import shown_key
from dynamo_py.replica.index.index_parts import IndexParts
from dynamo_py.replica.store import RowStore
from dynamo_py.storage.engine import KeyRange, RowChange, RowPage, Space, with_prefix
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.terms import HEADER_INDEX, elements_of, sorted_by_term, term_of, terms_of

ENTRIES: Final = -2
"""The partition number under which `Space.META` stores the entries. The ring never uses it."""

TERM_BYTES_MAX = 256
"""Maximum length of a term in an entry. Longer terms are truncated, so entries whose terms share
this long a prefix are ordered by key."""

ENTRIES_MAX = 1000
"""Maximum number of entries of one record, over all its fields and siblings."""
ENTRIES_BYTES_MAX = 256 * 1024
"""Maximum total size of the entries of one record."""
OVERSIZED_KEYS_MAX = 256
"""Maximum number of oversized records that a node lists for one page of a find."""
OVERSIZED_BYTES_MAX = 1024 * 1024
"""Maximum total size of the oversized records that a node searches for one page of a find. The
search blocks the event loop, so the coordinator scans the partitions of the remaining records."""
STEP_ELEMENTS = 4096
"""Maximum number of list elements that one step of an `EntrySearch` looks at."""
PAGE_ENTRIES_MAX = 128
"""Maximum number of entries in one page, even if another node asks for more."""
EMPTY_SCANS_MAX = 128
"""Maximum number of extra scans for one page of entries, if the scans keep returning no rows."""

_HEADER_INDEX = HEADER_INDEX.encode()
"""Bytes that occur in every encoded record with an HTTP index header, for a quick check."""

_END = b"\0\1"
_AFTER_END = b"\0\2"
"""A NUL inside a term is escaped as NUL, 255. Both end markers therefore sort before any longer
term that starts with the same bytes."""
_NOT_INDEXABLE = (*UNREADABLE, cbor2.CBORDecodeError, ValueError, RecursionError)
_NUMBER = re.compile(rb"[+-]?\d+")
_TERM_SEPARATOR = re.compile(rb",\s")

log = get_logger(__name__)


class IndexedFields(NamedTuple):
    """A bucket's indexed fields, and a function that extracts them from a value."""

    codec: str
    names: tuple[str, ...]
    read: Callable[[bytes], Iterable[object]]
    """Returns the fields' values. Raises an error in `UNREADABLE` if the value cannot be parsed."""


NO_FIELDS: Final = IndexedFields("", (), lambda value: ())


def indexed_fields(properties: BucketProperties) -> IndexedFields:
    """Return the indexed fields that a bucket's properties specify."""
    if not properties.indexed:
        return NO_FIELDS
    return _fields(properties.codec, tuple(properties.indexed.split(",")))


@lru_cache(maxsize=1024)
def _fields(codec: str, names: tuple[str, ...]) -> IndexedFields:
    read = partial(_in_object, _load_cbor, names) if codec == "cbor" else _json_reader(names)
    return IndexedFields(codec, names, read)


def _json_reader(names: Sequence[str]) -> Callable[[bytes], Iterable[object]]:
    """Return a function that extracts the named fields from a JSON value.

    The function decodes only those fields if msgspec can. Otherwise, it decodes the whole value in
    the same way as clients do.
    """
    read_all = partial(_in_object, json.loads, names)
    attributes = [f"field_{number}" for number in range(len(names))]
    try:
        kind = msgspec.defstruct(
            "Indexed",
            [(attribute, Any, None) for attribute in attributes],
            rename=dict(zip(attributes, names, strict=True)),
            gc=False,
        )
    except ValueError:  # msgspec rejects names with a quote or a backslash.
        return read_all
    decode = msgspec.json.Decoder(kind).decode

    def read(value: bytes) -> Iterable[object]:
        try:
            return msgspec.structs.astuple(decode(value))
        except UNREADABLE:  # The json module accepts more, such as NaN.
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
    """Yield a (field name, term) pair for every indexed term in the siblings' values."""
    for sibling in siblings:
        for name, value in _indexed_values(fields, sibling):
            with suppress(*_NOT_INDEXABLE):
                for term in terms_of(value):
                    yield name, term


def _indexed_values(fields: IndexedFields, sibling: Sibling) -> Iterator[tuple[str, object]]:
    """Yield the name and the value of each indexed field of a sibling."""
    if sibling.value is None:
        return
    if fields.names:
        # A value that is not an object is stored without entries.
        with suppress(*_NOT_INDEXABLE):
            yield from zip(fields.names, fields.read(sibling.value), strict=False)
    if type(sibling) is SiblingWithFields:
        for name, content in sibling.fields:
            if name.startswith(HEADER_INDEX):
                yield name, header_values(name, content)


def header_texts(name: str, content: bytes) -> list[bytes]:
    """Split the content of an HTTP index header into its terms.

    Text terms are separated by a comma followed by white space, so ``52.52,13.40`` is a single
    term. In an ``_int`` header, every comma is a separator.
    """
    parts = content.split(b",") if name.endswith("_int") else _TERM_SEPARATOR.split(content)
    return [text for part in parts if (text := part.strip())]


def header_values(name: str, content: bytes) -> Sequence[int | bytes]:
    """Return the values in an HTTP index header. For an ``_int`` header, return only numbers."""
    texts = header_texts(name, content)
    if not name.endswith("_int"):
        return texts
    # Parsing as hexadecimal preserves the order, and avoids Python's limit on decimal digits.
    return [int(text, 16) for text in texts if _NUMBER.fullmatch(text)]


class KnownBuckets(Protocol):
    """The subset of `dynamo_py.cluster.maps.buckets.BucketMap` that the index uses."""

    def properties_of_key(self, key: bytes) -> BucketProperties:
        """Return the properties of the bucket that a routing key belongs to."""
        ...


class _NoBuckets:
    """A placeholder without any bucket properties, used until the node knows its cluster."""

    def properties_of_key(self, key: bytes) -> BucketProperties:
        return NO_PROPERTIES


class Oversized(NamedTuple):
    """A node's records in one bucket that exceed the index limits, and so have no entries."""

    records: list[tuple[bytes, bytes]]
    """The routing key and encoded record of each oversized record that was read."""
    unread: list[bytes]
    """The routing keys of the unread records. Their partitions count as not fully indexed."""
    is_complete: bool
    """False if there are too many records to list. Then no partition counts as fully indexed."""


class Index:
    """Derives index entries from records, and reads them. Use it only from the event loop."""

    def __init__(self, store: RowStore, parts: IndexParts) -> None:
        self._store = store
        self.parts = parts
        self.buckets: KnownBuckets = _NoBuckets()

    def changes(self, key: bytes, before: bytes | None, after: bytes | None) -> list[RowChange]:
        """Return the index changes to commit when the record ``after`` replaces ``before``.

        None for either argument means that there is no record.
        """
        properties = self.buckets.properties_of_key(key)
        if not (
            (properties is not NO_PROPERTIES and properties.indexed)
            # This inlines `has_fields`, because every replica runs it for every put.
            or (before and before[:1] == WITH_FIELDS and _HEADER_INDEX in before)
            or (after and after[:1] == WITH_FIELDS and _HEADER_INDEX in after)
        ):
            return []
        old, new = self.entries(key, before), self.entries(key, after)
        changes = [RowChange(Space.META, ENTRIES, entry, None) for entry in old - new]
        if (marker := marker_of(key)) in new:
            if marker not in old:
                _log_oversized(key)
            # Always write the marker. It may be missing if a field was added to the index, and the
            # background build has not reached this record yet.
            old.discard(marker)
        changes += [RowChange(Space.META, ENTRIES, entry, b"") for entry in new - old]
        if changes and not self.parts.is_stored:
            changes.append(self.parts.row())
        return changes

    def lacking(self, key: bytes, record: bytes) -> list[RowChange]:
        """Return the changes that add the missing entries of a stored record."""
        wanted = self.entries(key, record)
        # `stored_among` also reports recently deleted rows, so confirm each candidate.
        candidates = self._store.stored_among(Space.META, ENTRIES, list(wanted))
        missing = wanted - {entry for entry in candidates if self._is_stored(entry)}
        if marker_of(key) in missing:
            _log_oversized(key)
            self.parts.mark_stale()  # It may have entries from when fewer fields were indexed.
        return [RowChange(Space.META, ENTRIES, entry, b"") for entry in missing]

    def _is_stored(self, entry: bytes) -> bool:
        try:
            return self._store.get(Space.META, ENTRIES, entry) is not None
        except Damaged:
            return False

    def entries(self, key: bytes, record: bytes | None) -> set[bytes]:
        """Return all entries of a record, or only its marker if it is oversized."""
        if record is None:
            return set()
        bucket, _, own_key = key.partition(SEPARATOR)
        fields = indexed_fields(self.buckets.properties_of_key(key))
        entries: set[bytes] = set()
        size_bytes = 0
        # Repeated terms count too, so that the limits also bound the time spent here.
        for count, (name, term) in enumerate(terms_in(fields, decode_record(record).siblings), 1):
            entry = b"".join((bucket, SEPARATOR, name.encode(), SEPARATOR, entry_of(term, own_key)))
            size_bytes += len(entry)
            if count > ENTRIES_MAX or size_bytes > ENTRIES_BYTES_MAX:
                return {marker_of(key)}
            entries.add(entry)
        return entries

    def oversized(self, bucket: bytes, read: Callable[[bytes], bytes | None]) -> Oversized:
        """List a bucket's oversized records, and ``read`` as many as one request may search.

        ``bucket`` is the bucket's name followed by a NUL byte.
        """
        prefix = marker_of(bucket)
        page = self._store.scan(Space.META, ENTRIES, b"", OVERSIZED_KEYS_MAX, with_prefix(prefix))
        found = Oversized([], [], is_complete=page.next_start is None)
        remaining_bytes = OVERSIZED_BYTES_MAX if found.is_complete else 0
        for marker in (*(row for row, _ in page.rows), *page.damaged_keys):
            key = bucket + marker[len(prefix) :]
            record = read(key) if remaining_bytes > 0 else None
            remaining_bytes -= len(record or b"")
            if remaining_bytes <= 0:
                found.unread.append(key)
            elif record is not None:
                found.records.append((key, record))
        return found

    def page(self, asked: GetEntries, unindexed: Iterable[tuple[bytes, bytes]]) -> RowPage:
        """Return the next page of entries between two terms, as rows without values.

        Each row's key consists of a term and a record's key (see `split_entry`). ``unindexed``
        yields the keys and records that have no stored entries, namely Paxos proposals and
        oversized records. Their entries are derived here and merged into the page.
        """
        self.parts.is_waited_for = self.parts.unbuilt() is not None
        limit = max(1, min(asked.limit, PAGE_ENTRIES_MAX))
        prefix = b"".join((asked.bucket, asked.field.encode(), SEPARATOR))
        high = (
            prefix + _escaped(asked.high) + _AFTER_END if asked.high else with_prefix(prefix).high
        )
        within = KeyRange(prefix + _escaped(asked.low), high, asked.reverse)
        start = prefix + asked.start if asked.start else b""
        page = self._store.scan(Space.META, ENTRIES, start, limit, within)
        # Recently deleted rows yield empty pages. Skip those here, because each page that is
        # returned repeats the search below.
        for _ in range(EMPTY_SCANS_MAX):
            if page.rows or page.damaged_keys or page.next_start is None:
                break
            page = self._store.scan(Space.META, ENTRIES, page.next_start, limit, within)
        # A damaged entry is still usable, because all of its information is in its key.
        stored = (*(key for key, _ in page.rows), *page.damaged_keys)
        entries = sorted((key[len(prefix) :] for key in stored), reverse=asked.reverse)
        end = page.next_start and page.next_start[len(prefix) :]
        search = EntrySearch(indexed_fields(self.buckets.properties_of_key(asked.bucket)), asked)
        for key, record in unindexed:
            own_key, found = key[len(asked.bucket) :], set(entries)
            # Search each sibling separately, because the merged record may keep any subset of them.
            for sibling in decode_record(record).siblings:
                *_, derived = search.steps(own_key, (sibling,), limit=limit + 1)
                found.update(derived)
            seen = search.left.until(end)
            entries = sorted((each for each in found if each in seen), reverse=asked.reverse)
            if len(entries) > limit:
                del entries[limit:]
                end = entries[-1]
        return RowPage(tuple((entry, b"") for entry in entries), (), end)


class EntrySearch:
    """Derives just the index entries of a record that a request asks for, not all of them."""

    def __init__(self, fields: IndexedFields, asked: Find | GetEntries) -> None:
        self._fields = fields
        self._asked = asked
        self.left = KeyRange(is_reversed=asked.reverse).after(asked.start)
        """The range of entries that follow the previous page."""

    def steps(
        self, own_key: bytes, siblings: Iterable[Sibling], *, limit: int
    ) -> Iterator[Sequence[bytes]]:
        """Search the siblings incrementally for the next matching entries, at most ``limit``.

        The last item yielded is the sorted list of entries. Before that, an empty item is yielded
        after every `STEP_ELEMENTS` list elements, so that the caller can let other tasks run.

        Unless the request sets ``each_term``, a key matches only at its first entry in the range.
        The result is then empty if that entry was on an earlier page.
        """
        asked = self._asked
        count = limit if asked.each_term else 1
        elements = chain.from_iterable(
            elements_of(value)
            for sibling in siblings
            for name, value in _indexed_values(self._fields, sibling)
            if name == asked.field
        )
        # The key may be long and is the same in all entries, so it is appended last.
        heads: list[bytes] = []
        while step := list(islice(elements, STEP_ELEMENTS)):
            with suppress(*_NOT_INDEXABLE):
                for values in sorted_by_term(step):
                    heads += self._next_heads(own_key, values, count)
            heads = sorted(set(heads), reverse=asked.reverse)[:count]
            if len(step) == STEP_ELEMENTS:
                yield ()
        yield [entry for head in heads if (entry := head + own_key) in self.left]

    def _next_heads(self, own_key: bytes, values: list[object], count: int) -> Iterator[bytes]:
        """Return the first ``count`` matching entries for sorted ``values``, without the key."""
        asked = self._asked
        start = bisect_left(values, asked.low, key=_term) if asked.low else 0
        end = bisect_right(values, asked.high, key=_term) if asked.high else len(values)
        wanted = values[start:end][:: -1 if asked.reverse else 1]
        if asked.each_term:
            passed = bisect_left(wanted, True, key=lambda each: _head(each) + own_key in self.left)
            del wanted[:passed]
        return islice((head for head, _ in groupby(map(_head, wanted))), count)


def _term(value: object) -> bytes:
    return term_of(value) or b""


def _head(value: object) -> bytes:
    return _escaped(_term(value)) + _END


def marker_of(key: bytes) -> bytes:
    """Return the entry that marks the record of a routing key as oversized."""
    bucket, _, own_key = key.partition(SEPARATOR)
    return b"".join((bucket, SEPARATOR, SEPARATOR, entry_of(b"", own_key)))


def _log_oversized(key: bytes) -> None:
    log.warning(
        "value exceeds the index limits: finds in its bucket become slower",
        key=shown_key(key),
        entries_max=ENTRIES_MAX,
        bytes_max=ENTRIES_BYTES_MAX,
    )


def entry_of(term: bytes, key: bytes) -> bytes:
    """Encode a term and a record's key as the suffix of an entry, which sorts by term, then key."""
    return b"".join((_escaped(term), _END, key))


def split_entry(entry: bytes) -> tuple[bytes, bytes]:
    """Split the suffix of an entry into its term (truncated to `TERM_BYTES_MAX`) and its key."""
    term, _, key = entry.partition(_END)
    return term.replace(b"\0\xff", b"\0"), key


def split_row(row: bytes) -> tuple[bytes, str, bytes]:
    """Return the bucket, the field and the record's key of a complete index entry."""
    bucket, field, entry = row.split(SEPARATOR, 2)
    return bucket, field.decode(), split_entry(entry)[1]


def _escaped(term: bytes) -> bytes:
    return term[:TERM_BYTES_MAX].replace(b"\0", b"\0\xff")

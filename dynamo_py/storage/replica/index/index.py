"""A node's secondary index, which finds records by their field values (*terms*).

A record's index entries are derived from the record, and stored in the same commit. Everything that
changes a record therefore updates its entries, and a crash cannot leave the two inconsistent. An
entry reflects only this node's replica, so a reader must check it against the record merged from
several replicas.

An entry is a row without a value. A node's entries are sorted regardless of their partition. The
key of a row has one of two layouts (`dynamo_py.storage.replica.index.entries` explains the terms):

    bucket, NUL, index name, NUL, entry                  a single literal term, as in release 0.3
    bucket, NUL, index name, comma, shape, NUL, entry    a parsed term, or several terms

Two kinds of fields are indexed:

- the fields that a bucket's properties list, if the value is a JSON or CBOR object;
- in every bucket, the index headers that HTTP clients send with a value (such as ``i:age_int``).

Every element of a list has an entry, and every entry repeats the key, so a small value could need
gigabytes of entries. A record whose entries would exceed `ENTRIES_MAX` or `ENTRIES_BYTES_MAX` is
*oversized*. It gets a single *marker* instead, which is an entry with an empty field and an empty
term. A find searches marked records directly, so it is slower but misses nothing. No write is
rejected, because repair, restores and merges of siblings must always succeed.

Records that were stored before a field was indexed get their entries in the background.
`dynamo_py.storage.replica.index.index_parts` tracks the progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple, Protocol

from dynamo_py.causality import decode_outline, decode_record
from dynamo_py.causality.codec import WITH_FIELDS
from dynamo_py.errors import Damaged
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import KeyRange, RowChange, RowPage, Space, with_prefix
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.storage.replica.index.entries import (
    KINDS,
    PARSED_KINDS,
    entry_of,
    has_long_term,
    key_of_entry,
    shaped_heads,
    split_entry,
)
from dynamo_py.storage.replica.index.fields import indexed_columns, indexed_fields, indexed_values
from dynamo_py.storage.replica.index.index_parts import HEADER_PART, IndexParts, PartId
from dynamo_py.storage.replica.index.search import EntrySearch, EntrySelection
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.terms import FIELDS_MAX, HEADER_INDEX, TimeText, parse_text

ENTRIES: Final = -2
"""The partition number under which `Space.META` stores the entries. The ring never uses it."""

ENTRIES_MAX = 1000
"""Maximum number of entries of one record, over all its fields and siblings."""
ENTRIES_BYTES_MAX = 256 * 1024
"""Maximum total size of the entries of one record."""
OVERSIZED_KEYS_MAX = 256
"""Maximum number of oversized records that a node lists for one page of a find."""
OVERSIZED_BYTES_MAX = 1024 * 1024
"""Maximum total size of the oversized records that a node searches for one page of a find. The
search blocks the event loop, so the coordinator scans the partitions of the remaining records."""
SEARCH_STEPS_MAX = 160
"""Maximum number of steps of that search. Only compound indexes can need more steps than this."""
PAGE_ENTRIES_MAX = 128
"""Maximum number of entries in one page, even if another node asks for more."""
PAGE_BYTES_MAX = 1024 * 1024
"""Total size of the entries at which a page ends."""
ENTRY_RECORDS_BYTES_MAX = 128 * 1024
"""Maximum total size of the records that a node sends with a page of entries."""
EMPTY_SCANS_MAX = 128
"""Maximum number of extra scans for one page of entries, if the scans keep returning no entries."""

_HEADER_INDEX = HEADER_INDEX.encode()
"""Bytes that occur in every encoded record with an HTTP index header, for a quick check."""

log = get_logger("dynamo_py.replica.index.index")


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


class EntryPage(NamedTuple):
    """Index entries in the order of a query."""

    entries: list[bytes]
    end: bytes | None
    """The last entry that was examined, or None if there are no more entries."""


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
            # Only a record in an indexed bucket, or with an HTTP index header, has entries.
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
        # A compound index (with "+") also has entries for the merge by field of the siblings.
        may_be_merged = before and before[:1] == WITH_FIELDS and "+" in properties.indexed
        if before and may_be_merged and len(decode_outline(before).siblings) > 1:
            old.clear()  # Release 0.4 may have stored it, without the entries of its merged value.
        changes += [RowChange(Space.META, ENTRIES, entry, b"") for entry in new - old]
        # With the first entries, the store must also start to track the state of the index.
        if changes and not self.parts.is_stored:
            changes.append(self.parts.row())
        return changes

    def lacking(self, key: bytes, record: bytes) -> list[RowChange]:
        """Return the changes that add the missing entries of a stored record."""
        wanted = self.entries(key, record)
        # `stored_among` also reports recently deleted rows, so confirm each candidate.
        candidates = self._store.stored_among(Space.META, ENTRIES, list(wanted))
        missing = wanted - {entry for entry in candidates if self._is_stored(entry)}
        # The record has just turned out to be oversized.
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
        """Return the rows of all entries of a record, or only its marker if it is oversized."""
        if record is None:
            return set()
        bucket, _, own_key = key.partition(SEPARATOR)
        fields = indexed_fields(self.buckets.properties_of_key(key))
        rows: set[bytes] = set()
        count = elements = size_bytes = 0
        for sibling in indexed_values(fields, decode_record(record)):
            for name, columns in indexed_columns(fields, sibling):
                # Repeated terms and the elements of compound indexes count too, so that the limits
                # also bound the time spent here.
                if len(columns) > 1:
                    elements += sum(map(len, columns)) or 1
                    if elements > FIELDS_MAX * ENTRIES_MAX:
                        return {marker_of(key)}
                for shape, head in shaped_heads(columns, is_json=fields.codec != "cbor"):
                    row = b"".join((bucket, SEPARATOR, _section(name, shape), head, own_key))
                    count += 1
                    size_bytes += len(row)
                    if count > ENTRIES_MAX or size_bytes > ENTRIES_BYTES_MAX:
                        return {marker_of(key)}
                    rows.add(row)
        return rows

    def oversized(self, bucket: bytes, read: Callable[[bytes], bytes | None]) -> Oversized:
        """List a bucket's oversized records, and ``read`` as many as one request may search.

        ``bucket`` is the bucket's name followed by a NUL byte.
        """
        prefix = marker_of(bucket)
        page = self._scan(b"", OVERSIZED_KEYS_MAX, with_prefix(prefix))
        found = Oversized([], [], is_complete=page.next_start is None)
        # If the list is incomplete, the coordinator scans all partitions anyway, so read nothing.
        remaining_bytes = OVERSIZED_BYTES_MAX if found.is_complete else 0
        for marker in page.keys_in(with_prefix(prefix)):
            key = bucket + marker[len(prefix) :]
            record = read(key) if remaining_bytes > 0 else None
            remaining_bytes -= len(record or b"")
            if remaining_bytes <= 0:
                found.unread.append(key)
            elif record is not None:
                found.records.append((key, record))
        return found

    def page(self, asked: GetEntries, unindexed: Iterable[tuple[bytes, bytes]]) -> EntryPage | None:
        """Return the next page of entries, or None if the coordinator must scan the records.

        ``unindexed`` yields the keys and records that have no stored entries, namely Paxos
        proposals and oversized records. Their entries are derived here and merged into the page.
        """
        self.parts.hurry(part_id_of(asked))
        fields = indexed_fields(self.buckets.properties_of_key(asked.bucket))
        search = EntrySearch(fields, asked)
        page = EntryPage([], None)
        steps_left = SEARCH_STEPS_MAX
        shapes = filter(search.selection.has_shape, self._stored_shapes(asked))
        # The shape "" stands for the single literal terms. They come last, because the page's end
        # then limits how many unwanted entries their scan has to skip.
        for shape in (*shapes, ""):
            page = _merged(page, self._stored(asked, search.selection, shape, page.end), asked)
        for key, record in unindexed:
            # Search each sibling separately, because the merged record may keep any subset of them.
            for sibling in indexed_values(fields, decode_record(record)):
                # One entry beyond the limit shows `_merged` that the page is not the last.
                steps = search.steps(key[len(asked.bucket) :], (sibling,), limit=_limit(asked) + 1)
                derived = next(steps)  # Only the last item is the result.
                for derived in steps:  # noqa: B007
                    steps_left -= 1
                    if steps_left < 0:
                        return None
                page = _merged(page, EntryPage(list(derived), None), asked)
        if not asked.conditions and has_long_term((asked.start, *page.entries, page.end)):
            return None  # Only release 0.3 sends no conditions, and its terms are shorter.
        return page

    def shapes(self, asked: GetEntries) -> list[str]:
        """Return the shapes that occur in an index. Recently deleted entries may count too."""
        literal = self._distinct(asked.bucket + _section(asked.field, ""), lambda rest: rest[:1])
        return [*(kind.decode("latin-1") for kind in literal), *self._stored_shapes(asked)]

    def _scan(self, start: bytes, limit: int, within: KeyRange) -> RowPage:
        """Read entries for a query. Raises `Damaged`, because a damaged key may hide a match."""
        page = self._store.scan(Space.META, ENTRIES, start, limit, within)
        if page.damaged_keys:
            raise Damaged("an entry of the index is damaged")
        return page

    def _stored_shapes(self, asked: GetEntries) -> Iterator[str]:
        """Yield the shapes for which an index has rows of the second layout."""
        prefix = b"".join((asked.bucket, asked.field.encode(), b","))
        # Each name is a shape together with the NUL that ends it.
        for name in self._distinct(prefix, lambda rest: b"".join(rest.partition(SEPARATOR)[:2])):
            shape = name[:-1].decode("latin-1")
            # The name of an HTTP header may have a comma too, so check that this is a shape.
            if shape and all(kind in KINDS for kind in shape):
                yield shape

    def _distinct(self, prefix: bytes, start_of: Callable[[bytes], bytes]) -> Iterator[bytes]:
        """Yield each distinct start of the rows after ``prefix``, with one seek for each start.

        ``start_of`` takes a row without the prefix, and returns its leading bytes that count as its
        start. The next seek skips all other rows with that start.
        """
        within = with_prefix(prefix)
        while True:
            page = self._scan(b"", 1, within)
            if (first := min(page.keys_in(within), default=page.next_start)) is None:
                return
            if first not in within:  # A pending removal hides a damaged row, but not its key.
                raise Damaged("an entry of the index is out of order")
            start = start_of(first[len(prefix) :])
            yield start
            within = KeyRange(with_prefix(prefix + start).high, within.high)

    def _stored(
        self, asked: GetEntries, selection: EntrySelection, shape: str, end: bytes | None
    ) -> EntryPage:
        """Read the next entries of one shape, up to ``end``. "" stands for the first layout."""
        prefix = asked.bucket + _section(asked.field, shape)
        wanted = selection.range if shape else _literal_range(selection)
        wanted = wanted.after(asked.start).until(end)
        if wanted.low >= wanted.high:
            return EntryPage([], None)
        within = KeyRange(prefix + wanted.low, prefix + wanted.high, asked.reverse)
        # A JSON text that holds a time also has a parsed entry in the second layout. Skip its
        # literal entry, unless the query selects the literal kind "s".
        skips_times = not shape and selection.is_json and "s" not in selection.kinds[0]
        start: bytes | None = b""
        # Recently deleted rows yield empty pages. Skip those here, because each page that is
        # returned repeats the search of oversized records.
        for _ in range(1 + EMPTY_SCANS_MAX):
            page = self._scan(start or b"", _limit(asked), within)
            entries = [row[len(prefix) :] for row, _ in page.rows]
            if skips_times:
                entries = [entry for entry in entries if not _is_time_text(entry)]
            start = page.next_start
            if entries or start is None:
                break
        return EntryPage(entries, None if start is None else start[len(prefix) :])


def part_id_of(asked: GetEntries) -> PartId:
    """Return the part of the index that a request reads."""
    if asked.field.startswith(HEADER_INDEX):
        return HEADER_PART
    return asked.bucket.rstrip(SEPARATOR).decode(errors="replace"), asked.field


def _section(name: str, shape: str) -> bytes:
    """Return the part of a row's key between the bucket and the entry."""
    is_literal = len(shape) <= 1 and shape not in PARSED_KINDS
    return (name if is_literal else f"{name},{shape}").encode() + SEPARATOR


def _literal_range(selection: EntrySelection) -> KeyRange:
    """Narrow the range of a query to the types that it selects, among single literal terms."""
    # These terms start with the letter of their kind, except that all texts start with "t".
    first_bytes = [ord(kind) for kind in selection.kinds[0] if kind in "ntuvx"]
    low, high = bytes([min(first_bytes)]), bytes([max(first_bytes) + 1])
    within = selection.range
    return KeyRange(max(low, within.low), min(high, within.high), within.is_reversed)


def _is_time_text(entry: bytes) -> bool:
    term = split_entry(entry)[0]
    return term[:1] == b"t" and type(parse_text(term[1:].decode("latin-1"))) is TimeText


def _limit(asked: GetEntries) -> int:
    return max(1, min(asked.limit, PAGE_ENTRIES_MAX))


def _merged(one: EntryPage, other: EntryPage, asked: GetEntries) -> EntryPage:
    """Merge two pages up to the earlier of their ends, and cut the result to the size of a page."""
    ends = [end for end in (one.end, other.end) if end is not None]
    earliest = max if asked.reverse else min
    end = earliest(ends, default=None)
    covered = KeyRange(is_reversed=asked.reverse).until(end)
    # Unlike a set, a dict keeps the two sorted runs, which makes sorting them cheap.
    found = {e: None for e in (*one.entries, *other.entries) if covered.low <= e < covered.high}
    entries = sorted(found, reverse=asked.reverse)
    size_bytes, limit = 0, _limit(asked)
    # Cut only before the last entry, because a page that keeps them all also keeps its end.
    for count, entry in enumerate(entries[:-1], 1):
        size_bytes += len(entry)
        if count >= limit or size_bytes >= PAGE_BYTES_MAX:
            return EntryPage(entries[:count], entry)
    return EntryPage(entries, end)


def rows_of_part(part_id: PartId) -> list[KeyRange]:
    """Return the ranges that hold the entries of one index, one for each layout."""
    stem = "\0".join(part_id).encode()
    return [with_prefix(stem + SEPARATOR), with_prefix(stem + b",")]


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


def key_of_row(row: bytes) -> bytes:
    """Return the routing key of the record that a row of the index belongs to.

    A damaged row may lack its separators. The result is then an arbitrary key.
    """
    bucket, _, rest = row.partition(SEPARATOR)
    entry = rest.partition(SEPARATOR)[2]
    return bucket + SEPARATOR + key_of_entry(entry)

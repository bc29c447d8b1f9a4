"""Decides which index entries a query selects, and derives those entries from a record.

A replica uses this for records that have no stored entries, and the coordinator uses it to check
each result. A record may hold very long lists, so the search never computes all of its entries.

A *term* is a value encoded as sortable bytes, and a *head* is an entry's terms without its key. A
*column* holds the elements of one field. A *kind* is a letter for the type of a term, and a *shape*
has one kind per field. A query's *reading* says how it compares a field, such as by time. The kinds
"D" and "S" are JSON texts that are compared as the decimal number or the time that they hold.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import groupby, islice, pairwise, product, takewhile
from typing import Any, TypeAlias

from dynamo_py.causality.siblings import Sibling
from dynamo_py.errors import InvalidRequest
from dynamo_py.storage.engine import ABOVE_ALL, KeyRange
from dynamo_py.storage.replica.index.entries import (
    AFTER,
    END,
    entry_of,
    head_of,
    joined,
    kind_of,
    stored_bound,
)
from dynamo_py.storage.replica.index.fields import Columns, IndexedFields, indexed_columns
from dynamo_py.wire.client.finding import Condition, Find
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.terms import (
    FIELDS_MAX,
    MISSING,
    TIME_BOUND,
    TimeText,
    fields_of,
    indexable,
    parse_text,
    sorted_by_term,
    term_of,
    time_text,
)

STEP_ELEMENTS = 4096
"""Maximum number of list elements that one step of an `EntrySearch` looks at."""
COLUMNS_ELEMENTS = 64
"""Number of list elements that take about as long to search as one more set of columns."""

_KINDS = {
    "literal": "0ntuvxds",
    "times": "0ntuvxdS",
    "parsed": "0ntuvxDS",
    "text": "tds",
    "number": "n",
    "decimal": "nD",
    "time": "uS",
    "boolean": "v",
    "bytes": "x",
}
"""The kinds of terms that each reading selects. See `dynamo_py.storage.replica.index.entries`."""
_KIND_NAMES = {
    "n": "numbers",
    "t": "text",
    "d": "text",
    "s": "text",
    "u": "times",
    "v": "booleans",
    "x": "bytes",
    "0": "missing values",
}
_ADVICE = {
    "D": "; to compare its texts as numbers, pass a Decimal",
    "S": "; to compare its texts as times, pass a datetime",
}
_MISTAKEN_COMPOUND = re.compile(rf"\s\+|\+\s|^(?:[^+]+\+){{{FIELDS_MAX}}}")
"""An index name with a space next to ``+``, or with too many fields. Such a name cannot be
rejected, because a top-level field may have it."""

_Steps: TypeAlias = Generator[tuple[()], None, list[bytes]]
"""A search that yields between its steps, and returns its result."""


class EntrySelection:
    """The entries of an index that a query selects: a range, and the kinds of each field."""

    def __init__(self, fields: IndexedFields, asked: Find | GetEntries) -> None:
        """Raises `InvalidRequest` if a condition is malformed."""
        # A request of release 0.3 has only two bounds, which apply to literal terms.
        self.conditions = asked.conditions or [Condition("literal", asked.low, asked.high)]
        self._names = fields_of(asked.field)
        if len(self.conditions) > len(self._names):
            raise InvalidRequest(f"find: {asked.field} has fewer fields than the query")
        if any(each.reading not in _KINDS for each in self.conditions):
            raise InvalidRequest(f"find: a reading must be one of {', '.join(_KINDS)}")
        # Only texts in JSON values are also parsed, and not those in CBOR or in HTTP headers.
        self.is_json = fields.codec != "cbor" and asked.field in fields.names
        self.kinds = [_KINDS[each.reading] for each in self.conditions]
        # A field without a condition matches any value, but only once: by its parsed term.
        self.kinds += [_KINDS["parsed"]] * (FIELDS_MAX - len(self.kinds))
        # An empty bound is open, so the bounds of the later fields cannot narrow the range.
        self.lows = list(takewhile(bool, (self._term(each.low) for each in self.conditions)))
        self.highs = list(takewhile(bool, (self._term(each.high) for each in self.conditions)))
        self.exact = _range(self.lows, self.highs, asked.reverse)
        """The range of the matching heads, before their terms are truncated."""
        self.range = _range(stored_bound(self.lows), stored_bound(self.highs), asked.reverse)
        """The range of the stored entries that may match."""

    def _term(self, bound: bytes) -> bytes:
        """Convert a bound that is a time to the term that this bucket stores for it."""
        if not bound.startswith(TIME_BOUND):
            return bound
        try:
            moment = datetime.fromisoformat(bound[1:].decode())
        except ValueError:
            raise InvalidRequest("find: a bound is not a valid time") from None
        moment = moment.replace(tzinfo=moment.tzinfo or UTC)
        return _term(time_text(moment) if self.is_json else moment)

    def has_shape(self, shape: str) -> bool:
        """Return whether the query selects entries of this shape."""
        return all(map(str.__contains__, self.kinds, shape))

    def mismatch(self, shapes: Collection[str]) -> str:
        """Explain why the query cannot match an index with these shapes, or return ""."""
        if not shapes and _MISTAKEN_COMPOUND.search(name := "+".join(self._names)):
            return (
                f"no value is indexed for {name!r}; a compound index joins up to {FIELDS_MAX}"
                " fields with + and without spaces"
            )
        for at, condition in enumerate(self.conditions):
            # The kinds of terms that the index has for this field.
            held = {shape[at] for shape in shapes if at < len(shape)}
            if held and held.isdisjoint(self.kinds[at]):
                names = " and ".join(sorted({_KIND_NAMES.get(kind, "text") for kind in held}))
                advice = "".join(text for kind, text in _ADVICE.items() if kind in held)
                return (
                    f"{self._names[at]} holds only {names}, which no {condition.reading} query"
                    f" can match{advice}"
                )
        return ""


class EntrySearch:
    """Derives just the index entries of a record that a request asks for, not all of them."""

    def __init__(self, fields: IndexedFields, asked: Find | GetEntries) -> None:
        self._fields = fields
        self._asked = asked
        self.selection = EntrySelection(fields, asked)
        self.left = KeyRange(is_reversed=asked.reverse).after(asked.start)
        """The range of entries that follow the previous page."""
        self._last_element: tuple[object, list[bytes]] = (None, [])
        """The last argument and result of `_heads_of_element`."""
        self._work = 0
        """Number of elements that were searched since the last pause."""

    def steps(
        self, own_key: bytes, siblings: Iterable[Sibling], *, limit: int
    ) -> Iterator[Sequence[bytes]]:
        """Search the siblings incrementally for the next matching entries, at most ``limit``.

        The last item yielded is the sorted list of entries. Before that, an empty item is yielded
        after every `STEP_ELEMENTS` list elements, so that the caller can let other tasks run.

        Unless the request sets ``each_term``, a key matches only at its first entry in the range.
        The result is then empty if that entry was on an earlier page. A compound index ignores
        ``each_term``.
        """
        asked = self._asked
        self._work = 0
        each_term = asked.each_term and len(fields_of(asked.field)) == 1
        count = limit if each_term else 1
        # A cache for `_compound_heads`: by position, the last column and its candidate terms.
        known: dict[int, tuple[object, list[bytes]]] = {}
        # The key may be long and is the same in all entries, so it is appended last.
        heads: list[bytes] = []
        for sibling in siblings:
            for name, columns in indexed_columns(self._fields, sibling):
                if name != asked.field:
                    continue
                if len(columns) > 1:
                    heads += yield from self._compound_heads(columns, known)
                elif len(columns[0]) == 1 and not each_term:
                    heads += self._heads_of_element(*columns[0])
                else:
                    resumed_key = own_key if each_term else None
                    heads += yield from self._single_heads(columns[0], resumed_key, count)
                if len(heads) > 1:
                    heads = self._first(heads, count)
        yield [entry for head in heads if (entry := head + own_key) in self.left]

    def _first(self, heads: Iterable[bytes], count: int) -> list[bytes]:
        return sorted(set(heads), reverse=self._asked.reverse)[:count]

    def _heads_of_element(self, value: object) -> list[bytes]:
        """Return the head of a field's only element if it is in the range, and otherwise nothing.

        Most fields are not lists, and consecutive matches often have the same element.
        """
        last, heads = self._last_element
        # Equal values of other types, such as 1 and True, can have different terms.
        if type(value) not in (str, int) or type(value) is not type(last) or value != last:
            heads = self._computed_heads(value)
            self._last_element = value, heads
        return heads

    def _computed_heads(self, value: object) -> list[bytes]:
        selection = self.selection
        kinds = selection.kinds[0]
        # Parse a text if the query compares texts as decimal numbers ("D") or as times ("S").
        if type(value) is str and selection.is_json and ("D" in kinds or "S" in kinds):
            value = _parsed(value, kinds)
        term = term_of(value)
        if term is None or kind_of(value, term) not in kinds:
            return []
        return [entry_of(term, b"")] if joined((term,)) + END in selection.exact else []

    def _single_heads(
        self, column: Collection[object], resumed_key: bytes | None, count: int
    ) -> _Steps:
        """Find the first ``count`` heads in the range, for an index of one field.

        With ``resumed_key``, skip the heads whose entry for that key was on an earlier page.
        """
        within = self.selection.exact
        heads: list[bytes] = []
        for values in self._sorted_runs(column, 0):
            if values is None:
                yield ()
                continue
            # The values are sorted, so those in the query's range form one slice.
            start = bisect_left(values, within.low, key=_exact_head)
            end = bisect_left(values, within.high, start, key=_exact_head)
            wanted = values[start:end]
            if within.is_reversed:
                wanted.reverse()
            if resumed_key is not None:
                # Find the first value whose entry follows the previous page.
                passed = bisect_left(
                    wanted, True, key=lambda v: _head(v) + resumed_key in self.left
                )
                del wanted[:passed]
            distinct = (head for head, _ in groupby(map(_head, wanted)))
            heads = self._first((*heads, *islice(distinct, count)), count)
        return heads

    def _compound_heads(
        self, columns: Columns, known: dict[int, tuple[object, list[bytes]]]
    ) -> _Steps:
        """Find some heads in the range, including the first, for a compound index.

        ``known`` caches the candidates of each column, because most columns are repeated.
        """
        # The candidate terms of each field. Each combination of them is a possible head.
        options = []
        for at, column in enumerate(columns):
            if at not in known or known[at][0] is not column:
                known[at] = column, (yield from self._candidates(column, at))
            options.append(known[at][1])
        if self._is_pause_due(COLUMNS_ELEMENTS):
            yield ()
        within = self.selection.exact
        return [head_of(terms) for terms in product(*options) if joined(terms) + END in within]

    def _candidates(self, column: Collection[object], at: int) -> _Steps:
        """Find the few terms of a column that can be part of the first entry in the range.

        Whether an entry is in the range depends only on how each term compares with its field's two
        bounds. Of all terms that compare alike, only the first in scan order matters.
        """
        selection = self.selection
        bounds = sorted((*selection.lows[at : at + 1], *selection.highs[at : at + 1]))
        best: dict[int, bytes] = {}
        for values in self._sorted_runs(column, at):
            if values is None:
                yield ()
                continue
            # Cut the values into groups whose terms compare alike with both bounds.
            cuts = [bisect_left(values, bound, key=_term) for bound in bounds]
            cuts += [bisect_right(values, bound, key=_term) for bound in bounds]
            edges = sorted((0, *cuts, len(values)))
            for start, end in pairwise(edges):
                if start < end:
                    term = _term(values[end - 1 if self._asked.reverse else start])
                    # This number differs for terms below, at, between and above the bounds.
                    group = bisect_left(bounds, term) + bisect_right(bounds, term)
                    best[group] = self._first((term, best.get(group, term)), 1)[0]
        # Only the first field of a compound index must be present. A later field without any term
        # gets the term `MISSING`, if the query selects its kind "0".
        is_missing = at > 0 and not best and not any(map(term_of, indexable(column)))
        return [MISSING] if is_missing and "0" in selection.kinds[at] else list(best.values())

    def _sorted_runs(self, column: Collection[object], at: int) -> Iterator[list[Any] | None]:
        """Yield the selected elements of a column as sorted lists, and None if a pause is due.

        ``at`` is the position of the column's field in the index. Each list has one type.
        """
        kinds = self.selection.kinds[at]
        elements = iter(column)
        # Parse the texts if the query compares them as decimal numbers ("D") or as times ("S").
        is_parsing = self.selection.is_json and ("D" in kinds or "S" in kinds)
        while step := list(islice(elements, STEP_ELEMENTS)):
            if is_parsing:
                step = [_parsed(each, kinds) if type(each) is str else each for each in step]
            for values in sorted_by_term(step):
                if values and kind_of(values[0], _term(values[0])) in kinds:
                    yield values
            if self._is_pause_due(len(step)):
                yield None

    def _is_pause_due(self, elements: int) -> bool:
        self._work += elements
        is_due = self._work >= STEP_ELEMENTS
        if is_due:
            self._work = 0
        return is_due


def _parsed(text: str, kinds: str) -> object:
    """Return the time or number in a text if ``kinds`` selects it, and otherwise the text."""
    parsed = parse_text(text)
    if parsed is None:
        return text
    # "S" is the kind of a parsed time, and "D" is the kind of a parsed decimal number.
    kind = "S" if type(parsed) is TimeText else "D"
    return parsed if kind in kinds else text


def _term(value: object) -> bytes:
    return term_of(value) or b""


def _head(value: object) -> bytes:
    return entry_of(_term(value), b"")


def _exact_head(value: object) -> bytes:
    return joined((_term(value),)) + END


def _range(lows: Sequence[bytes], highs: Sequence[bytes], is_reversed: bool) -> KeyRange:
    return KeyRange(joined(lows), joined(highs) + AFTER if highs else ABOVE_ALL, is_reversed)

"""Evaluates the ``where`` of a query.

A value passes a filter if an index of the filter's field would find it, so both follow the same
rules for paths, lists and types.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from functools import lru_cache

from dynamo_py.causality.siblings import Sibling
from dynamo_py.storage.replica.index.fields import IndexedFields, fields_named, indexed_columns
from dynamo_py.storage.replica.index.search import EntrySearch
from dynamo_py.wire.client.finding import Find


class FilteredSearch(EntrySearch):
    """An `EntrySearch` that can skip the siblings that do not pass the filters of the query."""

    def __init__(self, fields: IndexedFields, asked: Find) -> None:
        """Raises `InvalidRequest` if a condition or a filter is malformed."""
        super().__init__(fields, asked)
        self._required: list[EntrySearch] = []
        self._absent: list[IndexedFields] = []
        if not asked.where:
            return
        names = tuple(each.field for each in asked.where)
        read = lru_cache(1)(fields_named(fields.codec, names).read)  # Decodes each value once.
        for name, conditions in asked.where:
            own = IndexedFields(fields.codec, (name,), read)
            # A filter without conditions asks for values that lack the field.
            if conditions:
                # The conditions replace the query's low and high bounds, which stay empty.
                query = Find(asked.bucket, name, b"", b"", conditions=conditions)
                self._required.append(EntrySearch(own, query))
            else:
                self._absent.append(own)

    def filtered_steps(
        self, own_key: bytes, siblings: Sequence[Sibling], *, limit: int
    ) -> Iterator[Sequence[bytes]]:
        """Like `steps`, but only for the siblings that pass all filters."""
        passing = []
        for sibling in siblings:
            if (yield from self._passes(sibling)):
                passing.append(sibling)
        yield from self.steps(own_key, passing, limit=limit)

    def _passes(self, sibling: Sibling) -> Generator[tuple[()], None, bool]:
        """Return whether a sibling passes all filters, and yield between the steps."""
        for search in self._required:
            # One matching entry is enough, and its key does not matter.
            steps = search.steps(b"", (sibling,), limit=1)
            found = next(steps)  # Only the last item is the result.
            for found in steps:  # noqa: B007
                yield ()
            if not found:
                return False
        return all(_is_absent(fields, sibling) for fields in self._absent)


def _is_absent(fields: IndexedFields, sibling: Sibling) -> bool:
    """Return whether the only field in ``fields`` is missing, null or an empty list."""
    return all(
        element is None
        for name, columns in indexed_columns(fields, sibling)
        if name in fields.names
        for element in columns[0]
    )

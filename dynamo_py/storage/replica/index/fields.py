"""Extracts the values of indexed fields from a record's siblings.

The name of an index is a field (``city``), a path to a nested field (``address.city``), or a
*compound* of several fields or paths (``state+created``). If a value has a top-level field with
exactly that name, that field is used instead, so field names may contain ``.`` and ``+``. A nested
name with such a character is written as a JSON string (``labels."app.name"``). Here too, a value
whose fields are literally called ``"app`` and ``name"`` is indexed by those.

A field can have several *elements*, because it may be a list or lie inside a list. The elements of
one field form a *column*. A compound index has an entry for each combination of its columns.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress, takewhile, tee
from typing import Any, Final, NamedTuple, TypeAlias

import cbor2
import msgspec

from dynamo_py.causality import Record, SiblingWithFields
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.causality.field_times import valid_times_in
from dynamo_py.causality.siblings import Sibling
from dynamo_py.causality.visibility import visible_values
from dynamo_py.config import CBOR_DEPTH_MAX
from dynamo_py.errors import UNREADABLE
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.costly_cbor import without_costly_tags
from dynamo_py.wire.terms import HEADER_INDEX, elements_of, fields_of, is_top_level, paths_of

Columns: TypeAlias = Sequence[Collection[object]]
"""The elements of each field of an index."""
Document: TypeAlias = Mapping[str, object]
"""The top-level fields of a value. Fields that no index needs may be left out."""

MERGED_VALUES_MAX = 8
"""Maximum number of merged values that are indexed for the siblings of one record."""

_NOT_INDEXABLE = (*UNREADABLE, cbor2.CBORDecodeError, ValueError, RecursionError)
_NUMBER = re.compile(rb"[+-]?\d+")
_TERM_SEPARATOR = re.compile(rb",\s")


class IndexedFields(NamedTuple):
    """The names of a bucket's indexes, and a function that decodes the bucket's values."""

    codec: str
    names: tuple[str, ...]
    read: Callable[[bytes], Document]
    """Decodes a value. Raises an error in `_NOT_INDEXABLE` if the value cannot be parsed."""


NO_FIELDS: Final = IndexedFields("", (), lambda value: {})


def indexed_fields(properties: BucketProperties) -> IndexedFields:
    """Return the indexed fields that a bucket's properties specify."""
    if not properties.indexed:
        return NO_FIELDS
    return fields_named(properties.codec, tuple(properties.indexed.split(",")))


@lru_cache(maxsize=1024)
def fields_named(codec: str, names: tuple[str, ...]) -> IndexedFields:
    """Return the fields ``names`` of values that are written with ``codec``."""
    if codec == "cbor":
        return IndexedFields(codec, names, partial(_as_object, _load_cbor))
    # Collect every top-level name that an index can mean: the whole name, each field of a compound,
    # and the first step of each path.
    parts = [part for name in names for part in fields_of(name)]
    firsts = [path[0] for part in parts for path in paths_of(part)]
    top_level = dict.fromkeys((*names, *parts, *firsts))
    return IndexedFields(codec, names, _json_reader(tuple(top_level)))


def _json_reader(names: Sequence[str]) -> Callable[[bytes], Document]:
    """Return a function that extracts the named top-level fields from a JSON value.

    The function decodes only those fields if msgspec can. Otherwise, it decodes the whole value in
    the same way as clients do.
    """
    read_all = partial(_as_object, json.loads)
    # Build a struct with just these fields, so that msgspec skips all others. The names need not be
    # identifiers, so the attributes are numbered.
    attributes = [f"field_{number}" for number in range(len(names))]
    try:
        kind = msgspec.defstruct(
            "Indexed",
            [(attribute, Any, msgspec.UNSET) for attribute in attributes],
            rename=dict(zip(attributes, names, strict=True)),
            gc=False,
        )
    except ValueError:  # msgspec rejects names with a quote or a backslash.
        return read_all
    decode = msgspec.json.Decoder(kind).decode

    def read(value: bytes) -> Document:
        try:
            found = zip(names, msgspec.structs.astuple(decode(value)), strict=True)
        except UNREADABLE:  # The json module accepts more, such as NaN.
            return read_all(value)
        return {name: each for name, each in found if each is not msgspec.UNSET}

    return read


def _load_cbor(value: bytes) -> object:
    return cbor2.load(io.BytesIO(without_costly_tags(value)), max_depth=CBOR_DEPTH_MAX)


def _as_object(load: Callable[[bytes], object], value: bytes) -> Document:
    found = load(value)
    return found if isinstance(found, dict) else {}


def indexed_values(fields: IndexedFields, record: Record) -> Sequence[Sibling]:
    """Return a record's siblings, and the values that a merge by field can make of them.

    Only a compound index needs those values, because they combine fields of different siblings.
    The merged value changes whenever siblings expire. Only the last changes count, because the
    earlier siblings had already expired when the later ones were written.
    """
    siblings = record.siblings
    if (
        # Merged values need several siblings, a compound index, and the times of the fields'
        # changes, which only values that are merged by field have.
        len(siblings) < 2
        or "+" not in "".join(fields.names)
        or not any(map(valid_times_in, siblings))
    ):
        return siblings
    # Merge the values at the start (time 0), and at each time at which a sibling expires.
    moments_ms = sorted({0, *(each.expires_ms for each in record.values(0))})[-MERGED_VALUES_MAX:]
    merges = (merged_by_field(visible_values(record, at_ms, False)) for at_ms in moments_ms)
    return [*siblings, *(each for merge in merges for each in merge if each not in siblings)]


def indexed_columns(fields: IndexedFields, sibling: Sibling) -> Iterator[tuple[str, Columns]]:
    """Yield the name and the columns of each index of a sibling. A name may occur repeatedly."""
    if sibling.value is None:
        return
    try:
        document = fields.read(sibling.value)
    except _NOT_INDEXABLE:
        document = {}
    for name in fields.names:
        # A top-level field with exactly this name wins over a path or a compound.
        if name in document:
            yield name, (elements_of(document[name]),)
        elif not is_top_level(name):
            paths = tuple(_path_in(document, field) for field in fields_of(name))
            for columns in _columns(document, paths):
                yield name, columns
    # HTTP index headers are stored next to the value, as named fields of the sibling.
    if type(sibling) is SiblingWithFields:
        for name, content in sibling.fields:
            if name.startswith(HEADER_INDEX):
                yield name, (header_values(name, content),)


def _path_in(document: Document, field: str) -> tuple[str, ...]:
    """Return the path that ``field`` means in one value. The more literal meaning wins."""
    if field in document:
        return (field,)
    literal, *quoted = paths_of(field)
    return quoted[0] if quoted and not _at(document, literal) else literal


def _columns(start: object, paths: tuple[tuple[str, ...], ...]) -> Iterator[Columns]:
    """Yield the columns at the ends of ``paths``.

    Fields that lie in the same list, such as ``items.sku`` and ``items.count``, must come from the
    same element of that list. Their columns are therefore yielded once for each element. The same
    applies to a list inside that element, and to a second list.
    """
    shared = _shared_prefix(paths)
    if not shared:
        yield [_at(start, path) for path in paths]
        return
    # The inner paths continue below the shared prefix, and the outer paths are all others.
    inside = [path[: len(shared)] == shared for path in paths]
    inner_paths = tuple(path[len(shared) :] for path in compress(paths, inside))
    outer_paths = tuple(path for path, is_in in zip(paths, inside, strict=True) if not is_in)
    # Without any element, use None, so that the inner fields count as missing.
    elements = _at(start, shared) or (None,)
    inners: Iterator[Columns] = (
        columns for element in elements for columns in _columns(element, inner_paths)
    )
    for outer in _columns(start, outer_paths):
        current = inners
        if len(outer_paths) > 1:  # A second list may need these columns for each of its elements.
            current, inners = tee(inners)
        for inner in current:
            # Put the inner and the outer columns back into the order of ``paths``.
            inner_columns, outer_columns = iter(inner), iter(outer)
            yield [next(inner_columns if is_in else outer_columns) for is_in in inside]


@lru_cache(maxsize=1024)
def _shared_prefix(paths: tuple[tuple[str, ...], ...]) -> tuple[str, ...]:
    """Return the common prefix of the first paths that start with the same field, if any.

    For example, the paths ``name``, ``items.sku`` and ``items.count`` give ``items``.
    """
    for path in filter(None, paths):
        alike = [other for other in paths if other[:1] == path[:1]]
        if len(alike) > 1:
            common = takewhile(lambda steps: len(set(steps)) == 1, zip(*alike, strict=False))
            return tuple(steps[0] for steps in common)
    return ()


def _at(start: object, path: Sequence[str]) -> Collection[object]:
    """Return the elements at the end of a path. A list on the way is followed into each element."""
    elements: Collection[object] = (start,)
    for step in path:
        if not elements:
            break
        # CBOR can refer to one list many times. Visit it once, so that the work stays linear.
        found = {id(e[step]): e[step] for e in elements if isinstance(e, dict) and step in e}
        elements = [each for value in found.values() for each in elements_of(value)]
    return elements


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

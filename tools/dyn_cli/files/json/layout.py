"""Finds out how a JSON file holds its rows, and reads them accordingly.

The first rows of a file decide how it is read. They never decide which fields are kept: a later row
that does not fit is rejected, and the reason names the option that stores it.
"""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from msgspec import Raw

from dyn_cli.files.json.reader import Element, Shape, Splitter, indent_of, page_head
from dyn_cli.files.json.type_annotations import UNWRAPPERS, unwrap_dynamodb, unwrap_mongodb
from dyn_cli.files.json_values import (
    REPEATED,
    check_decodable,
    check_width,
    decoded,
    first_byte,
    members_of,
    repeated_name,
)
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import KINDS, UNREADABLE_ROW, Saved, from_line
from dyn_cli.files.stream import EXCERPT_BYTES, ROW_TOO_LARGE, Encoding, open_text
from dyn_cli.framework.failures import Refused
from dynamo_py.errors import InvalidRequest

SAMPLED_ROWS_MAX = 1000
SAMPLED_BYTES_MAX = 4 * 1024 * 1024
"""Sampling ends after this much text, but not before the first valid object."""
COLUMNS_MAX = 10_000
"""Maximum number of columns to which rows after the first one add their own."""
WHOLE_ROW = "."
"""The argument of ``--value`` that stores whole rows."""
_KEPT_TEXT_BYTES_MAX = 4 * 1024 * 1024
"""A larger row appears only as an excerpt in the file of rejected rows."""
_SAMPLED_LINES_MAX = 20
_ADVICE_DEPTH_MAX = 3
_ADVICE_MEMBERS_MAX = 50
_EXPORTED_NAMES = {*Saved.__struct_fields__}
_NAMES_WITH_VALUE = _EXPORTED_NAMES - {*KINDS} | {"value"}
_LATE_ANNOTATIONS = (
    "it has MongoDB's type annotations, and the first rows have none: --unwrap mongodb removes"
    " them, --unwrap none keeps them"
)
_PRODUCTS = {"mongodb": "MongoDB", "dynamodb": "DynamoDB"}
_decode_list = msgspec.json.Decoder(list[Raw]).decode


class JsonLayout(msgspec.Struct):
    """How a JSON file holds its rows."""

    columns: list[str] = []
    """The names in the sampled rows, in order of appearance."""
    is_exported: bool = False
    shape: Shape = Shape()
    unwrap: str = "none"
    """The product whose type annotations are removed."""
    rejects_annotations: bool = False
    """Whether ``unwrap`` is "none" only because the sampled rows have no annotations."""
    drops_other_members: bool = False
    """Whether ``--value value`` allows a row to have members that `export` does not write."""
    advice: str = ""
    """How to extract the rows if the file is one object that contains them."""


_AS_WRITTEN = JsonLayout()


# --- reading --------------------------------------------------------------------------------------


def read_json_rows(
    stream: BinaryIO, layout: JsonLayout, start: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """Yield the rows after the offset ``start``. ``stream`` must be at its beginning.

    The skipped part is read again, because it determines line numbers and the enclosing brackets.
    """
    for element in _elements(stream, layout.shape, start):
        end, line, text, _ = element
        content = _content_of(element, layout, is_exported=is_exported)
        if len(text) > _KEPT_TEXT_BYTES_MAX:
            text = text[:EXCERPT_BYTES]
        yield SourceRow(end, line, text, content)
        del element, text, content  # They may be large.


def _elements(stream: BinaryIO, shape: Shape, start: int = 0) -> Iterator[Element]:
    splitter = Splitter(stream, shape)
    if shape.has_lines:
        return splitter.lines(start)
    return filter(lambda each: each.end is None or each.end > start, splitter.elements())


def _content_of(
    element: Element, layout: JsonLayout, *, is_exported: bool = False
) -> Saved | Fields | str:
    if element.fault:
        return element.fault
    document, unwrap = element.text, layout.unwrap
    try:
        members = members_of(document)
        if is_exported:
            if layout.drops_other_members and "value" in members:
                document, members = _without_other_members(document, members)
            return _saved_in(document, members)
        if layout.rejects_annotations and "_id" in members and _has_annotations(document):
            return _LATE_ANNOTATIONS
        if unwrap in UNWRAPPERS and (plain := UNWRAPPERS[unwrap](document)) is not document:
            return Fields(members_of(plain), plain)
        return Fields(members, document)
    except UNREADABLE_ROW as error:
        return str(error)


def _has_annotations(document: bytes) -> bool:
    return unwrap_mongodb(document) is not document


def _without_other_members(
    document: bytes, members: dict[str, Raw]
) -> tuple[bytes, dict[str, Raw]]:
    """Return a row with only the members that `export` writes next to a ``value``."""
    kept = {name: each for name, each in members.items() if name in _NAMES_WITH_VALUE}
    return (document, members) if len(kept) == len(members) else (msgspec.json.encode(kept), kept)


def _saved_in(document: bytes, members: Mapping[str, Raw]) -> Saved:
    """Return an exported row; raises one of `UNREADABLE_ROW` if a part of it would be lost."""
    if not _has_exported_names(members):
        column = ", --value value only that column" if members.keys() >= {"key", "value"} else ""
        raise InvalidRequest(
            "earlier rows have the form that `export` writes, and this one does not:"
            f" --value {WHOLE_ROW} stores whole rows{column}"
        )
    values = [members]
    if members.get("siblings", REPEATED) is not REPEATED:
        check_width(members["siblings"])
        for sibling in _decode_list(members["siblings"]):
            values.append(members_of(sibling))
            if not _has_exported_names({"key": REPEATED, **values[-1]}):
                raise InvalidRequest("a sibling has exactly one value, and no unknown members")
    parts = [(name, part) for each in values for name, part in each.items()]
    for name, part in parts:
        if part is REPEATED:
            raise repeated_name(name)
    check_decodable(b",".join(part for name, part in parts if name not in ("value", "siblings")))
    for name, part in parts:
        if name in ("cbor", "map", "fields", "key") and b"{" in (text := bytes(part)):
            decoded(text)  # Rejects repeated names, of which `from_line` would keep the last.
    return from_line(document)


def _has_exported_names(names: Mapping[str, Raw]) -> bool:
    kinds = sum(kind in names for kind in KINDS)
    return "key" in names and kinds == 1 and _EXPORTED_NAMES.issuperset(names)


# --- finding the layout ---------------------------------------------------------------------------


def find_json_layout(
    path: Path, sample: bytes, encoding: Encoding, unwrap: str | None, guesses: list[str]
) -> JsonLayout:
    """Return the layout of a file that begins with ``sample``; add any guess to ``guesses``.

    ``unwrap`` is None if type annotations are to be detected. Raises `Refused` if none of the
    sampled rows is an object.
    """
    shape = Shape(has_lines=_has_lines(sample))
    elements: list[Element] = []
    if unwrap in (None, "dynamodb") and page_head(sample):
        elements = _sampled(path, encoding, Shape(has_pages=True))
        if unwrap or not elements or _are_dynamodb_items(_objects_in(elements)):
            shape = Shape(has_pages=True)
    if not shape.has_pages:
        elements = _sampled(path, encoding, shape)
    if not shape.has_lines:
        shape = _with_indent(shape, sample, elements)
    objects = _objects_in(elements)
    if not objects:
        raise Refused(f"{path} has no object of JSON{_first_fault(elements, _AS_WRITTEN)}")
    layout = JsonLayout(shape=shape, unwrap=unwrap or _detect_annotations(objects, guesses))
    columns: dict[str, None] = {}
    for element in objects:
        content = _content_of(element, layout)
        if isinstance(content, Fields) and len(columns) < COLUMNS_MAX:
            columns.update(dict.fromkeys(content.values))
    if not columns and layout.unwrap != "none":
        raise Refused(f"{path}{_first_fault(elements, layout) or ' has only empty objects'}")
    if unwrap is None and layout.unwrap == "none":
        layout.rejects_annotations = not any(_has_annotations(each.text) for each in objects)
    layout.columns = list(columns)
    layout.is_exported = layout.unwrap == "none" and _are_exported(objects)
    if len(elements) == 1 and not shape.has_pages:
        layout.advice = _advice(path, objects[0].text)
    return layout


def _has_lines(sample: bytes) -> bool:
    """Whether the file has several lines, and at least half of them look like objects."""
    lines = list(islice(filter(None, map(bytes.rstrip, sample.split(b"\n"))), _SAMPLED_LINES_MAX))
    if len(lines) < 2 or lines[0].endswith(b"["):
        return False
    objects = sum(line.lstrip().startswith(b"{") and line.endswith(b"}") for line in lines)
    return 2 * objects >= len(lines) and not lines[0].lstrip().startswith(b"[{")


def _sampled(path: Path, encoding: Encoding, shape: Shape) -> list[Element]:
    """Return the first elements of a file. Those that are no objects have a ``fault``."""
    elements: list[Element] = []
    size_bytes = 0
    with open_text(path, encoding) as stream:
        for element in islice(_elements(stream, shape), SAMPLED_ROWS_MAX):
            if isinstance(fault := _content_of(element, _AS_WRITTEN), str):
                element = element._replace(text=b"", fault=fault)
            if size_bytes > SAMPLED_BYTES_MAX:
                # This one only shows that a large first object is not the whole file.
                return [*elements, element._replace(text=b"", fault="not sampled")]
            size_bytes += len(element.text)
            elements.append(element)
    return elements


def _objects_in(elements: list[Element]) -> list[Element]:
    return [each for each in elements if not each.fault]


def _first_fault(elements: list[Element], layout: JsonLayout) -> str:
    for element in elements:
        if isinstance(fault := _content_of(element, layout), str):
            if len(elements) == 1 and fault == ROW_TOO_LARGE:
                fault += ". If this one object contains the rows, write them one per line with jq"
            return f": line {element.line}: {fault}"
    return ""


def _with_indent(shape: Shape, sample: bytes, elements: list[Element]) -> Shape:
    """Add the indentation if nearly all elements, and no objects inside them, start with it."""
    lines = sample.split(b"\n")
    numbers = [each.line for each in elements if each.line <= len(lines) and each.end is not None]
    if len(numbers) > 1:
        del numbers[0]  # It may share its line with the opening bracket.
    indents = Counter(indent_of(lines[number - 1]) for number in {*numbers})
    for indent, count in indents.most_common(1):
        indented = msgspec.structs.replace(shape, indent=indent)
        starts = indented.next_start()
        if starts and count >= 0.8 * len(numbers):
            return shape if any(starts.search(each.text) for each in elements) else indented
    return shape


def _detect_annotations(objects: list[Element], guesses: list[str]) -> str:
    product = "none"
    if _are_dynamodb_items(objects):
        product = "dynamodb"
    elif any(_has_annotations(each.text) for each in objects):
        # mongoexport writes `_id` in every document, even if it is told to select fields.
        if 2 * sum("_id" in members_of(each.text) for each in objects) > len(objects):
            product = "mongodb"
        else:
            guesses.append("MongoDB's type annotations as written (--unwrap)")
    if product != "none":
        guesses.append(f"{_PRODUCTS[product]}'s JSON, with its type annotations removed (--unwrap)")
    return product


def _are_dynamodb_items(objects: list[Element]) -> bool:
    """Whether most objects have a type on every attribute, and an attribute that can be a key."""
    items = 0
    for element in objects:
        with suppress(InvalidRequest):
            values = members_of(unwrap_dynamodb(element.text)).values()
            items += any(first_byte(each) not in b"{[tfn" for each in values)
    return 2 * items > len(objects)


def _are_exported(objects: list[Element]) -> bool:
    """Whether the first row and most others have the form that `export` writes."""
    first = members_of(objects[0].text)
    if not _has_exported_names(first):
        return False
    if not first.keys() & {"bucket", "expires_ms"}:
        saved = _content_of(objects[0], _AS_WRITTEN, is_exported=True)
        if not (isinstance(saved, Saved) and saved.key):
            return False
    fitting = sum(_has_exported_names(members_of(each.text)) for each in objects)
    return 2 * fitting > len(objects) or ("bucket" in first and 2 * fitting == len(objects))


def _advice(path: Path, document: bytes) -> str:
    """Return the command that extracts the largest collection of objects in ``document``."""
    try:
        _, rows = max(_collections(members_of(document), ".", _ADVICE_DEPTH_MAX), default=(0, ""))
    except InvalidRequest:
        return ""
    return rows and (
        f". It is one object: if its rows are in there, `jq -c {shlex.quote(rows)}"
        f" {shlex.quote(str(path))} > rows.jsonl` writes them one a line"
    )


def _collections(members: Mapping[str, Raw], at: str, depth: int) -> Iterator[tuple[Any, str]]:
    """Yield a rank and a jq filter for each list of objects, and each object of objects."""
    starts = {name: bytes(memoryview(each)[:EXCERPT_BYTES]) for name, each in members.items()}
    if len(members) > 1 and all(each.startswith(b"{") for each in starts.values()):
        entries = "to_entries[]" if at == "." else f"{at} | to_entries[]"
        if len(members) > _ADVICE_MEMBERS_MAX:
            yield (2, sum(map(len, members.values()))), entries
        yield (0, sum(map(len, members.values()))), entries
    for name, start in islice(starts.items(), _ADVICE_MEMBERS_MAX):
        inner = f"{at}[{json.dumps(name)}]"
        if start.startswith(b"[") and start[1:].lstrip().startswith(b"{"):
            # A list inside another member more often describes the rows, as a schema does.
            yield (2 if at == "." else 1, len(members[name])), f"{inner}[]"
        elif start.startswith(b"{") and depth > 1:
            yield from _collections(members_of(members[name]), inner, depth - 1)

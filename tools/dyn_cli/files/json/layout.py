"""Detects how the rows of a JSON file are arranged, and reads them accordingly.

The layout is inferred from the first rows of the file. This never causes fields of later rows to be
dropped silently. A later row that does not fit the layout is rejected, with a message that names
the option that would store it.

An *element* is the unparsed text of one row, and its ``fault`` says why it is invalid, if it is.
*Annotations* are the type wrappers of MongoDB and DynamoDB, such as ``{"N": "1"}``. *Pages* are
DynamoDB responses, whose rows are in the member ``Items``.
"""

from __future__ import annotations

import json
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
from dynamo_py.runtime.observability.shell import quoted

SAMPLED_ROWS_MAX = 1000
SAMPLED_BYTES_MAX = 4 * 1024 * 1024
"""Maximum amount of text that is sampled. Sampling always includes the first valid object, however
large it is."""
COLUMNS_MAX = 10_000
"""Once this many column names have been collected, further sampled rows add no more."""
WHOLE_ROW = "."
"""The argument to ``--value`` that stores each whole row as the value."""
_KEPT_TEXT_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a row that is copied in full to the file of rejected rows. For a larger row, only
an excerpt is written."""
_SAMPLED_LINES_MAX = 20
_INDENTED_SHARE_MIN = 0.8
"""Share of the sampled elements that must have the same indentation for it to mark their start."""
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
    """The detected structure of a JSON file, and the options for reading its rows."""

    columns: list[str] = []
    """The member names in the sampled rows, in order of appearance."""
    is_exported: bool = False
    shape: Shape = Shape()
    unwrap: str = "none"
    """The database whose type annotations are removed: "mongodb", "dynamodb" or "none"."""
    rejects_annotations: bool = False
    """Whether to reject a later row that has MongoDB type annotations. This is set if ``unwrap`` is
    "none" only because the sampled rows had no annotations."""
    drops_other_members: bool = False
    """Whether to ignore members that `export` does not write, instead of rejecting the row. The
    user enables this with ``--value value``."""
    advice: str = ""
    """Advice for the user on extracting the rows, if the file is a single object that contains
    them."""


_AS_WRITTEN = JsonLayout()


# --- reading --------------------------------------------------------------------------------------


def read_json_rows(
    stream: BinaryIO, layout: JsonLayout, start: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """Yield the rows after the offset ``start``. ``stream`` must be positioned at the start of the
    file.

    The part before ``start`` is read again, because it determines the line numbers and which
    brackets are open.
    """
    for element in _elements(stream, layout.shape, start):
        end, line, text, _ = element
        content = _content_of(element, layout, is_exported=is_exported)
        if len(text) > _KEPT_TEXT_BYTES_MAX:
            text = text[:EXCERPT_BYTES]
        yield SourceRow(end, line, text, content)
        del element, text, content  # Free a large row before reading the next.


def _elements(stream: BinaryIO, shape: Shape, start: int = 0) -> Iterator[Element]:
    splitter = Splitter(stream, shape)
    if shape.has_lines:
        return splitter.lines(start)
    return filter(lambda each: each.end is None or each.end > start, splitter.elements())


def _content_of(
    element: Element, layout: JsonLayout, *, is_exported: bool = False
) -> Saved | Fields | str:
    """Parse an element, or return the reason why it is rejected."""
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
        if unwrap in UNWRAPPERS:
            plain = UNWRAPPERS[unwrap](document)
            # An unwrapper returns the same object if it found no annotation.
            if plain is not document:
                return Fields(members_of(plain), plain)
        return Fields(members, document)
    except UNREADABLE_ROW as error:
        return str(error)


def _has_annotations(document: bytes) -> bool:
    return unwrap_mongodb(document) is not document


def _without_other_members(
    document: bytes, members: dict[str, Raw]
) -> tuple[bytes, dict[str, Raw]]:
    """Remove the members that `export` would not write in a row that has a ``value``."""
    kept = {name: each for name, each in members.items() if name in _NAMES_WITH_VALUE}
    return (document, members) if len(kept) == len(members) else (msgspec.json.encode(kept), kept)


def _saved_in(document: bytes, members: Mapping[str, Raw]) -> Saved:
    """Decode a row in the form that `export` writes.

    Raises one of the exceptions in `UNREADABLE_ROW` if the row is invalid or part of it would be
    lost.
    """
    if not _has_exported_names(members):
        column = ", --value value only that column" if members.keys() >= {"key", "value"} else ""
        raise InvalidRequest(
            "earlier rows have the form that `export` writes, and this one does not:"
            f" --value {WHOLE_ROW} stores whole rows{column}"
        )
    # Check the members of the first value and of each sibling. `REPEATED` marks a name that occurs
    # twice.
    values = [members]
    if "siblings" in members and members["siblings"] is not REPEATED:
        check_width(members["siblings"])
        for sibling in _decode_list(members["siblings"]):
            values.append(members_of(sibling))
            # A sibling has no key of its own, so a placeholder stands in for it.
            if not _has_exported_names({"key": REPEATED, **values[-1]}):
                raise InvalidRequest("a sibling has exactly one value, and no unknown members")
    parts = [(name, part) for each in values for name, part in each.items()]
    for name, part in parts:
        if part is REPEATED:
            raise repeated_name(name)
    # JSON values stay undecoded, so only the other members count towards the memory limit.
    check_decodable(b",".join(part for name, part in parts if name not in ("value", "siblings")))
    for name, part in parts:
        # These members can contain objects that the import decodes.
        if name in ("cbor", "map", "fields", "key") and b"{" in (text := bytes(part)):
            decoded(text)  # Reject repeated names. `from_line` would keep only the last.
    return from_line(document)


def _has_exported_names(names: Mapping[str, Raw]) -> bool:
    kinds = sum(kind in names for kind in KINDS)
    return "key" in names and kinds == 1 and _EXPORTED_NAMES.issuperset(names)


# --- finding the layout ---------------------------------------------------------------------------


def find_json_layout(
    path: Path, sample: bytes, encoding: Encoding, unwrap: str | None, guesses: list[str]
) -> JsonLayout:
    """Detect the layout of a JSON file that starts with ``sample``, and append a description of
    each guess to ``guesses``.

    If ``unwrap`` is None, type annotations are detected automatically. Raises `Refused` if none of
    the sampled rows is an object.
    """
    shape, elements = _find_shape(path, sample, encoding, unwrap)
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
    # If the sample has no annotations, a later row with some is rejected, so that the user chooses
    # what happens to them.
    if unwrap is None and layout.unwrap == "none":
        layout.rejects_annotations = not any(_has_annotations(each.text) for each in objects)
    layout.columns = list(columns)
    layout.is_exported = layout.unwrap == "none" and _are_exported(objects)
    # A file with a single object may have the real rows nested inside it.
    if len(elements) == 1 and not shape.has_pages:
        layout.advice = _advice(path, objects[0].text)
    return layout


def _find_shape(
    path: Path, sample: bytes, encoding: Encoding, unwrap: str | None
) -> tuple[Shape, list[Element]]:
    """Return the arrangement of the file's rows, and the first rows."""
    shape = Shape(has_lines=_has_lines(sample))
    elements: list[Element] = []
    # A file that starts like a DynamoDB response is read as pages, unless its items disagree.
    if unwrap in (None, "dynamodb") and page_head(sample):
        elements = _sampled(path, encoding, Shape(has_pages=True))
        if unwrap == "dynamodb" or not elements or _are_dynamodb_items(_objects_in(elements)):
            shape = Shape(has_pages=True)
    if not shape.has_pages:
        elements = _sampled(path, encoding, shape)
    if not shape.has_lines:
        shape = _with_indent(shape, sample, elements)
    return shape, elements


def _has_lines(sample: bytes) -> bool:
    """Return whether the sample looks like JSON Lines: it has several lines, and at least half of
    them look like complete objects."""
    lines = list(islice(filter(None, map(bytes.rstrip, sample.split(b"\n"))), _SAMPLED_LINES_MAX))
    # A first line that ends in "[" or starts with "[{" opens an array, whose items may also have
    # one line each.
    if len(lines) < 2 or lines[0].endswith(b"["):
        return False
    objects = sum(line.lstrip().startswith(b"{") and line.endswith(b"}") for line in lines)
    return 2 * objects >= len(lines) and not lines[0].lstrip().startswith(b"[{")


def _sampled(path: Path, encoding: Encoding, shape: Shape) -> list[Element]:
    """Return the first elements of a file. An element that is not a valid object has
    ``fault`` set."""
    elements: list[Element] = []
    size_bytes = 0
    with open_text(path, encoding) as stream:
        for element in islice(_elements(stream, shape), SAMPLED_ROWS_MAX):
            if isinstance(fault := _content_of(element, _AS_WRITTEN), str):
                element = element._replace(text=b"", fault=fault)
            if size_bytes > SAMPLED_BYTES_MAX:
                # Add a placeholder, so that a large first object is not mistaken for the whole
                # file.
                return [*elements, element._replace(text=b"", fault="not sampled")]
            size_bytes += len(element.text)
            elements.append(element)
    return elements


def _objects_in(elements: list[Element]) -> list[Element]:
    return [each for each in elements if not each.fault]


def _first_fault(elements: list[Element], layout: JsonLayout) -> str:
    """Describe the first unreadable element as a suffix for an error message, or return ""."""
    for element in elements:
        if isinstance(fault := _content_of(element, layout), str):
            if len(elements) == 1 and fault == ROW_TOO_LARGE:
                fault += ". If this one object contains the rows, write them one per line with jq"
            return f": line {element.line}: {fault}"
    return ""


def _with_indent(shape: Shape, sample: bytes, elements: list[Element]) -> Shape:
    """Return ``shape`` with its ``indent`` set, if indentation identifies the start of an element.

    This is the case if nearly all elements start at the same indentation, and no nested object
    does.
    """
    lines = sample.split(b"\n")
    line_numbers = [
        each.line for each in elements if each.line <= len(lines) and each.end is not None
    ]
    if len(line_numbers) > 1:
        del line_numbers[0]  # It may share its line with the opening bracket.
    indents = Counter(indent_of(lines[number - 1]) for number in {*line_numbers})
    if not indents:
        return shape
    # Try the most common indentation. `next_start` matches a line that starts an object there.
    ((indent, count),) = indents.most_common(1)
    indented = msgspec.structs.replace(shape, indent=indent)
    next_start = indented.next_start()
    if next_start is None or count < _INDENTED_SHARE_MIN * len(line_numbers):
        return shape
    matches_inside_elements = any(next_start.search(each.text) for each in elements)
    return shape if matches_inside_elements else indented


def _detect_annotations(objects: list[Element], guesses: list[str]) -> str:
    """Return the database whose annotations to remove: "dynamodb", "mongodb" or "none".

    A description of the guess is appended to ``guesses``.
    """
    product = "none"
    if _are_dynamodb_items(objects):
        product = "dynamodb"
    elif any(_has_annotations(each.text) for each in objects):
        # mongoexport writes `_id` in every document, even if the user selects other fields.
        with_id = sum("_id" in members_of(each.text) for each in objects)
        if with_id > len(objects) / 2:
            product = "mongodb"
        else:
            guesses.append("MongoDB's type annotations as written (--unwrap)")
    if product != "none":
        guesses.append(f"{_PRODUCTS[product]}'s JSON, with its type annotations removed (--unwrap)")
    return product


def _are_dynamodb_items(objects: list[Element]) -> bool:
    """Return whether most objects look like DynamoDB items: every attribute has a type annotation,
    and some attribute could serve as a key."""
    items = 0
    for element in objects:
        with suppress(InvalidRequest):
            values = members_of(unwrap_dynamodb(element.text)).values()
            if any(first_byte(each) not in b"{[tfn" for each in values):  # A string or a number.
                items += 1
    return 2 * items > len(objects)


def _are_exported(objects: list[Element]) -> bool:
    """Return whether the first row and most other rows have the form that `export` writes."""
    first = members_of(objects[0].text)
    if not _has_exported_names(first):
        return False
    # Other programs also write "key" and "value". Without a member that is typical of an export,
    # the first row must at least decode as one.
    if not first.keys() & {"bucket", "expires_ms"}:
        saved = _content_of(objects[0], _AS_WRITTEN, is_exported=True)
        if not (isinstance(saved, Saved) and saved.key):
            return False
    fitting = sum(_has_exported_names(members_of(each.text)) for each in objects)
    # If exactly half of the rows fit, a "bucket" in the first row decides.
    return 2 * fitting > len(objects) or ("bucket" in first and 2 * fitting == len(objects))


def _advice(path: Path, document: bytes) -> str:
    """Return advice with a jq command that extracts the likely rows from ``document``, which are
    its largest collection of objects. Returns "" if it has no such collection."""
    try:
        _, jq_filter = max(
            _collections(members_of(document), ".", _ADVICE_DEPTH_MAX), default=(0, "")
        )
    except InvalidRequest:
        return ""
    if not jq_filter:
        return ""
    return (
        f". It is one object: if its rows are in there, `jq -c {quoted(jq_filter)}"
        f" {quoted(path)} > rows.jsonl` writes them one a line"
    )


def _collections(members: Mapping[str, Raw], at: str, depth: int) -> Iterator[tuple[Any, str]]:
    """Yield the collections that could hold the rows: lists of objects, and objects whose values
    are all objects.

    Each result is a rank and the jq filter that extracts the rows. A rank is a likelihood from 0 to
    2, and then the collection's size. ``at`` is the jq path of ``members``.
    """
    starts = {name: bytes(memoryview(each)[:EXCERPT_BYTES]) for name, each in members.items()}
    # An object whose values are all objects may map keys to rows. That is likely only if it has
    # many members.
    if len(members) > 1 and all(each.startswith(b"{") for each in starts.values()):
        entries = "to_entries[]" if at == "." else f"{at} | to_entries[]"
        size_bytes = sum(map(len, members.values()))
        if len(members) > _ADVICE_MEMBERS_MAX:
            yield (2, size_bytes), entries
        yield (0, size_bytes), entries
    for name, start in islice(starts.items(), _ADVICE_MEMBERS_MAX):
        inner = f"{at}[{json.dumps(name)}]"
        if start.startswith(b"[") and start[1:].lstrip().startswith(b"{"):
            # Rank nested lists lower, because they more often hold metadata such as a schema.
            yield (2 if at == "." else 1, len(members[name])), f"{inner}[]"
        elif start.startswith(b"{") and depth > 1:
            yield from _collections(members_of(members[name]), inner, depth - 1)

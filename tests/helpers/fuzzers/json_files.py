"""Checks that `dyn-cli import` accounts for every row of a JSON file.

    PYTHONPATH=tests/helpers python -m fuzzers.json_files --files 10000

``--files N`` writes random rows in random shapes, annotations and encodings, damages some of them,
and compares the result of an import with the rows. ``--fuzz-minutes M`` mutates such files and
checks the rules that hold for any input.

*Annotations* are the type wrappers of MongoDB and DynamoDB exports, such as ``{"N": "7"}``, and
``unwrap`` names their kind. A *page* is a DynamoDB response, whose rows are in the array ``Items``.

In each list of random choices, a value is repeated to make it more likely. The ``content`` of a row
that was read is `Fields` for an ordinary row, `Saved` for a row that `dyn-cli export` wrote, and a
string with the reason for a rejected row.
"""

from __future__ import annotations

import gzip
import json
import re
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import cbor2

from dyn_cli.files.columns import Columns, choose_columns, key_and_value
from dyn_cli.files.plans import ImportOptions, ReadingPlan, find_plan, read_plan
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, values_of
from dyn_cli.files.stream import open_text
from dyn_cli.framework.failures import Refused
from fuzzers.file_checks import Checks, Violation, command_for

SHAPES = ("lines", "consecutive", "pretty", "compact array", "array of lines", "pretty array")
ENCODINGS = ("utf-8",) * 5 + ("utf-8-sig", "utf-16", "utf-16-be", "utf-32")
INPUT_BYTES_MAX = 8192
RESUMES = 3
"""Number of positions in each file at which resuming is tested."""
_NAMES = ("value", "text", "key", "a.b", "$ref", "S", "Items", 'q"', "é", "", "}", "n:1", "kids")
_STRINGS = ("", "Zoë 😀", '"', "\\", "a\nb", "},{", '{"_id":1}', "]", "{", "NaN", "\u2028", "7")
_NUMBERS = ("0", "-7", "9223372036854775807", "1.250", "0.1", "1E+400", "-2.5e-7", "1." + "3" * 37)
_BAD_VALUES = ("NaN", "-Infinity", "tru", "01", "'x'", '"\\ud800"', '"\\x"', '"a"b"', '"a\tb"')
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]')
_NUMBER_MARK = re.compile(r'"#([^"]+)"')
_BETWEEN = re.compile(rb"(?:[ \t\r\n,\[\]\x1e]|\xef\xbb\xbf)*")
"""Matches the text that may lie between two rows: spaces, separators and byte order marks."""


class Generated(NamedTuple):
    """A generated file, and the rows that it was generated from."""

    text: str
    rows: dict[str, Any]
    """The generated rows, by key."""
    damaged: set[str]
    """The keys of the rows that are damaged or cut off."""
    is_incomplete: bool
    """Whether the file is cut off, or is a page that announces further pages."""
    is_exact: bool
    """Whether the start of each row is still unambiguous despite the damage."""
    unwrap: Any
    """The kind of type annotations in the rows: ``none``, ``mongodb`` or ``dynamodb``."""


def _value(random: Random, depth: int) -> Any:
    """Return a random JSON value. From ``depth`` 3 on, it is never a list or an object."""
    match random.randrange(8 if depth < 3 else 5):
        case 0 | 1:
            # One string in 31 is repeated to make it very long.
            return random.choice(_STRINGS) * random.choice((1,) * 30 + (900,))
        case 2 | 3:
            return Decimal(random.choice(_NUMBERS))
        case 4:
            return random.choice((None, True, False))
        case 5:
            return [_value(random, depth + 1) for _ in range(random.randrange(4))]
        case 6:
            return [_object(random, "inner", depth + 1) for _ in range(random.randrange(4))]
    return _object(random, "inner", depth + 1)


def _object(random: Random, key: str, depth: int) -> dict[str, Any]:
    """Return a random object with the ID ``key``.

    Nested objects also get an ID, so that a reader that mistakes one for a row would store it.
    """
    names = random.sample(_NAMES, random.randrange(4))
    return {"_id": key} | {name: _value(random, depth) for name in names}


def _annotated(value: Any, unwrap: str) -> Any:
    """Return ``value`` with type annotations, ready for `json.dumps`.

    A number without an annotation becomes a string that starts with ``#``, to preserve its digits.
    """
    inner: Any = value
    if isinstance(value, dict):
        inner = {name: _annotated(each, unwrap) for name, each in value.items()}
    elif isinstance(value, list):
        inner = [_annotated(each, unwrap) for each in value]
    elif isinstance(value, Decimal):
        marked = {"mongodb": {"$numberDecimal": str(value)}, "dynamodb": {"N": str(value)}}
        return marked.get(unwrap, f"#{value}")
    if unwrap != "dynamodb":
        return inner
    if value is None:
        return {"NULL": True}
    type_name = {dict: "M", list: "L", str: "S", bool: "BOOL"}[type(value)]
    return {type_name: inner}


def _damaged(text: str, random: Random) -> tuple[str, bool]:
    """Return a damaged row, and whether its quotes and brackets still match."""
    tokens = list(_TOKEN.finditer(text))
    if random.random() < 0.4:  # Insert an invalid value.
        at = random.choice([each for each in tokens if each[0] == ":"]).end()
        # The bad value takes the field's place, and the original value moves to a new field.
        return f'{text[:at]}{random.choice(_BAD_VALUES)},"moved":{text[at:]}', True
    token = random.choice(tokens)
    if random.random() < 0.25:  # Truncate the row.
        return text[: max(token.start(), 1)], False
    # Remove a quote, a bracket or a separator.
    at = random.choice((token.start(), token.end() - 1))
    return text[:at] + text[at + 1 :], False


def generate(seed: int) -> Generated:
    """Generate the file for a seed."""
    random = Random(seed)
    shape = random.choice(SHAPES)
    unwrap = random.choice(("none", "none", "mongodb", "dynamodb"))
    is_page = unwrap == "dynamodb" and "array" in shape
    # DynamoDB's exports wrap each row in an object with the single field "Item".
    has_item = unwrap == "dynamodb" and not is_page and random.random() < 0.5
    rows, texts = _rows_and_texts(random, shape, unwrap, has_item=has_item)
    damaged, is_exact = _damage_some(random, texts, shape)

    between = {"consecutive": "", "compact array": ","}.get(shape, "\n")
    head = ""
    tail = random.choice(("", "\n"))
    is_incomplete = is_page and random.random() < 0.2
    if "array" in shape:
        # The margin is the line break and indentation before each row of the array.
        margin = "" if shape == "compact array" else random.choice(("\n", "\n  "))
        texts = {key: text.replace("\n", margin) for key, text in texts.items()}
        between = f",{margin}"
        head = f"[{margin}"
        tail = f"{margin[:1]}]{tail}"
    if is_page:
        # This field says that more pages exist, so the file lacks rows.
        more = ',"LastEvaluatedKey":{"_id":{"S":"k0"}}' if is_incomplete else ""
        head = f'{{"Items":{head}'
        tail = f'{tail},"Count":{len(rows)}{more}}}'
    text = head + between.join(texts.values()) + tail

    if not damaged and random.random() < 0.15:  # Cut off the tail, and part of the last row.
        last = list(rows)[-1]
        # An array is incomplete even if only its tail is missing. Other files must lose part of a
        # row.
        cut = random.randrange(0 if head else 1, len(texts[last]))
        text = text[: len(text) - len(tail) - cut]
        damaged = {last} if cut else set()
        is_incomplete = True
    if random.random() < 0.2:
        text = text.replace("\n", "\r\n")
    return Generated(text, rows, damaged, is_incomplete, is_exact, unwrap)


def _rows_and_texts(
    random: Random, shape: str, unwrap: str, *, has_item: bool
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return random rows and their JSON texts, both by key."""
    indent = random.choice((1, 4, "\t")) if "pretty" in shape else None
    separators = random.choice(((",", ":"), (", ", ": ")))
    is_ascii = random.random() < 0.5
    rows = {f"k{n}": _object(random, f"k{n}", 0) for n in range(random.choice((1, 2, 5, 20, 40)))}
    texts = {}
    for key, row in rows.items():
        written = _annotated(row, unwrap)
        if unwrap == "dynamodb":
            # A row itself has no annotation, so remove the "M" that marks it as a map.
            written = {"Item": written["M"]} if has_item else written["M"]
        text = json.dumps(written, indent=indent, separators=separators, ensure_ascii=is_ascii)
        # Turn the strings that `_annotated` has marked with "#" back into numbers.
        texts[key] = _NUMBER_MARK.sub(r"\1", text)
    return rows, texts


def _damage_some(random: Random, texts: dict[str, str], shape: str) -> tuple[set[str], bool]:
    """Damage some of ``texts`` in place. Return their keys, and `Generated.is_exact`."""
    # Never damage adjacent rows, because two consecutive faults can cancel each other out.
    every_fourth = list(texts)[random.randrange(4) :: 4]
    damaged = {key for key in every_fourth if random.random() < 0.3}
    # With one row per line and enough lines, the reader finds the next row even after unbalanced
    # quotes or brackets.
    has_evident_lines = shape == "lines" and len(texts) > 2
    is_exact = True
    for key in sorted(damaged):
        texts[key], is_balanced = _damaged(texts[key], random)
        if not is_balanced and not has_evident_lines:
            is_exact = False
    return damaged, is_exact


def _exactly(document: bytes) -> Any:
    return json.loads(document, parse_float=Decimal)


def _with_decimals(value: Any) -> Any:
    """Return ``value`` with each float replaced by a `Decimal`, for comparison with `_exactly`."""
    if isinstance(value, dict):
        return {name: _with_decimals(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_with_decimals(each) for each in value]
    return Decimal(repr(value)) if isinstance(value, float) else value


def _require(condition: object, fault: str) -> None:
    if not condition:
        raise Violation(fault)


def check_generated(path: Path, seed: int) -> None:
    """Import the file for a seed. Raises `Violation` unless it gives the generated rows."""
    generated = generate(seed)
    random = Random(-seed)
    encoding = random.choice(ENCODINGS)
    data = generated.text.encode(encoding)
    path.write_bytes(gzip.compress(data, 1) if random.random() < 0.2 else data)
    is_intact = not (generated.damaged or generated.is_incomplete)
    # The value "." stores the whole row. The reader must detect the annotations itself, unless the
    # file is damaged.
    wishes = ImportOptions(key="_id", value=".", unwrap=None if is_intact else generated.unwrap)
    # This is the only encoding here besides UTF-8 that Python writes without a byte order mark.
    if encoding == "utf-16-be":
        wishes = wishes._replace(encoding=encoding)
    try:
        plan, _ = find_plan(path, wishes)
        columns = choose_columns(path, plan, wishes)
    except Refused as error:
        # The reader may refuse a file if all rows are damaged, if the damage hides where rows
        # start, or if a damaged file has fewer than three rows.
        may_be_refused = generated.damaged == generated.rows.keys() or not generated.is_exact
        _require(
            may_be_refused or (generated.damaged and len(generated.rows) < 3), f"refused: {error}"
        )
        return
    _compare(generated, _import_rows(_checked_rows(path, plan, random), columns))


class _Imported(NamedTuple):
    """The result of an import."""

    stored: dict[str, Any]
    rejected: int
    is_rest_rejected: bool
    """Whether a rejection says that it covers the rest of the file."""


def _import_rows(rows: list[SourceRow], columns: Columns) -> _Imported:
    """Convert the rows as an import does, and check that JSON and CBOR give the same values."""
    stored = {}
    rejected = 0
    is_rest_rejected = False
    for row in rows:
        if not isinstance(row.content, Fields):
            rejected += 1
            is_rest_rejected |= "the rest of the file" in str(row.content)
            continue
        try:
            key, value = key_and_value(row.content, columns, "json")
        except UNREADABLE_ROW:
            rejected += 1
            continue
        stored[key.decode()] = _exactly(value)
        as_cbor = cbor2.loads(key_and_value(row.content, columns, "cbor")[1])
        _require(_with_decimals(as_cbor) == _exactly(value), f"{key!r} changes in CBOR")
    return _Imported(stored, rejected, is_rest_rejected)


def _compare(made: Generated, imported: _Imported) -> None:
    """Check that an import has stored the intact rows unchanged, and has rejected the others."""
    stored, rejected, is_rest_rejected = imported
    has_damage = bool(made.damaged or made.is_incomplete)
    _require(bool(rejected) == has_damage, f"{rejected} rows are rejected")
    # If the damage hides no row's start, exactly the damaged rows must be missing.
    if made.is_exact:
        _require(stored.keys() == made.rows.keys() - made.damaged, f"stored: {sorted(stored)}")
        _require(made.is_incomplete or rejected == len(made.damaged), f"{rejected} are rejected")
    for name in made.rows.keys() - made.damaged:
        _require(stored.get(name, made.rows[name]) == made.rows[name], f"{name} has changed")
    # A row that is truncated after a field name absorbs the next row. A row that is truncated
    # inside a list absorbs all remaining rows unless line breaks separate them, and the rejection
    # message must then say so.
    missing = made.rows.keys() - made.damaged - stored.keys()
    _require(is_rest_rejected or len(missing) <= len(made.damaged), f"missing: {sorted(missing)}")
    # Every nested object has the ID "inner".
    _require("inner" not in stored, "an inner object is stored as a row")


def _checked_rows(path: Path, plan: ReadingPlan, random: Random) -> list[SourceRow]:
    """Return all rows, after checking that they cover the file and that reading can resume.

    A rejected row has the reason as its content, which is a string. Only separators may lie between
    two rows, except in pages, which have other fields too.
    """
    rows = list(read_plan(path, plan, end=0, line=1))
    with open_text(path, plan.encoding) as stream:
        text = stream.read()
    assert plan.json is not None
    previous_end = 0
    for row in rows:
        # Reading cannot resume after this row, which only a final rejection may cause.
        if not isinstance(row.end, int):
            _require(row is rows[-1] and isinstance(row.content, str), "a row has no end")
            continue
        # A row that has any text must end after the previous row.
        end_min = previous_end + 1 if row.text else previous_end
        _require(row.end >= end_min, f"line {row.line} overlaps the row before it")
        if not isinstance(row.content, str):
            begin = row.end - len(row.text)
            _require(
                begin >= previous_end and text[begin : row.end] == row.text,
                "a row is not as written",
            )
            _require(text.count(b"\n", 0, begin) + 1 == row.line, f"line {row.line} is wrong")
            is_covered = plan.json.shape.has_pages or _BETWEEN.fullmatch(text, previous_end, begin)
            _require(is_covered, f"text before line {row.line} is skipped")
        previous_end = row.end
    _require(
        plan.json.shape.has_pages or _BETWEEN.fullmatch(text, previous_end), "the end is skipped"
    )
    for index in random.sample(range(len(rows)), min(RESUMES, len(rows))):
        if isinstance(end := rows[index].end, int):
            resumed = list(read_plan(path, plan, end, line=1))
            _require(resumed == rows[index + 1 :], f"resuming at {end} gives other rows")
    return rows


def check_input(path: Path, data: bytes) -> None:
    """Import any file; raises `Violation` if text is skipped, or if valid JSON is misread."""
    path.write_bytes(data)
    try:
        plan, _ = find_plan(path, ImportOptions(format="jsonl"))
    except Refused:
        return
    if plan.json is None:
        return
    rows = _checked_rows(path, plan, Random(0))
    for row in rows:
        if isinstance(row.content, Fields):
            # An accepted row must be valid JSON. Python's own limits on nesting and on the length
            # of integers are no fault of the reader.
            with suppress(RecursionError):
                json.loads(row.content.document, parse_int=str)
        # Converting a row may reject it, but any other exception is a crash.
        for codec in (None, "cbor"):
            with suppress(*UNREADABLE_ROW):
                if isinstance(row.content, Saved):
                    values_of(row.content, codec)
                elif isinstance(row.content, Fields):
                    # Try the whole row as the value, and then a nested value with a combined key.
                    key_and_value(row.content, Columns("_id", None), codec)
                    key_and_value(row.content, Columns("_id", "kids._id", ("a.b",)), codec)
    if not plan.json.shape.has_pages and (count := _objects_in_array(path, plan)) is not None:
        _require(len(rows) == count, f"an array of {count} objects has {len(rows)} rows")


def _objects_in_array(path: Path, plan: ReadingPlan) -> int | None:
    """Return the number of objects that Python's `json` finds, if the file is an array of them."""
    with open_text(path, plan.encoding) as stream, suppress(ValueError, RecursionError):
        array = json.loads(stream.read().decode())
        if isinstance(array, list) and all(isinstance(each, dict) for each in array):
            return len(array)
    return None


_EXPORTED = b"""{"bucket":"b","key":"a","value":{"n":1.5},"expires_ms":1,"fields":{"ct":"x"}}
{"bucket":"b","key":{"base64":"/w=="},"text":"x","siblings":[{"base64":"AA=="},{"cbor":[1]}]}
{"bucket":"b","key":"m","map":{"a_map":{"n_counter":1,"s_set":["x"],"f_flag":true}}}
{"bucket":"b","key":"c","counter":5}
{"bucket":"b","key":"s","set":["x"]}
"""
_ANNOTATED = b"""{"_id":{"$oid":"65a1b2c3d4e5f60718293a4b"},"at":{"$date":{"$numberLong":"-1"}}}
{"_id":{"$binary":{"base64":"c//SZESzTGmQ6OfR38A11A==","subType":"04"}},"at":{"$date":5}}
{"_id":{"$numberLong":"5"},"b":{"$binary":"AA==","$type":"00"},"n":{"$numberDouble":"NaN"}}
"""
_TOKENS = (
    *(bytes([each]) for each in b'{}[]",:\\\n\r \x009\xff'),
    *(each.encode() for each in _BAD_VALUES),
    *(b'{"a":', b'{"a":[', b"\n{", b"},{", b"null", b"e999", b'{"Items":[', b'{"M":', b'"key":1,'),
)


def fuzz_input(random: Random) -> bytes:
    """Return an export, an annotated file or a generated file after a few random edits."""
    generated = generate(random.getrandbits(32)).text.encode()[:INPUT_BYTES_MAX]
    data = random.choice((_EXPORTED, _ANNOTATED, *[generated] * 6))
    # Each edit replaces the bytes from ``start`` to ``end`` with nothing, a random byte, a repeated
    # token, or a copy of another part of the data.
    for _ in range(random.choice((1, 1, 2, 3, 8))):
        start, source = random.randint(0, len(data)), random.randint(0, len(data))
        end = start + random.choice((0, 0, 1, 1, 2, 10, 100, len(data)))
        token = random.choice(_TOKENS) * random.choice((1, 1, 1, 1, 2, 40, 1200))
        copied = data[source : source + random.randint(1, 200)]
        inserted = random.choice((b"", random.randbytes(1), token, token, token, copied))
        data = data[:start] + inserted + data[end:]
    return data[:INPUT_BYTES_MAX]


if __name__ == "__main__":
    command_for(Checks("json", check_generated, fuzz_input, check_input, INPUT_BYTES_MAX))()

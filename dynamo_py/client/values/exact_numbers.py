"""Reads and updates JSON without rounding its numbers.

The JSON codec reads a number as a float, and so does pydantic before it creates a `Decimal`. If
another program has stored a number with more than 15 digits, a read would round it, and an update
would store the rounded value.

In a document from `parse_exactly`, each number with a fraction or an exponent is a `msgspec.Raw`
that holds its stored text.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from itertools import compress
from operator import ne
from typing import Any

import msgspec

_DIGITS_TO_ZERO = bytes.maketrans(b".123456789E", b"0" * 10 + b"e")
_LONG_NUMBER = b"0" * 16
"""The shortest number that a float may round, after `_DIGITS_TO_ZERO` has been applied."""
_LONG_EXPONENT = re.compile(rb"0e[-+]?000+(?:[\s,\]}]|$)")
"""Likewise matches a number that may be outside the range of floats, such as ``1e-400``."""


def _has_long_number(data: bytes) -> bool:
    # This runs on every read, and is much faster than a regular expression.
    return _LONG_NUMBER in data.translate(_DIGITS_TO_ZERO)


def _raw(text: str) -> msgspec.Raw:
    return msgspec.Raw(text.encode())


_parse_standard = msgspec.json.Decoder(float_hook=_raw).decode
_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def parse_exactly(data: bytes) -> Any:
    """Parse JSON, and keep the text of each float. Raises `ValueError` if that is impossible."""
    try:
        return _parse_standard(data)
    except msgspec.DecodeError:  # Python's json module writes NaN, which is not standard JSON.
        document = json.loads(data, parse_float=_raw, parse_constant=_raw)
        msgspec.json.encode(document)  # This fails for a lone surrogate.
        return document


def load_exact_decimals(
    load: Callable[[bytes], Any], dump: Callable[[Any], bytes], data: bytes
) -> Any:
    """Load a pydantic 2 model without rounding its `Decimal` fields.

    pydantic reads a `Decimal` exactly from a string. So if the first load has rounded numbers that
    belong to such fields, this function puts them in quotes and loads the value again. ``dump`` and
    ``load`` are the model's own conversions to JSON and back.
    """
    value = load(data)
    if not _has_long_number(data):
        return value
    stored = parse_exactly(data)
    if not any(map(_rounded, _leaves(stored))):
        return value
    # The model's own output shows which numbers became decimals: pydantic writes those as strings,
    # and floats as numbers.
    read = parse_exactly(dump(value))
    decimals = _decimals_in(read)
    floats = _count_floats(read)

    def decimals_among(numbers: list[Any]) -> list[Any]:
        """Return the numbers that the model also accepts as strings, without keeping the string."""
        # The rounded text is used because the exact number may violate a constraint of its field.
        texts = {id(each): str(_rounded(each)) for each in numbers}
        # If quoting the numbers changes the count of floats, one of them is not a `Decimal`.
        with suppress(Exception):  # A validator may raise anything.
            if _count_floats(parse_exactly(dump(load(_quoted(stored, texts))))) == floats:
                return numbers
        if len(numbers) == 1:
            return []
        half = len(numbers) // 2  # Bisect to find the numbers that belong to other types.
        return decimals_among(numbers[:half]) + decimals_among(numbers[half:])

    numbers = list(_candidates(stored, read, decimals))
    if not numbers:
        return load(data)  # `dump` has exhausted the iterators in the first instance.
    texts = {id(each): bytes(each).decode() for each in decimals_among(numbers)}
    return load(_quoted(stored, texts))


def _decimals_in(document: Any) -> set[Decimal]:
    """Return the strings in ``document`` that are numbers, as pydantic writes a `Decimal`."""
    decimals = set()
    for leaf in _leaves(document):
        if isinstance(leaf, str):
            with suppress(InvalidOperation, TypeError):
                decimals.add(Decimal(leaf))
    return decimals


def _count_floats(document: Any) -> int:
    return sum(isinstance(leaf, msgspec.Raw) for leaf in _leaves(document))


def _leaves(document: Any) -> Iterator[Any]:
    parts = [document]
    while parts:  # A recursive function would fail before `JSON_DEPTH_MAX`.
        part = parts.pop()
        if isinstance(part, dict | list):
            parts += part.values() if isinstance(part, dict) else part
        else:
            yield part


def _rounded(leaf: object) -> Decimal | None:
    """Return the value of a number after conversion to a float, or None if that changes nothing."""
    if not isinstance(leaf, msgspec.Raw):
        return None
    text = bytes(leaf).decode()
    rounded = Decimal(repr(float(text)))
    return rounded if rounded and rounded != Decimal(text) else None


def _candidates(stored: Any, read: Any, decimals: set[Decimal]) -> Iterator[msgspec.Raw]:
    """Yield the numbers in ``stored`` that may have been rounded to one of ``decimals``.

    Numbers are found by value, because aliases and sets change their locations. ``read`` is the
    model's output for the same location, and shows whether the number belongs to a float instead.
    """
    if isinstance(stored, dict):
        fields = read if isinstance(read, dict) else {}
        for name, each in stored.items():
            yield from _candidates(each, fields.get(name), decimals)
    elif isinstance(stored, list):
        elements = dict(enumerate(read)) if isinstance(read, list) else {}
        for i, each in enumerate(stored):
            yield from _candidates(each, elements.get(i), decimals)
    elif not isinstance(read, msgspec.Raw) and _rounded(stored) in decimals:
        yield stored


def _quoted(stored: Any, texts: dict[int, str]) -> bytes:
    """Return ``stored`` as JSON, with the text for each number whose `id` is in ``texts``."""

    def replaced(part: Any) -> Any:
        if isinstance(part, dict):
            return {name: replaced(each) for name, each in part.items()}
        return list(map(replaced, part)) if isinstance(part, list) else texts.get(id(part), part)

    return msgspec.json.encode(replaced(stored))


class _LongFloat(float):
    """A float whose `str` has all stored digits. pydantic 1 creates a `Decimal` from that text."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        return self.text


def load_pydantic_1(model: Any, data: bytes) -> Any:
    """Load a pydantic 1 model without rounding its `Decimal` fields."""
    if not _has_long_number(data) or model.__config__.json_loads is not json.loads:
        return model.parse_raw(data)
    return model.parse_obj(json.loads(data, parse_float=_float_with_text))


def _float_with_text(text: str) -> float:
    return _LongFloat(text) if _rounded(_raw(text)) else float(text)


def keep_digits(data: bytes, replaced: Sequence[bytes]) -> bytes:
    """Return the JSON ``data`` with the stored text of each number whose float is unchanged.

    ``replaced`` has the stored values from which ``data`` was derived, oldest first. The newest
    text wins. A number that has left its field or list cannot be told from a new one.
    """
    try:
        if not any(_loses_digits(each, data) for each in replaced):
            return data
        *stored, new = (
            json.loads(each, parse_float=_LongFloat, parse_constant=_LongFloat)
            for each in (*replaced, data)
        )
        pairs = [pair for old in stored for pair in _unchanged_numbers(old, new)]
    except ValueError, InvalidOperation, RecursionError:  # A write may replace any bytes.
        return data
    for before, after in pairs:
        after.text = before.text
    return msgspec.json.encode(new, enc_hook=lambda number: _raw(number.text))


def _loses_digits(old: bytes, new: bytes) -> bool:
    """Return whether the JSON ``new`` may have rounded a number of ``old``."""
    zeros = old.translate(_DIGITS_TO_ZERO)
    if _LONG_NUMBER not in zeros and not _LONG_EXPONENT.search(zeros):
        return False
    # A field whose text is unchanged has lost nothing, so skip it if both values are objects.
    with suppress(msgspec.DecodeError):
        written = _fields_of(new)
        changed = [text for name, text in _fields_of(old).items() if text != written.get(name)]
        old = msgspec.json.encode(changed)
    return _is_rounded_by_floats(old)


def _is_rounded_by_floats(data: bytes) -> bool:
    """Return whether the JSON ``data`` has a number that a float changes."""
    texts: list[str] = []
    try:
        msgspec.json.Decoder(float_hook=texts.append).decode(data)
    except msgspec.DecodeError:  # It may have NaN.
        json.loads(data, parse_float=texts.append)
    # Python's own floats are long too. msgspec prints them several times as fast as `repr`, and
    # with the same digits. Only its exponents are shorter.
    listed = ",".join(texts).replace("e+", "e").replace("e-0", "e-")
    try:
        printed = msgspec.json.encode(msgspec.json.decode(f"[{listed}]")).decode()[1:-1]
    except msgspec.DecodeError:  # A number is too large for a float.
        return True
    if printed == listed:
        return False
    differing = compress(texts, map(ne, listed.split(","), printed.split(",")))
    return any(Decimal(repr(float(text))) != Decimal(text) for text in differing)


def _unchanged_numbers(old: Any, new: Any) -> Iterator[tuple[_LongFloat, _LongFloat]]:
    """Yield the numbers that have the same place and the same float in two documents."""
    pairs = [(old, new)]
    for before, after in pairs:  # The list grows during the loop.
        if type(before) is type(after) is dict:
            pairs += [(each, after[name]) for name, each in before.items() if name in after]
        elif type(before) is type(after) is list:
            pairs += _paired_elements(before, after)
        elif type(before) is type(after) is _LongFloat and repr(before) == repr(after):
            yield before, after


def _paired_elements(old: list[Any], new: list[Any]) -> Iterator[tuple[Any, Any]]:
    """Match the elements of two lists by content, because positions shift, or else by index."""
    equal: defaultdict[str, deque[int]] = defaultdict(deque)
    for index, each in enumerate(old):
        equal[repr(each)].append(index)
    edited = set()
    for index, each in enumerate(new):
        if indexes := equal[repr(each)]:
            yield old[indexes.popleft()], each
        else:
            edited.add(index)
    for indexes in equal.values():
        yield from ((old[index], new[index]) for index in indexes if index in edited)

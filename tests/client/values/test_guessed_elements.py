"""Compares random edits by an old model with a naive model that knows each element's identity.

Each element must end up with its own unknown fields, unless there is a warning or an error.
"""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass

import msgspec
import pytest

from dynamo_py import InvalidRequest
from dynamo_py.client.values.guesses import guess_log
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic")

SEEDS = 600
RARE_SEEDS = (690, 1046, 1698, 2129)
"""Seeds with a sibling that has no unknown fields, or with a struct that omits its defaults."""


@dataclass(unsafe_hash=True)
class Line:
    sku: str
    quantity: int


@dataclass
class Box:
    sku: str
    quantity: int
    lines: list[Line]


class StructLine(msgspec.Struct, omit_defaults=True):
    sku: str = ""
    quantity: int = 0


class PydanticLine(pydantic.BaseModel):
    sku: str
    quantity: int


@dataclass
class NumberedLine:
    sku: str
    quantity: int
    id: int


class Edits:
    """Generates values and edits them. ``truth`` has the stored element that each object is."""

    def __init__(self, seed, kind, tags):
        self.random, self.kind, self.tags = random.Random(seed), kind, tags
        self.truth, self.objects, self.count = {}, [], 0

    def fields(self, kind, tags):
        pick = self.random.choice
        fields = {"sku": pick(["tea", "tea", "jam", ""]), "quantity": pick(range(3))}
        self.count += 1
        if kind is NumberedLine:
            fields["id"] = self.count
        if kind is Box:
            fields["lines"] = self.stored_list(Line, tags)
        if kind is StructLine:
            fields = msgspec.to_builtins(kind(**fields))
        return fields | ({"tag": tag} if (tag := pick(tags)) else {})

    def stored_list(self, kind, tags):
        return [self.fields(kind, tags) for _ in range(self.random.randrange(4))]

    def note(self, element, stored):
        self.truth[id(element)] = stored
        self.objects.append(element)  # This keeps its `id` from being reused.
        return element

    def note_all(self, elements, stored):
        for element, fields in zip(elements, stored, strict=True):
            self.note(element, fields)
            self.note_all(getattr(element, "lines", ()), fields.get("lines", ()))

    def copied(self, element):
        other = self.note(copy.copy(element), self.truth[id(element)])
        if isinstance(other, Box) and self.random.random() < 0.5:
            other.lines = list(map(self.copied, other.lines))
        return other

    def edit(self, lists, kind):
        pick = self.random.choice
        elements = pick(lists)
        step = pick(["edit", "copy", "copy all", "trade", "move", "remove", "insert", "replace"])
        inner = [box.lines for each in lists for box in each] if kind is Box else []
        if inner and self.random.random() < 0.5:
            self.edit(inner, Line)
            return
        at = self.random.randrange(len(elements) or 1)
        if elements and step in ("remove", "replace"):
            del elements[at]
        if step in ("insert", "replace"):
            fields = self.fields(kind, [None]) | ({"lines": []} if kind is Box else {})
            elements.insert(at, self.note(kind(**fields), {}))
        elif step == "copy all":
            elements[:] = map(self.copied, elements)
        elif elements and step == "move":
            element, target = elements.pop(at), pick(lists)
            target.insert(self.random.randint(0, len(target)), element)
        elif elements and step == "trade":
            first, second = elements[at], pick(elements)
            first.quantity, second.quantity = second.quantity, first.quantity
        elif elements and step in ("edit", "copy"):
            if step == "copy":
                elements[at] = self.copied(elements[at])
            setattr(elements[at], *pick([("quantity", pick(range(4))), ("sku", "oil")]))


def flat(lists):
    """Yield the objects or the JSON of all elements, at any depth."""
    for elements in lists:
        for each in elements:
            yield each
            yield from flat([get(each, "lines", ())])


def get(element, name, default):
    return element.get(name, default) if type(element) is dict else getattr(element, name, default)


def content(element):
    return get(element, "sku", ""), get(element, "quantity", 0), get(element, "id", None)


def is_impostor(element, truth, stored):
    """Whether an element has become equal to a stored element, and was not a lookalike of it.

    By definition, this element is the other one, unchanged.
    """
    is_lookalike = truth and content(truth)[0] == element.sku
    return not is_lookalike and content(element) in map(content, stored)


def run(seed, kind, mode, tags):
    """Return whether each element has its own fields, or None if it has no clear identity."""
    edits = Edits(seed, kind, tags)
    count = 2 if mode == "siblings" else 1
    stored = [[edits.stored_list(kind, tags) for _ in range(2)] for _ in range(count)]
    if mode == "sets":
        stored = [[list({content(e): e for e in each}.values()) for each in stored[0]]]
    codec = model_codec(list[set[kind]] if mode == "sets" else list[list[kind]])
    data = list(map(msgspec.json.encode, stored))
    values = [model_codec(list[list[kind]]).decode(each) for each in data]
    for value, lists in zip(values, stored, strict=True):
        for pair in zip(value, lists, strict=True):
            edits.note_all(*pair)
    value = values[0]
    if mode == "siblings":
        value = [edits.random.choice([a, b, a + b]) for a, b in zip(*values, strict=True)]
    origins = codec.origins_in(codec.decode(data[0]) if mode == "sets" else value)
    for _ in range(edits.random.randint(1, 4)):
        edits.edit(value, kind)
    if mode == "sets":
        value = list(map(set, value))
    written = codec.for_edit(origins, value).keep_unknown(codec.encode(value), data)
    result = msgspec.json.decode(written)
    if mode == "sets":
        if value == codec.decode(data[0]):
            return None  # The elements of an unchanged set are the same, by definition.
        value, result = ([sorted(each, key=content) for each in v] for v in (value, result))
    before = [each for lists in stored for each in flat(lists)]
    pairs = list(zip(flat(value), flat(result), strict=True))
    if any(is_impostor(each, edits.truth[id(each)], before) for each, _ in pairs):
        return None
    return all(edits.truth[id(each)].get("tag") == fields.get("tag") for each, fields in pairs)


CASES = [
    *[(kind, "lists") for kind in (Line, Box, StructLine, PydanticLine, NumberedLine)],
    *[(kind, "siblings") for kind in (Line, Box, NumberedLine)],
    (Line, "sets"),
]


@pytest.mark.parametrize(("kind", "mode"), CASES)
def test_unknown_fields_are_never_lost_or_misplaced_silently(kind, mode, caplog):
    silent, quiet_count = [], 0
    for seed in (*range(SEEDS), *RARE_SEEDS):
        guess_log.cache_clear()
        caplog.clear()
        tags = [None, "a", "b", "c"] if seed % 2 else [None, None, "a"]
        try:
            is_right = run(seed, kind, mode, tags)
        except InvalidRequest:
            continue
        quiet_count += not caplog.records
        if is_right is False and not caplog.records:
            silent.append(seed)
    assert not silent
    assert quiet_count > SEEDS / 40


@pytest.mark.parametrize(("kind", "mode"), CASES)
def test_nothing_is_logged_without_unknown_fields(kind, mode, caplog):
    guess_log.cache_clear()
    for seed in range(SEEDS // 10):
        run(seed, kind, mode, [None])
    assert not caplog.records

"""Recognizes the objects that a function has changed in place or moved.

In JSON, a changed object looks the same as a new one. Python's identity tells them apart, so an
update notes where each object was before it calls the function.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec

from dynamo_py.client.values.differences import field_names, parts_of
from dynamo_py.client.values.shapes import (
    CLASSES_CACHED_MAX,
    TypeShape,
    fields_of_class,
    is_typed_dict,
    root_field,
    shape_of,
)

Move = tuple[Any, list[Any]]
"""The JSON of an object as it was read, and its new JSON in each place that it has now."""
_Copies = tuple[list[Any], tuple[str, ...] | None, list[Any]]
"""Objects of one class, the names of its fields, and for each field its value in all objects.
Without names, it has a copy of each object instead: a tuple of list elements, or a dict."""

PLACES_MAX = 16
"""Maximum number of places from which one object is followed. A default may be shared by all."""
_SCALARS: frozenset[type] = frozenset((str, int, float, bool, bytes, type(None)))


def leaf_classes(model: TypeShape) -> frozenset[type]:
    """Return the classes in a model whose instances cannot contain another object."""
    shapes = model.all_shapes()
    # A type that could not be resolved may contain anything. It looks like `Any`, unlike a
    # `Literal`, whose values are in ``metadata``.
    untyped = {shape for shape in shapes if shape.kind is object and not shape.metadata}
    containers = untyped | {
        shape
        for shape in shapes
        for part in (*shape.items, *(each for _, each in shape.fields))
        if any(each.fields for each in part.all_shapes())
    }
    leaves: set[type] = set()
    others: set[type] = {list, tuple, dict} if untyped else {list, tuple}
    for shape in shapes:
        if shape.kind is not None:
            kind = dict if is_typed_dict(shape.kind) or shape.is_a(Mapping) else shape.kind
            (leaves if containers.isdisjoint(shape.all_shapes()) else others).add(kind)
    return _SCALARS | (leaves - others)


class Origins:
    """The structure of an instance as it was read.

    Every read in a transaction pays for this, although few values have unknown fields. So it only
    makes shallow copies, of all objects of one class and depth at once, and leaves the rest for
    later. It does not look into instances of the ``leaves``, which come from `leaf_classes`.
    """

    def __init__(self, leaves: frozenset[type], read: Any) -> None:
        self._leaves = leaves
        self._roots = [read]
        self._copies: list[_Copies] = []
        """Holding each part keeps its `id` from being reused."""
        level, seen = [read], set[int]()
        while kinds := set(map(type, level)) - leaves:
            below: list[Iterable[Any]] = []
            for kind in kinds:
                group = [each for each in level if type(each) is kind and id(each) not in seen]
                seen.update(map(id, group))
                copies, parts = _copied(kind, group)
                self._copies.append(copies)
                below.append(parts)
            level = list(chain.from_iterable(below))

    def include(self, other: Origins) -> None:
        """Add another instance that was decoded from the same JSON."""
        if other is not self:
            self._roots += other._roots
            self._copies += other._copies

    def moves(
        self, written: Any, aliases: Mapping[str, str], known: Any, new: Any
    ) -> Iterator[Move]:
        """Follow each object from the JSON as read (``known``) to the written JSON (``new``)."""
        targets = Origins(self._leaves, written)._places(new, aliases)
        for number, sources in self._places(known, aliases).items():
            if len(sources) <= PLACES_MAX:
                yield from ((source, targets.get(number, [])) for source in sources)

    def _places(self, document: Any, aliases: Mapping[str, str]) -> dict[int, list[Any]]:
        """Return the parts of the instance's JSON that show each object or list, by its `id`."""
        contents: dict[int, Any] = {}
        for owners, names, copies in self._copies:
            if names is not None:
                copies = [dict(zip(names, row, strict=True)) for row in zip(*copies, strict=True)]
            contents.update(zip(map(id, owners), copies, strict=True))
        places: defaultdict[int, list[Any]] = defaultdict(list)
        queue = [(root, document) for root in self._roots]
        for owner, part in queue:  # The list grows during the loop.
            if isinstance(part, dict | list):
                places[id(owner)].append(part)
                if content := contents.get(id(owner)):
                    queue += _with_json(owner, content, part, aliases)
        return places


def _copied(kind: Any, group: list[Any]) -> tuple[_Copies, Iterable[Any]]:
    """Return shallow copies of a ``group`` of instances of ``kind``, and all of their parts."""
    copies: list[Any]
    if issubclass(kind, list | tuple | deque):
        copies = list(map(tuple, group))
        return (group, None, copies), chain.from_iterable(copies)
    names = _followed_fields(kind)
    if names and group and getattr(group[0], "__pydantic_extra__", None) is None:
        with suppress(AttributeError):  # A field may be unset.
            columns = [list(map(attrgetter(name), group)) for name in names]
            return (group, names, columns), chain.from_iterable(columns)
    copies = list(map(dict, group if kind is dict else (parts_of(each) or {} for each in group)))
    return (group, None, copies), chain.from_iterable(map(dict.values, copies))


@lru_cache(CLASSES_CACHED_MAX)
def _followed_fields(kind: Any) -> tuple[str, ...]:
    """Return the attributes of a class that may hold more than a scalar."""
    fields = fields_of_class(kind) or ()
    scalars = {each.attribute for each in fields if shape_of(each.annotation).kind in _SCALARS}
    return tuple(name for name in field_names(kind) or () if name not in scalars)


def _with_json(
    owner: Any, content: Any, document: Any, aliases: Mapping[str, str]
) -> Iterable[tuple[Any, Any]]:
    """Pair each part in the copied ``content`` of ``owner`` with its JSON, or with None."""
    if type(content) is tuple:
        return zip(content, document, strict=False) if type(document) is list else ()
    if root := root_field(type(owner)):  # A root model of pydantic has no JSON of its own.
        return [(content.get(root), document)]
    if type(document) is not dict:  # A struct may be stored as an array.
        return ()
    return [(part, _entry(document, key, aliases)) for key, part in content.items()]


def _entry(document: dict[str, Any], key: Any, aliases: Mapping[str, str]) -> Any:
    """Return the JSON of an attribute or of a dict's entry, or None if that is not certain."""
    name = key if type(key) is str else str(msgspec.to_builtins(key, enc_hook=str))
    names = [name, *(alias for alias, each in aliases.items() if each == name)]
    found = [document[each] for each in names if each in document]
    return found[0] if len(found) == 1 else None

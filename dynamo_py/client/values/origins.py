"""Recognizes the list elements that a function has changed in place.

In JSON, a changed element looks the same as a new one. The Python object tells them apart, so an
update notes where each element was before it calls the function.

A *path* is a sequence of attribute names, dict keys and list indexes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from dynamo_py.client.values.differences import parts_of

Path = tuple[Any, ...]

_SCALARS = frozenset((str, int, float, bool, bytes, type(None)))


class Origins:
    """The paths at which the list elements of an instance were read."""

    def __init__(self, read: Any) -> None:
        # Holding each element keeps its `id` from being reused.
        self._elements = {id(each): (each, path) for each, path in _elements_in(read, (), set())}

    def include(self, other: Origins) -> None:
        """Add the elements of another instance that was decoded from the same JSON."""
        self._elements.update(other._elements)

    def moves(self, written: Any) -> Iterator[tuple[Path, Path]]:
        """Yield the old and the new path of each element that ``written`` still contains."""
        for each, path in _elements_in(written, (), set()):
            if (found := self._elements.get(id(each))) is not None:
                yield found[1], path


def _elements_in(value: Any, path: Path, seen: set[int]) -> Iterator[tuple[Any, Path]]:
    """Yield each list element that is not a scalar, with the first path that leads to it."""
    is_mapping = isinstance(value, Mapping)
    for step, part in (parts_of(value) or {}).items():
        if type(part) in _SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        inner = (*path, step)
        if type(step) is int and not is_mapping:
            yield part, inner
        yield from _elements_in(part, inner, seen)


def part_at(document: Any, path: Path, aliases: Mapping[str, str]) -> Any:
    """Return the part of an instance's JSON that has ``path``, or None if that is not certain."""
    for step in path:
        if isinstance(document, list) and type(step) is int and step < len(document):
            document = document[step]
        elif isinstance(document, dict):
            name = str(getattr(step, "value", step))  # An enum is stored as its value.
            names = [name, *(alias for alias, each in aliases.items() if each == name)]
            found = [document[each] for each in names if each in document]
            if len(found) == 1:
                document = found[0]
            elif found or name not in ("root", "__root__"):
                return None
        elif step not in ("root", "__root__"):  # A root model of pydantic has no JSON of its own.
            return None
    return document

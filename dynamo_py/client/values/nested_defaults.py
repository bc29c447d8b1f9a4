"""Finds the nested fields in which a write replaces stored content with the model's default.

A *path* lists the names that lead to a field. It has no positions, because the elements of a list
may have moved. A path therefore stands for that field in all elements.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.defaults import resembles
from dynamo_py.client.values.stored_forms import marked_form, with_mark
from dynamo_py.errors import InvalidRequest

PATHS_MAX = 64
"""Maximum number of changed paths that a write checks. Each costs two decodings of the value."""

_Path = tuple[str, ...]


def nested_resets(codec: Codec, data: bytes, stored: bytes, names: Sequence[str]) -> list[str]:
    """Return the paths inside the fields ``names`` at which ``data`` resets ``stored`` content."""
    try:
        own, old = json.loads(data), json.loads(stored)
    except (ValueError, RecursionError):  # Python's parser has lower limits than the model's.
        return []
    inside = (_changed_paths([own[n]], [old.get(n)], (n,)) for n in names)
    paths = islice((path for each in inside for path in each), PATHS_MAX)
    return [".".join(path) for path in paths if _has_only_defaults(codec, data, path)]


def _changed_paths(own: list[Any], old: list[Any], path: _Path) -> Iterator[_Path]:
    """Yield the paths below ``path`` at which ``old`` has some content that ``own`` lacks."""
    own_fields, old_fields = _contents_by_name(own), _contents_by_name(old)
    for name, contents in own_fields.items():
        replaced = old_fields.get(name, [])
        if set(map(repr, replaced)) - set(map(repr, contents)):
            yield (*path, name)
            yield from _changed_paths(contents, replaced, (*path, name))


def _has_only_defaults(codec: Codec, data: bytes, path: _Path) -> bool:
    """Return whether the model fills in the same contents if the field at ``path`` is removed."""
    document = json.loads(data)
    own = [each.pop(path[-1]) for each in _owners(document, path)]
    rest = with_mark(json.dumps(document).encode(), marked_form(data))
    try:
        samples = [json.loads(codec.encode(codec.decode(rest))) for _ in range(2)]
    except InvalidRequest:  # The field has no default.
        return False
    first, second = ([each[path[-1]] for each in _owners(sample, path)] for sample in samples)
    return resembles(own, first, second)


def _owners(document: Any, path: _Path) -> list[dict[str, Any]]:
    """Return the objects that have the field at ``path``."""
    contents = [document]
    for name in path[:-1]:
        contents = _contents_by_name(contents).get(name, [])
    return [each for each in _objects_in(contents) if path[-1] in each]


def _contents_by_name(contents: list[Any]) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for each in _objects_in(contents):
        for name, content in each.items():
            found.setdefault(name, []).append(content)
    return found


def _objects_in(contents: list[Any]) -> Iterator[dict[str, Any]]:
    for each in contents:
        if isinstance(each, list):
            yield from _objects_in(each)
        elif isinstance(each, dict):
            yield each

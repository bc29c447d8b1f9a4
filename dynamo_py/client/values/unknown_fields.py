"""Carries stored fields that a model does not know over to the result of an update.

During a rolling deployment, old code updates values that new code has written. Without this step,
every such update would delete the fields that the new code has added.

A field is *unknown* if it disappears when the stored JSON is converted to the model and back.
"""

from __future__ import annotations

import operator
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

import msgspec

from dynamo_py.client.values.exact_numbers import parse_exactly
from dynamo_py.observability.log import get_logger

log = get_logger(__name__)

_format = msgspec.json.encode

ORDER_CHECKS_MAX = 256
"""Maximum number of times that an update checks the order of the lists in a stored value."""


class _Unknown(NamedTuple):
    """An unknown field, and the object in the new document to which it belongs."""

    owner: dict[str, Any]
    name: str
    value: Any


class _Order:
    """Relates the list elements of one stored value to the elements that the model reads."""

    def __init__(
        self,
        known: bytes,
        read_again: Callable[[], bytes],
        are_read_alike: Callable[[bytes, bytes], bool],
    ) -> None:
        self.document = parse_exactly(known)
        """The stored value after conversion to the model and back."""
        self._is_read_alike = partial(are_read_alike, known)
        self._read_again = read_again
        self._checks_left = ORDER_CHECKS_MAX

    @cached_property
    def _generated(self) -> set[tuple[int, str]]:
        """The fields of `document` that differ on every read, such as a default of `uuid4`.

        Each field is identified by the `id` of its object and by its name.
        """
        return set(_differing_fields(self.document, parse_exactly(self._read_again())))

    @cached_property
    def _generated_names(self) -> set[str]:
        return {name for _, name in self._generated}

    def group_of(self, element: Any) -> bytes:
        """Return a key that is equal for elements that differ only in generated fields."""
        return _format(_without(self._generated_names, element))

    def index_of(self, known: Any, elements: list[Any]) -> int | None:
        """Return the index of an element that differs from ``known`` only in generated fields."""
        return next((i for i, each in enumerate(elements) if self._matches(known, each)), None)

    def _matches(self, known: Any, new: Any) -> bool:
        if isinstance(known, dict) and isinstance(new, dict) and known.keys() == new.keys():
            return all(
                (id(known), name) in self._generated or self._matches(value, new[name])
                for name, value in known.items()
            )
        if isinstance(known, list) and isinstance(new, list):
            return len(known) == len(new) and all(map(self._matches, known, new))
        return bool(known == new)

    def is_kept(self, old: list[Any], known: list[Any]) -> bool:
        """Return whether ``known[i]``, which is in `document`, was read from ``old[i]`` for all i.

        Two elements at the same index can differ because the model sorts the list, or because it
        normalizes a field, for example from ``1`` to ``1.0``. Only in the second case can any of
        the old elements be put back without an effect. One subset per bit of their numbers is
        enough, because it separates each pair of elements at least once.
        """
        if len(old) != len(known):
            return False
        differing = [
            i
            for i, (before, read) in enumerate(zip(old, known, strict=True))
            if isinstance(before, dict) and isinstance(read, dict) and not _agree(before, read)
        ]
        return all(
            self._can_put_back(old, known, [i for n, i in enumerate(differing) if n >> bit & 1])
            for bit in range(max(len(differing) - 1, 0).bit_length())
        )

    def _can_put_back(self, old: list[Any], known: list[Any], indexes: list[int]) -> bool:
        if not self._checks_left:
            return False
        self._checks_left -= 1
        original = known[:]
        # A nested object may need its generated fields, and a nested set must be replaced whole.
        for merge in (operator.or_, _merged):
            for i in indexes:
                known[i] = merge(known[i], old[i])
            mixed, known[:] = _format(self.document), original
            if self._is_read_alike(mixed):
                return True
        return False


def _merged(known: Any, old: Any) -> Any:
    """Return ``old`` with the fields that only ``known`` has added, at any depth."""
    if isinstance(known, dict) and isinstance(old, dict):
        return known | {name: _merged(known.get(name), each) for name, each in old.items()}
    if isinstance(known, list) and isinstance(old, list) and len(known) == len(old):
        return list(map(_merged, known, old))
    return old


def with_unknown_fields(
    data: bytes,
    replaced: Sequence[bytes],
    round_trip: Callable[[bytes], bytes],
    are_read_alike: Callable[[bytes, bytes], bool],
) -> bytes:
    """Return the JSON ``data`` with the unknown fields of the ``replaced`` values added.

    ``replaced`` is ordered oldest first, and the newest value of a field wins. ``round_trip``
    converts JSON to the model and back. ``are_read_alike`` tests whether the model reads the same
    instance from two documents.
    """
    rewrite = partial(_rewritten, round_trip)
    pairs = [(old, known) for old in reversed(replaced) if (known := rewrite(old)) != old]
    if not pairs:
        return data
    try:
        new = parse_exactly(data)
        unknown: list[_Unknown] = []
        for old, known in pairs:
            order = _Order(known, partial(rewrite, old), are_read_alike)
            unknown += _unknown(parse_exactly(old), order.document, new, order)
    except ValueError:
        log.warning("an update cannot keep unknown fields of a value that is not standard JSON")
        return data
    if not unknown:
        return data

    def add(fields: Sequence[_Unknown]) -> bool:
        """Add ``fields`` to the new document, unless that changes how the model reads it."""
        added = []
        for each in fields:
            if each.name not in each.owner:
                each.owner[each.name] = each.value
                added.append(each)
        if are_read_alike(data, _format(new)):
            return True
        for each in added:
            del each.owner[each.name]
        return False

    if not add(unknown):
        # The model reads one of them, such as the old name of a renamed field. Keeping that field
        # would undo the update.
        for each in unknown:
            add([each])
    return _format(new)


def _rewritten(round_trip: Callable[[bytes], bytes], old: bytes) -> bytes:
    """Return the JSON that an update would write for ``old`` if it changed nothing."""
    known = round_trip(old)
    if known != old:
        # A write converts its value twice, and each conversion can reorder a set.
        with suppress(Exception):  # The update may have repaired a value that cannot be written.
            return round_trip(known)
    return known


def _differing_fields(first: Any, second: Any) -> Iterator[tuple[int, str]]:
    """Yield the innermost fields that differ, as the `id` of an object in ``first`` and a name."""
    if isinstance(first, list) and isinstance(second, list):
        for pair in zip(first, second, strict=False):
            yield from _differing_fields(*pair)
    elif isinstance(first, dict) and isinstance(second, dict):
        for name, value in first.items():
            if isinstance(value, dict | list):
                yield from _differing_fields(value, second.get(name))
            elif value != second.get(name):
                yield id(first), name


def _unknown(old: Any, known: Any, new: Any, order: _Order) -> Iterator[_Unknown]:
    """Yield the fields that are in ``old`` but not in ``known``, with their owners in ``new``."""
    if isinstance(old, dict) and isinstance(known, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name not in known:
                yield _Unknown(new, name, value)
            elif name in new:
                yield from _unknown(value, known[name], new[name], order)
    elif isinstance(old, list) and isinstance(known, list) and isinstance(new, list):
        if order.is_kept(old, known):
            yield from _unknown_in_list(old, known, new, order)
        elif lost := _names_in(old) - _names_in(known):  # The model reorders it, as a set does.
            _warn_of_loss(lost)


def _agree(old: Any, known: Any) -> bool:
    """Return whether two documents are equal in all fields that both have."""
    if isinstance(old, dict) and isinstance(known, dict):
        return all(_agree(value, known[name]) for name, value in old.items() if name in known)
    if isinstance(old, list) and isinstance(known, list):
        return len(old) == len(known) and all(map(_agree, old, known))
    return bool(old == known)


def _names_in(document: Any) -> set[str]:
    """Return the dotted paths of all fields in ``document``, without list indexes."""
    if isinstance(document, list):
        return set().union(*map(_names_in, document))
    if not isinstance(document, dict):
        return set()
    inner = {f"{name}.{path}" for name, value in document.items() for path in _names_in(value)}
    return inner | document.keys()


def _unknown_in_list(
    old: list[Any], known: list[Any], new: list[Any], order: _Order
) -> Iterator[_Unknown]:
    """Yield the unknown fields of the elements that the update has not changed.

    Elements are matched by content, because positions shift. A changed element cannot be told from
    a new element, which must not inherit the fields of another.
    """
    unmatched: defaultdict[bytes, deque[Any]] = defaultdict(deque)
    for element in new:
        unmatched[_format(element)].append(element)
    missing = []
    for before, read in zip(old, known, strict=True):
        if same := unmatched[_format(read)]:
            yield from _unknown(before, read, same.popleft(), order)
        elif names := {each.name for each in _unknown(before, read, read, order)}:
            missing.append((before, read, names))
    left = [element for same in unmatched.values() for element in same]
    if not missing or not left:
        return
    # Comparing each missing element with all others would take quadratic time.
    groups: defaultdict[bytes, list[Any]] = defaultdict(list)
    for element in left:
        groups[order.group_of(element)].append(element)
    lost: set[str] = set()
    for before, read, names in missing:
        group = groups[order.group_of(read)]
        if (index := order.index_of(read, group)) is not None:
            yield from _unknown(before, read, group.pop(index), order)
        else:
            lost |= names
    if lost and any(groups.values()):
        _warn_of_loss(lost)


def _without(names: set[str], document: Any) -> Any:
    """Return ``document`` without the fields that have one of these names, at any depth."""
    if isinstance(document, dict):
        return {name: _without(names, each) for name, each in document.items() if name not in names}
    return [_without(names, each) for each in document] if isinstance(document, list) else document


def _warn_of_loss(names: set[str]) -> None:
    event = "an update drops fields of list elements that its model does not know"
    log.warning(event, fields=",".join(sorted(names)))

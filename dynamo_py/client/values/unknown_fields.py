"""Carries stored fields that a model does not know over to the result of an update.

During a rolling deployment, old code updates values that new code has written. Without this step,
every such update would delete the fields that the new code has added.

A field is *unknown* if it disappears when the stored JSON is converted to the model and back.

Throughout this module, ``old`` is a part of the stored JSON, ``known`` is that part after the
conversion, and ``new`` is a part of the JSON that the update writes.
"""

from __future__ import annotations

import operator
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

import msgspec

from dynamo_py.client.values.differences import unordered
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
    has_moved: bool
    """Whether the object was found in another place than the one where it was stored."""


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
        """Return a key that ignores an element's generated fields and the order of its lists."""
        return _format(unordered(_without(self._generated_names, element)))

    def index_of(self, known: Any, group: list[Any]) -> int | None:
        """Return the index of the element in the group of ``known`` that has the same data."""
        for is_same in (self._matches, self._can_replace):  # The cheaper test comes first.
            for index, new in enumerate(group):
                if is_same(known, new):
                    return index
        return None

    def _can_replace(self, known: dict[str, Any], new: dict[str, Any]) -> bool:
        """Return whether the model reads the same instance with ``new`` in the place of ``known``.

        Two objects can be equal although their lists are in different orders, and only the model
        knows which of these lists are sets.
        """
        if not self._checks_left or known.keys() != new.keys():
            return False
        self._checks_left -= 1
        # ``known`` is a part of `document`. Swap ``new`` in, encode the whole, and undo the swap.
        original = known.copy()
        known.update(new)
        mixed = _format(self.document)
        known.update(original)
        return self._is_read_alike(mixed)

    def _matches(self, known: Any, new: Any) -> bool:
        """Return whether two parts are equal, apart from the fields that differ on every read."""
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
        normalizes a field, for example from ``1`` to ``1.0``. To tell which, this method puts some
        of the old elements back into ``known``. That changes the instance that the model reads only
        if the list was reordered.

        Trying each element alone would be slow. Instead, the differing elements are numbered, and
        each try puts back those whose number has a certain bit set. Any two numbers differ in some
        bit, so some try puts back only one of two elements that have changed places.
        """
        if len(old) != len(known):
            return False
        differing = [
            i
            for i, (before, read) in enumerate(zip(old, known, strict=True))
            if isinstance(before, dict) and isinstance(read, dict) and not _agree(before, read)
        ]
        last_number = max(len(differing) - 1, 0)
        for bit in range(last_number.bit_length()):
            subset = [index for number, index in enumerate(differing) if number & (1 << bit)]
            if not self._can_put_back(old, known, subset):
                return False
        return True

    def _can_put_back(self, old: list[Any], known: list[Any], indexes: list[int]) -> bool:
        """Return whether the model reads the same instance with these old elements put back."""
        if not self._checks_left:
            return False
        self._checks_left -= 1
        # ``known`` is a part of `document`, so it is changed only while that is encoded.
        original = known[:]
        # Try both a shallow and a deep merge. A nested set must be replaced whole, whereas a nested
        # object may need the fields that the model has generated.
        for merge in (operator.or_, _merged):
            for i in indexes:
                known[i] = merge(known[i], old[i])
            mixed = _format(self.document)
            known[:] = original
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
    aliases: Mapping[str, str],
) -> bytes:
    """Return the JSON ``data`` with the unknown fields of the ``replaced`` values added.

    ``replaced`` is ordered oldest first, and the newest value of a field wins. ``round_trip``
    converts JSON to the model and back. ``are_read_alike`` tests whether the model reads the same
    instance from two documents. ``aliases`` has the Python name for each alias in the model.
    """
    rewrite = partial(_rewritten, round_trip)
    # A value that the conversion leaves unchanged has no unknown fields.
    pairs = [(old, known) for old in reversed(replaced) if (known := rewrite(old)) != old]
    if not pairs:
        return data
    try:
        new = parse_exactly(data)
        unknown: list[_Unknown] = []
        lost: set[str] = set()
        for old, known in pairs:
            matching = _Matching(_Order(known, partial(rewrite, old), are_read_alike), aliases)
            matching.match(parse_exactly(old), new)
            unknown += matching.unknown
            lost |= matching.lost
    except ValueError:
        log.warning("an update cannot keep unknown fields of a value that is not standard JSON")
        return data
    if lost:
        _warn_of_loss(lost)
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
        refused = [each for each in unknown if not add([each])]
        if lost := {each.name for each in refused if each.has_moved}:
            _warn_of_loss(lost)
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


class _Matching:
    """Finds the object in a new document that belongs to each object of one stored value.

    1. An object that has a name, as a field or as an entry of a dict, is matched by that name.
    2. An element of a list is matched by content within its list, because positions shift.
    3. An object that has left its place is matched by content with the objects that are new in
       theirs, anywhere in the document. A changed object cannot be told from a new object, which
       must not inherit the fields of another.

    In all methods, ``old`` is a part of the stored value, and ``known`` is the same part after
    conversion to the model and back.
    """

    def __init__(self, order: _Order, aliases: Mapping[str, str]) -> None:
        self._aliases = aliases
        self._order = order
        self.unknown: list[_Unknown] = []
        self.lost: set[str] = set()
        """The names of the unknown fields whose objects may still exist, but were not found."""
        self._departed: deque[tuple[Any, Any]] = deque()
        """The ``old`` and ``known`` form of the parts that have left their places."""
        self._arrived: list[Any] = []
        """The parts of the new document that are new in their places."""
        self._changed: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = []
        """The ``old``, ``known`` and new form of the changed objects that were matched by name."""

    def match(self, old: Any, new: Any) -> None:
        """Fill `unknown` and `lost` for a stored value and the result of its update."""
        self._pair(old, self._order.document, new, has_moved=False)
        self._report_replacements()
        # The search is needed only if a part that has left its place has unknown fields.
        if any(_names_in(before) - _names_in(read) for before, read in self._departed):
            self._follow_moves()

    def _pair(self, old: Any, known: Any, new: Any, *, has_moved: bool) -> None:
        """Match a part with the part ``new``, and collect its unknown fields at any depth."""
        if type(old) is type(known) is type(new) is dict:
            # The model also reads a field that was stored by name, but writes it under its alias.
            names = {alias: self._aliases.get(alias) for alias in known if alias not in old}
            old = old | {alias: old[name] for alias, name in names.items() if name in old}
            if known != new:
                self._changed.append((old, known, new))
            for name, value in old.items():
                if name not in known:
                    self.unknown.append(_Unknown(new, name, value, has_moved))
                elif name in new:
                    self._pair(value, known[name], new[name], has_moved=has_moved)
                else:
                    self._departed.append((value, known[name]))
            self._arrived += [each for name, each in new.items() if name not in old]
        elif type(old) is type(known) is type(new) is list:
            if self._is_in_order(old, known):
                self._pair_elements(old, known, new, has_moved=has_moved)
            else:
                self._arrived.append(new)
        # The update has replaced the part with a value of another JSON type.
        elif isinstance(known, dict | list) or isinstance(new, dict | list):
            self._departed.append((old, known))
            self._arrived.append(new)

    def _is_in_order(self, old: list[Any], known: list[Any]) -> bool:
        """Return whether the model keeps the order of a list. If not, its fields are lost."""
        if self._order.is_kept(old, known):
            return True
        self.lost |= _names_in(old) - _names_in(known)
        return False

    def _pair_elements(
        self, old: list[Any], known: list[Any], new: list[Any], *, has_moved: bool
    ) -> None:
        """Match the equal elements of two lists. The others count as departed or as arrived."""
        unmatched: defaultdict[bytes, deque[Any]] = defaultdict(deque)
        for element in new:
            unmatched[_format(element)].append(element)
        for before, read in zip(old, known, strict=True):
            if same := unmatched[_format(read)]:
                self._pair(before, read, same.popleft(), has_moved=has_moved)
            else:
                self._departed.append((before, read))
        self._arrived += [element for same in unmatched.values() for element in same]

    def _follow_moves(self) -> None:
        """Match the objects that have left their places with the objects that have arrived."""
        # Comparing each departed object with all others would take quadratic time.
        groups: defaultdict[bytes, list[Any]] = defaultdict(list)
        for each in _objects_in(self._arrived):
            groups[self._order.group_of(each)].append(each)
        unmatched: list[tuple[Any, Any]] = []
        while groups and self._departed:
            old, known = self._departed.popleft()
            group = groups[self._order.group_of(known)]
            if (index := self._order.index_of(known, group)) is not None:
                self._pair(old, known, group.pop(index), has_moved=True)
            else:
                unmatched += self._take_apart(old, known)
        # Without a new object that resembles it, an object has simply been removed.
        new_names = {name for group in groups.values() for each in group for name in each}
        for old, known in unmatched:
            if not new_names.isdisjoint(known):
                self.lost |= old.keys() - known.keys()

    def _take_apart(self, old: Any, known: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the ``old`` and ``known`` form of each object in a part that was not found.

        The elements of its lists are queued in `_departed` instead, because each may have moved on
        its own.
        """
        if type(old) is type(known) is dict:
            yield old, known
            for name in known:
                yield from self._take_apart(old.get(name), known[name])
        elif type(old) is type(known) is list and self._is_in_order(old, known):
            self._departed += zip(old, known, strict=True)

    def _report_replacements(self) -> None:
        """Report the objects that seem to have replaced another object under its name.

        Two objects may have been swapped, or each may have been changed to equal the other.
        Likewise, a new object may be the replaced object, or may only equal it.
        """
        sources = [(old, known) for old, known, _ in self._changed]
        sources += [
            (old, known) for old, known in self._departed if type(old) is type(known) is dict
        ]
        with_unknown = [(old, known) for old, known in sources if old.keys() - known.keys()]
        if not with_unknown:
            return
        # An object with unknown fields now appears under another name. Its fields do not follow.
        results = {_format(new) for _, _, new in self._changed}
        for old, known in with_unknown:
            if _format(known) in results:
                self.lost |= old.keys() - known.keys()
        # Likewise if the earlier content of a changed object appears in a place that is new.
        arrived = set(map(_format, _objects_in(self._arrived)))
        for old, known, _ in self._changed:
            if _format(known) in arrived:
                self.lost |= old.keys() - known.keys()


def _objects_in(document: Any) -> Iterator[dict[str, Any]]:
    if isinstance(document, dict):
        yield document
    if isinstance(document, dict | list):
        for each in document.values() if isinstance(document, dict) else document:
            yield from _objects_in(each)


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


def _without(names: set[str], document: Any) -> Any:
    """Return ``document`` without the fields that have one of these names, at any depth."""
    if isinstance(document, dict):
        return {name: _without(names, each) for name, each in document.items() if name not in names}
    return [_without(names, each) for each in document] if isinstance(document, list) else document


def _warn_of_loss(names: set[str]) -> None:
    event = "an update drops fields of list elements that its model does not know"
    log.warning(event, fields=",".join(sorted(names)))

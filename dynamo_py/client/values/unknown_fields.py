"""Carries stored fields that a model does not know over to the result of an update.

During a rolling deployment, old code updates values that new code has written. Without this step,
every such update would delete the fields that the new code has added.

A field is *unknown* if it disappears when the stored JSON is converted to the model and back.

An update can move, copy and replace objects. `_Matching` lists the ways to recognize them. An
object that is not recognized loses its unknown fields, with a warning. The update fails only if a
new object in a list element's place may or may not be its edited copy (see `replacements`).
`guesses` reports the matches that could be wrong.

Throughout this module, ``old`` is a part of the stored JSON, ``known`` is that part after the
conversion, and ``new`` is a part of the JSON that the update writes.
"""

from __future__ import annotations

import operator
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, NamedTuple

import msgspec

from dynamo_py.client.values.differences import unordered
from dynamo_py.client.values.exact_numbers import parse_exactly
from dynamo_py.client.values.guesses import Candidate, guess_log, guessed_fields
from dynamo_py.client.values.origins import Move
from dynamo_py.client.values.replacements import ID, replacements
from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, TypeShape
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import excerpt

log = get_logger("dynamo_py.client.values.unknown_fields")

_format = msgspec.json.encode
_aliases = lru_cache(CLASSES_CACHED_MAX)(TypeShape.aliases)

Moves = Callable[[Any, Any], Iterable[Move]] | None
"""`Origins.moves` for ``known`` and ``new``, if the new value was derived from an instance."""

CHECKS_MAX = 256
"""Maximum number of times that an update checks how the model reads a variant of a stored value."""
_NONSENSE = [[{"": None}]]
"""A value that changes the result or causes an error, if a model reads the field that holds it."""


class _Unknown(NamedTuple):
    """An unknown field, and the object in the new document to which it belongs."""

    owner: dict[str, Any]
    name: str
    value: Any
    has_moved: bool
    """Whether the object was found in another place than the one where it was stored."""


class _Departed(NamedTuple):
    """A part of the stored value that has left its place."""

    old: Any
    known: Any


class _Order:
    """Relates the elements and keys of one stored value to those that the model reads."""

    def __init__(
        self,
        shape: TypeShape,
        old: bytes,
        known: bytes,
        rewrite: Callable[[bytes], bytes],
        are_read_alike: Callable[[bytes, bytes], bool],
    ) -> None:
        self.stored = parse_exactly(old)
        self.document = parse_exactly(known)
        """The stored value after conversion to the model and back."""
        self._is_read_alike = partial(are_read_alike, known)
        self._old = old
        self._rewrite = rewrite
        self._shape = shape
        self._checks_left = CHECKS_MAX
        self._keeps_order: dict[tuple[TypeShape, bool], bool] = {}
        """The result of `has_same_order` for each type of mapping, with one or several entries."""

    @cached_property
    def mappings(self) -> dict[int, TypeShape]:
        """The type of each object in `document` that has entries and not fields, by its `id`."""
        if not any(each.is_a(Mapping) for each in self._shape.all_shapes()):
            return {}
        parts = list(self._shape.parts_in(self.document))
        with_fields = {id(part) for shape, part in parts if shape.fields}
        mappings = {id(part): shape for shape, part in parts if shape.is_a(Mapping)}
        return {number: mappings[number] for number in mappings.keys() - with_fields}

    def is_respelled(self, old: dict[str, Any], known: dict[str, Any]) -> bool:
        """Return whether ``known`` is a mapping that lacks a stored key, as that key is spelled."""
        has_fields = known is self.document and self._shape.fields  # This avoids a full search.
        return not (has_fields or old.keys() <= known.keys()) and id(known) in self.mappings

    def has_same_order(self, old: dict[str, Any], known: dict[str, Any]) -> bool:
        """Return whether each entry of a mapping was read from the stored entry at its position."""
        if len(old) != len(known):
            return False
        kind = self.mappings[id(known)], len(old) > 1
        if kind not in self._keeps_order:
            # A validator may sort the entries. If it does, reversing them has no effect.
            entries = list(zip(known, old.values(), strict=True))
            read = self._read_with(old, dict(reversed(entries)))
            is_sorted = len(old) > 1 and _format(read) == _format(self.document)
            # An ignored entry and an added default also look like a respelled key.
            rest = self._read_with(old, {key: old[key] for key in old if key in known})
            is_read = self.matches(self.document, read) and not self.matches(self.document, rest)
            self._keeps_order[kind] = is_read and not is_sorted
        return self._keeps_order[kind]

    @cached_property
    def _generated(self) -> set[tuple[int, str]]:
        """The fields of `document` that differ on every read, such as a default of `uuid4`.

        Each field is identified by the `id` of its object and by its name.
        """
        return set(_differing_fields(self.document, parse_exactly(self._rewrite(self._old))))

    @cached_property
    def _generated_names(self) -> set[str]:
        return {name for _, name in self._generated}

    @cached_property
    def is_stable(self) -> bool:
        """Whether the instance that the model reads has its lists in the order of `document`."""
        return self._is_read_alike(self._old)

    def may_have_unknown(self, old: Any, known: Any) -> bool:
        """Return False if the model has only added defaults to ``old``, or normalized scalars."""
        if not isinstance(old, dict | list) or old == known:
            return False
        if type(old) is type(known) is dict and old.keys() <= known.keys():
            return any(map(self.may_have_unknown, old.values(), map(known.get, old)))
        if type(old) is type(known) is list:
            return any(map(self.may_have_unknown, old, known)) or not self.is_kept(old, known)
        return True

    def needs_identity(self, new: Any) -> bool:
        """Return False if only the whole value has unknown fields, and ``new`` cannot hold it."""
        old, known = self.stored, self.document
        if not type(old) is type(known) is dict:
            return True
        # If the model writes other names, any stored name may be an alias or a respelled key.
        names = known if known.keys() <= old.keys() else old
        return any(self.may_have_unknown(old[name], known.get(name)) for name in names) or any(
            each is not new and each.keys() == known.keys() for each in _objects_in(new)
        )

    def is_ignored(self, old: dict[str, Any], name: str) -> bool:
        """Return whether the model ignores a field of ``old``, which is a part of `stored`.

        A model can read a field that it does not write, such as a former name or a default.
        """
        if not self._reads_same(old, old | {name: _NONSENSE}):
            return False
        # A former name has no effect while the current name is stored too.
        for other in old.keys() - {name}:
            rest = {key: each for key, each in old.items() if key != other}
            if self._reads_same(old, rest | {name: old[other]}) and not self._reads_same(
                old, rest | {name: _NONSENSE}
            ):
                return False
        return True

    def _reads_same(self, old: dict[str, Any], variant: dict[str, Any]) -> bool:
        """Return whether the model reads the same data with ``variant`` in the place of ``old``."""
        if not self._checks_left:
            return True
        self._checks_left -= 1
        return self.matches(self.document, self._read_with(old, variant))

    def _read_with(self, old: dict[str, Any], variant: dict[str, Any]) -> Any:
        """Return `document` as read with ``variant`` in the place of ``old``, or None on errors."""
        original = old.copy()
        old.clear()
        old.update(variant)
        mixed = _format(self.stored)
        old.clear()
        old.update(original)
        try:
            return parse_exactly(self._rewrite(mixed))
        except Exception:  # A validator may raise anything.
            return None

    def has_other_id(self, known: dict[str, Any], new: dict[str, Any]) -> bool:
        """Return whether two objects have different ids, unless each read generates the id."""
        ids = known.get(ID), new.get(ID)
        return None not in ids and ids[0] != ids[1] and (id(known), ID) not in self._generated

    def group_of(self, element: Any) -> bytes:
        """Return a key that ignores an element's generated fields and the order of its lists."""
        return _format(unordered(_without(self._generated_names, element)))

    def fixed_fields(self, element: dict[str, Any]) -> dict[str, Any]:
        """Return an object without its generated fields."""
        return {name: element[name] for name in element.keys() - self._generated_names}

    def index_of(self, known: Any, group: list[Any]) -> int | None:
        """Return the index of the element in the group of ``known`` that has the same data."""
        for is_same in (self.matches, self._can_replace):  # The cheaper test comes first.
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

    def matches(self, known: Any, new: Any) -> bool:
        """Return whether two parts are equal, apart from the fields that differ on every read."""
        if isinstance(known, dict) and isinstance(new, dict) and known.keys() == new.keys():
            return all(
                (id(known), name) in self._generated or self.matches(value, new[name])
                for name, value in known.items()
            )
        if isinstance(known, list) and isinstance(new, list):
            return len(known) == len(new) and all(map(self.matches, known, new))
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
    shape: TypeShape,
    moves: Moves,
    model: str,
) -> bytes:
    """Return the JSON ``data`` with the unknown fields of the ``replaced`` values added.

    ``replaced`` is ordered oldest first, and the newest value of a field wins. ``round_trip``
    converts JSON to the model and back. ``are_read_alike`` tests whether the model reads the same
    instance from two documents. ``shape`` is the model's type, and ``model`` is its full name.

    Raises `InvalidRequest` if a list element with unknown fields was replaced by an object that may
    or may not be its edited copy. That requires ``moves``.
    """
    rewrite = partial(_rewritten, round_trip)
    # A value that the conversion leaves unchanged has no unknown fields.
    pairs = [(old, known) for old in reversed(replaced) if (known := rewrite(old)) != old]
    if not pairs:
        return data
    try:
        new = parse_exactly(data)
        matchings = []
        for old, known in pairs:
            order = _Order(shape, old, known, rewrite, are_read_alike)
            matching = _Matching(order, _aliases(shape))
            if len(replaced) == 1:
                matching.match(new, moves)
            else:  # The moves refer to the resolver's result, and not to a stored value.
                matching.match_sibling(new)
            matchings.append(matching)
    except ValueError:
        log.warning("an update cannot keep unknown fields of a value that is not standard JSON")
        return data
    _refuse_ambiguous(set().union(*(each.ambiguous for each in matchings)))
    if lost := set().union(*(each.lost for each in matchings)):
        _warn_of_loss(lost)
    without_unknown = set(replaced).difference(old for old, _ in pairs)
    guess_log(model).check(partial(_Matching.guessed, matchings, new, without_unknown))
    unknown = [field for each in matchings for field in each.unknown]
    if not unknown:
        return data
    return _with_fields(new, unknown, partial(are_read_alike, data))


def _with_fields(
    new: Any, unknown: Sequence[_Unknown], is_read_alike: Callable[[bytes], bool]
) -> bytes:
    """Encode the document ``new`` with those ``unknown`` fields that the model ignores."""

    def add(fields: Sequence[_Unknown]) -> bool:
        """Add ``fields`` to the new document, unless that changes how the model reads it."""
        added = []
        for each in fields:
            if each.name not in each.owner:
                each.owner[each.name] = each.value
                added.append(each)
        if is_read_alike(_format(new)):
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

    1. An object is matched with the same Python object, wherever that is now. The whole value is
       always matched with the whole new document too.
    2. Failing that, an object that has a name, as a field or as an entry of a dict, is matched by
       that name, unless its id differs. An element of a list is matched by content within its list,
       because positions shift, or with an edited copy in its place.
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
        self.ambiguous: set[str] = set()
        """The names of the unknown fields that may or may not belong to a new element."""
        self._maybe_lost: set[str] = set()
        """The names of the unknown fields that are lost or misplaced if a guess is wrong."""
        self._stored: dict[int, tuple[dict[str, Any], dict[str, Any]]] = {}
        """The ``old`` and ``known`` form of each object that was visited, by `id` of ``known``."""
        self._copied: set[int] = set()
        """The `id` of the ``known`` form of each part that was matched with a copy."""
        self._maybe_copied: set[int] = set()
        """The `id` of each ``known`` object in such a part, or in a sibling."""
        self._edited: list[dict[str, Any]] = []
        """The objects in the new document that were taken for edited copies, and have no id."""
        self._departed: deque[_Departed] = deque()
        self._traced: set[int] = set()
        """The `id` of the ``known`` form of each part whose Python object was followed."""
        self._doubtful: set[int] = set()
        """The `id` of the ``known`` form of each element whose replacement may be its copy."""
        self._inside_doubtful: set[int] = set()
        """The `id` of each object in such an element, whose own replacement is doubtful too."""
        self._successors: dict[int, list[dict[str, Any]]] = {}
        """The new forms of each object that is the same Python object, by `id` of ``known``."""
        self._claimed: set[int] = set()
        """The `id` of each object in `_successors`."""
        self._paired: set[int] = set()
        """The `id` of each object in the new document that has been matched."""
        self._arrived: list[Any] = []
        """The parts of the new document that are new in their places."""
        self._changed: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = []
        """The ``old``, ``known`` and new form of the changed objects that were matched by name."""

    def match(self, new: Any, moves: Moves) -> None:
        """Fill `unknown`, `lost` and `ambiguous` for the result of an update."""
        old, document = self._order.stored, self._order.document
        if not self._order.may_have_unknown(old, document):
            return
        followed = moves(document, new) if moves and self._order.needs_identity(new) else ()
        for known, targets in followed:
            self._traced.add(id(known))
            if successors := [each for each in targets if type(known) is type(each) is dict]:
                self._successors.setdefault(id(known), []).extend(successors)
                self._claimed.update(map(id, successors))
        self._pair(old, document, new, has_moved=False)  # The key identifies the whole value.
        if id(new) in self._claimed and id(document) not in self._successors:
            self._paired.discard(id(new))  # It was a nested object, and brings its own fields too.
        self._report_replacements()
        # The search is needed only if a part that has left its place has unknown fields.
        if any(_names_in(before) - _names_in(read) for before, read in self._departed):
            self._follow_moves()

    def match_sibling(self, new: Any) -> None:
        """Like `match`, for one of several siblings that a resolver has merged."""
        self._maybe_copied.update(map(id, _objects_in(self._order.document)))
        self.match(new, None)

    @staticmethod
    def guessed(matchings: Sequence[_Matching], new: Any, others: Iterable[bytes]) -> set[str]:
        """Return the names of the unknown fields that a wrong match may have lost or misplaced.

        ``others`` are the siblings that have no matching, because they have no unknown fields.
        """
        names = set().union(*(each._maybe_lost for each in matchings))
        if any(each._copied for each in matchings):
            found = set().union(*(each._paired - set(map(id, each._edited)) for each in matchings))
            maybe_new = [each for each in _objects_in(new) if id(each) not in found]
            siblings = [list(each._candidates(maybe_new)) for each in matchings]
            for other in others:
                with suppress(ValueError):  # It is not standard JSON.
                    siblings.append(list(map(Candidate, _objects_in(parse_exactly(other)))))
            names |= guessed_fields(siblings)
        return {name for name in names if any(each._is_ignored(name) for each in matchings)}

    def _candidates(self, maybe_new: list[dict[str, Any]]) -> Iterator[Candidate]:
        for each in (*_objects_in(self._order.document), *maybe_new):
            unknown = self._unknown_in(*self._stored.get(id(each), (each, each)))
            fields = frozenset((name, _format(owner[name])) for owner, name in unknown)
            yield Candidate(self._order.fixed_fields(each), fields, id(each) in self._copied)

    def _is_ignored(self, name: str) -> bool:
        """Return whether ``name`` is an unknown field that the model does not even read."""
        for old, known in self._stored.values():
            if name in old and name not in known:
                return self._order.is_ignored(old, name)
        return False

    def _unmatched_in(self, parts: list[Any]) -> list[dict[str, Any]]:
        """Return the objects in ``parts`` of the new document that are not matched yet."""
        objects = {id(each): each for each in _objects_in(parts)}
        return [
            each
            for number, each in objects.items()
            if number not in self._paired and number not in self._claimed
        ]

    def _pair(
        self, old: Any, known: Any, new: Any, *, has_moved: bool, is_element: bool = False
    ) -> None:
        """Match a part with the part ``new``, and collect its unknown fields at any depth."""
        if type(old) is type(known) is type(new) is dict:
            self._paired.add(id(new))
            self._stored[id(known)] = old, known
            # An object that is now in several places keeps its fields in each of them.
            if any(id(each) not in self._paired for each in self._successors.get(id(known), ())):
                self._departed.append(_Departed(old, known))
            has_moved |= self._order.is_respelled(old, known)
            old = self._with_known_keys(old, known)
            # The model also reads a field that was stored by name, but writes it under its alias.
            names = {alias: self._aliases.get(alias) for alias in known if alias not in old}
            old = old | {alias: old[name] for alias, name in names.items() if name in old}
            if known != new and not (is_element and id(known) in self._successors):
                self._changed.append((old, known, new))
            for name, value in old.items():
                if name not in known:
                    self.unknown.append(_Unknown(new, name, value, has_moved))
                elif name in new:
                    self._pair_named(value, known[name], new[name], has_moved=has_moved)
                else:
                    self._departed.append(_Departed(value, known[name]))
            self._arrived += [each for name, each in new.items() if name not in old]
        elif type(old) is type(known) is type(new) is list:
            self._pair_elements(self._elements(old, known), new, has_moved=has_moved)
        # The update has replaced the part with a value of another JSON type.
        elif isinstance(known, dict | list) or isinstance(new, dict | list):
            self._departed.append(_Departed(old, known))
            self._arrived.append(new)

    def _pair_named(self, old: Any, known: Any, new: Any, *, has_moved: bool) -> None:
        """Like `_pair`, for the part that now has the name of ``known``, and may be another one."""
        successors = self._successors.get(id(known), ())
        if not type(known) is type(new) is dict or any(each is new for each in successors):
            self._pair(old, known, new, has_moved=has_moved)
            return
        # Without identity, a changed object may be the stored one after an edit in place.
        is_replaced = (
            id(known) in self._traced and known != new and id(known) not in self._order.mappings
        )
        if id(new) in self._claimed or (is_replaced and self._order.has_other_id(known, new)):
            self._departed.append(_Departed(old, known))
            self._arrived.append(new)
            return
        count = len(self.unknown)
        self._pair(old, known, new, has_moved=has_moved)
        has_same_id = known.get(ID) is not None and known[ID] == new.get(ID)
        # An edited copy looks like a similar new object, so only an unchanged copy is no guess.
        if is_replaced and not has_same_id and (successors or not self._order.matches(known, new)):
            inherited = self.unknown[count:]
            self._maybe_lost |= {e.name for e in inherited if id(e.owner) not in self._claimed}

    def _with_known_keys(self, old: dict[str, Any], known: dict[str, Any]) -> dict[str, Any]:
        """Return ``old`` with the model's spelling of a mapping's keys, such as times or UUIDs."""
        is_respelled = not known.keys() <= old.keys() and self._order.is_respelled(old, known)
        if is_respelled and self._order.has_same_order(old, known):
            return dict(zip(known, old.values(), strict=True))
        return old

    def _elements(self, old: list[Any], known: list[Any]) -> list[tuple[Any, Any]]:
        """Return the ``old`` and ``known`` form of each element, in the order of ``known``."""
        if self._order.is_kept(old, known):
            return list(zip(old, known, strict=True))
        # The model sorts or filters the list, so the instance's indexes may differ from these.
        if self._traced and not self._order.is_stable:
            for each in (*known, *_objects_in(known)):
                self._traced.discard(id(each))
                self._claimed.difference_update(map(id, self._successors.pop(id(each), ())))
        if not (names := _names_in(old) - _names_in(known)):
            return [(read, read) for read in known]
        # Group by the fields that the model passes on as they are, to avoid quadratic time.
        objects = [each for each in (*old, *known) if type(each) is dict]
        shared = [
            name
            for name in (objects[0] if objects else ())
            if all(type(each.get(name)) in (str, int) for each in objects)
        ]

        def key_of(element: Any) -> bytes:
            return _format([element[name] for name in shared] if type(element) is dict else None)

        groups: defaultdict[bytes, list[Any]] = defaultdict(list)
        for before in old:
            groups[key_of(before)].append(before)
        elements = []
        for read in known:
            group = groups[key_of(read)]
            sources = {_format(each): each for each in group if _agree(each, read)}
            if len(sources) != 1:
                self.lost |= names
                return [(read, read) for read in known]
            elements.append((group.pop(group.index(*sources.values())), read))
        return elements

    def _pair_elements(
        self, elements: list[tuple[Any, Any]], new: list[Any], *, has_moved: bool
    ) -> None:
        """Match the elements of two lists. The others count as departed or as arrived."""
        matches = self._matches(elements, new)
        if len(matches) < len(elements):
            elements = self._without_unclear_twins(elements, matches)
            for index in list(self._copies(elements, new, matches)):
                matches[index] = index
                if type(new[index]) is dict and new[index].get(ID) is None:
                    self._edited.append(new[index])
        if has_moved:  # A doubt is no error inside a moved object, because 0.6 accepted that.
            self._doubtful.difference_update(id(read) for _, read in elements)
        is_changed = [read for _, read in elements] != new
        for index, (before, read) in enumerate(elements):
            if index in matches:
                # The elements of a set cannot be traced, so an unchanged set counts as untouched.
                may_be_copy = id(read) in self._traced or id(read) in self._maybe_copied
                if (is_changed or may_be_copy) and id(new[matches[index]]) not in self._claimed:
                    self._note_copy(read)
                self._pair(before, read, new[matches[index]], has_moved=has_moved, is_element=True)
            else:
                self._departed.append(_Departed(before, read))
        matched = set(matches.values())
        self._arrived += [each for index, each in enumerate(new) if index not in matched]

    def _matches(self, elements: list[tuple[Any, Any]], new: list[Any]) -> dict[int, int]:
        """Return the index in ``new`` of each element that is the same object, or is unchanged."""
        indexes = {id(each): index for index, each in enumerate(new)}
        equal: defaultdict[bytes, deque[int]] = defaultdict(deque)
        for index, each in enumerate(new):
            if id(each) not in self._claimed:
                equal[_format(each)].append(index)
        matches: dict[int, int] = {}
        moved: defaultdict[bytes, list[int]] = defaultdict(list)
        for index, (_, read) in enumerate(elements):
            successors = self._successors.get(id(read), ())
            if here := [indexes[id(each)] for each in successors if id(each) in indexes]:
                matches[index] = here[0]
            elif successors:
                moved[_format(read)].append(index)
            elif same := equal[_format(read)]:
                matches[index] = same.popleft()
        # Copies may have stayed behind. If only some twins have one, it is unclear which.
        for content, twins in moved.items():
            if len(equal[content]) >= len(twins):
                matches.update(zip(twins, equal[content], strict=False))
        return matches

    def _without_unclear_twins(
        self, elements: list[tuple[Any, Any]], matches: Mapping[int, int]
    ) -> list[tuple[Any, Any]]:
        """Drop the unknown fields of elements that differ only in those, if only some remain."""
        twins: defaultdict[bytes, list[int]] = defaultdict(list)
        for index, (_, read) in enumerate(elements):
            if id(read) not in self._successors:
                twins[_format(read)].append(index)
        elements = elements[:]
        for indexes in twins.values():
            is_partial = indexes[0] in matches and indexes[-1] not in matches
            if is_partial and any(elements[i][0] != elements[indexes[0]][0] for i in indexes):
                for i in indexes:
                    before, read = elements[i]
                    self.lost |= _names_in(before) - _names_in(read)
                    elements[i] = read, read
        return elements

    def _note_copy(self, known: Any) -> None:
        """Note that ``known`` was matched by content or with an edited copy, not by identity."""
        self._copied.add(id(known))
        self._maybe_copied.update(map(id, _objects_in(known)))

    def _copies(
        self, elements: list[tuple[Any, Any]], new: list[Any], matches: Mapping[int, int]
    ) -> Iterator[int]:
        """Yield the indexes at which an edited copy has replaced an element, and note doubts."""
        if len(new) < len(elements) or any(old != index for old, index in matches.items()):
            return
        known = [read for _, read in elements]
        replaced = [
            index
            for index, read in enumerate(known)
            if index not in matches
            and id(read) in self._traced
            and id(new[index]) not in self._claimed
        ]
        for index, is_certain in replacements(known, new, replaced):
            if is_certain and id(known[index]) not in self._inside_doubtful:
                yield index
            elif any(self._unknown_in(*elements[index])):
                self._doubtful.add(id(known[index]))
            else:  # It has nothing to inherit, but the lists inside it may.
                self._inside_doubtful.update(map(id, _objects_in(known[index])))
                yield index

    def _unknown_in(self, old: Any, known: Any) -> Iterator[tuple[dict[str, Any], str]]:
        """Yield each unknown field outside of lists, as its stored object and its name."""
        if type(old) is type(known) is dict:
            old = self._with_known_keys(old, known)
            aliases = {self._aliases.get(alias): alias for alias in known if alias not in old}
            for name, value in old.items():
                if (alias := aliases.get(name, name)) in known:
                    yield from self._unknown_in(value, known[alias])
                else:
                    yield old, name

    def _follow_moves(self) -> None:
        """Match the objects that have left their places with the objects that have arrived."""
        # Comparing each departed object with all others would take quadratic time.
        groups: defaultdict[bytes, list[Any]] = defaultdict(list)
        grouped_count = 0
        unmatched: list[tuple[Any, Any]] = []
        doubtful: dict[str, dict[str, Any]] = {}
        while self._departed:
            # Matching an object that has both moved and changed can add to the arrived parts.
            for each in self._unmatched_in(self._arrived[grouped_count:]):
                groups[self._order.group_of(each)].append(each)
            grouped_count = len(self._arrived)
            old, known = self._departed.popleft()
            if type(old) is dict and (successors := self._successors.get(id(known))):
                for each in successors:
                    if id(each) not in self._paired:
                        self._pair(old, known, each, has_moved=True)
                unmatched.append((old, known))  # A new object may be a further copy of it.
                continue
            group = groups[self._order.group_of(known)]
            while group and id(group[0]) in self._paired:  # It has moved inside its parent.
                del group[0]
            index = self._order.index_of(known, group)
            new = None if index is None else group.pop(index)
            if new is not None and id(new) not in self._paired:
                self._note_copy(known)
                self._pair(old, known, new, has_moved=True)
                continue
            unmatched += self._take_apart(old, known)
            if id(known) in self._doubtful:
                doubtful |= {name: owner for owner, name in self._unknown_in(old, known)}
        self.ambiguous = {
            name for name, owner in doubtful.items() if self._order.is_ignored(owner, name)
        }
        # Without a new object that resembles it, an object has simply been removed.
        new_objects = self._unmatched_in(self._arrived)
        new_names = {name for each in new_objects for name in each}
        new_ids = {_format(each.get(ID)) for each in new_objects}
        for old, known in unmatched:
            is_identified = id(known) in self._successors and known.get(ID) is not None
            if is_identified and _format(known[ID]) not in new_ids:
                continue  # It was found, and no new object is its copy.
            if not new_names.isdisjoint(known):
                self.lost |= old.keys() - known.keys()
            elif new_objects or self._edited:  # A model may omit defaults, so names prove nothing.
                self._maybe_lost |= old.keys() - known.keys()

    def _take_apart(self, old: Any, known: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the ``old`` and ``known`` form of each object in a part that was not found.

        The elements of its lists and the objects that were followed are queued in `_departed`
        instead, because each may have moved on its own.
        """
        if type(old) is dict and id(known) in self._successors:
            self._departed.append(_Departed(old, known))
        elif type(old) is type(known) is dict:
            self._stored[id(known)] = old, known
            old = self._with_aliases(self._with_known_keys(old, known), known)
            yield old, known
            for name in known:
                yield from self._take_apart(old.get(name), known[name])
        elif type(old) is type(known) is list:
            self._departed += [_Departed(*each) for each in self._elements(old, known)]

    def _with_aliases(self, old: dict[str, Any], known: dict[str, Any]) -> dict[str, Any]:
        """Rename the fields that were stored by name, and that the model writes under an alias."""
        names = {self._aliases.get(alias): alias for alias in known if alias not in old}
        return {names.get(name, name): value for name, value in old.items()}

    def _report_replacements(self) -> None:
        """Report the objects that seem to have replaced another object under its name.

        Two objects may have been swapped, or each may have been changed to equal the other.
        Likewise, a new object may be the replaced object, or may only equal it.
        """
        sources = [(old, known) for old, known, _ in self._changed]
        sources += [each for each in self._departed if type(each.old) is type(each.known) is dict]
        with_unknown = [(old, known) for old, known in sources if old.keys() - known.keys()]
        if not with_unknown:
            return
        # An object with unknown fields now appears under another name. Its fields do not follow.
        results = {_format(new) for _, _, new in self._changed if id(new) not in self._claimed}
        for old, known in with_unknown:
            if _format(known) in results:
                self.lost |= old.keys() - known.keys()
        # Likewise if the earlier content of a changed object appears in a place that is new.
        arrived = set(map(_format, self._unmatched_in(self._arrived)))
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
    # A model may turn ``1`` into ``1.0``, whose text `parse_exactly` keeps.
    if type(old) is int and type(known) is msgspec.Raw:
        return bytes(known) == b"%d.0" % old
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


def _refuse_ambiguous(names: set[str]) -> None:
    if names:
        raise InvalidRequest(
            "cannot tell whether a new list element is an edited copy of the element that it"
            f" replaces, which has the stored fields {excerpt(', '.join(sorted(names)))} that the"
            " model does not know. Nothing was written: change the element in place, remove and"
            " add elements in separate updates, or add the fields to the model"
        )


def _warn_of_loss(names: set[str]) -> None:
    event = "an update drops fields that its model does not know"
    log.warning(event, fields=",".join(sorted(names)))

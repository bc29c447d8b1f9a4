"""Carries stored fields that a model does not know over to the result of an update.

During a rolling deployment, old code updates values that new code has written. Without this step,
every such update would delete the fields that the new code has added.

A field is *unknown* if it disappears when the stored JSON is converted to the model and back.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from dynamo_py.observability.log import get_logger

log = get_logger(__name__)

# Numbers keep their text, because a float would round a long decimal number.
_parse = msgspec.json.Decoder(float_hook=lambda text: msgspec.Raw(text.encode())).decode
_format = msgspec.json.encode


class _Unknown(NamedTuple):
    """An unknown field, and the object in the new document to which it belongs."""

    owner: dict[str, Any]
    name: str
    value: Any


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
    pairs = [(old, known) for old in reversed(replaced) if (known := round_trip(old)) != old]
    if not pairs:
        return data
    try:
        new = _parse(data)
        unknown = [
            each for old, known in pairs for each in _unknown(_parse(old), _parse(known), new)
        ]
    except msgspec.DecodeError:  # pydantic can be configured to write NaN, which is not JSON.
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


def _unknown(old: Any, known: Any, new: Any) -> Iterator[_Unknown]:
    """Yield the fields that are in ``old`` but not in ``known``, with their owners in ``new``."""
    if isinstance(old, dict) and isinstance(known, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name not in known:
                yield _Unknown(new, name, value)
            elif name in new:
                yield from _unknown(value, known[name], new[name])
    elif isinstance(old, list) and isinstance(known, list) and isinstance(new, list):
        if len(old) == len(known) and all(map(_may_be_same, old, known)):
            yield from _unknown_in_list(old, known, new)
        elif _names_in(old) - _names_in(known):  # The model reorders the list, as a set does.
            _warn_of_loss(_names_in(old) - _names_in(known))


def _may_be_same(old: Any, known: Any) -> bool:
    """Return whether two list elements agree in all fields of a simple type that both have."""
    if not (isinstance(old, dict) and isinstance(known, dict)):
        return True
    return all(
        _may_be_same(value, known[name]) if isinstance(value, dict | list) else value == known[name]
        for name, value in old.items()
        if name in known
    )


def _names_in(elements: list[Any]) -> set[str]:
    return {name for element in elements if isinstance(element, dict) for name in element}


def _unknown_in_list(old: list[Any], known: list[Any], new: list[Any]) -> Iterator[_Unknown]:
    """Yield the unknown fields of the elements that the update has not changed.

    Elements are matched by content, because positions shift. A changed element cannot be told from
    a new element, which must not inherit the fields of another.
    """
    unmatched: defaultdict[bytes, deque[Any]] = defaultdict(deque)
    for element in new:
        unmatched[_format(element)].append(element)
    lost: set[str] = set()
    for before, read in zip(old, known, strict=True):
        if same := unmatched[_format(read)]:
            yield from _unknown(before, read, same.popleft())
        else:
            lost.update(each.name for each in _unknown(before, read, read))
    if lost and any(unmatched.values()):
        _warn_of_loss(lost)


def _warn_of_loss(names: set[str]) -> None:
    event = "an update drops fields of list elements that its model does not know"
    log.warning(event, fields=",".join(sorted(names)))

"""Judges whether a new object in the place of a stored object is an edited copy of it.

`dataclasses.replace` and a constructor can return the same data, so only the content is evidence.
A copy has two signs: its strings, which usually name it, are unchanged, and so are most of its
fields. An equal `ID` proves nothing, because programs reuse and renumber ids.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

ID = "id"
"""The field whose change always makes an object another one."""

_Texts = frozenset[tuple[str, str]]


def replacements(
    known: Sequence[Any], new: Sequence[Any], indexes: Sequence[int]
) -> Iterator[tuple[int, bool]]:
    """Yield the ``indexes`` at which ``new`` may hold a copy, and whether that counts as certain.

    ``known`` and ``new`` are the JSON of a list before and after an update.
    """
    if not indexes:
        return
    before, after = list(map(texts_of, known)), list(map(texts_of, new))
    counts_before, counts_after = Counter(before), Counter(after)
    unique = {each for each in before if each and counts_before[each] == counts_after[each] == 1}
    if any(before[index] in unique and before[index] != after[index] for index in indexes):
        return  # A copy is at another index, so the positions have shifted.
    for index in indexes:
        first, second = known[index], new[index]
        if type(first) is type(second) is list:
            yield index, True  # A list has no fields, and its elements are judged on their own.
        elif type(first) is type(second) is dict and first.get(ID) == second.get(ID):
            is_minor = is_minor_change(first, second)
            has_same_texts = bool(before[index]) and before[index] == after[index]
            if is_minor or has_same_texts or first.get(ID) is not None:
                yield index, is_minor and has_same_texts and before[index] in unique


def is_minor_change(known: dict[str, Any], new: dict[str, Any]) -> bool:
    """Return whether two objects differ in only one field, or in at most half of their fields."""
    names = known.keys() | new.keys()
    return sum(known.get(name) != new.get(name) for name in names) <= max(1, len(names) // 2)


def texts_of(element: Any) -> _Texts:
    """Return the fields of an object that hold a string which is not empty."""
    fields = element.items() if type(element) is dict else ()
    return frozenset((name, each) for name, each in fields if type(each) is str and each)

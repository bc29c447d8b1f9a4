"""Tracks the unique elements that clients add to and remove from keys, and the outcome of each
change.

An element must be present until it is removed. It must never reappear, because names are not
reused. A key's value grows with each element, even if the element is removed later. So each key
receives a limited number of elements, and is then replaced by the next key in a numbered series.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dynamo_py.testing.history import Outcome

ELEMENTS_MAX = 150
"""Maximum number of elements that are added to one key."""

_OUTCOME_PRECEDENCE = (Outcome.ACKNOWLEDGED, Outcome.UNKNOWN, Outcome.NOT_APPLIED)


class Elements:
    """The outcomes of additions and removals, by key and element."""

    def __init__(self, prefixes: Iterable[str]) -> None:
        """Each of ``prefixes`` names a series of keys, of which one key is in use at a time."""
        self._used = dict.fromkeys(prefixes, 0)
        self._added: dict[tuple[str, str], Outcome] = {}
        self._removed: dict[tuple[str, str], Outcome] = {}

    def key(self, prefix: str) -> str:
        """Return the current key of the series ``prefix``."""
        return _key(prefix, self._used[prefix] // ELEMENTS_MAX)

    @property
    def keys(self) -> list[str]:
        """All keys that are or were in use."""
        return [
            _key(prefix, number)
            for prefix, used in self._used.items()
            for number in range(used // ELEMENTS_MAX + 1)
        ]

    def use(self, prefix: str) -> tuple[str, int]:
        """Reserve the next element of the series ``prefix``, and return its key and its number."""
        key, number = self.key(prefix), self._used[prefix]
        self._used[prefix] += 1
        return key, number

    def record_added(self, key: str, element: str, outcome: Outcome) -> None:
        """Record the outcome of adding ``element``. Each element may be added only once."""
        assert (key, element) not in self._added, "an element is added once"
        self._added[key, element] = outcome

    def record_removed(self, key: str, elements: Iterable[str], outcome: Outcome) -> None:
        """Record the outcome of an attempt to remove ``elements``.

        If there are several attempts for an element, "acknowledged" takes precedence over
        "unknown", and "unknown" over "not applied".
        """
        for element in elements:
            before = self._removed.get((key, element), outcome)
            self._removed[key, element] = min(before, outcome, key=_OUTCOME_PRECEDENCE.index)

    def violations(self, final: Mapping[str, Iterable[str]], *, is_lossless: bool) -> list[str]:
        """Return violations for elements that were lost, reappeared, or were never added.

        ``final`` holds the final elements of each key, and a missing key counts as empty. If
        ``is_lossless`` is false, acknowledged changes are allowed to have no effect. The cost is
        O(elements).
        """
        present = {(key, element) for key in self.keys for element in final.get(key, ())}
        found = [
            f"{key}: {element} is there in the end, and nobody added it"
            for key, element in present - self._added.keys()
        ]
        for (key, element), added in self._added.items():
            removed = self._removed.get((key, element), Outcome.NOT_APPLIED)
            reason = ""
            if (key, element) not in present:
                must_be_present = added is Outcome.ACKNOWLEDGED and removed is Outcome.NOT_APPLIED
                if must_be_present and is_lossless:
                    reason = "was added, acknowledged so, and is lost"
            elif added is Outcome.NOT_APPLIED:
                reason = "is there in the end, and adding it was not applied"
            elif removed is Outcome.ACKNOWLEDGED and is_lossless:
                reason = "was removed, acknowledged so, and is back"
            if reason:
                found.append(f"{key}: {element} {reason}")
        return sorted(found)


def _key(prefix: str, number: int) -> str:
    return f"{prefix}/{number}"

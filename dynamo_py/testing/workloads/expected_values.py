"""Tracks the values that the store must currently hold: acknowledged puts that no client has tried
to supersede.

A write may take effect at any time after it starts. So the values that its context covers stop
being expected as soon as it starts, whether or not it is ever acknowledged.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field


@dataclass(slots=True)
class _Key:
    covered: set[str] = field(default_factory=set)
    expected: dict[str, bool] = field(default_factory=dict)
    """Maps each expected put to whether it was degraded."""


class ExpectedValues:
    """Tracks the acknowledged puts of each key that no client has tried to supersede.

    The workload must report the start of each write and the acknowledgement of each put.
    """

    def __init__(self) -> None:
        self._keys: dict[str, _Key] = {}

    def write_begins(self, key: str, saw: Collection[str]) -> None:
        """Record that a client is about to send a put or delete whose context covers ``saw``.

        The writes that ``saw`` covers indirectly need no update, because they were recorded when
        the writes in ``saw`` started. The cost is O(len(saw)).
        """
        found = self._keys.setdefault(key, _Key())
        found.covered.update(saw)
        for covered in saw:
            found.expected.pop(covered, None)

    def put_acknowledged(self, key: str, put: str, *, degraded: bool) -> None:
        """Record that a put was acknowledged. Its start must have been recorded before.

        Deletes need no such call, because they leave no value to expect.
        """
        found = self._keys[key]
        if put not in found.covered:
            found.expected[put] = degraded

    def of(self, key: str) -> Mapping[str, bool]:
        """Return the puts whose values ``key`` must hold, and whether each was degraded."""
        found = self._keys.get(key)
        return {} if found is None else found.expected

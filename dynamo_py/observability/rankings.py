"""Keeps tables of statistics bounded without losing their highest entries."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def drop_lower_half(table: dict[K, V], rank: Callable[[V], float]) -> None:
    """Remove the half of the entries whose values rank lowest. O(n log n)."""
    for key in sorted(table, key=lambda key: rank(table[key]))[: len(table) // 2]:
        del table[key]

"""How full a cache or table in memory is. Each owner computes this only when it is asked."""

from __future__ import annotations

from typing import Literal, NamedTuple, Protocol, runtime_checkable


class TableUsage(NamedTuple):
    """The current size of one cache or table, and its bound."""

    table: str
    unit: Literal["bytes", "entries"]
    used: int
    limit: int


@runtime_checkable
class HasTables(Protocol):
    """The owner of large caches or tables."""

    def table_usage(self) -> list[TableUsage]:
        """Return the usage of each table, without reading the disk or walking the entries."""
        ...

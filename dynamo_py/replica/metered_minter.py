"""The minter of a node, which reports how many actors it keeps in memory."""

from __future__ import annotations

from dynamo_py.causality import Minter
from dynamo_py.observability.table_usage import TableUsage


class MeteredMinter(Minter):
    """A `Minter` with a metric."""

    def table_usage(self) -> list[TableUsage]:
        """Return the number of keys in both generations."""
        used = len(self._recent) + len(self._earlier)
        return [TableUsage("actors", "entries", used, 2 * self._remembered_min)]

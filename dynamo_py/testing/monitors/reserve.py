"""Checks that a nearly full disk keeps its remaining space, the reserve, for deletes. No value may
be written to the reserve.

Finishing a transaction stores values that the disk already has. The monitor cannot tell these from
new values, so it ignores strong keys once the cluster has used transactions.
"""

from __future__ import annotations

from dynamo_py.causality import decode_record
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.client.buckets import is_strong


class ReserveMonitor:
    """Inspects the changes that nodes write to the reserved space of nearly full disks."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._has_transactions = False

    def check(self) -> list[str]:
        """Return the violations found since the last call."""
        found = []
        nodes = self._sim.nodes.values()
        self._has_transactions |= any(node.view.members.has_transactions for node in nodes)
        for host in self._sim.hosts:
            batches, host.disk.in_reserve = host.disk.in_reserve, []
            values = [change.key for batch in batches for change in batch if _is_value(change)]
            values = [key for key in values if not (self._has_transactions and is_strong(key))]
            found += [f"{host.name} has written {key!r} on a full disk" for key in values]
        return found


def _is_value(change: RowChange) -> bool:
    """Return whether a change stores a value or a hint.

    Metadata does not count, because a node needs to write these small rows to keep running. Values
    with a TTL do not count either, because a node treats them as deleted once they have expired
    according to its own clock.
    """
    if change.value is None or change.space is Space.META:
        return False
    if change.space is Space.HINTS:
        return True
    siblings = decode_record(change.value).siblings
    return any(sibling.value is not None and not sibling.expires_ms for sibling in siblings)

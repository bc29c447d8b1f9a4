"""Checks that a nearly full disk keeps its remaining space, the reserve, for deletes. No value may
be written to the reserve.

The exception lets transactions finish. Once the cluster has used them, a strong key's record may be
written again with values that it already has, at least as a pending write.
"""

from __future__ import annotations

from dynamo_py.causality import decode_record
from dynamo_py.causality.intents import Intent, entries_in, pending_write_in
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
            written, host.disk.in_reserve = host.disk.in_reserve, []
            keys = [change.key for change, before in written if self._is_forbidden(change, before)]
            found += [f"{host.name} has written {key!r} on a full disk" for key in keys]
        return found

    def _is_forbidden(self, change: RowChange, before: bytes | None) -> bool:
        """Return whether a change stores a hint, or a value that may not use the reserve.

        Metadata does not count, because a node needs to write these small rows to keep running.
        """
        if change.value is None or change.space is Space.META:
            return False
        if change.space is Space.HINTS:
            return True
        values = _values_in(change.value)
        # A transaction may rewrite the values that the row had ``before``, so that it can finish.
        if before is not None and self._has_transactions and is_strong(change.key):
            values -= _values_in(before)
        return bool(values)


def _values_in(encoded: bytes) -> set[tuple[bytes, bytes]]:
    """Return the write id and the bytes of each value in a record, including a pending write.

    Values with a TTL do not count, because a node treats them as deleted once they have expired
    according to its own clock.
    """
    record = decode_record(encoded)
    writes = [(each.write_id, each.value, each.expires_ms) for each in record.siblings]
    if (pending := pending_write_in(record)) is not None:
        # The pending write belongs to the record's only intent, which has its write id.
        (intent,) = (each for each in entries_in(record) if isinstance(each, Intent))
        writes.append((intent.write_id, pending.value, pending.expires_ms))
    return {(name, value) for name, value, ends_ms in writes if value is not None and not ends_ms}

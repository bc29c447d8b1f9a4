"""What a full disk still has room for is kept for deletes: no value is written there."""

from __future__ import annotations

from dynamo_py.causality import decode_record
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing.simulation import Simulation


class ReserveMonitor:
    """Looks at what is written into the reserves of full disks."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim

    def check(self) -> list[str]:
        """Returns the violations since the last call."""
        found = []
        for host in self._sim.hosts:
            batches, host.disk.in_reserve = host.disk.in_reserve, []
            values = [change.key for batch in batches for change in batch if _is_value(change)]
            found += [f"{host.name} has written {key!r} on a full disk" for key in values]
        return found


def _is_value(change: RowChange) -> bool:
    """Whether a change stores a value or a hint: nodes need small rows of their own to go on.

    A value with a time to live counts as deleted once that has passed by the node's clock.
    """
    if change.value is None or change.space is Space.META:
        return False
    if change.space is Space.HINTS:
        return True
    siblings = decode_record(change.value).siblings
    return any(sibling.value is not None and not sibling.expires_ms for sibling in siblings)

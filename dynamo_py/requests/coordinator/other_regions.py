"""The interface through which a coordinator passes its writes to `dynamo_py.background.regions`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from dynamo_py.wire.peer.replicas import ReplicaPut


class OtherRegions(Protocol):
    """Replicates the records that this node has written to all other regions."""

    def send(self, puts: Sequence[ReplicaPut]) -> None:
        """Send this node's records of these keys soon. Never waits and never fails."""
        ...

    def send_and_confirm(
        self, puts: Sequence[ReplicaPut], on_done: Callable[[str, bool], None], *, wait_s: float
    ) -> None:
        """Send the records now, and call ``on_done`` once for each region within ``wait_s``.

        Its arguments are the region's id, and whether a majority there has stored all records.
        """
        ...

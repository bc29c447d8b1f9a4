"""Places simulated machines in regions, with long links between the regions that can be cut."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

from dynamo_py.testing.machines.network import Network


class Geography:
    """The region of each machine. A cut also applies to machines that are placed during it."""

    def __init__(self, network: Network, far_s: float) -> None:
        """``far_s`` is the delay between two regions, in each direction."""
        self._network = network
        self._far_s = far_s
        self._regions: dict[str, str] = {}
        self._cuts: dict[ExitStack, str] = {}
        """The network blocks of each active cut, and the region that it isolates."""

    def place(self, machine: str, region: str) -> None:
        """Put a machine into a region. Raises `ValueError` if it is already in another region."""
        known = self._regions.setdefault(machine, region)
        if known != region:
            raise ValueError(f"{machine!r} is in region {known}: use another name in {region}")
        # Renew each active cut, so that it also blocks the links of this machine.
        for blocks, isolated in self._cuts.items():
            blocks.callback(self._block(isolated))

    def distance_s(self, source: str, target: str) -> float:
        """Return the delay between two machines. A machine without a region is close to all."""
        regions = {self._regions.get(source), self._regions.get(target)} - {None}
        return self._far_s if len(regions) > 1 else 0.0

    def cut(self, region: str) -> Callable[[], None]:
        """Block all traffic into and out of a region. Return a function that ends the cut."""
        blocks = ExitStack()
        self._cuts[blocks] = region
        blocks.callback(self._cuts.pop, blocks)
        blocks.callback(self._block(region))
        return blocks.close

    def heal(self) -> None:
        """End all cuts."""
        for blocks in list(self._cuts):
            blocks.close()

    def _block(self, region: str) -> Callable[[], None]:
        return self._network.block(
            (source, target)
            for source, one in self._regions.items()
            for target, other in self._regions.items()
            if (one == region) != (other == region)
        )

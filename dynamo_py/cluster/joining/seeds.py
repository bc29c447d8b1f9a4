"""Resolves the seeds, which are the addresses at which a node looks for its cluster.

A seed usually names a single node, which is dialled by that name. A seed can also be one DNS name
for all nodes, such as the name that an orchestrator gives to a service. Each of the name's IP
addresses is then dialled separately. Dialling the name would reach an arbitrary node, which would
then mistake the shared name for its own address.

Names are resolved again for as long as callers need them, because they may resolve to different or
additional nodes later.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain

import trio

from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.sockets import numeric_address
from dynamo_py.runtime.environment import LookUp

LOOK_UP_S = 1.0
"""Minimum interval between DNS lookups of the seeds."""
WAIT_S = 2.0
"""How long a slow DNS lookup may delay the other seeds. A name that is not resolved by then is
assumed to belong to a single node, which is dialled as soon as its address is known."""


class Seeds:
    """A node's configured seeds, and the addresses that they resolve to."""

    def __init__(self, given: Sequence[str], look_up: LookUp, *, expect: int = 0) -> None:
        """If ``expect`` exceeds the number of seeds, each seed is taken to name several nodes."""
        self.given = given
        self.look_up = look_up
        self._expect = expect
        self._found: dict[str, Sequence[str]] = {}
        self._shared: set[str] = set()
        """The seeds that have resolved to several addresses at some point."""
        self._looked_up_s = -math.inf
        self.reasons: dict[str, str] = {}
        """The error message for each seed that could not be resolved."""

    @property
    def are_shared(self) -> bool:
        """Whether any seed stands for several nodes, in which case more nodes may appear later."""
        return any(map(self.is_shared, self.given))

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses to dial that are known so far, without duplicates."""
        found = [
            self._found[seed] if self.is_shared(seed) else (seed,)
            for seed in self.given
            if seed in self._found
        ]
        return tuple(dict.fromkeys(chain(*found)))

    async def refresh(self) -> None:
        """Resolve the seeds, unless they were resolved within the last `LOOK_UP_S`."""
        if trio.current_time() < self._looked_up_s + LOOK_UP_S:
            return
        async with trio.open_nursery() as nursery:
            for seed in dict.fromkeys(self.given):
                nursery.start_soon(self._refresh, seed)
        self._looked_up_s = trio.current_time()

    def resolving_to(self, address: str) -> list[str]:
        """Return the seeds that have resolved to the numeric ``address``."""
        return [seed for seed, found in self._found.items() if address in found]

    def is_shared(self, seed: str) -> bool:
        """Return whether ``seed`` stands for several nodes."""
        return self._expect > len(self.given) or seed in self._shared

    async def _refresh(self, seed: str) -> None:
        """Resolve one seed, and record its addresses or the reason for the failure."""
        # A shared name cannot be dialled as it is, so its lookup is awaited however long it takes.
        with trio.move_on_after(math.inf if self.is_shared(seed) else WAIT_S):
            try:
                self._found[seed] = found = nodes_at(await self.look_up(seed))
                self.reasons.pop(seed, None)
                if len(found) > 1:
                    self._shared.add(seed)
            except NodeUnavailable as error:  # Keep trying the addresses from earlier lookups.
                self.reasons[seed] = error.message
            return
        # The lookup has timed out, so assume that the name belongs to a single node.
        self._found.setdefault(seed, (seed,))


def nodes_at(resolved: Sequence[str]) -> Sequence[str]:
    """Return one address per node, given all the addresses that a DNS name resolves to.

    A node may have both an IPv4 and an IPv6 address, so only one family is used. That is the family
    with more addresses, or IPv4 if there is a tie.
    """
    addresses = [numeric_address(endpoint) for endpoint in resolved]
    ipv6 = [address for address in addresses if address.startswith("[")]
    ipv4 = [address for address in addresses if not address.startswith("[")]
    return ipv6 if len(ipv6) > len(ipv4) else ipv4

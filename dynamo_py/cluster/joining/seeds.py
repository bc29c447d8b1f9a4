"""The addresses at which a node looks for its cluster.

A seed mostly names one node, which is dialled by that name. It may also be one name for all nodes,
as an orchestrator gives it to a service. Then each address that the name has is dialled by itself:
by the name one would reach any of them, and tell that one the name as its own address. Names are
looked up again as long as anybody asks, since they may lead to other nodes by then, or to more.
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
"""How often names are looked up at most."""
WAIT_S = 2.0
"""How long a slow name server may keep the other seeds waiting. A name that it has not found by
then is taken for that of one node, which is dialled as soon as its address is known."""


class Seeds:
    """The seeds that a node was given, and the addresses that they stand for."""

    def __init__(self, given: Sequence[str], look_up: LookUp, *, expect: int = 0) -> None:
        """If more nodes are expected than there are seeds, each stands for several."""
        self.given = given
        self.look_up = look_up
        self._expect = expect
        self._found: dict[str, Sequence[str]] = {}
        self._shared: set[str] = set()
        """The seeds that have had several addresses."""
        self._looked_up_s = -math.inf
        self.reasons: dict[str, str] = {}
        """Why a name leads nowhere, by seed."""

    @property
    def are_shared(self) -> bool:
        """Whether one of them stands for several nodes: more may turn up later."""
        return any(map(self._is_shared, self.given))

    @property
    def addresses(self) -> tuple[str, ...]:
        """What to dial, as far as it is known, without duplicates."""
        found = [
            self._found[seed] if self._is_shared(seed) else (seed,)
            for seed in self.given
            if seed in self._found
        ]
        return tuple(dict.fromkeys(chain(*found)))

    async def refresh(self) -> None:
        """Look the names up, unless that was done just now."""
        if trio.current_time() < self._looked_up_s + LOOK_UP_S:
            return
        async with trio.open_nursery() as nursery:
            for seed in dict.fromkeys(self.given):
                nursery.start_soon(self._refresh, seed)
        self._looked_up_s = trio.current_time()

    def _is_shared(self, seed: str) -> bool:
        return self._expect > len(self.given) or seed in self._shared

    async def _refresh(self, seed: str) -> None:
        with trio.move_on_after(math.inf if self._is_shared(seed) else WAIT_S):
            try:
                self._found[seed] = found = nodes_at(await self.look_up(seed))
                self.reasons.pop(seed, None)
                if len(found) > 1:
                    self._shared.add(seed)
            except NodeUnavailable as error:  # What it has led to is tried further.
                self.reasons[seed] = error.message
            return
        self._found.setdefault(seed, (seed,))


def nodes_at(places: Sequence[str]) -> Sequence[str]:
    """An address for each node at the places of one name.

    A node may have one of IPv4 and one of IPv6. So only those of one family count: of that which
    has more, or else of IPv4.
    """
    found = [numeric_address(place) for place in places]
    with_v6 = [address for address in found if address.startswith("[")]
    return max([address for address in found if address not in with_v6], with_v6, key=len)

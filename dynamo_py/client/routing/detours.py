"""Decides when a client of a large cluster uses an open link instead of dialing the best node.

Any node can serve any request, at the price of one more hop. A client takes such a *detour* in two
cases:

- It has as many links as it may have. Replacing a link for each request would cost much more.
- One request has failed to connect to several nodes. Their advertised addresses may be unreachable
  from here, and waiting for each of them in turn would use up the request's timeout.

If the dials were only slow, the request returns to those nodes as soon as they are connected. A
detour may have to dial the replicas too, so further detours could use up the timeout.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

from dynamo_py.client.routing.router import Router

MISSES_MAX = 2
"""Number of nodes to which one request may fail to connect before detours start."""
DETOURS_S = 10.0
"""How long requests then avoid waiting for a dial. Links are still opened in the background."""
GIVEN_MAX = 3
"""Maximum number of the user's addresses that a request tries early if no link is open."""


class OpenLinks(Protocol):
    """The part of a client's links that tells which of them are open."""

    def open(self, address: str) -> None:
        """Start to dial ``address``, unless it is linked or being dialed."""
        ...

    def is_connected(self, address: str) -> bool:
        """Return whether there is an open link to ``address``."""
        ...

    def connected(self) -> list[str]:
        """Return the addresses that have an open link."""
        ...

    def is_full(self) -> bool:
        """Return whether the client has as many links as it may have."""
        ...


def return_to_skipped(links: OpenLinks, skipped: list[str], untried: list[str]) -> list[str]:
    """Return ``untried``, preceded by the first address of ``skipped`` that has a link by now.

    ``skipped`` holds the addresses whose dials a request has stopped waiting for. The chosen
    address is removed from it.
    """
    for address in skipped:
        if links.is_connected(address):
            skipped.remove(address)
            return [address, *(each for each in untried if each != address)]
    return untried


class Detours:
    """Reorders the addresses of one client's requests. Threads may share it."""

    def __init__(self, router: Router, given: Sequence[str]) -> None:
        self._router = router
        self._given = given
        self._until_s = -math.inf
        self._turn = 0

    def order(self, links: OpenLinks, order: Sequence[str], now: float) -> Sequence[str]:
        """Return ``order``, but with a linked node first if a detour is needed."""
        if links.is_connected(order[0]):
            return order
        # With room for another link, take a detour only for a while after failed dials, and dial
        # the best node in the background meanwhile.
        if not links.is_full():
            if now >= self._until_s:
                return order
            links.open(order[0])
        return list(dict.fromkeys([*self._linked(links, order), *order]))

    def after_miss(
        self, links: OpenLinks, untried: list[str], misses: int, now: float
    ) -> list[str]:
        """Reorder the remaining addresses of a request that has failed to connect ``misses`` times.

        Each miss looks for a link again, because a slow dial may have finished in the meantime.
        """
        if misses < MISSES_MAX and not links.is_full():
            return untried
        first: Sequence[str] = self._linked(links, untried)
        # Start detours for later requests too. If no link is open, try the addresses that the user
        # gave, which may be reachable although the advertised addresses are not.
        if misses == MISSES_MAX:
            self._until_s = now + DETOURS_S
            first = first or self._given[:GIVEN_MAX]
        return list(dict.fromkeys([*first, *untried]))

    def _linked(self, links: OpenLinks, order: Sequence[str]) -> list[str]:
        """Return one healthy node with an open link, preferably from ``order``, or none."""
        for address in order:
            if links.is_connected(address) and self._router.is_healthy(address):
                return [address]
        # No node of ``order`` qualifies. Rotate through the other linked nodes, to spread the load.
        healthy = list(filter(self._router.is_healthy, links.connected()))
        self._turn += 1
        return [healthy[self._turn % len(healthy)]] if healthy else []

"""Removes a clash by reordering the owners of a short segment of the ring.

A clash is a pair of tokens that are too close together and belong to the same node or zone.
`ring.claim` uses reordering as a last resort if the ring is too constrained to exchange a single
token, for example with four nodes and N = 3. Every node keeps its number of tokens, and the tokens
outside the segment keep their owners. Nodes are identified by number, as in `ring.assignment`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

STEPS_MAX: Final = 1000
"""Maximum number of search steps for one segment. In experiments, more steps helped little."""


def reorder(
    segment: Sequence[int],
    before: Sequence[int],
    after: Sequence[int],
    domains: Sequence[int],
    *,
    changes_max: int,
) -> list[int] | None:
    """Return the segment's owners in an order without clashes, or None if none is found.

    ``before`` and ``after`` are the owners of the tokens on each side of the segment that are close
    enough to clash with it (`Assignment.spacing` - 1 on each side). At most ``changes_max`` tokens
    change owner, and orders with fewer changes are tried first. The search stops after `STEPS_MAX`
    steps, so it may miss a valid order.
    """
    search = _Search(segment, before, after, domains)
    # Reordering changes at least two tokens.
    for changes in range(2, changes_max + 1):
        if search.extend(0, changes):
            return search.owners
    return None


class _Search:
    """A depth-first search for an order without clashes. ``owners`` holds the choices so far."""

    def __init__(
        self,
        segment: Sequence[int],
        before: Sequence[int],
        after: Sequence[int],
        domains: Sequence[int],
    ) -> None:
        self.owners: list[int] = []
        self._segment = segment
        self._domains = domains
        self._domains_before = [domains[node] for node in before]
        """The failure domains of the tokens before the segment, followed by the domains of
        ``owners``."""
        self._domains_after = [domains[node] for node in after]
        self._remaining = Counter(segment)
        """Number of tokens that each node has yet to receive."""
        nodes = sorted(self._remaining)
        self._choices = {old: [old, *(node for node in nodes if node != old)] for old in nodes}
        """Maps a token's current owner to the owners to try, starting with the current owner."""
        self._steps_left = STEPS_MAX

    def extend(self, at: int, changes_left: int) -> bool:
        """Try to choose owners from index ``at`` to the end. Return True on success.

        At most ``changes_left`` of those tokens may get a different owner.
        """
        if at == len(self._segment):
            return self._fits_following_tokens()
        old = self._segment[at]
        # The domains of the preceding tokens that are close enough to clash with this token.
        near = self._domains_before[at:]
        for node in self._choices[old] if changes_left else (old,):
            if self._steps_left <= 0:
                return False
            domain = self._domains[node]
            if not self._remaining[node] or domain in near:
                continue
            self._steps_left -= 1
            self._remaining[node] -= 1
            self.owners.append(node)
            self._domains_before.append(domain)
            if self.extend(at + 1, changes_left - (node != old)):
                return True
            self._domains_before.pop()
            self.owners.pop()
            self._remaining[node] += 1
        return False

    def _fits_following_tokens(self) -> bool:
        """Return whether the end of the chosen order clashes with no token after the segment."""
        # `last` has the domains of the final tokens of the order. Each further token after the
        # segment is close to one fewer of them.
        last = self._domains_before[len(self._segment) :]
        return not any(
            domain in last[distance:] for distance, domain in enumerate(self._domains_after)
        )

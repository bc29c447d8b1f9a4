"""Warns of groups of sorted buckets that are too large or too busy, before they fail.

All of a group lies in one partition, so only the few nodes that hold this share its requests, and
no other node helps.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.observability.log import get_logger
from dynamo_py.wire.keys import SEPARATOR

LARGE_KEYS = 1_000_000
"""What is measured to be repaired and copied without harm to others: tools/bench/groups.py."""
BUSY_PER_S = 1000
BUSY_SHARE = 0.5
"""A group is busy if this share of a node's gets and puts is for it, and `BUSY_PER_S` of them."""
WARNED_MAX = 1000
"""Groups that are remembered, so that each is named once."""

ADVICE = "spread it over several groups, such as NAME-0 to NAME-9"

log = get_logger(__name__)


class GroupWarnings:
    """Names each such group once in the log."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, bytes]] = set()
        self._largest_keys = 0
        self._busiest_per_s = 0.0

    def look(
        self,
        largest: Sequence[tuple[bytes, int]],
        busiest: Sequence[tuple[bytes, float]],
        requests_per_s: float,
    ) -> None:
        """Take in the largest groups with their keys, and the busiest with its requests a second.

        ``requests_per_s`` are all of this node.
        """
        self._largest_keys = largest[0][1] if largest else 0
        self._busiest_per_s = busiest[0][1] if busiest else 0.0
        for group, keys in largest:
            if keys >= LARGE_KEYS:
                self._warn("a group is very large", group, keys=keys)
        for group, per_s in busiest:
            if per_s >= max(BUSY_PER_S, BUSY_SHARE * requests_per_s):
                self._warn("a group has most requests of this node", group, per_second=round(per_s))

    def _warn(self, what: str, group: bytes, **figures: int) -> None:
        if (what, group) in self._warned or len(self._warned) >= WARNED_MAX:
            return
        self._warned.add((what, group))
        bucket, _, name = group.partition(SEPARATOR)
        places = {"bucket": bucket.decode(), "group": name.decode(errors="replace")}
        log.warning(what, **places, **figures, advice=ADVICE)

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "largest_group_keys": self._largest_keys,
            "busiest_group_requests_per_second": round(self._busiest_per_s, 1),
        }

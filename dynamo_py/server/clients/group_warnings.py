"""Warns when a group of keys in a sorted bucket gets too large or too busy, before it causes harm.

All keys of a group are in one partition. So only that partition's few replicas serve the group's
requests, and other nodes cannot share the load.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.server.diagnosis.rules.clients import HOT_GROUP_PER_S, HOT_GROUP_SHARE
from dynamo_py.server.diagnosis.rules.data import GROUP_ADVICE, LARGE_GROUP_KEYS
from dynamo_py.wire.keys import SEPARATOR, short_key

WARNED_MAX = 1000
"""Maximum number of warnings. Each is remembered, so that it is logged only once."""

ADVICE = f"spread it {GROUP_ADVICE}"

log = get_logger("dynamo_py.server.clients.group_warnings")


class GroupWarnings:
    """Logs one warning for each group that is too large or too busy."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, bytes]] = set()
        self._busiest_per_s = 0.0

    def update(
        self,
        largest: Sequence[tuple[bytes, int]],
        busiest: Sequence[tuple[bytes, float]],
        requests_per_s: float,
    ) -> None:
        """Update the metrics, and log a warning for each group that is newly too large or too busy.

        ``largest`` lists groups with their key counts, and ``busiest`` lists groups with their
        requests per second, both in descending order. ``requests_per_s`` is the node's total rate.
        """
        self._busiest_per_s = busiest[0][1] if busiest else 0.0
        for group, keys in largest:
            if keys >= LARGE_GROUP_KEYS:
                self._warn("a group is very large", group, keys=keys)
        for group, per_s in busiest:
            if per_s >= max(HOT_GROUP_PER_S, HOT_GROUP_SHARE * requests_per_s):
                self._warn("a group has most requests of this node", group, per_second=round(per_s))

    def _warn(self, what: str, group: bytes, **stats: int) -> None:
        warning = what, short_key(group)
        if warning in self._warned or len(self._warned) >= WARNED_MAX:
            return
        self._warned.add(warning)
        bucket, _, name = group.partition(SEPARATOR)
        names = {"bucket": bucket.decode(), "group": name.decode(errors="replace")}
        log.warning(what, **names, **stats, advice=ADVICE)

    def metrics(self) -> dict[str, float]:
        """Return the request rate of the busiest group, as a metric."""
        return {"busiest_group_requests_per_second": round(self._busiest_per_s, 1)}

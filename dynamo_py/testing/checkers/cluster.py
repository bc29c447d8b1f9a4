"""A cluster that has recovered: equal replicas, no hints left, and one owner for each token.

`dynamo_py.testing.final_state` collects what the checkers here look at.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class Replicas:
    """What the primaries of one partition hold: encoded records by node and key."""

    partition: int
    held: Mapping[str, Mapping[bytes, bytes]]


def check_replicas_are_equal(replicas: Iterable[Replicas]) -> list[str]:
    """Finds keys that the primaries of a partition do not hold alike. O(records)."""
    violations = []
    for of_partition in replicas:
        keys = sorted({key for rows in of_partition.held.values() for key in rows})
        for key in keys:
            values = {node: rows.get(key) for node, rows in of_partition.held.items()}
            if len(set(values.values())) > 1:
                lacking = [node for node, value in values.items() if value is None]
                how = f"missing on {' '.join(lacking)}" if lacking else "not the same everywhere"
                violations.append(f"partition {of_partition.partition}: {key!r} is {how}")
    return violations


def check_no_hints_are_left(hints: Mapping[str, int]) -> list[str]:
    """Finds nodes that still hold hints, by the number of hints of each node."""
    return [f"{node} keeps {count} hints" for node, count in sorted(hints.items()) if count]


def check_all_is_decided(proposals: Mapping[str, int]) -> list[str]:
    """Finds nodes that still hold proposals of strong keys, by the number of each node."""
    return [f"{node} keeps {count} proposals" for node, count in sorted(proposals.items()) if count]


def check_zones(zones: Mapping[int, Sequence[str]]) -> list[str]:
    """Finds partitions that do not use as many zones as they could.

    ``zones`` has the zone of each primary, by partition.
    """
    count = len({zone for each in zones.values() for zone in each})
    return [
        f"partition {partition} has its replicas in {' '.join(each)}, of {count} zones"
        for partition, each in zones.items()
        if len(set(each)) < min(count, len(each))
    ]


class NodeOwnership(NamedTuple):
    """What one node reports of the ring."""

    owners: Sequence[str]
    """The name of each token's owner, empty if the node does not know the owner."""
    is_settled: bool
    """Whether it has no token that it should give away."""
    to_clean: int
    """The partitions that it still holds without being a primary."""


def check_ownership(reports: Mapping[str, NodeOwnership], members: Iterable[str]) -> list[str]:
    """Finds tokens without a valid owner, and unfinished transfers.

    ``reports`` are by node; ``members`` are the nodes that may own tokens.
    """
    allowed = set(members)
    found = []
    for name, report in reports.items():
        unowned = [token for token, owner in enumerate(report.owners) if owner not in allowed]
        if unowned:
            found.append(f"{name}: {len(unowned)} tokens have no owner that is a member")
        if not report.is_settled:
            found.append(f"{name} has tokens still to give away")
        if report.to_clean:
            found.append(f"{name}: {report.to_clean} partitions are still to be cleaned up")
    tables = {tuple(report.owners) for report in reports.values()}
    if len(tables) > 1:
        found.append(f"some tokens have two owners: there are {len(tables)} tables")
    return found

"""Checks that a cluster has recovered from its faults: replicas are equal, no hints are left, and
each token has one owner.

`dynamo_py.testing.final_state` collects the input for these checkers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dynamo_py.causality.intents import stored_entries


@dataclass(frozen=True, slots=True)
class Replicas:
    """The encoded records that the primaries of one partition hold, by node name and key."""

    partition: int
    held: Mapping[str, Mapping[bytes, bytes]]


def check_replicas_are_equal(replicas: Iterable[Replicas]) -> list[str]:
    """Return a violation for each key that differs between the primaries of its partition.

    The cost is O(records).
    """
    violations = []
    for of_partition in replicas:
        keys = sorted({key for rows in of_partition.held.values() for key in rows})
        for key in keys:
            values = {node: rows.get(key) for node, rows in of_partition.held.items()}
            if len(set(values.values())) > 1:
                missing_on = [node for node, value in values.items() if value is None]
                how = (
                    f"missing on {' '.join(missing_on)}"
                    if missing_on
                    else "not the same everywhere"
                )
                violations.append(f"partition {of_partition.partition}: {key!r} is {how}")
    return violations


def check_no_hints_are_left(hints: Mapping[str, int]) -> list[str]:
    """Return a violation for each node that still holds hints.

    ``hints`` maps each node's name to its number of hints.
    """
    return [f"{node} keeps {count} hints" for node, count in sorted(hints.items()) if count]


def check_all_is_decided(proposals: Mapping[str, int]) -> list[str]:
    """Return a violation for each node that still holds Paxos proposals for strong keys.

    ``proposals`` maps each node's name to its number of proposals.
    """
    return [f"{node} keeps {count} proposals" for node, count in sorted(proposals.items()) if count]


def check_transactions_are_finished(replicas: Iterable[Replicas]) -> list[str]:
    """Return a violation for each transaction entry that a primary still stores.

    An unfinished transaction keeps its state as entries (intents and marks) in the records of its
    keys. None may remain in a cluster that has recovered.
    """
    return [
        f"{node} keeps {entry} on {key!r}"
        for of_partition in replicas
        for node, rows in of_partition.held.items()
        for key, record in rows.items()
        for entry in stored_entries(record)
    ]


def check_zones(zones: Mapping[int, Sequence[str]]) -> list[str]:
    """Return a violation for each partition whose replicas span fewer zones than they could.

    ``zones`` maps each partition to the zones of its primaries.
    """
    zones_count = len({zone for used in zones.values() for zone in used})
    return [
        f"partition {partition} has its replicas in {' '.join(used)}, of {zones_count} zones"
        for partition, used in zones.items()
        if len(set(used)) < min(zones_count, len(used))
    ]


class NodeOwnership(NamedTuple):
    """One node's view of token ownership on the ring."""

    owners: Sequence[str]
    """The name of each token's owner, or an empty string if the node does not know the owner."""
    is_settled: bool
    """Whether the node has no tokens left to hand over to other nodes."""
    to_clean: int
    """The number of partitions that the node still stores although it is not a primary for them."""


def check_ownership(reports: Mapping[str, NodeOwnership], members: Iterable[str]) -> list[str]:
    """Return violations for tokens without exactly one valid owner, and for unfinished transfers.

    ``reports`` maps each node's name to its view. ``members`` names the nodes that may own tokens.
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
    # Each node's list of owners is its ownership table, and all tables must be equal.
    tables = {tuple(report.owners) for report in reports.values()}
    if len(tables) > 1:
        found.append(f"some tokens have two owners: there are {len(tables)} tables")
    return found

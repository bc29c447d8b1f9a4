"""Asserts the conditions under which a node may delete a replica. No I/O.

`Cleanup` decides what to delete, and gives up with an error if a condition does not hold. These
assertions state the conditions a second time, so that a bug in that decision stops the node before
it loses data. docs/design/ownership-transfer.md#safety-conditions gives the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from dynamo_py.background.repair.anti_entropy.exchange import ExchangeOutcome
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.cluster.view import ClusterView


class CleanupEvidence(msgspec.Struct):
    """Shows that other nodes have all records of one replica."""

    partition: int
    view: ClusterView
    """The view in which this node decided whether to compare the replica with the primaries."""
    root: int | None
    """The root hash of the records that the other nodes have, without those already deleted."""
    exchanges: Mapping[bytes, ExchangeOutcome] | None
    """The result of sending the records to each primary, or None if a successor confirmed them."""


def assert_unneeded(
    view: ClusterView, partition: int, *, is_receiving: bool, is_logged: bool
) -> None:
    """Assert that no request, transfer or feed reader relies on this node's replica."""
    primaries = view.preference_list(partition).primaries
    assert view.me not in primaries, "a primary keeps its replica"
    assert not is_receiving, "a receiver keeps its replica"
    assert not is_logged, "a replica stays while its change log is running"
    count = view.regions[view.region].current
    assert not is_handing_over(count), "a replica stays during the handover after a step down of N"


def assert_stored_elsewhere(view: ClusterView, evidence: CleanupEvidence) -> None:
    """Assert that the deletion leaves each record on as many disks as before."""
    # Without exchanges, the evidence is the confirmation of the node that replaced this node.
    if evidence.exchanges is None:
        primaries = evidence.view.preference_list(evidence.partition).primaries
        assert evidence.view.hinted.isdisjoint(primaries), (
            "a successor's confirmation is not enough while hints wait for a primary"
        )
    else:
        stored = {node for node, outcome in evidence.exchanges.items() if not outcome.failed}
        assert stored.issuperset(view.preference_list(evidence.partition).primaries), (
            "a replica stays until every current primary has stored its records"
        )


def assert_unchanged(evidence: CleanupEvidence, root: int | None) -> None:
    """Assert that the replica, whose root hash is now ``root``, has no unconfirmed record."""
    assert root is not None, "a replica stays while its contents are unknown"
    assert root == evidence.root, "a replica stays if it has changed since it was confirmed"

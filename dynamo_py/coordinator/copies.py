"""This node's copy of a key, for a client that compares two copies by itself.

That is a get without a coordinator (DeCandia et al. 2007, section 6.4): a client whose get is alone
asks two primaries at once, and saves the way from the one to the other and back. Where their copies
differ, or one of them does not count and has no placement, it asks a coordinator after all, which
merges and repairs.

Two such requests cost the nodes half as much again as a get that a coordinator carries out with
others. So a node that is busy with others says so, and its clients turn to coordinators for a
while.
"""

from __future__ import annotations

from dynamo_py.cluster.maps.buckets import apply_read_defaults
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.bucket_kinds import older_members
from dynamo_py.coordinator.get import OwnCopies
from dynamo_py.coordinator.replicas.quorum import needs_of_get
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.ring import is_sorted
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import Copy, GetCopy, Quorum
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.peer.replicas import ReplicaGet

COPIES = 2
"""How many copies such clients compare."""


def own_copy(
    view: ClusterView, own_copies: OwnCopies, asked: GetCopy, now_ms: int, *, is_busy: bool
) -> Copy:
    """The answer to ``asked``."""
    split_routing_key(asked.key)  # Raises if it is none.
    partition = view.partition_of(asked.key)
    route, name = view.route(partition), view.name_of(view.me)
    if is_strong(asked.key) or (is_sorted(asked.key) and older_members(view)):
        return Copy(None, 0, now_ms, name, 0, is_busy)
    found = own_copies([ReplicaGet(partition, asked.key, 0)]).records[0]
    quorum = apply_read_defaults(view.buckets.properties_of_key(asked.key), Quorum())
    if (
        found is None
        or not found.complete
        or view.me not in route.primaries
        or max(needs_of_get(quorum, len(route.primaries))) != COPIES
        # A node for which others keep hints lacks what those hold. One that is down is not asked.
        or any(node in view.hinted and node in view.up for node in route.primaries)
    ):
        return Copy(None, 0, now_ms, name, 0, is_busy)
    record = found.record
    digest = 0 if record is None else digest_of(asked.key, record)
    if not asked.with_record:
        record = None
    return Copy(record, digest, now_ms, name, route.placement_digest, is_busy)

"""Answers direct reads, in which a client compares the records of two primaries itself.

A direct read is a get without a coordinator (DeCandia et al. 2007, section 6.4). A client that has
no other get in flight asks two primaries concurrently, which saves the round trip between them. If
their records differ, or if one replica cannot count towards the quorum (its reply then has no
placement digest), the client falls back to a coordinator, which merges and repairs the records.

The two requests cost the nodes about 1.5 times as much as a get that a coordinator runs in a batch.
A busy node therefore says so in its reply, and its clients use coordinators for a while.
"""

from __future__ import annotations

from dynamo_py.causality.bare_records import bare_record
from dynamo_py.cluster.maps.buckets import apply_read_defaults
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.get import OwnCopies
from dynamo_py.requests.coordinator.replicas.quorum import needs_of_get
from dynamo_py.ring import is_sorted
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import Copy, GetCopy, Quorum
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.levels import LEVEL_WITH_SORTED
from dynamo_py.wire.peer.replicas import ReplicaGet

COPIES = 2
"""Number of replicas that a client compares in a direct read."""


def own_copy(
    view: ClusterView, own_copies: OwnCopies, asked: GetCopy, now_ms: int, *, is_busy: bool
) -> Copy:
    """Answer a direct read from this node's replica.

    If the replica cannot count towards the quorum, the reply has no record and its placement digest
    is 0.
    """
    split_routing_key(asked.key)  # Raises if the key is malformed.
    partition = view.partition_of(asked.key)
    route, name = view.route(partition), view.name_of(view.me)
    # A release without sorted buckets would place a sorted key in another partition.
    may_be_misplaced = is_sorted(asked.key) and view.members_known_to_lack(LEVEL_WITH_SORTED)
    # A strong key needs consensus. A placement digest of 0 sends the client to a coordinator.
    if is_strong(asked.key) or may_be_misplaced:
        return Copy(None, 0, now_ms, name, 0, is_busy)
    found = own_copies([ReplicaGet(partition, asked.key, 0)]).records[0]
    quorum = apply_read_defaults(view.buckets.properties_of_key(asked.key), Quorum())
    # `found` is None if the record is damaged, and `complete` means that the replica is in sync.
    if (
        found is None
        or not found.complete
        or view.me not in route.primaries
        # The client compares exactly `COPIES` replicas, which has to be the bucket's read quorum.
        or max(needs_of_get(quorum, len(route.primaries), view.quorum_max)) != COPIES
        # A primary for which other nodes hold hints is missing those writes. A primary that is down
        # does not matter, because it is not asked.
        or any(node in view.hinted and node in view.up for node in route.primaries)
    ):
        return Copy(None, 0, now_ms, name, 0, is_busy)
    record = found.record
    digest = 0 if record is None else digest_of(asked.key, record)
    # The client compares by digest, so it does not need the record from both replicas.
    if not asked.with_record:
        record = None
    elif asked.bare:
        record = bare_record(record)
    return Copy(record, digest, now_ms, name, route.placement_digest, is_busy)

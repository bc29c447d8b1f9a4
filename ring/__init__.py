"""Consistent hashing with virtual nodes: maps keys to partitions, and partitions to nodes.

This package has only pure functions and immutable values. It uses no I/O, clock or randomness, and
you can use it without the store. It implements Dynamo's third partitioning strategy (DeCandia et
al. 2007, section 6.2): the ring has Q equal partitions with one token each, and the tokens are
divided evenly among the nodes.

    key --position--> 64-bit number --partition_of--> partition --PreferenceLists--> nodes

    nodes and weights --claim--> target owners --plan--> the tokens that must move
"""

# hashing, ring, preference           start here: a key's partition, and its replicas
# claim, assignment, plan             assign tokens to nodes, and compute the moves
# machine_claim, sweep, arcs, shares  the claim for machines that run several nodes
# neighbourhoods                      the nodes that may store a partition
# The remaining modules serve the claims in special cases, such as small rings and zones.

from __future__ import annotations

from .claim import Claimant, claim, tokens_min
from .hashing import (
    SORTED,
    check_partitions,
    group_of,
    is_sorted,
    partition_of,
    partitions_of,
    position,
    position_of,
)
from .neighbourhoods import NEIGHBOURS_MIN, neighbourhood, partitions_near
from .plan import Change, Transfer, change_of, changes, plan
from .preference import PreferenceList, PreferenceLists, preference_list
from .ring import Machine, Node, Ring, Zone

__all__ = [
    "NEIGHBOURS_MIN",
    "SORTED",
    "Change",
    "Claimant",
    "Machine",
    "Node",
    "PreferenceList",
    "PreferenceLists",
    "Ring",
    "Transfer",
    "Zone",
    "change_of",
    "changes",
    "check_partitions",
    "claim",
    "group_of",
    "is_sorted",
    "neighbourhood",
    "partition_of",
    "partitions_near",
    "partitions_of",
    "plan",
    "position",
    "position_of",
    "preference_list",
    "tokens_min",
]

"""Changing the membership and draining nodes.

These messages identify nodes by name, not by id, because operators use names.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.cluster import Reason
from dynamo_py.wire.messages import (
    LIVE_NODE,
    LIVE_RECENT_NODE,
    RECENT_NODE,
    Counter,
    Done,
    Message,
    Name,
    Request,
    message,
    request,
    unless,
)
from dynamo_py.wire.rights import ADMIN_ALL, READ_ALL

JOIN = "join"
LEAVE = "leave"
REMOVE = "remove"
REPLACE = "replace"


@message(91, fields_before=(2, 2, 2, 2, 2))
class Changed(Message, frozen=True):
    """The reply to `ChangeMember`, `ChangeMachine`, `CommitChanges` and `ClearChanges`."""

    done: list[str]
    """The changes that this request made, as human-readable lines."""
    staged: list[str]
    """The changes that are now waiting for `CommitChanges`, as human-readable lines."""
    done_reasons: list[Reason] | None = None
    """A machine-readable form of each line of ``done``, in the same order. It is None if the node
    is below level 5."""


@request(90, changes_state=True, needs=ADMIN_ALL, delivery=LIVE_NODE)
class ChangeMember(Request[Changed], frozen=True):
    """Add a node to the cluster, or make it leave, or remove or replace it.

    The request fails with `WrongState` if the node does not exist, if nothing would change, or if
    data may be lost.
    """

    kind: Name
    """The change: ``join``, ``leave``, ``remove`` or ``replace``. ``join`` admits a node that is
    waiting to join, or cancels a leave. ``remove`` is for a dead node."""
    node: Name
    """The name of the node to change."""
    other: str = ""
    """For ``replace``, the name of the replacement node."""
    force: bool = False
    """Whether to make the change even if data may be lost."""
    is_staged: bool = False
    """Whether to stage the change, so that it takes effect only with the next `CommitChanges`."""
    attempt: Counter = 0
    """0 for the first attempt, and one higher for each retry. A retry succeeds if an earlier
    attempt has already made the change."""


@request(107, changes_state=True, needs=ADMIN_ALL, since=5, delivery=LIVE_RECENT_NODE)
class ChangeMachine(Request[Changed], frozen=True):
    """Make all nodes of a machine leave, or remove or replace them, in one change.

    The request is safe to repeat. It fails with `WrongState`, and changes no node, if the machine
    does not exist or if data may be lost.
    """

    kind: Name
    """The change: ``leave``, ``remove`` or ``replace``."""
    machine: str
    """The name of the machine, or ``REGION/NAME`` if several regions have a machine of that
    name."""
    other: str = ""
    """For ``replace``, the name of the new machine, whose nodes are waiting to join."""
    force: bool = False
    """Whether to make the change even if data may be lost."""
    is_staged: bool = False
    """Whether to stage the change, so that it takes effect only with the next `CommitChanges`."""


@request(92, changes_state=True, needs=ADMIN_ALL, delivery=LIVE_NODE)
class CommitChanges(Request[Changed], frozen=True):
    """Apply all staged membership changes.

    The request fails if no changes are staged, or if data may be lost.
    """

    force: bool = False
    """Whether to apply the changes even if data may be lost."""
    attempt: Counter = 0
    """0 for the first attempt, and one higher for each retry. A retry succeeds if an earlier
    attempt has already made the change."""


@request(93, changes_state=True, needs=ADMIN_ALL, delivery=LIVE_NODE)
class ClearChanges(Request[Changed], frozen=True):
    """Discard all staged membership changes. Nodes waiting to join are rejected and shut down."""


class PlanNode(NamedTuple):
    """The state of one node before and after the planned membership changes."""

    name: str
    """The name of the node."""
    zone: str
    """The node's zone."""
    weight: Counter
    """The node's weight, relative to the other nodes. It determines the node's share of the
    tokens."""
    membership: str
    """The current state: ``joining``, ``member``, ``leaving`` or ``removed``."""
    membership_after: str
    """The state after the changes."""
    tokens: Counter
    """The number of ring tokens that the node owns now."""
    tokens_after: Counter
    """The number of ring tokens that it will own after the changes."""
    bytes: int
    """The size of the partitions that the node is a primary of now, or -1 if unknown."""
    bytes_after: int
    """The size of the partitions that it will be a primary of after the changes, or -1 if
    unknown."""


class PlanMove(NamedTuple):
    """A ring token that the planned changes move to another node."""

    token: Counter
    """The token number."""
    giver: str
    """The name of the current owner."""
    receiver: str
    """The name of the new owner."""
    bytes: int
    """The size of one replica of the token's partition, or -1 if unknown."""


@message(95)
class Plan(Message, frozen=True):
    """The reply to `GetPlan`."""

    staged: list[str]
    """The staged changes, as human-readable lines. If the list is empty, the plan describes the
    change that is already in progress."""
    nodes: list[PlanNode]
    """The state of each node before and after the changes."""
    moves: list[PlanMove]
    """The tokens that get a new owner."""
    copies: Counter
    """The number of partition replicas that nodes will have to fetch. Moving one token can require
    several replicas, or none."""
    bytes: Counter
    """The total size of the replicas to fetch, counting only those whose size is known."""
    unsized: Counter
    """The number of replicas to fetch whose size is unknown."""
    partitions: Counter
    """The number of partitions (Q)."""
    replicas: Counter
    """The number of primaries per partition after the changes."""
    zones: Counter
    """The number of zones that own tokens after the changes. For a node without a zone label, its
    machine counts as a zone of its own."""
    spread: Counter
    """The number of partitions whose primaries are all in different zones after the changes."""
    problem: str
    """The reason why committing the staged changes would currently fail, or empty if it would
    succeed."""
    silent: list[str]
    """The names of the members that did not report the sizes of their partitions."""


@request(94, changes_state=False, needs=READ_ALL)
class GetPlan(Request[Plan], frozen=True):
    """Preview which data the staged membership changes would move.

    If no changes are staged, the reply shows the data that earlier changes still have to move.
    """

    is_sized: bool = True
    """Whether to collect the partition sizes from all members."""


@message(111, since=1)
class Loss(Message, frozen=True):
    """The reply to `GetLoss`. It counts the partitions by how many of their replicas would be
    lost."""

    nodes: list[Name]
    """The names of the nodes that are assumed to be lost: the nodes in the request, and all nodes
    that are down."""
    partitions: Counter
    """The total number of partitions (Q). Each has about the same share of the keys."""
    gone: Counter
    """The number of partitions that would lose all of their replicas."""
    newest: Counter
    """The number of partitions that would lose a majority of their replicas, but not all. They may
    lose their newest writes, because by default only a majority acknowledges a write."""
    touched: Counter
    """The number of partitions that would lose at least one replica, but less than a majority."""


@request(110, changes_state=False, needs=READ_ALL, since=1)
class GetLoss(Request[Loss], frozen=True):
    """Ask how much data may be lost if some members are removed."""

    nodes: list[Name]
    """The names of the members. An empty list means the members whose removal is staged."""


class HintsLeft(NamedTuple):
    """Hints that remain on a drained node's disk because they cannot be delivered."""

    target: str
    """The name of the node that the hints are for."""
    hints: Counter
    """The number of hints."""
    reason: str
    """``is down`` if the target is down, or ``takes none`` if it is up but delivery makes no
    progress."""


@message(101, since=1)
class Drained(Message, frozen=True):
    """The reply to `DrainNode`.

    From now on, the drained node rejects client requests about keys with `NodeUnavailable` and the
    outcome ``not_applied``.
    """

    already: bool
    """Whether the node was already drained before this request."""
    delivering: Counter
    """The number of hints that the node is still delivering. Once this is 0, you can stop the
    node."""
    left: list[HintsLeft]
    """The hints that cannot be delivered, with one entry per target."""


@request(100, changes_state=True, needs=ADMIN_ALL, nodes_ask=True, since=1, delivery=LIVE_NODE)
class DrainNode(Request[Drained], frozen=True):
    """Take a node out of service until it is restarted.

    You can send this to any node, which forwards it to the named node. The reply arrives within
    about a second. Repeat the request to follow the progress. It fails with `WrongState` if too few
    nodes would remain to form quorums.
    """

    node: str
    """The name of the node to drain."""
    force: bool = False
    """Whether to drain the node even if too few nodes would remain to form quorums."""


@request(108, changes_state=False, needs=ADMIN_ALL, since=5, delivery=RECENT_NODE)
class CheckDrain(Request[Done], frozen=True):
    """Check that all nodes of a machine can be drained together, without draining any of them.

    The request fails with `WrongState` if too few nodes would remain to form quorums.
    """

    machine: str
    """The name of the machine, as in `ChangeMachine`."""


class ReplicaSpace(NamedTuple):
    """The data that one node holds before and after a change of the number of replicas."""

    name: str
    """The name of the node."""
    bytes: int
    """The size of its replicas now, or -1 if it is unknown."""
    bytes_after: int
    """The size of its replicas after the change, or -1 if it is unknown."""


@message(192, since=3)
class ReplicasPlan(Message, frozen=True):
    """The reply to `SetReplicas`."""

    region: str
    """The name of the region."""
    replicas: Counter
    """Its current number of replicas (N)."""
    target_replicas: Counter
    """The N that it is changing to."""
    nodes: list[ReplicaSpace]
    """The disk space that each of its nodes needs."""
    waiting_for: list[str]
    """The reasons that the change cannot proceed now, as human-readable lines."""


@request(
    191, changes_state=unless("is_dry_run"), needs=ADMIN_ALL, since=3, delivery=LIVE_RECENT_NODE
)
class SetReplicas(Request[ReplicasPlan], frozen=True):
    """Start changing a region's number of replicas (N).

    The nodes make the change in the background, by one replica at a time.
    """

    replicas: int
    """The new N."""
    region: str = ""
    """The name of the region. It may be empty if the cluster has only one."""
    force: bool = False
    """Whether to make the change even if it leaves a single replica, or if a bucket's read and
    write quorums would no longer overlap."""
    is_dry_run: bool = False
    """Whether to only validate the request and return the plan."""

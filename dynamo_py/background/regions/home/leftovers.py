"""Checks that no node outside the home still holds a proposal from an earlier term.

A takeover fences only majorities. Another node may hold a proposal that the home has never seen,
and a later move could bring that proposal back. Until this check succeeds, a get therefore proposes
its result again, as it does while a primary has not promised (`Proposer.plan`).
"""

from __future__ import annotations

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.levels import LEVEL_WITH_NEIGHBOURHOODS
from dynamo_py.wire.peer.ballots import AskPromise, GetBallots

REQUESTS_IN_FLIGHT_MAX = 64
"""Maximum number of partitions that a node is asked about concurrently."""


async def has_no_proposals(peers: PeerAsking, view: ClusterView, node: bytes) -> bool:
    """Return whether ``node`` confirms that it knows the open term, and holds no proposal."""
    is_clear = True

    async def check(partition: int) -> None:
        nonlocal is_clear
        try:
            # The node replies only once the deletion of its proposals is on disk.
            # With ballot 0, it promises nothing and only lists the partition's proposals.
            asked = AskPromise(partition, 0, 0, view.me)
            if is_clear and (await ask(peers, view, node, asked)).proposals:
                is_clear = False
        except DynamoError:
            is_clear = False

    try:
        # Ask for the term first, because a node that has missed the move still accepts proposals.
        # An empty `GetBallots` is enough, because every reply names the home.
        known = (await ask(peers, view, node, GetBallots([]))).home
        if known.opened != view.regions.home_state.opened:
            return False
        if view.nodes[node].is_known_to_support(LEVEL_WITH_NEIGHBOURHOODS):
            # One reply covers all partitions.
            return (await ask(peers, view, node, AskPromise(0, 0, 0, view.me))).is_cleared
    except DynamoError:
        return False
    # A node with an older release has to be asked about each partition.
    await for_each(range(view.ring.partitions), check, at_once=REQUESTS_IN_FLIGHT_MAX)
    return is_clear

"""Lets a replica that copies Paxos promises learn of a move of the home."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.links import Links
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import Ballots, Promised


class FenceInheritingPeers(Peers):
    """The `Peers` of background work, which learn of a move from every reply with promises.

    A replica that inherits a vote has to inherit its fence. Otherwise it could form a majority with
    a node that has missed the move. The state is stored before the promises that follow it.
    """

    background_s = ANSWER_S

    def __init__(
        self,
        links: Links,
        state: ClusterState,
        local: Callable[[Message, OnReply], None],
        foreground: Peers,
    ) -> None:
        super().__init__(links, state, local, gate=foreground.gate, in_flight=foreground.in_flight)
        self._state = state

    def ask(
        self, view: ClusterView, node: bytes, message: Message, *, wait_s: float, on_reply: OnReply
    ) -> None:
        """See `Peers.ask`."""

        def inherit(reply: Message | DynamoError) -> None:
            regions = self._state.members.regions
            if isinstance(reply, Ballots | Promised) and reply.home != regions.home_state:
                self._state.merge((), (), regions=regions.with_home(reply.home))
            on_reply(reply)

        super().ask(view, node, message, wait_s=wait_s, on_reply=inherit)

"""Handles the gossip, the cluster state and the join requests that other nodes send."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.dispatch import (
    FrameHandlers,
    Report,
)
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import (
    ElectFounder,
    GetTable,
    GetTableDigests,
    Gossip,
    Join,
    Table,
)


class MembershipRequests:
    """Passes other nodes' messages about the cluster to this node's `Membership`."""

    def __init__(
        self,
        membership: Membership,
        incoming_links: IncomingLinks,
        *,
        admit: Callable[[Link, Frame, Join], None],
        on_time: Callable[[bytes, int], None],
        has_node_certificate: Callable[[Connection], bool],
    ) -> None:
        """``admit`` handles joins, and replies later.

        ``on_time`` receives the sender's id and the timestamp of each gossip message.
        """
        self._membership = membership
        self._incoming_links = incoming_links
        self._on_time = on_time
        self._has_node_certificate = has_node_certificate
        self.handlers: FrameHandlers = {
            Gossip: self._gossip,
            Table: self._table,
            Join: admit,
            ElectFounder: self._refuse_election,
        }
        self.reports: dict[type[Message], Report] = {
            GetTable: lambda asked: membership.state.message(),
            GetTableDigests: lambda asked: membership.digests(),
        }

    def _gossip(self, link: Link, frame: Frame, gossip: Gossip) -> None:
        if (node := self._incoming_links.node_of(link)) is not None:
            self._on_time(node, frame.timestamp)
        self._membership.receive(gossip.payload)

    def _table(self, link: Link, frame: Frame, table: Table) -> None:
        is_authenticated = self._has_node_certificate(link.connection)
        self._membership.receive_table(table, is_authenticated=is_authenticated)
        link.reply(frame, Done())

    def _refuse_election(self, link: Link, frame: Frame, asked: ElectFounder) -> None:
        link.reply(frame, to_message(WrongState("this node has a cluster: join it")))

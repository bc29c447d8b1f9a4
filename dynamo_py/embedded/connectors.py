"""The connectors of clients that use only an embedded node, even if it is in a cluster."""

from __future__ import annotations

from copy import copy

import msgspec

from dynamo_py.client.arguments import OPEN
from dynamo_py.client.transport.connector import Connector
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable
from dynamo_py.storage.directory import IN_MEMORY
from dynamo_py.wire.client.cluster import Ring

NO_CONTACT = (
    "worker processes cannot connect to an embedded store: use scan(values=True), or open the node"
    ' with listen="127.0.0.1:0" and take the bucket from connect(node.addresses["client"])'
)


def location_of(data_dir: str) -> str:
    return "in memory" if data_dir == IN_MEMORY else f"in {data_dir!r}"


class OwnNodeConnector(Connector):
    """Leads to a node in a thread of this process."""

    is_embedded = True
    why_private = NO_CONTACT
    why_not_after_fork = (
        "this node runs in the process that this one was forked from: give it a port by `listen`,"
        " and connect to that, or open it with shared=True or a file: URL"
    )

    def __init__(self, data_dir: str, label: str = "this process") -> None:
        """A local socket has only a ``label``, and needs neither TLS nor a credential."""
        super().__init__((label,), OPEN)
        self._data_dir = data_dir

    def location(self, cluster: str) -> str:
        return location_of(self._data_dir)

    def reachable(self, ring: Ring) -> Ring:
        nodes = [node._replace(client_address="") for node in ring.nodes]
        return msgspec.structs.replace(ring, nodes=nodes)

    def why_no_answer(self, *, is_single_node: bool) -> str:
        if not is_single_node:  # The cause may be another node.
            return ""
        return "the node runs in this process, which may be busy, or its disk may be stalled"

    def explained(self, error: DynamoError, *, is_single_node: bool) -> DynamoError:
        if not isinstance(error, NodeUnavailable | DeadlineExceeded):
            return error
        if (causes := self.why_no_answer(is_single_node=is_single_node)) in error.message:
            return error
        explained = copy(error)  # The requests of one connection share their errors.
        explained.args = (f"{error.message} ({causes})",)
        explained.__cause__ = error.__cause__
        return explained

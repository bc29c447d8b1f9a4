"""The interface through which HTTP handlers use a node."""

from __future__ import annotations

from typing import Protocol

from dynamo_py.client.routing.writes import Writes
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.observability.histogram import Histogram
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.clients.client_requests import ClientRequests
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import Concern
from dynamo_py.wire.messages import Message


class NodeApi(Protocol):
    """The node state that HTTP handlers may read, and the methods that they may call."""

    access_control: AccessControl | None
    """None if the node runs without security."""
    config: NodeConfig
    environment: Environment
    writes: Writes
    requests: ClientRequests
    """Available only once `has_cluster` is true."""

    @property
    def view(self) -> ClusterView:
        """The cluster as this node sees it. Available only once `has_cluster` is true."""
        ...

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses that the node listens on, by role: ``client``, ``peer`` and ``http``."""
        ...

    @property
    def exposure(self) -> Concern | None:
        """A warning with advice if the node is open to anyone, and otherwise None."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether the node serves requests, owns its tokens, and has all its replicas in sync."""
        ...

    @property
    def has_cluster(self) -> bool:
        """Whether the node knows its cluster yet. Until then, it has no status and no metrics."""
        ...

    def why_not_serving(self) -> str:
        """Return a one-line reason why the node is not serving requests, or "" if it is serving."""
        ...

    def why_not_ready(self) -> str:
        """Return a one-line reason why a readiness probe must fail, or "" if it may pass."""
        ...

    @property
    def has_quorum(self) -> bool:
        """Whether the node reaches enough members for the quorums of its region."""
        ...

    @property
    def is_drained(self) -> bool:
        """Whether the node is drained, which means that it rejects clients until it restarts."""
        ...

    @property
    def is_damaged(self) -> bool:
        """Whether the node's store has known damage."""
        ...

    @property
    def is_disk_full(self) -> bool:
        """Whether the disk is full, so that the node rejects all writes except deletes."""
        ...

    @property
    def has_built_index(self) -> bool:
        """Whether all members support indexes, and this node has indexed all index headers."""
        ...

    def metrics(self) -> dict[str, float]:
        """Return the current metrics by name, without the ``dynamo_`` prefix."""
        ...

    def table_usage(self) -> list[TableUsage]:
        """Return how full the node's large caches and tables are."""
        ...

    def histograms(self) -> dict[str, dict[str, Histogram]]:
        """Return the latency histograms since the node started.

        They are keyed by metric name and then by operation. The operation is "" for a metric that
        is not split by operation.
        """
        ...

    async def status(self) -> Status:
        """Return the status of the cluster as this node sees it, with each member's stats."""
        ...

    def take_request(
        self, message: Message, *, timeout_s: float, user: str | None, on_reply: OnReply
    ) -> None:
        """Execute a request on behalf of ``user``, as if a native client had sent it.

        ``on_reply`` is called exactly once with the reply or an error, possibly before this method
        returns.
        """
        ...

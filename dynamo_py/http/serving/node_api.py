"""The API of a node that HTTP handlers use."""

from __future__ import annotations

from typing import Protocol

from dynamo_py.client.routing.writes import Writes
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.net.links.link import OnReply
from dynamo_py.observability.histogram import Histogram
from dynamo_py.runtime.environment import Environment
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.clients.client_requests import ClientRequests
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.messages import Message


class NodeApi(Protocol):
    """What HTTP handlers may read of a node, and ask of it."""

    access_control: AccessControl | None
    """None where it has no users."""
    config: NodeConfig
    environment: Environment
    writes: Writes
    requests: ClientRequests
    """Once `has_cluster` is true."""

    @property
    def view(self) -> ClusterView:
        """The cluster as this node sees it, once `has_cluster` is true."""
        ...

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses that are bound, by role: ``client``, ``peer``, ``http``."""
        ...

    @property
    def exposure(self) -> str:
        """That anybody may use it, and what to do about it; empty if that is not so."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether it serves requests, owns its tokens, and all its copies may vote."""
        ...

    @property
    def has_cluster(self) -> bool:
        """Whether it knows its cluster: if not, it has neither a status nor metrics."""
        ...

    def why_not_serving(self) -> str:
        """Why it does not serve requests, in one line; empty if it does."""
        ...

    @property
    def is_drained(self) -> bool:
        """Whether it refuses clients until it is restarted."""
        ...

    @property
    def is_disk_full(self) -> bool:
        """Whether it refuses all writes but deletes."""
        ...

    def metrics(self) -> dict[str, float]:
        """Its metrics now, by name without the prefix."""
        ...

    def histograms(self) -> dict[str, dict[str, Histogram]]:
        """Durations since the start: by metric name, then by operation, which may be empty."""
        ...

    async def status(self) -> Status:
        """The cluster as this node sees it, with the stats that each member reports."""
        ...

    def take_request(
        self, message: Message, *, timeout_s: float, user: str | None, on_reply: OnReply
    ) -> None:
        """Carry out a request of ``user``, as if it had come from a native client.

        ``on_reply`` is called once, with the answer or an error; perhaps before this returns.
        """
        ...

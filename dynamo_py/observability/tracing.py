"""Where traces are recorded: the parts of clients and nodes that can be observed.

Each such part is passed through the `recorder` once, where it is constructed. The default recorder
returns it unchanged, so traces cost nothing while nobody records them. `dynamo_py.opentelemetry`
sets another recorder, which returns an observing object with the same methods.
"""

from __future__ import annotations

from typing import TypeVar

T = TypeVar("T")


class Recorder:
    """Records nothing."""

    def requests(self, requests: T) -> T:
        """Observe what a client asks (`dynamo_py.client.routing.requests.Requests`)."""
        return requests

    def links(self, links: T) -> T:
        """Send the current trace with each request (`dynamo_py.net.links.links.Links`)."""
        return links

    def timers(self, timers: T) -> T:
        """Keep the current trace for what a timer begins
        (`dynamo_py.runtime.loop.timers.Timers`)."""
        return timers

    def handler(self, handler: T) -> T:
        """Have a function that takes a link and a frame continue the trace of the frame."""
        return handler

    def coordinator(self, coordinator: T) -> T:
        """Observe gets and puts (`dynamo_py.coordinator.coordinator.Coordinator`)."""
        return coordinator

    def replicas(self, replicas: T) -> T:
        """Observe what coordinators ask
        (`dynamo_py.server.peers.replica_requests.ReplicaRequests`)."""
        return replicas

    def routes(self, routes: T) -> T:
        """Observe requests over HTTP (`dynamo_py.http.serving.routes.Routes`)."""
        return routes


class _Current:
    recorder = Recorder()


def recorder() -> Recorder:
    """The recorder of this process."""
    return _Current.recorder


def record_by(another: Recorder) -> None:
    """Hand all that is constructed from now on to ``another`` recorder."""
    _Current.recorder = another

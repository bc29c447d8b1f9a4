"""Hooks for tracing the components of clients and nodes.

Each traceable component is passed through the `recorder` once, when it is constructed. The default
recorder returns the component unchanged, so tracing costs nothing while it is disabled.
`dynamo_py.opentelemetry` installs a recorder that returns a tracing wrapper with the same methods.
"""

from __future__ import annotations


class Recorder:
    """The default recorder, which traces nothing and returns each component unchanged."""

    def requests[T](self, requests: T) -> T:
        """Trace a client's requests (`dynamo_py.client.routing.requests.Requests`)."""
        return requests

    def links[T](self, links: T) -> T:
        """Send the trace context with each request (`dynamo_py.net.links.links.Links`)."""
        return links

    def timers[T](self, timers: T) -> T:
        """Carry the trace context into timer callbacks (`dynamo_py.runtime.loop.timers.Timers`)."""
        return timers

    def handler[T](self, handler: T) -> T:
        """Make a handler, which takes a link and frames, continue the trace of each frame."""
        return handler

    def coordinator[T](self, coordinator: T) -> T:
        """Trace gets and puts (`dynamo_py.requests.coordinator.coordinator.Coordinator`)."""
        return coordinator

    def commits[T](self, commits: T, coordinator: object) -> T:
        """Trace commits (`dynamo_py.requests.strong.transactions.commits.CommitCoordinator`).

        ``coordinator`` is the same node's result of `coordinator`, which sees requests arrive.
        """
        return commits

    def steps[T](self, coordinator: T) -> T:
        """Trace the steps that a commit passes to its node's coordinator."""
        return coordinator

    def replicas[T](self, replicas: T) -> T:
        """Trace the requests that a replica receives from coordinators.

        See `dynamo_py.server.peers.replica_requests.ReplicaRequests`.
        """
        return replicas

    def routes[T](self, routes: T) -> T:
        """Trace HTTP requests (`dynamo_py.server.http.serving.routes.Routes`)."""
        return routes


class _Current:
    recorder = Recorder()


def recorder() -> Recorder:
    """Return this process's current trace recorder."""
    return _Current.recorder


def set_recorder(another: Recorder) -> None:
    """Use the recorder ``another`` for all components that are constructed from now on."""
    _Current.recorder = another

"""A node's connections: its ports, its links to other nodes, and the checks on who connects."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import trio

from dynamo_py.causality import HybridClock
from dynamo_py.cluster.joining.handshakes import Handshakes
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import Removal
from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.cluster.maps.access import NOBODY, AccessMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import LinkOwner, Refusal, one_by_one
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.listener import (
    CONNECTIONS_MAX,
    HELD_BYTES_MAX,
    HELD_BYTES_MAX_SHORT,
    HandshakeChecks,
    Listener,
)
from dynamo_py.net.links.trio_link import Handle, Link
from dynamo_py.net.security.exposure import hosts_of_cluster
from dynamo_py.net.security.node_security import NodeSecurity, refuse_plain
from dynamo_py.node.connection_problems import ConnectionProblems
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Connection, Environment, Listening
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.tracing import recorder
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected
from dynamo_py.runtime.process_limits import FILES_PER_MEMBER, files_max
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.server.access.access_control import access_control_of
from dynamo_py.server.clients.recent_problems import RecentProblems
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import CLIENT, Login, process_name
from dynamo_py.wire.levels import (
    LEVEL_WITH_LOST_MACHINES,
    LEVEL_WITH_SHARED_HOLDS,
    LEVEL_WITH_TRANSACTIONS,
    LEVEL_WITH_ZONE_SPREAD,
    release_of,
)
from dynamo_py.wire.peer.membership import AskProgress

if TYPE_CHECKING:
    from dynamo_py.server.http.serving.server import HttpServer

CLOSE_DELAY_S = 0.5
"""Delay before connections are closed that a change of `security.mode` or of a credential has made
invalid. It lets the connection that requested the change receive its reply first."""
BUFFER_CHECK_S = 1.0
"""Interval between checks of the connections' buffered bytes against their limit."""

log = get_logger("dynamo_py.node.connections")


class Connections:
    """Manages all incoming and outgoing connections of one node."""

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        storage: NodeStorage,
        timestamps: HybridClock,
        timers: Timers,
        on_unexpected: OnUnexpected,
    ) -> None:
        self._config = config
        self.timestamps = timestamps
        self._timers = timers
        self._on_unexpected = on_unexpected
        wall_ms = environment.clock.wall_ms
        self.security = NodeSecurity(config.security, wall_ms=wall_ms, hosts=self._hosts)
        self.environment = self.security.around(environment)
        """The node's environment, with TLS added according to the security settings."""
        self.access_control = access_control_of(
            config,
            self.environment,
            storage,
            lambda: self._config.security,
            self.security.why_refused,
        )
        self.ports = Ports(self.security.is_certified)
        self.incoming_links = IncomingLinks()
        self.removal = Removal(config.name, self.incoming_links)
        self.process = environment.random.getrandbits(64)
        """The number that distinguishes this process from the node's other processes."""
        process = process_name(self.process)
        self.handshakes = Handshakes(config, storage, self.removal, self.ports, process)
        self.on_slow_replies: Subscribers[[]] = Subscribers()
        """Notified repeatedly while the replies of another node arrive slowly."""
        self.links = self._outgoing_links(storage.node_id)
        self.problems = RecentProblems(environment.clock.monotonic)
        """The requests and connections of clients that have recently failed or were slow."""
        self._rejections = ConnectionProblems(self.problems)
        self._listeners: dict[str, Listener] = {}
        self.http_server: HttpServer | None = None
        self._view: ClusterView | None = None
        self._membership: Membership | None = None

    def _outgoing_links(self, me: bytes) -> Links:
        """Construct the pool of the links that this node opens to other nodes."""
        owner = LinkOwner(
            self.environment.clock.monotonic,
            self.timestamps,
            handle=one_by_one(_refuse_on_own_link),
            # This probe is answered from memory, so it adds no work to an overloaded node.
            probe=AskProgress(me),
            slowdown=lambda: self._membership.slowdown() if self._membership else 1.0,
            on_slow_input=self._on_slow_replies,
            on_unexpected=self._on_unexpected,
        )
        return Links(
            self.environment,
            owner,
            hello=self.handshakes.hello,
            on_welcome=self.handshakes.on_welcome,
            node_at=self.handshakes.node_at,
            has_node_certificate=self.security.has_node_certificate,
            on_made=self.handshakes.on_link_made,
            on_lost=self.handshakes.on_link_lost,
            on_refused=self.removal.on_refused,
        )

    def _on_slow_replies(self, link: Link) -> None:
        self.on_slow_replies()
        if self.links.is_bulk(link):
            self.incoming_links.record_slow_input(link)

    def join(self, membership: Membership, second_cluster: SecondCluster) -> None:
        """Start acting as a member of a cluster."""
        self.handshakes.join(membership, self.links, second_cluster)
        self._membership = membership
        state = membership.state
        me = membership.view.me
        # If the others refuse this node for good, it has been removed. Record that here too.
        self.removal.on_final_refusal.subscribe(lambda: state.merge([], [state.removal_of(me)]))

    async def run(self) -> None:
        """Maintain the links, and close connections that are no longer allowed, until cancelled."""
        self._bound_periodically()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.links.run)
            # Start this before the node has a cluster, because it may need new certificates to
            # join.
            nursery.start_soon(
                self.security.run,
                self.environment.offload,
                self.ports.addresses,
                self._close_refused,
            )

    # --- listening ------------------------------------------------------------------------------

    def listen(
        self,
        nursery: trio.Nursery,
        role: str,
        handle: Handle,
        refusal: Callable[[Link, int], Refusal | None] = ignore,
    ) -> None:
        """Accept connections on the port for ``role``, if that port is configured.

        ``handle`` is called with the requests that are received. If the port is already being
        served, ``handle`` replaces its handler for new links. Under overload, ``refusal`` selects
        the requests to reject without decoding them.
        """
        handle = recorder().handler(handle)
        listening = self.ports.listening.get(role)
        if role in self._listeners:
            self._listeners[role].handle_new_links(handle)
        elif listening is not None:
            owner = self._owner_of_incoming_links(handle, refusal)
            if role != CLIENT:
                record = self.incoming_links.record_slow_input
                owner = owner._replace(loop=self.environment.phases(), on_slow_input=record)
            self._listeners[role] = self._listener_for(role, listening, owner)
            nursery.start_soon(self._listeners[role].run)

    def _listener_for(self, role: str, listening: Listening, owner: LinkOwner) -> Listener:
        """Construct the listener for the client port or the peer port. Only clients log in."""
        log_in = None
        check: Callable[[Connection, str], None] = self.security.check
        if role == CLIENT:
            connections_max = self._config.server.client_connections_max
            check = partial(self._rejections.check, check)
            self.security.observe_failures(listening, self._rejections.tls_failed)
            if self.access_control is not None:
                log_in = partial(self._rejections.log_in, self.access_control)
        else:
            connections_max = CONNECTIONS_MAX
            # This sets how long the TLS handshakes of other nodes may wait for their turn.
            self.security.mark_as_peer_port(listening)
        checks = HandshakeChecks(
            check_connection=check,
            # A `Hello` can stop this node, so it counts only at the port that checks for members.
            on_hello=ignore if role == CLIENT else self.handshakes.on_hello,
            is_removed=self.removal.is_removed,
            log_in=log_in,
        )
        return Listener(
            listening,
            owner,
            checks,
            role=role,
            identity=self.handshakes.identity,
            incoming_links=self.incoming_links,
            connections_max=connections_max,
        )

    def _owner_of_incoming_links(
        self, handle: Handle, refusal: Callable[[Link, int], Refusal | None]
    ) -> LinkOwner:
        return LinkOwner(
            self.environment.clock.monotonic,
            self.timestamps,
            handle=handle,
            refusal=refusal,
            on_unexpected=self._on_unexpected,
        )

    async def serve(self, listening: Listening, handle: Handle) -> None:
        """Accept clients at ``listening`` without any security checks, until cancelled."""
        owner = self._owner_of_incoming_links(recorder().handler(handle), refusal=ignore)
        no_checks = HandshakeChecks(
            check_connection=ignore, on_hello=ignore, is_removed=lambda node: False, log_in=None
        )
        identity = self.handshakes.identity
        await Listener(listening, owner, no_checks, role=CLIENT, identity=identity).run()

    def bound_http(self, server: HttpServer) -> None:
        """Apply the memory limit and the certificate checks to the HTTP server's connections
        too."""
        self.http_server = server
        server.on_failure.subscribe(self.problems.record)
        server.on_slow_transfer.subscribe(self._rejections.transfer_was_slow)
        self.security.mark_as_http_port(self.ports.listening["http"])
        self.security.observe_failures(self.ports.listening["http"], self._rejections.tls_failed)

    # --- closing connections ----------------------------------------------------------------------

    def on_view(self, view: ClusterView) -> None:
        """Adapt the connections to a new view of the cluster.

        This closes those of removed nodes and users, of nodes that are down in other regions, and
        of releases that are too old for the cluster.
        """
        before = self._view
        self._view = view
        # Links from other regions are allowed to stall for longer.
        self.incoming_links.set_far(view.nodes.keys() - view.local_nodes)
        if before is not None and view.remote:
            self._close_dead_remote_links(before, view)
        if before is None or len(view.nodes) > len(before.nodes):
            _check_files_max(len(view.nodes))
        self.removal.on_view(view)
        self._close_links_of_older_nodes(view)
        if self.access_control is not None and self.access_control.on_view(view):
            # Rights are revoked immediately, but connections are closed later, so that users who
            # change their own password receive the reply first.
            self._timers.set(CLOSE_DELAY_S, partial(self._close_invalid_logins, view.access))

    def _close_dead_remote_links(self, before: ClusterView, view: ClusterView) -> None:
        """Give up the connections with nodes of other regions that have just gone down.

        After a network split, TCP may take minutes to retransmit. It would then deliver old gossip,
        whose outdated timestamps could make the correct clocks of this region seem wrong.
        """
        remote_members = view.nodes.keys() - view.local_nodes
        if lost := remote_members & (before.up - view.up):
            self.incoming_links.close_if(lost.__contains__, NodeUnavailable("its node is down"))
            for node in sorted(lost):
                self.links.probe(view.address_of(node))

    def _close_links_of_older_nodes(self, view: ClusterView) -> None:
        """Disconnect nodes whose release would compute other primaries than this cluster does.

        That is the case once the cluster spreads replicas over zones, has regions, has changed N,
        or has lost machines. Such nodes may have connected just before that switch.
        """
        # The map of regions has entries only once a region was added or N was changed.
        has_new_rule = view.members.spreads_over_zones or view.regions.entries
        has_lost_machines = view.regions.has_lost_machines
        level = LEVEL_WITH_LOST_MACHINES if has_lost_machines else LEVEL_WITH_ZONE_SPREAD
        if has_new_rule and view.members_known_to_lack(level):
            nodes = view.nodes.values()
            older = {seen.node for seen in nodes if seen.is_known_to_lack(level)}
            reason = WrongState("its release places replicas by another rule")
            self.incoming_links.close_if(older.__contains__, reason)

    def close_links_to_older_releases(self) -> None:
        """Disconnect nodes before release 0.5, which know neither transactions nor neighbourhoods.

        With shared holds, also disconnect 0.5. The handshake keeps them from connecting again.
        """
        is_sharing = self.handshakes.has_shared_holds
        level = LEVEL_WITH_SHARED_HOLDS if is_sharing else LEVEL_WITH_TRANSACTIONS
        outgoing = map(self.links.link_to, self.handshakes.clusters)
        for link in (*self.incoming_links.links, *outgoing):
            if link is not None and link.lost is None and link.level < level:
                link.close(NodeUnavailable(f"its release is older than {release_of(level)}"))

    def configure(self, config: NodeConfig) -> None:
        """Apply new settings, and close the connections that they no longer allow."""
        before = self._config
        self._config = config
        if config.security != before.security:
            self.security.configure(config.security)
            self._timers.set(CLOSE_DELAY_S, self._close_refused)
            if before.security.mode_in_force == "off":  # Reopen the plain links with TLS.
                self.links.close_refused(refuse_plain)
        if CLIENT in self._listeners:
            self._listeners[CLIENT].connections_max = config.server.client_connections_max

    def _close_refused(self) -> None:
        """Close the open connections that `NodeSecurity` would now reject."""
        for listener in self._listeners.values():
            listener.close_refused()
        if self.http_server is not None:
            self.http_server.close_refused(self.security.why_refused)
        self._close_invalid_logins()
        self.links.close_refused(self.security.check_link)

    def _close_invalid_logins(self, spared: AccessMap = NOBODY) -> None:
        """Close the connections of users who were removed, or whose credential was revoked.

        A credential that is still valid in ``spared`` was revoked later, and has its own delay.
        """
        control = self.access_control
        if control is not None and CLIENT in self._listeners:

            def may_stay(login: Login | None) -> bool:
                proof = None if login is None else login.proof
                return control.is_valid(login) or (proof is not None and spared.holds(proof))

            reason = NodeUnavailable("the user was removed, or the credential was withdrawn")
            self._listeners[CLIENT].close_unless(may_stay, reason)

    def _bound_periodically(self) -> None:
        self.limit_buffered_bytes()
        self._timers.set(BUFFER_CHECK_S, self._bound_periodically)

    def limit_buffered_bytes(self, *, is_short: bool = False) -> None:
        """Close connections that buffer too much data.

        If ``is_short`` is set, the node is low on memory, and a lower limit applies.
        """
        bytes_max = HELD_BYTES_MAX_SHORT if is_short else HELD_BYTES_MAX
        for listener in self._listeners.values():
            listener.limit_buffered_bytes(bytes_max)
        if self.http_server is not None:
            self.http_server.limit_buffered_bytes(bytes_max)

    # --- reports ----------------------------------------------------------------------------------

    def _hosts(self) -> list[str]:
        """Return the known hosts of the cluster's nodes."""
        members = () if self._view is None else self._view.nodes.values()
        return hosts_of_cluster(self._config, [each.peer_address for each in members])

    def of_clients(self) -> Iterator[Connection]:
        """Yield the established connections of the client port and of the HTTP port."""
        for port in (self._listeners.get(CLIENT), self.http_server):
            if port is not None:
                yield from port.connections

    def sample_rejections(self) -> None:
        """Add the rejections that only the ports have counted to `problems`."""
        self._rejections.refused(self.environment.take_refusals())
        if (listener := self._listeners.get(CLIENT)) is not None:
            self._rejections.sample_shed_handshakes(listener.shed_handshakes, listener.shed_from)
        for port in (listener, self.http_server):
            if port is not None:
                self._rejections.sample(port.metrics())

    def metrics(self) -> dict[str, float]:
        """Return the metrics for connections, certificates and authentication, by name."""
        metrics: dict[str, float] = {}
        for listener in self._listeners.values():
            metrics |= listener.metrics()
        metrics |= self.security.metrics()
        if self.access_control is not None:
            metrics |= self.access_control.authentication.metrics()
        return metrics


def _check_files_max(nodes: int) -> None:
    """Warn if a request that involves every member could use up the file descriptors."""
    if (needed := FILES_PER_MEMBER * nodes) > files_max():
        log.warning(
            "too few file descriptors for this cluster: raise ulimit -n",
            limit=files_max(),
            needed=needed,
        )


def _refuse_on_own_link(link: Link, frame: Frame) -> None:
    """Reject a request that arrives on a link that this node opened.

    A node sends requests only on links that it has opened itself.
    """
    link.fail(frame, WrongState("this end of the link only asks"))

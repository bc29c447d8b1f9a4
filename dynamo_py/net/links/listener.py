"""Accepts connections on one port, answers each handshake, and then runs a link on the connection.

Two limits keep unauthenticated connections from using up the resources that clients need:

- If more than `HANDSHAKES_MAX` handshakes are unfinished, the oldest is closed. A real client is
  rarely the oldest, because it starts its handshake immediately.
- If ``connections_max`` connections have completed their handshake, new handshakes are rejected.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Set
from functools import partial

import msgspec
import trio

from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded
from dynamo_py.net.links.handshake import (
    FirstMessage,
    Incoming,
    LogIn,
    answer_handshake,
    encoded_refusal,
)
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import LinkOwner
from dynamo_py.net.links.trio_link import Handle, Link
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Connection, Listening
from dynamo_py.runtime.loop.event_loop import event_loop
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX
from dynamo_py.wire.handshake import CLIENT, Caller, Identity, Login, removed_error
from dynamo_py.wire.messages import Hello

CONNECTIONS_MAX = 4096
"""Default maximum number of established connections on one port."""
SHED_ADDRESSES_MAX = 64
"""Maximum number of remembered addresses whose TLS handshake was refused."""
HANDSHAKES_MAX = 1024
"""Maximum number of unfinished handshakes on one port."""
HELD_BYTES_MAX = 1024 * 1024 * 1024
"""Maximum number of bytes that all connections of one port may buffer in total, counting partly
received requests and replies that the other side has not read."""
HELD_BYTES_MAX_SHORT = 64 * 1024 * 1024
"""The limit that replaces `HELD_BYTES_MAX` while this process is short of memory."""

log = get_logger("dynamo_py.net.links.listener")


class HandshakeChecks(msgspec.Struct, frozen=True, kw_only=True):
    """The checks that decide who may connect to a port."""

    check_connection: Callable[[Connection, str], None]
    """Called with each connection and the port's role. It raises an error to reject the caller."""
    on_hello: Callable[[Hello, str], None]
    """Called next, with the caller's address, before the reply. It may also raise an error."""
    is_removed: Callable[[bytes], bool]
    """Returns whether a node id has been removed from the cluster. Such a node is rejected."""
    log_in: LogIn | None
    """See `answer_handshake`."""


class Listener:
    """One listening port of a node, for clients or for peers. `run` accepts its connections."""

    def __init__(
        self,
        listening: Listening,
        owner: LinkOwner,
        checks: HandshakeChecks,
        *,
        role: str,
        identity: Callable[[], Identity],
        incoming_links: IncomingLinks | None = None,
        connections_max: int = CONNECTIONS_MAX,
    ) -> None:
        """Create the listener, without accepting connections yet.

        - ``owner`` is given to each link. Its ``sheds_load`` is ignored, because the links of a
          client port always shed load, and other links never do.
        - ``identity`` is called for each handshake, because a node may learn its cluster's id after
          it has started to listen.
        - ``incoming_links`` records the links that other nodes open.
        """
        self._listening = listening
        self._role = role
        self._identity = identity
        self._owner = owner._replace(sheds_load=role == CLIENT)
        self._monotonic = owner.monotonic
        self._on_unexpected = owner.on_unexpected
        self._checks = checks
        self._incoming_links = incoming_links or IncomingLinks()
        self.connections_max = connections_max
        """Maximum number of established connections. Lowering it does not close any of them."""
        self._handshakes: dict[Connection, trio.CancelScope] = {}
        """The connections with an unfinished handshake, oldest first."""
        self._admitted: set[Connection] = set()
        self._links: set[Link] = set()
        self._refused = 0
        """The number of connections that were closed because of a limit."""
        self.shed_handshakes = 0
        """The number of those connections whose TLS handshake was refused."""
        self.shed_from: deque[str] = deque(maxlen=SHED_ADDRESSES_MAX)
        """The addresses of the latest of them."""
        self._shed = 0
        """The number of requests rejected for waiting too long, on links that are now closed."""
        self._failed = 0
        """The number of connections that failed to become a link for a reason other than a
        limit."""

    def handle_new_links(self, handle: Handle) -> None:
        """Use ``handle`` as the request handler of all links that are accepted from now on."""
        self._owner = self._owner._replace(handle=handle)

    @property
    def connections(self) -> Set[Connection]:
        """The established connections."""
        return self._admitted

    def metrics(self) -> dict[str, float]:
        """Return this port's metrics by name."""
        metrics: dict[str, float] = {
            f"{self._role}_connections": len(self._admitted),
            f"{self._role}_connection_bytes": self._held_bytes(),
            f"{self._role}_connections_refused_total": self._refused,
            f"{self._role}_handshakes_failed_total": self._failed,
        }
        if self._role == CLIENT:
            held_up = self._shed + sum(link.shed for link in self._links)
            metrics["client_requests_held_up_total"] = held_up
        return metrics

    def limit_buffered_bytes(self, bytes_max: int) -> None:
        """Close the links with the largest buffers until the total is at most ``bytes_max``."""
        held_bytes = self._held_bytes()
        while held_bytes > bytes_max:
            largest = max(self._links, key=lambda link: link.held_bytes)
            # Remove it now. Its task does so only later, and `max` would pick it again.
            self._links.remove(largest)
            held_bytes -= largest.held_bytes
            self._refused += 1
            reason = (
                f"it held {largest.held_bytes >> 20} MiB of unfinished requests and unread replies,"
                f" and all connections of this port more than {bytes_max >> 20} MiB"
            )
            log.warning("connection closed", remote=largest.connection.remote, reason=reason)
            largest.close(NodeUnavailable(reason))

    def close_unless(self, is_valid: Callable[[Login | None], bool], reason: DynamoError) -> None:
        """Close each link whose login ``is_valid`` rejects."""
        for link in [each for each in self._links if not is_valid(each.login)]:
            link.close(reason)

    def close_refused(self) -> None:
        """Check the connection of every link again, and close the links that are now rejected."""
        for link in list(self._links):
            try:
                self._checks.check_connection(link.connection, self._role)
            except DynamoError as error:
                log.info("connection closed", remote=link.connection.remote, reason=error.message)
                link.close(NodeUnavailable(error.message))

    def _held_bytes(self) -> int:
        return sum(link.held_bytes for link in self._links)

    async def run(self) -> None:
        """Accept connections until cancelled. Then stop listening and close every connection."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    connection = await self._listening.accept()
                    arrived = self._precheck(connection)
                    # None means that the first bytes were enough to reject the connection.
                    if arrived is None:
                        await connection.aclose()
                        continue
                    # Evict the oldest handshake. A real client finishes quickly, so it is rarely
                    # that one.
                    if len(self._handshakes) >= HANDSHAKES_MAX:
                        oldest = next(iter(self._handshakes))
                        self._handshakes.pop(oldest).cancel()
                    handshake = self._handshakes[connection] = trio.CancelScope()
                    nursery.start_soon(self._serve, connection, arrived, handshake)
        finally:
            with trio.CancelScope(shield=True):
                await self._listening.aclose()

    def _precheck(self, connection: Connection) -> bytes | None:
        """Check the bytes that have already arrived on a new connection, and return them.

        Return None if they are enough to reject the connection. Most unauthenticated connections
        can be rejected here, in less than half the time that a task would need.
        """
        try:
            arrived = connection.receive_now(HANDSHAKE_BYTES_MAX)
            # `feed` raises if the bytes are invalid, and returns the `Hello` if it is complete.
            if arrived and FirstMessage(connection.remote, self._monotonic).feed(arrived):
                self._checks.check_connection(connection, self._role)
        except Exception as error:
            # A rejected TLS handshake has already been answered with a TLS alert.
            if isinstance(error, DynamoError) and not isinstance(error, HandshakeRefused):
                connection.send_now(encoded_refusal(error))
            self._record_failure(connection, error)
            return None
        return arrived

    def _record_failure(self, connection: Connection, error: Exception) -> None:
        """Count and log a connection that did not become a link."""
        # These two errors mean that a limit was reached. They have their own counter.
        if isinstance(error, Overloaded | HandshakeRefused):
            self._refused += 1
            if isinstance(error, HandshakeRefused):
                self.shed_handshakes += 1
                self.shed_from.append(connection.remote)
            log.warning("connection refused", remote=connection.remote, reason=error.message)
            return
        self._failed += 1
        if not isinstance(error, DynamoError):
            self._on_unexpected(error)
        # Do not log a rejection if the other side disconnected, or never started a handshake.
        elif not isinstance(error, NodeUnavailable):
            log.info("connection refused", remote=connection.remote, reason=error.message)

    async def _serve(
        self, connection: Connection, arrived: bytes, handshake: trio.CancelScope
    ) -> None:
        """Answer the handshake of a connection, and then run its link until it closes.

        ``arrived`` holds the bytes that were already read. `run` cancels the scope ``handshake`` if
        too many handshakes are unfinished and this one is the oldest.
        """
        try:
            with handshake:
                accepted = await self._answer_handshake(connection, arrived)
            if handshake.cancelled_caught:
                raise self._refuse_slow(connection)
            if accepted is not None:
                await self._run_link(connection, *accepted)
        except Exception as error:
            self._record_failure(connection, error)
            # A thousand handshakes may fail together, for example when idle connections time out.
            # Let waiting requests go first, so that closing all those connections does not delay
            # them.
            await event_loop().yield_to_requests()
        finally:
            self._handshakes.pop(connection, None)
            self._admitted.discard(connection)
            with trio.CancelScope(shield=True):
                await connection.aclose()

    async def _answer_handshake(
        self, connection: Connection, arrived: bytes
    ) -> tuple[Caller, Incoming] | None:
        """Answer a handshake and return its result, or None if the caller has to reconnect."""
        identity = self._identity()
        found = await answer_handshake(
            connection,
            identity,
            expected_role=self._role,
            monotonic=self._monotonic,
            is_removed=self._checks.is_removed,
            on_hello=partial(self._admit, connection),
            log_in=self._checks.log_in,
            arrived=arrived,
        )
        # If this node got its cluster id during the handshake, the caller must be checked again.
        return found if self._identity().cluster_id == identity.cluster_id else None

    def _admit(self, connection: Connection, hello: Hello) -> None:
        """Count ``connection`` as established, or raise an error to reject it."""
        if len(self._admitted) >= self.connections_max:
            setting = " (server.client_connections_max)" if self._role == CLIENT else ""
            raise Overloaded(
                f"node {self._identity().name} serves {self.connections_max} connections at this"
                f" port, the most that it may{setting}: ask another node"
            )
        self._checks.check_connection(connection, self._role)
        self._checks.on_hello(hello, connection.remote)
        self._admitted.add(connection)
        # From now on, `run` cannot evict this connection as an unfinished handshake.
        self._handshakes.pop(connection, None)

    def _refuse_slow(self, connection: Connection) -> Overloaded:
        """Return the error for a handshake that was evicted for being the oldest unfinished one.

        The error is also sent to the other side, if that is possible without waiting.
        """
        reason = Overloaded(
            f"node {self._identity().name} waits for {HANDSHAKES_MAX} handshakes at this port, the"
            " most that it may, and for yours the longest: try again"
        )
        connection.send_now(encoded_refusal(reason))
        return reason

    async def _run_link(self, connection: Connection, caller: Caller, incoming: Incoming) -> None:
        """Run a link on an accepted connection, and keep it registered until it closes."""
        link = Link(connection, incoming, self._owner, caller.login)
        if caller.node is not None:  # The caller is a node, not a client.
            if self._checks.is_removed(caller.node):  # The node was removed during the handshake.
                raise removed_error(self._identity().cluster, caller.name)
            self._incoming_links.add(link, caller.node)
        else:
            connection.tolerate_stalls()
        self._links.add(link)
        try:
            await link.run()
        finally:
            self._links.discard(link)
            # Keep the link's count of rejected requests, so that the metric never decreases.
            self._shed += link.shed
            # The link was closed because the other side did not read its replies.
            if link.is_unread:
                self._refused += 1
                log.warning("connection closed", remote=connection.remote, reason=str(link.lost))
            self._incoming_links.remove(link)

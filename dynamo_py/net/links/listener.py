"""Accepts connections on one port: does the handshake of each, then runs a link for it.

Two bounds keep unauthenticated connections from using up what clients need. Past `HANDSHAKES_MAX`
connections whose handshake is not done, the one that has waited longest is closed: a client begins
with it at once. Past ``connections_max`` that have done theirs, the next handshake is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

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
from dynamo_py.net.links.link import LinkOwner, Refusal, Timestamps
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.unexpected_errors import OnUnexpected
from dynamo_py.runtime.environment import Connection, Listening
from dynamo_py.runtime.loop.event_loop import event_loop
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX, Frame
from dynamo_py.wire.handshake import CLIENT, Caller, Identity, Login, removed_error
from dynamo_py.wire.messages import Hello

CONNECTIONS_MAX = 4096
"""How many connections one port serves at once, unless it is told otherwise."""
HANDSHAKES_MAX = 1024
"""How many handshakes may be open at one port at once."""
HELD_BYTES_MAX = 1024 * 1024 * 1024
"""How many bytes the connections of one port may hold together: requests that have arrived in part,
and replies that are not read."""
HELD_BYTES_MAX_SHORT = 64 * 1024 * 1024
"""The same while this process is short of memory."""

log = get_logger(__name__)


class Listener:
    """One listening port of a node, for clients or for peers. Accepts while `run` runs."""

    def __init__(
        self,
        listening: Listening,
        *,
        role: str,
        identity: Callable[[], Identity],
        monotonic: Callable[[], float],
        timestamps: Timestamps,
        handle: Callable[[Link, Frame], None],
        incoming_links: IncomingLinks | None = None,
        is_removed: Callable[[bytes], bool],
        on_hello: Callable[[Hello], None],
        check: Callable[[Connection, str], None],
        connections_max: int = CONNECTIONS_MAX,
        log_in: LogIn | None,
        refusal: Callable[[int], Refusal | None],
        on_unexpected: OnUnexpected,
    ) -> None:
        """``handle`` is called with each request that comes in; it must not block.

        ``identity`` is called for each handshake, since a node learns its cluster's id while it
        listens. ``incoming_links`` is given the links of other nodes. A node for whose id
        ``is_removed`` is true is refused. ``on_hello`` is called with each `Hello` before it is
        answered, and may raise the reason to refuse it; ``check`` with its connection, before.
        ``log_in`` is as in `answer_handshake`, ``refusal`` as in `LinkOwner`.
        """
        self._log_in = log_in
        self._listening = listening
        self._role = role
        self._identity = identity
        self._monotonic = monotonic
        self._owner = LinkOwner(
            monotonic, timestamps, handle, refusal, role == CLIENT, on_unexpected=on_unexpected
        )
        self._incoming_links = incoming_links or IncomingLinks()
        self._is_removed = is_removed
        self._on_hello = on_hello
        self._on_unexpected = on_unexpected
        self._check_connection = check
        self.connections_max = connections_max
        """How many connections are served at once. If it is lowered, those that are open stay."""
        self._handshakes: dict[Connection, trio.CancelScope] = {}
        """The connections whose handshake is not done yet, the oldest first."""
        self._admitted: set[Connection] = set()
        self._links: set[Link] = set()
        self._refused = 0
        """Connections closed because of a bound."""
        self._shed = 0
        """Requests refused on links that have ended, since they had waited for too long."""
        self._failed = 0
        """Connections closed without a link for any other reason."""

    def handle_new_links(self, handle: Callable[[Link, Frame], None]) -> None:
        """Give ``handle`` the requests of the links that are made from now on."""
        self._owner = self._owner._replace(handle=handle)

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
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

    def bound_bytes(self, bytes_max: int) -> None:
        """Close the links that hold most, until all together hold at most ``bytes_max``."""
        held_bytes = self._held_bytes()
        while held_bytes > bytes_max:
            largest = max(self._links, key=lambda link: link.held_bytes)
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
        """Close the links whose user may not go on."""
        for link in [each for each in self._links if not is_valid(each.login)]:
            link.close(reason)

    def close_refused(self) -> None:
        """Close the links whose connections ``check`` would refuse by now."""
        for link in list(self._links):
            try:
                self._check_connection(link.connection, self._role)
            except DynamoError as error:
                log.info("connection closed", remote=link.connection.remote, reason=error.message)
                link.close(NodeUnavailable(error.message))

    def _held_bytes(self) -> int:
        return sum(link.held_bytes for link in self._links)

    async def run(self) -> None:
        """Accept until cancelled; then stop listening and close every connection."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    connection = await self._listening.accept()
                    arrived = self._look_at(connection)
                    if arrived is None:
                        await connection.aclose()
                        continue
                    if len(self._handshakes) >= HANDSHAKES_MAX:
                        self._handshakes.pop(next(iter(self._handshakes))).cancel()
                    self._handshakes[connection] = trio.CancelScope()
                    nursery.start_soon(
                        self._serve, connection, arrived, self._handshakes[connection]
                    )
        finally:
            with trio.CancelScope(shield=True):
                await self._listening.aclose()

    def _look_at(self, connection: Connection) -> bytes | None:
        """What has arrived with a new connection; None if that was enough to refuse it.

        Most unauthenticated connections can be refused so, which takes less than half as long as
        with a task.
        """
        try:
            arrived = connection.receive_now(HANDSHAKE_BYTES_MAX)
            if arrived and FirstMessage(connection.remote, self._monotonic).feed(arrived):
                self._check_connection(connection, self._role)
        except Exception as error:
            if isinstance(error, DynamoError) and not isinstance(error, HandshakeRefused):
                connection.send_now(encoded_refusal(error))
            self._note_failure(connection, error)
            return None
        return arrived

    def _note_failure(self, connection: Connection, error: Exception) -> None:
        if isinstance(error, Overloaded | HandshakeRefused):
            self._refused += 1
            log.warning("connection refused", remote=connection.remote, reason=error.message)
            return
        self._failed += 1
        if not isinstance(error, DynamoError):
            self._on_unexpected(error)
        # One that closed the connection, or began no handshake, leaves nobody to be refused.
        elif not isinstance(error, NodeUnavailable):
            log.info("connection refused", remote=connection.remote, reason=error.message)

    async def _serve(
        self, connection: Connection, arrived: bytes, handshake: trio.CancelScope
    ) -> None:
        try:
            with handshake:
                accepted = await self._answer_handshake(connection, arrived)
            if handshake.cancelled_caught:
                raise self._refuse_slow(connection)
            if accepted is not None:
                await self._run_link(connection, *accepted)
        except Exception as error:
            self._note_failure(connection, error)
            # A thousand may fail together, as those that have said nothing in time.
            await event_loop().yield_to_requests()
        finally:
            self._handshakes.pop(connection, None)
            self._admitted.discard(connection)
            with trio.CancelScope(shield=True):
                await connection.aclose()

    async def _answer_handshake(
        self, connection: Connection, arrived: bytes
    ) -> tuple[Caller, Incoming] | None:
        """Who has connected, and how to go on with it; None if it has to connect again."""
        identity = self._identity()
        found = await answer_handshake(
            connection,
            identity,
            expected_role=self._role,
            monotonic=self._monotonic,
            is_removed=self._is_removed,
            on_hello=partial(self._admit, connection),
            log_in=self._log_in,
            arrived=arrived,
        )
        # If this node has just got a cluster, the other side has to state its own again.
        return found if self._identity().cluster_id == identity.cluster_id else None

    def _admit(self, connection: Connection, hello: Hello) -> None:
        """Count ``connection`` as one that is served, or raise the reason to refuse it."""
        if len(self._admitted) >= self.connections_max:
            setting = " (server.client_connections_max)" if self._role == CLIENT else ""
            raise Overloaded(
                f"node {self._identity().name} serves {self.connections_max} connections at this"
                f" port, the most that it may{setting}: ask another node"
            )
        self._check_connection(connection, self._role)
        self._on_hello(hello)
        self._admitted.add(connection)
        self._handshakes.pop(connection, None)

    def _refuse_slow(self, connection: Connection) -> Overloaded:
        """Tell a side whose handshake was slow why it is refused, if that can be sent at once."""
        reason = Overloaded(
            f"node {self._identity().name} waits for {HANDSHAKES_MAX} handshakes at this port, the"
            " most that it may, and for yours the longest: try again"
        )
        connection.send_now(encoded_refusal(reason))
        return reason

    async def _run_link(self, connection: Connection, caller: Caller, incoming: Incoming) -> None:
        link = Link(connection, incoming, self._owner, caller.login)
        if caller.node is not None:
            if self._is_removed(caller.node):  # It was removed during the handshake.
                raise removed_error(self._identity().cluster, caller.name)
            self._incoming_links.add(link, caller.node)
        self._links.add(link)
        try:
            await link.run()
        finally:
            self._links.discard(link)
            self._shed += link.shed
            if link.is_unread:
                self._refused += 1
                log.warning("connection closed", remote=connection.remote, reason=str(link.lost))
            self._incoming_links.remove(link)

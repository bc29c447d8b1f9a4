"""A client's state: the cluster that it has accepted, its ring, its links and its reports."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from dynamo_py.client.problems.delays import Delays
from dynamo_py.client.problems.reports import ProblemReports
from dynamo_py.client.routing.attempts import no_node_answered
from dynamo_py.client.routing.detours import Detours
from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.region_guard import RegionGuard, check_timeout_s
from dynamo_py.client.routing.requests import Asker, ask_for, store_closed
from dynamo_py.client.routing.router import Router
from dynamo_py.client.routing.upload_window import UploadWindow
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.timeouts import DefaultTimeout, Patience
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.transport.interfaces import ClientRuntime, ClosedLinks
from dynamo_py.errors import DynamoError, PermissionDenied, WrongState
from dynamo_py.net.links.handshake import Handshake
from dynamo_py.net.links.latencies import SLOW_S
from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.client.cluster import GetRing, Ring
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.client.vitals import QUEUED
from dynamo_py.wire.handshake import hello_from_client
from dynamo_py.wire.levels import LEVEL_WITH_UNREAD_OVERWRITES, decode_terms
from dynamo_py.wire.messages import Hello, Message, Welcome

RING_AGE_S_MAX = 60.0
"""Age of the ring at which a client fetches it again, if a node in it cannot be dialed."""
REFRESH_S = 0.25
"""Minimum time between two fetches of the ring."""
REFRESH_DOWN_S = 2.0
"""Interval at which the ring is fetched while a node is down. This is the only way for the client
to learn that the node is back."""
PROBE_S = 1.0
"""Timeout of a get that is sent only to measure a node's latency."""
DIAL_POLL_S = 0.005
"""Interval at which the check of regions looks for addresses that are still being dialled."""
RING_S = 5.0
"""Timeout for fetching the ring."""
HEAD_START_S = 0.1
"""How long a new client waits for its first address, before it also dials the others."""
FIRST_LINK_S = 1.0
"""Maximum time for which a new client defers its other links."""

WaitFirst = Callable[[Iterable[str], float], Awaitable[dict[str, str]]]


class ClientSession:
    """The state that a client's parts share. The runtime reports the events of its links here."""

    path: Asker
    """Sends the session's own requests. The client sets it."""

    def __init__(self, runtime: ClientRuntime, connector: Connector) -> None:
        self.runtime = runtime
        self.connector = connector
        self.monotonic = monotonic = runtime.monotonic
        self.default_timeout = DefaultTimeout()
        self._given = connector.addresses
        self.router = Router(self._given, runtime.stats)
        self.detours = Detours(self.router, self._given)
        wakeup = runtime.wakeup if runtime.has_one_thread else None
        self.writes = Writes(self.write_id, monotonic, wakeup, self._first_primary, runtime.wall_ms)
        if runtime.has_one_thread:
            uploads = UploadWindow(self, lambda: Patience(self.default_timeout.call_s))
            self.writes.pacing.upload_room = uploads.room
        self.cluster_id = connector.cluster_id
        """The id of the first cluster that replied. Nodes of any other cluster are rejected."""
        self.cluster = ""
        """The name of that cluster."""
        self._node_level = 0
        """The protocol level of the node that this client has connected to last."""
        self.denials: dict[str, str] = {}
        """The reason why each node rejected the credential, by address."""
        self.region = RegionGuard(connector.region)
        self.ring: Ring | None = None
        self._ring_due_s = math.inf
        """The time from which a lost link or a failed dial makes this client fetch the ring."""
        self.reports = ProblemReports(monotonic, self._offer)
        repeat = runtime.repeat if runtime.has_event_loop else None
        self.delays = Delays(monotonic, self.reports, repeat)
        self._is_reporting = not connector.is_embedded
        self.defers_links = connector.defers_links
        self.links_due_s = monotonic() + FIRST_LINK_S
        self.is_closed = False
        self.links = runtime.attach(self)

    def close(self, why: Callable[[], WrongState] = store_closed) -> None:
        """Make every later request fail. The runtime closes the connections."""
        self.links = ClosedLinks(why)
        self.is_closed = True
        self._is_reporting = False

    def write_id(self) -> bytes:
        """See `Requests.write_id`."""
        return self.runtime.random.getrandbits(128).to_bytes(16, "big")

    # --- the ring ------------------------------------------------------------------------------

    @property
    def is_single_node(self) -> bool:
        """See `Requests.is_single_node`."""
        routing = self.router.routing
        is_recent = self._node_level >= LEVEL_WITH_UNREAD_OVERWRITES
        return is_recent and routing is not None and routing.is_single_node

    def _first_primary(self, key: bytes) -> str:
        routing = self.router.routing
        return "" if routing is None else next(routing.arbiters(routing.partition_of(key)), "")

    async def fetch_ring(self, timeout_s: float = RING_S) -> Ring:
        began_s = self.monotonic()
        ring = await ask_for(self.path, GetRing(), timeout_s=timeout_s)
        self.writes.round_trip_s = self.monotonic() - began_s
        self.writes.lanes.observe_time(ring.now_ms)
        self.learn(ring)
        return ring

    async def connect(self, wait_first: WaitFirst) -> None:
        """Wait in an event loop for a link, and fetch the ring. Raises if no node replies."""
        timeout_s = self.default_timeout.instead_of(math.inf)
        if head_start_s := self.head_start_s:
            await wait_first(self._given[:1], head_start_s)
            timeout_s -= head_start_s
        if not self.links.connected() and (reasons := await wait_first(self._given, timeout_s)):
            raise self.why_no_node(reasons)
        await self.fetch_first_ring(self.monotonic())
        if self.router.has_down:
            self.runtime.on_stale_ring()  # Periodic fetches notice when the node is back.
        if self.defers_links:
            self.runtime.repeat(self.open_links, FIRST_LINK_S)

    @property
    def head_start_s(self) -> float:
        """How long only the first address is dialed. Most of the timeout is left for the others."""
        is_staggered = self.defers_links and len(self._given) > 1
        return min(HEAD_START_S, self.default_timeout.call_s / 4) if is_staggered else 0.0

    async def open_links(self) -> None:
        """Start to dial the nodes whose links were deferred."""
        if self.defers_links and self.ring is not None:
            self.defers_links = False
            self.learn(self.ring)
            for address in self._given:
                self.links.open(address)

    async def fetch_first_ring(self, connected_s: float) -> None:
        """Fetch the ring, and raise `WrongState` if a given address is in the wrong region.

        ``connected_s`` is the time at which the first link was opened.
        """
        try:
            ring = await self.fetch_ring(self.default_timeout.instead_of(RING_S))
        except DynamoError as error:
            if mismatch := self._mismatch(self._given):
                raise mismatch from error
            raise
        if self.connector.cluster_id is not None:
            return  # See `_mismatch`.
        # The ring lists this region's nodes. Any other given address may lead to another region, so
        # wait briefly for its handshake.
        unlisted = set(self._given) - {node.client_address for node in ring.nodes}
        if ring.has_other_regions and unlisted and self.connector.defers_links:
            connected_s = self.monotonic()  # The other dials may start only now.
            for address in self._given:
                self.links.open(address)
        deadline = connected_s + min(check_timeout_s(ring), self.default_timeout.call_s)
        while self.monotonic() < deadline:
            # Once there is a mismatch, wait for all addresses, so that the error names them all.
            awaited = self._given if self._mismatch(self._given) else unlisted
            if not any(map(self.links.is_new, awaited)):
                break
            await self.runtime.sleep(DIAL_POLL_S)
        if mismatch := self._mismatch(self._given):
            raise mismatch

    def _mismatch(self, addresses: Iterable[str]) -> WrongState | None:
        # A worker is given a cluster's id. Like its store, it merely skips other regions' nodes.
        return self.region.mismatch(addresses) if self.connector.cluster_id is None else None

    def learn(self, ring: Ring) -> None:
        """Route by ``ring``, and close the links to nodes that have left it."""
        self.ring = ring = self.connector.reachable(ring)
        self.router.learn(ring)
        self._ring_due_s = self.monotonic() + RING_AGE_S_MAX
        members = [node.client_address for node in ring.nodes if node.client_address]
        if self.router.link_limits is not None or self.router.sole_order:
            self.defers_links = False  # Links open on demand anyway, or there is only one.
        if not self.defers_links:
            self.links.keep(members, self.router.link_limits, spare=self._given)
        kept = set(self.router.addresses)
        self.region.keep(kept)
        for address in set(self.denials) - kept:
            self.denials.pop(address, None)

    # --- the links -----------------------------------------------------------------------------

    def hello(self, address: str = "") -> Hello:
        credential = self.connector.access.current_credential
        return hello_from_client(self.connector.cluster, "client", self.cluster_id, credential)

    def handshake(self, address: str) -> Handshake:
        """Return a new handshake for the node at ``address``, with TLS if it is configured."""
        tls = self.connector.access.tls
        return Handshake(
            self.hello(address),
            remote=address,
            monotonic=self.monotonic,
            session=None if tls is None else tls.session(address),
            on_welcome=partial(self.on_welcome, address),
        )

    def on_welcome(self, address: str, welcome: Welcome) -> None:
        """Adopt the cluster and the region of the first handshake, and reject nodes of any other.

        The check is needed because two concurrent handshakes may reach different clusters.
        """
        self.denials.pop(address, None)
        if self.cluster_id is None:
            self.cluster_id, self.cluster = welcome.cluster_id, welcome.cluster
        elif welcome.cluster_id != self.cluster_id:
            raise WrongState(f"node {welcome.name} belongs to another cluster")
        # Despite its name, ``challenge`` holds the node's handshake terms, such as its region.
        terms = decode_terms(welcome.challenge)
        self._node_level = terms.level
        self.region.on_welcome(address, terms.region)
        self.writes.lanes.on_connected(address)

    def on_lost(self, address: str) -> None:
        now = self.monotonic()
        self.router.failed(address, now)
        self.writes.lanes.on_lost(address)
        # The node may have left. An idle client gets no reply that would reveal its outdated ring.
        if now >= self._ring_due_s:
            self._ring_due_s = now + RING_AGE_S_MAX
            self.runtime.on_stale_ring()

    def on_refused(self, address: str, error: DynamoError) -> None:
        """Record the reason if the node at ``address`` has rejected the credential."""
        if isinstance(error, PermissionDenied):
            self.denials[address] = error.message

    def why_no_node(self, reasons: dict[str, str]) -> DynamoError:
        """Return the error for a failure to connect to any address, given the reason for each.

        An authentication error takes precedence, because the other nodes would reject the
        credential too.
        """
        for address in reasons:
            if address in self.denials:
                return PermissionDenied(self.denials[address])
        return self._mismatch(reasons) or no_node_answered(reasons)

    def needs_dial(self, address: str) -> bool:
        """Return whether links are opened on demand, and ``address`` has none."""
        return self.router.link_limits is not None and not self.links.is_connected(address)

    def request(
        self,
        address: str,
        message: Message,
        wait_s: float,
        now: float,
        measured: Distances | None,
        on_reply: OnReply,
        until_s: float = 0.0,
    ) -> None:
        """Send a request to one node, and record its latency in ``measured``, if that is given."""
        # The time for a handshake would make a healthy node look slow.
        if measured is None or (self.router.link_limits is not None and self.needs_dial(address)):
            self.links.request(address, message, wait_s=wait_s, on_reply=on_reply, until_s=until_s)
            return

        def measure(reply: Message | DynamoError) -> None:
            is_answered = not isinstance(reply, DynamoError)
            ended = self.monotonic()
            measured.end(address, now, ended, is_answered=is_answered)
            if ended - now >= SLOW_S:
                self.router.note_slow_reply(reply, now, ended)
            on_reply(reply)

        measured.sent(address, now)
        self.links.request(address, message, wait_s=wait_s, on_reply=measure, until_s=until_s)

    def probe(self, address: str, message: Message, measured: Distances, now: float) -> None:
        """Send a request only to measure the node's latency, and ignore the reply."""
        if type(message) is not Get or now >= self.router.unprobed_until_s:
            self.runtime.detach(partial(self.request, address, message, PROBE_S, now, measured))

    # --- reporting problems --------------------------------------------------------------------

    def report_failure(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """See `Requests.report_failure`."""
        if self._is_reporting:
            self.reports.failed(operation, scope, error)

    def report_queued(self, key: bytes, queued_s: float) -> None:
        """See `Requests.report_queued`."""
        if self._is_reporting:
            self.reports.count(QUEUED, "lock", key, took_s=queued_s)

    def send_last_report(self) -> None:
        """Report the remaining problems. Call this before the links close."""
        self.delays.finish()
        self.reports.send()
        # After timeouts, all nodes may have been silent, and there is no later chance.
        if self.reports.due_s < math.inf:
            self.reports.send(partial(self._offer, if_suspect=True))

    def _offer(self, report: Message, *, if_suspect: bool = False) -> bool:
        return self.runtime.may_use_links() and self.links.offer(report, if_suspect=if_suspect)

    def note_duration(self, address: str, message: Message, began: float, took_s: float) -> None:
        """Record the duration of the first attempt of a request that has got its answer."""
        routing = self.router.routing
        if isinstance(message, Get | Put) and routing and self._is_reporting:
            operation = "get" if isinstance(message, Get) else "put"
            self.delays.note(routing.node_at(address), operation, message.key, began, took_s)

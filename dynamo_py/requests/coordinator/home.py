"""Sends the requests of strong buckets to the home region, if this node's region is not deciding.

A request goes straight to its key's coordinator there, so it takes one long round trip. While the
home is moving, the request waits. A forwarded request is never passed on to a third node in another
region, because two nodes with different views would otherwise send it back and forth.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from msgspec.structs import replace

from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    QuorumNotMet,
    StorageError,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.batch import CoordinatorDependencies
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.retries import HomeMoved
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Get, Put, Scan, Stored, repeated
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.ballots import Ballots, GetBallots
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.reasons.advice import advised

WAITING_SHARE = 0.25
"""Maximum share of a node's request limit for the requests that wait for the home."""
TIME_SHARE = 0.9
"""The share of its time for which a request waits, so that its error still reaches the client."""
ATTEMPT_SHARE = 0.7
"""The share of the remaining time after which the next primary is asked."""
BLAME_S_MIN = 0.4
"""A timeout is blamed on the home only if the request has waited at least this long."""
POLL_S = 0.05
"""Pause before a request looks for the home again."""
SUSPECT_S = 5.0
"""How long a primary is asked last, after it has timed out or has found no majority."""

_ForHome = Get | Put | Commit | Scan | Find


class HomeForwarding:
    """The steps that a strong request needs only in a cluster with several regions."""

    def __init__(
        self,
        dependencies: CoordinatorDependencies,
        view: Callable[[], ClusterView],
        requests_max: int,
    ) -> None:
        self._peers, self._regions = dependencies.peers, dependencies.regions
        self._monotonic = dependencies.clock.monotonic
        self._view = view
        self.requests_max = requests_max
        self._waiting = 0
        self._suspect_until_s: dict[bytes, float] = {}
        self._is_cut_off = False
        """Whether a request has failed to reach the home, and no request has succeeded since.
        Requests then try each primary only once, so that their clients can ask another node."""

    @property
    def is_here(self) -> bool:
        """Whether this node's region decides strong requests."""
        view = self._view()
        return view.regions.deciding == view.region

    async def forward(
        self, message: _ForHome, partition: int, deadline: float, is_forwarded: bool
    ) -> Message:
        """Return the home's reply. Raises `HomeMoved` if this region has become the home."""
        if self._waiting >= WAITING_SHARE * self.requests_max:
            regions = self._view().regions
            name = regions[regions.home].name
            raise Overloaded(f"too many requests are waiting for the home region {name}: try again")
        began_s = self._monotonic()
        is_write = isinstance(message, Put | Commit)
        unknown_tries = 0  # The tries that may have applied the write.
        deadline = began_s + TIME_SHARE * (deadline - began_s)
        tried: set[bytes] = set()
        reason = ""
        no_majority: QuorumNotMet | None = None
        self._waiting += 1
        try:
            while True:
                left_s = deadline - self._monotonic()
                left_s_min = POLL_S if reason else 0  # `reason` is set once a try has failed.
                if left_s <= left_s_min:
                    break
                node = self._next_node(partition, tried, is_forwarded)
                if node is None:  # All primaries have been tried, or the home is moving.
                    if no_majority or (tried and self._is_cut_off):
                        break
                    tried.clear()
                    await trio.sleep(POLL_S)
                    continue
                tried.add(node)
                sent = message
                if isinstance(sent, Put | Commit) and (sent.attempt or unknown_tries):
                    sent = repeated(sent, unknown_tries, self._monotonic() - began_s)
                reply, wait_s = AwaitedReply(), ATTEMPT_SHARE * left_s
                self._peers.ask(self._view(), node, sent, wait_s=wait_s, on_reply=reply)
                try:
                    answer = await reply.wait()
                except (NodeUnavailable, DeadlineExceeded, StorageError, QuorumNotMet) as error:
                    if isinstance(error, QuorumNotMet):
                        if len(error.acked) >= error.required:
                            raise  # The home has decided, but another region has not confirmed.
                        # The other primaries may have a majority without this node.
                        no_majority = without_frames(error)
                    self._record_failure(node, error, wait_s)
                    if error.outcome == "unknown":
                        unknown_tries += 1
                    reason = f" ({error.message})"
                else:
                    self._is_cut_off = False
                    return answer
            if no_majority:
                raise no_majority
            raise self._give_up(deadline - began_s, reason)
        except DynamoError as error:
            raise with_final_outcome(
                error, is_write=is_write, has_earlier_attempt=unknown_tries > 0
            ) from None
        finally:
            self._waiting -= 1
            no_majority = None  # Its traceback would form a reference cycle with this frame.

    def _record_failure(self, node: bytes, error: DynamoError, wait_s: float) -> None:
        """Record the error of a primary that had ``wait_s`` seconds to answer.

        If it has timed out or found no majority despite enough time, it is asked last for a while.
        """
        if wait_s >= BLAME_S_MIN and isinstance(error, DeadlineExceeded | QuorumNotMet):
            self._suspect_until_s[node] = self._monotonic() + SUSPECT_S
        self._peers.in_flight.record_reply(node, error)

    def _give_up(self, allowed_s: float, reason: str) -> DynamoError:
        """Return the error for an unanswered request, and record whether the home is cut off."""
        if allowed_s < BLAME_S_MIN:
            text = "too little time was left for a request to the home region of strong buckets"
            return DeadlineExceeded(text, outcome="not_applied")
        # If no region is deciding, the home is moving, so the silence does not show a broken link.
        self._is_cut_off = self._view().regions.deciding is not None
        return home_unavailable(self._view(), reason=reason)

    def _next_node(self, partition: int, tried: set[bytes], is_forwarded: bool) -> bytes | None:
        """Return the primary to ask, or None to wait. Raises if waiting is pointless."""
        view = self._view()
        home = view.regions.deciding
        if home == view.region:
            raise HomeMoved(outcome="not_applied")
        # Forwarding it again could send it back and forth between nodes with different views.
        if is_forwarded:
            raise NodeUnavailable("the home of strong buckets is moving", outcome="not_applied")
        # No region decides, so the home is moving. The move needs a majority in every region, and
        # so cannot finish while a region is unreachable.
        if home is None:
            for region in view.remote:
                if view.regions.is_open(region) and not view.is_reachable(region):
                    raise home_unavailable(view, *view.nodes_in(region))
            return None
        primaries = view.placement_in(home).preference_list(partition).primaries
        if view.up.isdisjoint(primaries):
            raise home_unavailable(view, *primaries)
        untried = (node for node in primaries if node in view.up and node not in tried)
        # Take the first primary that has not failed recently, or otherwise the first of all.
        return min(untried, key=self._is_suspect, default=None)

    def forget_removed(self, members: MemberMap) -> None:
        """Discard the suspicions of removed nodes."""
        self._suspect_until_s = members.without_removed(self._suspect_until_s)

    def _is_suspect(self, node: bytes) -> bool:
        return node in self._suspect_until_s and self._monotonic() < self._suspect_until_s[node]

    async def read_page(
        self,
        asked: Scan | Find,
        read: Callable[[], Awaitable[Message]],
        deadline: float,
        is_forwarded: bool,
    ) -> Message:
        """Return a page of a strong bucket from the home. ``read`` reads it in this region.

        The page is marked as degraded unless a majority confirms that this region is still the
        home.
        """
        view = self._view()
        # A query covers all partitions, so its bucket's name picks the partition whose primaries
        # are asked.
        partition = asked.partition if isinstance(asked, Scan) else view.partition_of(asked.bucket)
        if partition >= view.ring.partitions:
            return await read()  # This reports the error.
        if not self.is_here:
            with suppress(HomeMoved):
                return await self.forward(asked, partition, deadline, is_forwarded)
            view = self._view()
        is_current = not view.remote or await self._is_still_home(view, partition, deadline)
        page = await read()
        return page if is_current else replace(page, degraded=True)

    async def _is_still_home(self, view: ClusterView, partition: int, deadline: float) -> bool:
        """Return whether a majority of the partition's primaries knows of no later home region.

        A new home starts to decide only after such a majority has learned of the move. Gets and
        puts notice a move because their Paxos ballot is rejected. A page is read without a ballot,
        so it needs this check. `GetBallots` serves as the probe because its reply names the home.
        """
        route = view.route(partition)
        # The other half of the time is for reading the page.
        wait_s = max(0.0, deadline - self._monotonic()) / 2
        nodes = list(filter(view.is_up, route.primaries))
        needed = majority(len(route.primaries))
        sender, replies = trio.open_memory_channel[Message | DynamoError](len(nodes))
        asked = GetBallots([PartitionPlacement(partition, route.placement_digest)])
        for node in nodes:
            self._peers.ask(view, node, asked, wait_s=wait_s, on_reply=sender.send_nowait)
        for _ in nodes:
            reply = await replies.receive()
            # A ballot of None means that the node knows a different placement.
            if isinstance(reply, Ballots) and reply.ballots != [None]:
                if reply.home.term > view.regions.home_state.term:
                    raise HomeMoved(outcome="not_applied")
                needed -= 1
                if needed == 0:
                    return True
        return False

    async def confirm_everywhere(self, put: ReplicaPut, stored: Stored, deadline: float) -> None:
        """Wait until a majority in every region has a chosen record. Raises `QuorumNotMet`."""
        view, wait_s = self._view(), TIME_SHARE * max(0.0, deadline - self._monotonic())
        sender, replies = trio.open_memory_channel[tuple[str, bool]](len(view.remote))
        self._regions.send_and_confirm(
            [put], lambda region, is_stored: sender.send_nowait((region, is_stored)), wait_s=wait_s
        )
        for _ in view.remote:
            region, is_stored = await replies.receive()
            if not is_stored:
                raise QuorumNotMet(
                    f'w="everywhere": no majority in region {view.regions[region].name} has'
                    " confirmed the write; it is applied in the home region, and will reach the"
                    " other regions later",
                    required=len(stored.acked),
                    acked=tuple(stored.acked),
                    down=tuple(sorted(map(view.name_of, view.nodes_in(region).keys() - view.up))),
                )


def home_unavailable(view: ClusterView, *down: bytes, reason: str = "") -> QuorumNotMet:
    """Return the error for a home that cannot decide. Clients retry unless nodes are ``down``."""
    regions = view.regions
    if regions.deciding is None:
        text = f"the home region of strong buckets is moving to {regions[regions.next_home].name}"
    else:
        text = f"{regions[regions.home].name}, the home region of strong buckets, does not answer"
    error = QuorumNotMet(
        f"{text}{reason}: see `dyn-cli region list`, or read a possibly stale copy with ",
        required=majority(regions[regions.home].current.replicas),
        down=tuple(sorted(map(view.name_of, down))),
        outcome="not_applied",
    )
    return advised(error, python="r=1", shell="--r 1")

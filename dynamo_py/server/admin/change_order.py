"""Orders the changes of bucket properties, users and regions, whichever nodes receive them.

A node computes a change from its own cluster state. If two nodes did so concurrently, the merge
could lose one change, or combine two that are invalid together. So the nodes take turns:

1. The node asks two *arbiters* for the turn, one after the other. They are the members with the
   lowest ids that are up and on different machines, in any region. Each gives the turn to one node
   at a time.
2. Each reply has the digests of the arbiter's state. If they differ, the node fetches that state.
3. The node validates the change, stores it and announces it.
4. The node ends its turn on the links that have carried the announcement. The arbiters therefore
   have the change before the next turn begins.

The node skips a silent arbiter, so that changes stay possible during an outage. If one machine has
failed, all other nodes still share an arbiter. Changes on two sides of a network split are merged
(see `dynamo_py.cluster.maps`). Only the node that has received a change ever applies it, so an
arbiter that resumes after a pause cannot replay an old request.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

import trio

from dynamo_py.background.peer_calls import wait_reply
from dynamo_py.cluster.membership import STATE_DIGEST, Membership
from dynamo_py.cluster.view import NodeView
from dynamo_py.errors import DeadlineExceeded, DynamoError, Overloaded
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.server.dispatch import FrameHandlers
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.levels import LEVEL_WITH_ORDERED_CHANGES
from dynamo_py.wire.peer.membership import AskChangeTurn, ChangeTurn, EndChangeTurn, GetTable, Table

ARBITERS = 2
"""Number of machines that a node asks for the turn."""
ANSWER_S = 1.0
"""Maximum time for which a change waits for a silent arbiter."""
QUEUED_SHARE = 0.25
"""The share of a request's timeout after which the arbiter replies that the turn is still taken.
The asking node can thus tell a busy arbiter from a silent one."""
TURN_S = 2.0
"""Time after which the arbiter ends a turn itself, because its holder may have crashed."""
KEEP_S = 0.25
"""Time for which a node keeps its turn for its queued changes, which saves each a round trip."""

InTurn = AbstractAsyncContextManager[None]
"""The context in which a handler validates and stores its change."""

log = get_logger("dynamo_py.server.admin.change_order")


class ChangeArbiter:
    """Gives the turn to one node at a time, in the order of their requests."""

    def __init__(self, membership: Membership, timers: Timers) -> None:
        self._membership = membership
        self._timers = timers
        self._holder: tuple[bytes, Timer] | None = None
        self._waiting: dict[bytes, tuple[Callable[[ChangeTurn], None], Timer]] = {}
        """At most one request of each node, with the timer that refuses it."""
        self.handlers: FrameHandlers = {AskChangeTurn: self._on_ask, EndChangeTurn: self._on_end}

    def ask(self, node: bytes, wait_s: float, on_reply: Callable[[ChangeTurn], None]) -> None:
        """Queue ``node`` for the turn, and reply well within ``wait_s``."""
        self.end(node)  # The node may have restarted during its previous turn.
        timer = self._timers.set(min(wait_s, ANSWER_S) * QUEUED_SHARE, partial(self.end, node))
        self._waiting[node] = on_reply, timer
        self._grant_next()

    def end(self, node: bytes) -> None:
        """End the turn of ``node``, or refuse its queued request."""
        if node in self._waiting:
            on_reply, timer = self._waiting.pop(node)
            timer.cancel()
            on_reply(ChangeTurn(is_granted=False, digests=b""))
        elif self._holder is not None and self._holder[0] == node:
            self._holder[1].cancel()
            self._holder = None
            self._grant_next()

    def _grant_next(self) -> None:
        if self._holder is None and self._waiting:
            node = next(iter(self._waiting))
            on_reply, timer = self._waiting.pop(node)
            timer.cancel()
            self._holder = node, self._timers.set(TURN_S, partial(self.end, node))
            on_reply(ChangeTurn(is_granted=True, digests=self._membership.digests().payload))

    def _on_ask(self, link: Link, frame: Frame, asked: AskChangeTurn) -> None:
        self.ask(asked.node, frame.wait_ms / 1000, partial(link.reply, frame))

    def _on_end(self, link: Link, frame: Frame, ended: EndChangeTurn) -> None:
        self.end(ended.node)


class ChangeOrder:
    """Takes the turn for the changes that this node receives."""

    def __init__(self, membership: Membership, links: Links, timers: Timers) -> None:
        self._membership = membership
        self._links = links
        self.arbiter = ChangeArbiter(membership, timers)
        """Serves all nodes while this node is an arbiter."""
        self._lock = trio.Lock()
        self._asked: list[NodeView] = []
        """The arbiters that have given this node the turn, or may still give it."""
        self._kept_until_s = -math.inf
        membership.state.on_decided.subscribe(self._on_decided)

    @asynccontextmanager
    async def turn(self, timeout_s: float) -> AsyncIterator[None]:
        """Run the block after all earlier changes, and with their results in the cluster state.

        Raises `Overloaded` or `DeadlineExceeded` if the other changes take too long.
        """
        began_s = trio.current_time()
        async with self._lock:
            try:
                check_time(began_s + timeout_s)
                if trio.current_time() >= self._kept_until_s:
                    self._end()
                    await self._take(min(ANSWER_S, timeout_s / 4), began_s + timeout_s * 3 / 4)
                    self._kept_until_s = trio.current_time() + KEEP_S
                    check_time(began_s + timeout_s)  # This process may have been paused meanwhile.
                yield
            finally:
                if not self._lock.statistics().tasks_waiting:
                    self._end()

    async def _take(self, wait_s: float, queued_until_s: float) -> None:
        """Get the turn and the latest state from each arbiter that answers within ``wait_s``."""
        view = self._membership.view
        own = view.nodes.get(view.me)
        if own is None or not own.is_known_to_support(LEVEL_WITH_ORDERED_CHANGES):
            return
        machines: set[Hashable] = set()
        # All nodes ask in the same order, so no two of them wait for each other.
        for seen in map(view.nodes.__getitem__, sorted(view.up)):
            machine = seen.region, view.units_in(seen.region).unit_of(seen.node)
            if machine in machines or not seen.is_known_to_support(LEVEL_WITH_ORDERED_CHANGES):
                continue
            if await self._take_from(seen, wait_s, queued_until_s):
                machines.add(machine)
            if len(machines) == ARBITERS:
                return

    async def _take_from(self, arbiter: NodeView, wait_s: float, queued_until_s: float) -> bool:
        """Ask one arbiter. Return False if it refuses connections, so that another replaces it."""
        self._asked.append(arbiter)
        silent_at_s = trio.current_time() + wait_s
        try:
            turn = await self._ask(arbiter, wait_s)
            while not turn.is_granted and trio.current_time() < queued_until_s:
                turn = await self._ask(arbiter, wait_s)
        except DynamoError as error:
            log.info("no turn for a change", arbiter=arbiter.name, reason=error.message)
            return trio.current_time() >= silent_at_s
        if not turn.is_granted:
            raise Overloaded("other nodes are busy changing settings or users: try again")
        with trio.move_on_after(wait_s), suppress(DynamoError):
            await self._catch_up(arbiter, turn.digests)
        return True

    async def _ask(self, arbiter: NodeView, wait_s: float) -> ChangeTurn:
        me, reply = self._membership.view.me, AwaitedReply()
        if arbiter.node == me:
            self.arbiter.ask(me, wait_s, reply)
        else:
            address, asked = arbiter.peer_address, AskChangeTurn(me)
            self._links.request(address, asked, wait_s=wait_s, on_reply=reply, node=arbiter.node)
        return await wait_reply(reply, ChangeTurn)

    async def _catch_up(self, member: NodeView, digests: bytes) -> None:
        """Merge the state of ``member``, unless its ``digests`` show that it has nothing new."""
        state, theirs = self._membership.state, STATE_DIGEST.read(digests)
        # The digest of the members covers the regions. The owners of tokens do not matter here.
        mine = state.members.digest, state.buckets.digest, state.access.digest
        is_same = theirs is not None and (theirs.members, theirs.buckets, theirs.access) == mine
        if is_same or member.node == self._membership.view.me:
            return
        address = member.peer_address
        table = await self._links.ask(address, GetTable(), wait_s=ANSWER_S, node=member.node)
        if isinstance(table, Table):
            is_authenticated = not self._links.is_unauthenticated(address)
            self._membership.receive_table(table, is_authenticated=is_authenticated)

    def _on_decided(self, news: Table) -> None:
        # A large cluster relays the announcement, which the end of the turn would then overtake.
        for arbiter in self._asked:
            if arbiter.node != self._membership.view.me and self._membership.is_large:
                self._links.tell(arbiter.peer_address, news)

    def _end(self) -> None:
        me, self._kept_until_s = self._membership.view.me, -math.inf
        while self._asked:
            arbiter = self._asked.pop()
            if arbiter.node == me:
                self.arbiter.end(me)
            else:
                self._links.tell(arbiter.peer_address, EndChangeTurn(me))


def check_time(deadline_s: float) -> None:
    """Reject a change whose client has given up, because it could undo a later change."""
    if trio.current_time() >= deadline_s:
        text = "the time was up before the change got its turn"
        raise DeadlineExceeded(text, outcome="not_applied")

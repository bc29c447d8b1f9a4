"""Runs the `Swim` state machine on trio.

The `Agent` manages the timer, encodes and decodes messages, and notifies subscribers. It has no
sockets: you supply a ``send`` function and pass received bytes to `Agent.receive`. Only `run`,
`leave` and `wait_alive` are async. The other methods are synchronous and must be called from the
trio thread.

Each call performs the actions that it causes before it returns, so actions never accumulate.
``send`` and subscribers may call back into the agent. In that case, the outermost call performs all
actions in order.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import trio

from .config import GossipConfig
from .errors import GossipError
from .events import (
    Action,
    Change,
    Event,
    Leave,
    LinkLost,
    LinkMade,
    MemberChanged,
    Received,
    Send,
    SetAddress,
    SetMachines,
    SetPayload,
    SetSites,
    Tick,
)
from .members import Member, Payload, State
from .messages import Gossip, Message, decode, encode
from .statistics import SwimStatistics
from .swim import Swim

SendFunction = Callable[[str, bytes], None]
Subscriber = Callable[[Change], None]


@dataclass(frozen=True, slots=True)
class AgentStatistics:
    """Traffic counters since the agent was created, together with the protocol's statistics.

    ``malformed`` is the number of received byte strings that were not valid messages.
    """

    bytes_sent: int
    bytes_received: int
    malformed: int
    subscribers: int
    swim: SwimStatistics


class Agent:
    """Runs the membership protocol for one node of a cluster.

    ``me`` describes this node: its id, its name, and the address at which other nodes can reach it.
    Leave its incarnation at 0. ``seeds`` are the addresses to contact in order to find the cluster.
    ``clock`` returns monotonic time in seconds.

    ``send(address, payload)`` transmits a message. It must not block, and it may drop the message.
    If it raises an exception, the exception propagates from the agent method that triggered the
    send.

    Raises `GossipError` if the cluster id is too long, or if a field of ``me`` exceeds the limits
    of `Member`.
    """

    def __init__(
        self,
        *,
        cluster: bytes,
        me: Member,
        seeds: Sequence[str] = (),
        send: SendFunction,
        clock: Callable[[], float],
        generator: random.Random,
        config: GossipConfig | None = None,
    ) -> None:
        self._config = GossipConfig() if config is None else config
        self._cluster, self._send = cluster, send
        self._clock = clock
        self._swim = Swim(
            config=self._config,
            cluster=cluster,
            me=me,
            seeds=seeds,
            generator=generator,
            now=clock(),
        )
        self._actions: deque[Action] = deque()
        self._is_performing = False
        self._subscribers: list[Subscriber] = []
        self._on_reported: list[Callable[[], None]] = []
        self._stepped = trio.Event()
        self._sooner = trio.Event()
        """Wakes `run` if the protocol's deadline has moved before `_wakes_at`."""
        self._wakes_at = math.inf
        self._bytes_sent = 0
        self._bytes_received = 0
        self._malformed = 0
        self._received_at: dict[bytes, dict[int | None, float]] = {}
        """The times for `received_at`, by member and topic. The topic None means any message."""

    async def run(self) -> None:
        """Run the protocol until cancelled."""
        while True:
            self._sooner, self._wakes_at = trio.Event(), self._swim.deadline
            with trio.move_on_after(max(0.0, self._wakes_at - self._clock())):
                await self._sooner.wait()
            if self._swim.deadline <= self._clock():
                self._step(Tick())

    # --- called by the transport ------------------------------------------------------------------

    def receive(self, payload: bytes) -> None:
        """Process a received message. Invalid messages are counted and otherwise ignored."""
        self._bytes_received += len(payload)
        try:
            message = decode(payload)
        except GossipError:
            self._malformed += 1
            return
        if message.cluster == self._cluster and self.member(message.sender.node):
            # Record the time for each direct payload's topic, and under None for the message
            # itself.
            times = dict.fromkeys((None, *message.sender.payloads), self._clock())
            self._received_at.setdefault(message.sender.node, {}).update(times)
        self._step(Received(message))

    def link_lost(self, address: str) -> None:
        """Report that a connection to ``address`` was refused or lost.

        The member at that address becomes suspect. If it is a partner, it is probed immediately.
        """
        self._step(LinkLost(address))

    def link_made(self, address: str) -> None:
        """Report a new connection to ``address``.

        The agent contacts the address immediately if the member there is suspect, or if the address
        belongs to a seed or former member and no live member is known there.
        """
        self._step(LinkMade(address))

    # --- called by the application ----------------------------------------------------------------

    @property
    def me(self) -> Member:
        """This node's member record, including its payloads."""
        return self._swim.me

    def members(self) -> tuple[Member, ...]:
        """Return all known members, including this node, ordered by node id. O(n log n)."""
        return self._swim.members()

    def partners(self) -> tuple[Member, ...]:
        """Return the live members that this node regularly probes and gossips with."""
        return self._swim.partners()

    def slowdown(self) -> float:
        """Return the factor by which overload extends the timeouts in a large cluster, or 1."""
        return self._swim.slowdown(self._clock())

    def member(self, node: bytes) -> Member | None:
        """Return the member with this node id, or None if it is unknown. O(1)."""
        return self._swim.member(node)

    def payload(self, node: bytes, topic: int) -> Payload | None:
        """Return another member's latest known payload, whether it is direct or not. O(1)."""
        return self._swim.payload(node, topic)

    def received_at(self, node: bytes, topic: int | None) -> float:
        """Return when a member last sent this direct payload, or with None, any message. O(1).

        The result is minus infinity if the member never has.
        """
        return self._received_at.get(node, {}).get(topic, -math.inf)

    def is_contact(self, node: bytes) -> bool:
        """Return whether this node currently receives a member's direct payloads. O(1)."""
        return self._swim.is_contact(self._clock(), node)

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """Call ``callback`` with each future change, in order. Return a function that unsubscribes.

        The callback must not raise exceptions. It may call this agent's methods.
        """
        self._subscribers.append(callback)

        def unsubscribe() -> None:
            if callback in self._subscribers:
                self._subscribers.remove(callback)

        return unsubscribe

    def after_changes(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` whenever the subscribers have received all changes of one event.

        One message can change hundreds of members. Use this for work that visits all members.
        """
        self._on_reported.append(callback)

    def set_payload(self, topic: int, version: int, data: bytes) -> None:
        """Publish a payload about this node to all other members.

        ``topic`` must be from 0 to 15, and ``data`` must not exceed 3 KiB. ``version`` must be
        higher than the topic's previous version, even across restarts. Use the wall clock in
        milliseconds, or the version in ``me.payloads`` plus one if that is greater. If an argument
        is invalid, this method raises `GossipError` and changes nothing.

        If the cluster still holds a higher version from before this node restarted, that older
        payload wins. Subscribers then receive it as a `PayloadChanged` for this node.
        """
        self._step(SetPayload(topic, version, data))

    def set_direct_payload(self, topic: int, version: int, data: bytes, *, is_urgent: bool) -> None:
        """Like `set_payload`, but only for the members that exchange probes with this node.

        Every probe repeats the payload, so keep it small. ``is_urgent`` also sends it to each of
        these members within ``gossip_interval_s`` times `slowdown`. All members must support direct
        payloads.
        """
        self._step(SetPayload(topic, version, data, is_direct=True, is_urgent=is_urgent))

    def send_direct_payload(self, nodes: Sequence[bytes], topic: int, payload: Payload) -> None:
        """Send a direct payload once to these members, which need not be contacts."""
        sender = msgspec.structs.replace(self.me, payloads={topic: payload})
        for member in filter(None, map(self.member, nodes)):
            self._perform(Send(member.address, Message(self._cluster, sender, Gossip(), ())))

    def set_address(self, address: str) -> None:
        """Announce that other nodes should now use ``address`` to reach this node."""
        self._step(SetAddress(address))

    def set_seeds(self, seeds: Sequence[str]) -> None:
        """Replace the seed addresses that are used to find the cluster."""
        self._swim.set_seeds(seeds)

    def set_removed(self, nodes: Container[bytes]) -> None:
        """Name the nodes that will never be members again, so that they are forgotten for good.

        Such a node stays in the member table only while it is alive. Otherwise, a node that starts
        would learn of it from the others, keep it for another ``forget_after_s``, and pass it on to
        the next node that starts. ``nodes`` may change after this call.
        """
        self._swim.set_removed(nodes)

    def set_optional(self, nodes: Container[bytes]) -> None:
        """Name the nodes that some members still remember, while others have forgotten them.

        Once such a node is down or has left, its record no longer makes two member tables count as
        different. It is still exchanged if the tables differ in another record. All members should
        name the same nodes, because otherwise even equal tables count as different.
        """
        self._swim.set_optional(nodes)

    def set_sites(self, by_node: Mapping[bytes, str]) -> None:
        """Name the site, such as the datacentre, of each member, including this node.

        A slow or cut connection between sites then affects neither failure detection nor gossip
        within a site. All nodes should use the same mapping. An empty mapping disables sites.
        """
        self._step(SetSites(by_node))

    def set_machines(self, by_node: Mapping[bytes, str]) -> None:
        """Name the machine of each member that shares one, including this node.

        The members of one machine then count as one witness of a suspicion.
        """
        self._step(SetMachines(by_node))

    async def leave(self) -> None:
        """Announce that this node is leaving, and wait up to ``leave_s`` until the news is sent.

        `run` must still be running, and you can cancel it afterwards. Until you do, the agent
        replies to other nodes but no longer probes them.
        """
        self._step(Leave())
        with trio.move_on_after(self._config.leave_s):
            while not self._swim.is_leaving_told:
                await self._stepped.wait()

    async def wait_alive(self, count: int) -> None:
        """Wait until at least ``count`` members are alive, including this node."""
        while sum(member.state is State.ALIVE for member in self.members()) < count:
            await self._stepped.wait()

    def statistics(self) -> AgentStatistics:
        """Return the current statistics. Counters start at 0 when the agent is created."""
        return AgentStatistics(
            bytes_sent=self._bytes_sent,
            bytes_received=self._bytes_received,
            malformed=self._malformed,
            subscribers=len(self._subscribers),
            swim=self._swim.statistics(),
        )

    # --- actions ------------------------------------------------------------------------

    def _step(self, event: Event) -> None:
        """Pass ``event`` to the protocol, and perform the resulting actions in order."""
        self._actions.extend(self._swim.step(self._clock(), event))
        # Wake up the tasks that wait for a step. A trio event cannot be reset, so replace it.
        self._stepped.set()
        self._stepped = trio.Event()
        if self._swim.deadline < self._wakes_at:
            self._sooner.set()
        if self._is_performing:
            return  # This call comes from a callback. The outer call performs the new actions.
        self._is_performing = True
        has_changes = False
        try:
            while self._actions:
                action = self._actions.popleft()
                self._perform(action)
                if not isinstance(action, Send):
                    has_changes = True
                # After the last action, notify the callbacks of `after_changes` once.
                if has_changes and not self._actions:
                    has_changes = False
                    for callback in self._on_reported:
                        callback()
        finally:
            self._is_performing = False

    def _perform(self, action: Action) -> None:
        """Send a message, or report a change to the subscribers."""
        if isinstance(action, Send):
            payload = encode(action.message)
            self._bytes_sent += len(payload)
            self._send(action.address, payload)
            return
        if isinstance(action, MemberChanged) and action.before and not action.after:
            # The member has been removed from the table.
            self._received_at.pop(action.before.node, None)
        for callback in tuple(self._subscribers):
            callback(action)

    def _check(self) -> None:
        self._swim._check()

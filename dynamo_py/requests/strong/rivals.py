"""Decides whether this node may take over a partition from another Paxos coordinator.

Taking over the ballot interrupts the other node's requests. If two nodes keep doing that to each
other, neither makes progress. So before a node competes for the ballot, it probes the other
primaries, much like Raft's pre-vote. It yields in two cases:

- A primary that comes earlier in the preference list is coordinating, and answers promptly.
- Another node holds the partition's ballot, and no majority answers promptly. This node is then
  probably the slow one, and could not use the ballot in time. This second case does not apply if
  no other node holds the ballot, because all links may be slow.

Safety does not depend on these rules.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.retries import OtherCoordinator
from dynamo_py.requests.strong.requests import AcceptorRequests
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import Ballots, GetBallots

YIELD_S = 2.0
"""A node counts as an active coordinator for this long after its last read, proposal or request for
a promise."""
PROBE_S = 0.5
"""Timeout for a probe. A probe's result is reused for the same length of time, so that concurrent
requests share it."""


@dataclass(slots=True)
class _Probe:
    ended_s: float = math.inf
    is_answered: bool = False


class Rivals:
    """Probes the other primaries, to decide whether this node should leave a partition to them."""

    def __init__(
        self,
        acceptors: AcceptorRequests,
        peers: Peers,
        *,
        is_reachable: Callable[[str], bool],
        monotonic: Callable[[], float],
    ) -> None:
        """``is_reachable`` returns whether this node can send requests to a given peer address."""
        self._acceptors = acceptors
        self._peers = peers
        self._is_reachable = is_reachable
        self._monotonic = monotonic
        self._probes: dict[bytes, _Probe] = {}
        self._changed = trio.Event()

    async def check(self, view: ClusterView, partition: int, unable: Collection[bytes]) -> None:
        """Raise `OtherCoordinator` if another primary should coordinate the partition.

        Returns immediately if there is no competing coordinator. ``unable`` lists the primaries
        that have declined to coordinate.
        """
        primaries = view.route(partition).primaries
        others = [node for node in primaries if node != view.me]
        reachable = [node for node in others if node not in unable and self._reaches(view, node)]
        if view.me not in primaries:
            return
        needed = majority(len(primaries))
        before_me = primaries[: primaries.index(view.me)]
        # `active` are the primaries that have recently acted as a coordinator.
        active = [node for node in reachable if self._acceptors.silent_for_s(node) < YIELD_S]
        earlier = [node for node in active if node in before_me]
        # The node to which this node has promised the partition's current ballot.
        holder = self._acceptors.proposals.promised(partition).node
        # A holder that comes later in the preference list counts only if it has a majority without
        # this node. Otherwise it needs this node's vote, and would be just as slow.
        has_holder = holder in reachable and (holder in before_me or len(reachable) >= needed)
        if not (earlier or has_holder):
            return
        probes = {node: self._probe(view, node) for node in others}
        while True:
            answered = [node for node, probe in probes.items() if probe.is_answered]
            # `ended_s` is infinite while a probe is running.
            awaited = [node for node, probe in probes.items() if probe.ended_s == math.inf]
            for node in earlier:
                if node in answered:
                    raise OtherCoordinator(node, view.name_of(node))
            has_majority = len(answered) + 1 >= needed  # This node counts too.
            may_take = not has_holder or has_majority
            # Take over only after the probes of all earlier coordinators have ended unanswered.
            if may_take and set(earlier).isdisjoint(awaited):
                return
            if not awaited:
                raise OtherCoordinator(holder, view.name_of(holder))
            await self._changed.wait()

    def _reaches(self, view: ClusterView, node: bytes) -> bool:
        return view.is_up(node) and self._is_reachable(view.address_of(node))

    def _probe(self, view: ClusterView, node: bytes) -> _Probe:
        """Return a recent probe of ``node``, or start a new one.

        An empty `GetBallots` serves as the ping.
        """
        probe = self._probes.get(node)
        if probe is None or self._monotonic() - probe.ended_s > PROBE_S:
            probe = self._probes[node] = _Probe()
            on_reply = partial(self._on_reply, probe)
            self._peers.ask(view, node, GetBallots([]), wait_s=PROBE_S, on_reply=on_reply)
        return probe

    def _on_reply(self, probe: _Probe, reply: Message | DynamoError) -> None:
        probe.ended_s, probe.is_answered = self._monotonic(), isinstance(reply, Ballots)
        self._changed.set()
        self._changed = trio.Event()

    def _check(self) -> None:
        self._acceptors._check()
        assert not self._changed.is_set(), "a waiting request would spin"
        for probe in self._probes.values():
            assert probe.ended_s < math.inf or not probe.is_answered, "an answer ends a probe"

"""Reads an upper bound on the fencing tokens of all partitions, or raises all future tokens.

The upper bits of a fencing token are the Paxos ballot under which it was issued. A ballot is used
only while a majority of the partition's primaries has promised it, and any two majorities overlap.
The highest promise in any majority therefore gives an upper bound on all earlier tokens, and a new
promise by a majority gives a lower bound on all later tokens.

Each node is first asked about many partitions together. The partitions that then lack a majority
get an ordinary `AskPromise` each, so that nodes of release 0.3 can take part. A node that joins
later inherits the raised promise like any other promise.

Ballot 0 only reads the promises, and changes nothing. The *home* is the region that decides strong
buckets, and its *term* increases whenever the home moves. A *bitmap* is an integer with one bit for
each partition, and an *arc* is a range of consecutive partitions.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from dynamo_py.background.peer_calls import send
from dynamo_py.background.roll_call import RollCall
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import (
    Damaged,
    DynamoError,
    InvalidRequest,
    QuorumNotMet,
    WrongState,
    after_earlier_step,
    only_replica_damaged,
)
from dynamo_py.requests.coordinator.home import home_unavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.strong.ballots import COUNT_BITS, ballot_of
from dynamo_py.requests.strong.requests import NO_COORDINATOR
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, in_at_least, members_of
from dynamo_py.wire.client.fencing import GetTokenBound, RaiseTokens, TokenBound
from dynamo_py.wire.levels import LEVEL_WITH_ARCS, LEVEL_WITH_STRONG
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.ballots import ArcPromises, AskPromise, AskPromises, OtherBallot, Promised
from dynamo_py.wire.peer.replicas import GetPage, Page

UNFORCED_BITS_MAX = 52
"""Maximum bit length to which tokens can be raised without ``force``. This leaves half of the
integers that a double can represent exactly."""
FORCED_BITS_MAX = 62
"""Maximum bit length to which tokens can be raised at all. This leaves half of the positive range
of a signed 64-bit integer."""
ANSWER_S = 2.0
"""How long to wait for a primary's reply."""
PARTITIONS_IN_FLIGHT_MAX = 128
"""Maximum number of partitions whose primaries are asked concurrently."""
RAISED_PARTITIONS = 512
"""Average number of partitions whose promise a node stores for one request."""

_AFTER_ALL_KEYS = b"\xff"


class _Promises(NamedTuple):
    """The replies of one partition's primaries."""

    ballots: dict[bytes, int]
    """The promise of each primary that counts."""
    needed: int


class FencingRequests:
    """Handles `GetTokenBound` and `RaiseTokens` on one node."""

    def __init__(self, view: Callable[[], ClusterView], peers: PeerAsking) -> None:
        self._view = view
        self._peers = peers
        self.handlers: ClientHandlers = {GetTokenBound: self._bound, RaiseTokens: self._raise}

    async def _bound(self, asked: GetTokenBound) -> TokenBound:
        highest = await self._ask_all_partitions(0)
        # The last token of the highest ballot is one below the first token of the next ballot.
        # Limit it to 64 bits, because a promise can exceed any ballot whose tokens fit a message.
        return TokenBound(min((highest + 1) << COUNT_BITS, 2**64) - 1)

    async def _raise(self, asked: RaiseTokens) -> Done:
        """Make all future fencing tokens greater than ``asked.above``."""
        bits = asked.above.bit_length()
        if bits > FORCED_BITS_MAX:
            raise InvalidRequest(
                f"{asked.above} would leave too few fencing tokens: the value must be below"
                f" 2^{FORCED_BITS_MAX}"
            )
        if bits > UNFORCED_BITS_MAX and not asked.force:
            raise WrongState(
                f"{asked.above} is at least 2^{UNFORCED_BITS_MAX}. Fencing tokens can never be"
                " lowered, and JavaScript rounds numbers above 2^53: check the value, and force"
                " the change if it is right"
            )
        # Every token of the next ballot is greater than all tokens of this ballot.
        await self._ask_all_partitions(ballot_of(asked.above) + 1)
        return Done()

    async def _ask_all_partitions(self, ballot: int) -> int:
        """Make every partition promise at least ``ballot``, and return the highest promise."""
        view = self._view()
        if view.members_known_to_lack(LEVEL_WITH_STRONG):  # Then the next line raises the error.
            view.require_support(LEVEL_WITH_STRONG, "fencing tokens", if_unknown="reject")
        promised: dict[int, _Promises] = {}
        roll_call = RollCall(self._peers, self._view)
        highest = 0
        left = bitmap_of(range(view.ring.partitions))
        has_sent = False
        # First ask each node for all of its partitions. Those that are left are asked one by one.
        if not view.members_known_to_lack(LEVEL_WITH_ARCS):
            placement = view.placement_in(_reachable_home(view, 0))
            has_sent = True
            needed = majority(placement.ring.replicas_in_force)
            highest, counted = await self._ask_arcs(view, placement, ballot)
            # A partition is finished if a majority of its primaries has answered for it.
            left &= ~in_at_least(needed, counted.values())
            if ballot:  # Remember the nodes that have promised, for `_confirm`.
                for node, partitions in counted.items():
                    for at in members_of(partitions & ~left):
                        promised.setdefault(at, _Promises({}, needed)).ballots[node] = ballot

        async def ask(partition: int) -> None:
            nonlocal has_sent
            view = self._view()
            home = _reachable_home(view, partition)
            has_sent = True
            promised[partition] = await self._ask_primaries(view, home, partition, ballot)

        try:
            await for_each(list(members_of(left)), ask, at_once=PARTITIONS_IN_FLIGHT_MAX)
        except DynamoError as error:
            if ballot and has_sent:  # Other partitions may have promised.
                raise after_earlier_step(error) from None
            raise
        if ballot:
            await _confirm(roll_call, promised)
        return max([highest, *(max(each.ballots.values()) for each in promised.values())])

    async def _ask_arcs(
        self, view: ClusterView, placement: Placement, ballot: int
    ) -> tuple[int, dict[bytes, int]]:
        """Ask each node that is up to promise ``ballot`` in all of its partitions.

        Returns the highest promise, and for each node a bitmap of the partitions in which it is in
        sync and has promised. A node that fails keeps the partitions of its earlier replies.
        """
        counted = dict.fromkeys(filter(view.is_up, placement.bitmaps), 0)
        highest = 0
        width = placement.partitions
        ring = placement.ring_digest
        if ballot:
            # A promise is a write, so limit the range of one request. A node is a primary of about
            # N / nodes of the partitions in a range.
            width = RAISED_PARTITIONS * len(placement.bitmaps) // placement.ring.replicas_in_force

        async def ask(node: bytes) -> None:
            nonlocal highest
            with suppress(DynamoError):
                for first in range(0, placement.partitions, width):
                    asked = AskPromises(first, first + width, ring, ballot)
                    reply = await send(self._peers, view, node, asked, wait_s=ANSWER_S).wait()
                    term = view.regions.home_state.term
                    # Ignore a node that knows of a later move of the home than this node does.
                    if isinstance(reply, ArcPromises) and reply.home.term <= term:
                        own = placement.bitmaps[node] & bitmap_of(range(first, asked.stop))
                        # `lacking` has the partitions for which the node's answer does not count.
                        counted[node] |= own & ~decode_bitmap(reply.lacking)
                        highest = max(highest, reply.highest)

        await for_each(list(counted), ask, at_once=PARTITIONS_IN_FLIGHT_MAX)
        return highest, counted

    async def _ask_primaries(
        self, view: ClusterView, home: str, partition: int, ballot: int
    ) -> _Promises:
        """Ask the home's primaries to promise ``ballot``, and return their promises.

        Raises `QuorumNotMet` unless a majority replies.
        """
        placement = view.placement_in(home)
        primaries = placement.preference_list(partition).primaries
        # No node proposes under this promise, so it cannot compete with a coordinator. Marking it
        # as established lets a replica grant it again, so a retry also waits for the commit.
        asked = AskPromise(
            partition,
            placement.digest(partition),
            ballot,
            NO_COORDINATOR,
            # The reply lists the proposals after this key, and a mere read needs none of them.
            b"" if ballot else _AFTER_ALL_KEYS,
            is_established=True,
        )
        replies = {
            node: send(self._peers, view, node, asked, wait_s=ANSWER_S)
            for node in primaries
            if view.is_up(node)
        }
        promised: dict[bytes, int] = {}
        for node, reply in replies.items():
            with suppress(DynamoError):
                answer = await reply.wait()
                # `OtherBallot` reports a higher promise, which serves as well. A replica that is
                # bootstrapping (not `complete`) may not know the earlier promises yet, and a higher
                # term means that the home has moved.
                if isinstance(answer, OtherBallot) or (
                    isinstance(answer, Promised)
                    and answer.complete
                    and answer.home.term <= view.regions.home_state.term
                ):
                    promised[node] = answer.ballot
        needed = majority(len(primaries))
        if len(promised) < needed:
            if view.has_one_replica(partition) and await self._is_damaged(view, partition):
                raise only_replica_damaged(f"partition {partition}")
            missing = sorted(view.name_of(node) for node in primaries if node not in promised)
            raise QuorumNotMet(
                f"fencing tokens need a majority of every partition, but only {len(promised)} of"
                f" the {needed} required primaries of partition {partition} answered: try again"
                f" when these nodes are up and in sync: {', '.join(missing)}",
                required=needed,
                acked=tuple(sorted(map(view.name_of, promised))),
                outcome="unknown" if ballot else "not_applied",
            )
        return _Promises(promised, needed)

    async def _is_damaged(self, view: ClusterView, partition: int) -> bool:
        """Return whether a partition's only replica has lost records through damage.

        `Promised` cannot report a loss, but a `Page` can. So this requests an empty page.
        """
        [node] = view.route(partition).primaries
        digest = view.placement.digest(partition)
        asked = GetPage(partition, digest, prefix=b"", start=_AFTER_ALL_KEYS, limit=1, bare=True)
        try:
            page = await send(self._peers, view, node, asked, wait_s=ANSWER_S).wait()
        except DynamoError as error:
            return isinstance(error, Damaged)
        return isinstance(page, Page) and page.has_loss


async def _confirm(roll_call: RollCall, promised: dict[int, _Promises]) -> None:
    """Raise `QuorumNotMet` unless a majority of each partition still has its promise.

    The roll call asks each node once more, to rule out that it has restarted or found damage since
    it promised.
    """
    await roll_call.take({n for each in promised.values() for n in each.ballots}, wait_s=ANSWER_S)
    for partition, (ballots, needed) in promised.items():
        if len(roll_call.holders(ballots, partition)) < needed:
            raise QuorumNotMet(
                f"a primary of partition {partition} may have lost its disk while the fencing"
                " tokens were being raised: try again",
                required=needed,
            )


def _reachable_home(view: ClusterView, partition: int) -> str:
    """Return the home region. Raises `QuorumNotMet` if it is moving, or is remote and down."""
    home = view.regions.deciding
    if home is None:
        raise home_unavailable(view)
    primaries = view.placement_in(home).preference_list(partition).primaries
    if home != view.region and view.up.isdisjoint(primaries):
        raise home_unavailable(view, *primaries)
    return home

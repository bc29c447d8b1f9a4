"""Lets only one owner at a time change the ownership table while a member is down.

An owner checks that its move leaves each partition a majority, and a receiver confirms its replica
for one exact placement. A concurrent move by another owner invalidates both. The new primaries then
have to bootstrap, which they cannot finish without the member that is down. So the owners take
turns:

1. The owner asks the *arbiter*, the live member of its region with the lowest id, for the turn.
2. It merges the table entries of the previous turns, and checks and makes its own move.
3. It sends the new entries to the receivers, so that they learn of this move before the next one.
4. It sends them to the arbiter, which ends the turn.

Turns only protect availability. Two owners can still move at once, because they see different
arbiters, a turn has expired, one cannot reach the arbiter, or one runs release 0.4 or earlier. No
write is lost by that.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec
import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.levels import LEVEL_WITH_LARGE_CLUSTERS
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import AskTransferTurn, TokensMoved, TransferTurn

TURN_S = 60.0
"""Time after which a turn expires, in case the message that ends it was lost."""
NEW_ARBITER_S = 2.0
"""How long a new arbiter grants no turn, so that a turn from the previous arbiter can end."""
PAUSES_S = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
"""Pauses between the requests for one turn. Their sum must be well below `receiver.KEEP_S`."""
REPLY_S = 2.0
"""Timeout for a reply from the arbiter or from a receiver."""
SILENT_ARBITER_S = 30.0
"""Time after which an owner moves without turns if the arbiter does not answer it. By then, gossip
would have reported a dead arbiter, so only the link between these two nodes is bad."""
REMEMBERED_TURNS = 8
"""Number of turns whose entries the arbiter passes on. Gossip has spread the earlier entries."""
NOTIFIED_MAX = 16
"""Maximum number of receivers that are notified of a move concurrently."""


def needs_turns(view: ClusterView) -> bool:
    """Return whether the owner of any token is down."""
    return not view.up.issuperset(view.ring.nodes)


def _arbiter(view: ClusterView) -> bytes:
    """Return the live member of this region with the lowest id whose release supports turns."""
    return min({view.me, *(node for node in view.local_up if _supports_turns(view, node))})


def _supports_turns(view: ClusterView, node: bytes) -> bool:
    return node in view.nodes and view.nodes[node].is_known_to_support(LEVEL_WITH_LARGE_CLUSTERS)


class Moves(msgspec.Struct):
    """The transfers that an owner has made in its turn."""

    entries: list[TableEntry] = msgspec.field(default_factory=list)
    receivers: set[bytes] = msgspec.field(default_factory=set)

    def add(self, entries: Iterable[TableEntry], receivers: Iterable[bytes]) -> None:
        """Record stored table entries, and the nodes that they make primaries."""
        self.entries.extend(entries)
        self.receivers.update(receivers)


class TurnArbiter:
    """Answers the requests of owners that take turns. Its state is only in memory."""

    def __init__(self, membership: Membership, monotonic: Callable[[], float]) -> None:
        self._membership = membership
        self._monotonic = monotonic
        self._holder = b""
        """The owner that got the latest turn, which lasts until `_expires_s`."""
        self._expires_s = -math.inf
        self._recent: deque[Sequence[TableEntry]] = deque(maxlen=REMEMBERED_TURNS)
        self._grants_from_s = math.inf

    def on_view(self, view: ClusterView) -> None:
        """Notice when this node becomes the arbiter, or stops being the arbiter."""
        if _arbiter(view) != view.me:
            self._grants_from_s = math.inf
        elif self._grants_from_s == math.inf:
            self._grants_from_s = self._monotonic() + NEW_ARBITER_S

    def grant(self, request: AskTransferTurn) -> TransferTurn:
        """Give the turn to the sender, if this node is the arbiter and the turn is free."""
        now_s = self._monotonic()
        is_taken = now_s < self._expires_s and self._membership.view.is_up(self._holder)
        # `_grants_from_s` is infinite unless this node is the arbiter.
        if now_s < self._grants_from_s or (is_taken and self._holder != request.giver):
            return TransferTurn(is_granted=False, entries=[])
        # A repeated request from the holder does not extend its turn. Otherwise a holder that
        # misses the replies could keep the turn for ever.
        if not is_taken:
            self._holder = request.giver
            self._expires_s = now_s + TURN_S
        entries = [entry for turn in self._recent for entry in turn]
        return TransferTurn(is_granted=True, entries=entries)

    def record(self, moved: TokensMoved) -> Done:
        """Merge the sender's new entries, and end its turn if it asks for that."""
        self._membership.state.merge_entries(moved.entries, moved.giver)
        if moved.ends_turn and moved.entries:
            self._recent.append(moved.entries)
        if moved.ends_turn and self._holder == moved.giver:
            self._expires_s = -math.inf
        return Done()


class OwnerTurns:
    """Gets and ends the turns of this node."""

    def __init__(self, membership: Membership, peers: PeerAsking) -> None:
        self._membership = membership
        self._peers = peers
        self._silent_since_s: dict[bytes, float] = {}
        """The last arbiter if it has not answered, and the time of the first such request."""

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Moves]:
        """Hold the turn during the block, if one is needed. The block records its transfers.

        Raises `DynamoError` if the turn is not granted within a few seconds.
        """
        moves = Moves()
        if not needs_turns(self._membership.view):
            self._silent_since_s.clear()
            yield moves
            return
        arbiter = await self._wait_for_turn()
        yield moves
        view = self._membership.view
        receivers = [node for node in sorted(moves.receivers) if _supports_turns(view, node)]
        notify = partial(self._notify, moves.entries)
        await for_each(receivers, notify, at_once=NOTIFIED_MAX)
        await notify(arbiter, ends_turn=True)

    async def _wait_for_turn(self) -> bytes:
        """Get the turn, merge the moves of the previous turns, and return the arbiter.

        If the arbiter has not answered for `SILENT_ARBITER_S`, return without a turn. Raises
        `NodeUnavailable` for a shorter silence, or if the turn stays taken.
        """
        for pause_s in (0.0, *PAUSES_S):
            await trio.sleep(pause_s)
            view = self._membership.view
            arbiter = _arbiter(view)
            request = AskTransferTurn(view.me)
            since_s = self._silent_since_s.get(arbiter, trio.current_time())
            reply: TransferTurn | DynamoError
            try:
                reply = await ask(self._peers, view, arbiter, request, wait_s=REPLY_S)
            except DynamoError as error:
                reply = error
            if isinstance(reply, DynamoError):
                self._silent_since_s = {arbiter: since_s}
                if trio.current_time() - since_s >= SILENT_ARBITER_S:
                    return arbiter  # Move without a turn.
                # Give the turn back, because the arbiter may have granted it although its reply has
                # not arrived.
                await self._notify([], arbiter, ends_turn=True)
                name = view.name_of(arbiter)
                raise NodeUnavailable(f"{name} has not granted a turn: {reply.message}")
            self._silent_since_s.clear()
            if reply.is_granted:
                self._membership.state.merge_entries(reply.entries)
                return arbiter
        raise NodeUnavailable("a member is down, so tokens move in turns")

    async def _notify(
        self, entries: list[TableEntry], node: bytes, *, ends_turn: bool = False
    ) -> None:
        """Send new table entries to ``node``.

        A failure is ignored, because gossip spreads the entries too, and a turn expires by itself.
        """
        view = self._membership.view
        with suppress(DynamoError):
            moved = TokensMoved(view.me, entries, ends_turn)
            await ask(self._peers, view, node, moved, wait_s=REPLY_S)

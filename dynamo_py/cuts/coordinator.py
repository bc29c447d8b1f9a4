"""Takes a cut of this node's region for a client, in three rounds:

    probe      Find the nodes that answer, so that a frozen node does not prolong the pause.
               They finish their running transactions first, and delay new ones.
    take       Each of these nodes takes a snapshot, and starts to delay its replies.
    confirm    The nodes that have answered send their replies again. Their snapshots form the cut.

No reply reveals a state after any of the snapshots until all of them have been taken. So a write
that depends on such a state starts too late to be in the cut.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from random import Random

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.raw_records import covers_strong_keys
from dynamo_py.coordinator.replicas.cuts import GUARDED, NONCE_BYTES, CutId
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import InvalidRequest, Overloaded, QuorumNotMet, WrongState
from dynamo_py.feed.rounds import ROUND_SHARE, Rounds
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, in_at_least, lowest_of
from dynamo_py.wire.client.cuts import (
    OUTSIDE_HOME,
    PREFIXES_MAX,
    OpenSnapshot,
    ReleaseCut,
    RenewCut,
    TakeCut,
    TakenCut,
)
from dynamo_py.wire.levels import LEVEL_WITH_CUTS
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.snapshots import (
    ConfirmSnapshot,
    KeepSnapshot,
    ProbeSnapshot,
    SnapshotStatus,
    TakeSnapshot,
)

ROUND_S = 0.45
"""Timeout for a round. It is below `PAUSE_S_MAX`, so that a confirmation still arrives in time."""


class CutCoordinator:
    """Handles the clients' requests about cuts. Each handler also takes the name of the user."""

    def __init__(
        self,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        *,
        wall_ms: Callable[[], int],
        random: Random,
    ) -> None:
        self._peers = peers
        self._view = view
        self._wall_ms = wall_ms
        self._random = random
        self.handlers: dict[type[Message], Callable[..., Awaitable[Message]]] = {
            TakeCut: self._take,
            OpenSnapshot: self._open,
            RenewCut: self._keep,
            ReleaseCut: self._keep,
        }

    async def _open(self, asked: OpenSnapshot, user: str) -> TakenCut:
        return await self._take(TakeCut(asked.prefixes), user)

    async def _take(self, asked: TakeCut, user: str) -> TakenCut:
        """Run the three rounds, and return the new cut. Snapshots that are not needed are freed."""
        if not 0 < len(asked.prefixes) <= PREFIXES_MAX:
            raise InvalidRequest(f"a cut covers 1 to {PREFIXES_MAX} buckets or prefixes")
        view = self._view()
        view.check_open()
        view.require_support(LEVEL_WITH_CUTS, "consistent cuts", if_unknown="allow")
        has_strong_keys = any(map(covers_strong_keys, asked.prefixes))
        # A *guarded* cut contains each transaction completely or not at all. Only the home region
        # of strong buckets can ensure that.
        is_guarded = has_strong_keys and view.regions.deciding == view.region
        is_outside_home = has_strong_keys and not is_guarded
        ready = await self._ask(view, view.local_nodes, ProbeSnapshot(user, is_guarded))
        _check_majorities(view, ready)
        # The latest time in any node's change log. Each node promises to log later changes after
        # it.
        log_time = max(status.log_time for status in ready.values())
        time_ms = self._wall_ms()
        # The prefix tells the cut's readers that it is guarded.
        nonce = (GUARDED if is_guarded else b"") + self._random.randbytes(NONCE_BYTES)
        cut = CutId(nonce[:NONCE_BYTES], time_ms, log_time).encoded()
        # The nodes that have to discard their snapshots: all of them, unless the cut succeeds.
        unused = set(ready)
        try:
            taken = await self._ask(view, ready, TakeSnapshot(cut, user, asked.prefixes))
            _check_majorities(view, taken, may_be_held=is_guarded)
            has_transactions = any(each.has_transactions for each in taken.values())
            if is_outside_home and has_transactions and not asked.may_split_transactions:
                # A client of release 0.4 then takes a backup that does not call itself a cut.
                raise WrongState(OUTSIDE_HOME, outcome="not_applied")
            # A late node must not be confirmed, because its snapshot may follow the pause.
            confirmed = await self._ask(view, taken, ConfirmSnapshot(cut))
            _check_majorities(view, confirmed)
            unused -= taken.keys()
        finally:
            discard = KeepSnapshot(cut, user, keeps=False)
            for node in sorted(unused):
                self._peers.ask(view, node, discard, wait_s=ROUND_S, on_reply=ignore)
        return TakenCut(cut, time_ms, is_outside_home, has_transactions)

    async def _keep(self, asked: RenewCut | ReleaseCut, user: str) -> Done:
        """Renew or release a cut on all nodes of the region. A majority has to answer."""
        view, keeps = self._view(), isinstance(asked, RenewCut)
        answered = await self._ask(view, view.local_nodes, KeepSnapshot(asked.cut, user, keeps))
        if not view.units.is_majority(answered):
            text = "this node cannot reach a majority of the members: ask another one"
            raise QuorumNotMet(text, required=majority(view.units.total))
        return Done()

    async def _ask(
        self, view: ClusterView, nodes: Iterable[bytes], message: Message
    ) -> dict[bytes, SnapshotStatus]:
        """Send ``message`` to ``nodes`` in one round, and return the replies that arrive in
        time."""
        # A round takes `ROUND_SHARE` of the remaining time, so this makes its timeout `ROUND_S`.
        rounds = Rounds(self._peers, view, lambda: ROUND_S / ROUND_SHARE)
        requests = dict.fromkeys(nodes, message)
        # The nodes that are not asked, such as those that missed an earlier round, count as silent.
        rounds.silent |= view.local_nodes.keys() - requests.keys()
        return await rounds.ask(requests, SnapshotStatus)


def _check_majorities(
    view: ClusterView, replies: Mapping[bytes, SnapshotStatus], *, may_be_held: bool = False
) -> None:
    """Raise an error if a node has reached a limit, or if a partition has too few snapshots.

    ``may_be_held`` adds a transaction to the possible causes that the error lists.
    """
    for reply in replies.values():
        if reply.refusal:
            raise Overloaded(f"{reply.refusal}; try again later", outcome="not_applied")
    # For each node, a bitmap of the partitions that it can contribute to the cut.
    counted = {}
    for node, reply in replies.items():
        # A node sends a list while any member runs an older release, and otherwise a bitmap.
        reported = bitmap_of(reply.partitions) | decode_bitmap(reply.bitmap)
        counted[node] = reported & view.placement.bitmaps.get(node, 0)
    enough = in_at_least(majority(view.ring.replicas_in_force), counted.values())
    if lacking := bitmap_of(range(view.ring.partitions)) & ~enough:
        # The error describes only the first partition that lacks a majority.
        partition = lowest_of(lacking, 0)
        primaries = view.route(partition).primaries
        missing = [node for node in primaries if not counted.get(node, 0) >> partition & 1]
        names = ", ".join(sorted(map(view.name_of, missing)))
        held = "held by a transaction, " if may_be_held else ""
        raise QuorumNotMet(
            f"a cut needs a majority of each partition's replicas ({held}down, slow or not in"
            f" sync: {names}); try again",
            required=majority(len(primaries)),
            down=tuple(view.name_of(node) for node in missing if not view.is_up(node)),
            outcome="not_applied",
        )

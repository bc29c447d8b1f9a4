"""Takes a cut of this node's region for a client, in these steps:

    probe      Find the nodes that answer, so that a slow or frozen node does not prolong the pause.
    take       Each of these nodes takes a snapshot, and starts to delay its replies.
    confirm    The nodes that have answered send their replies again. Their snapshots form the cut.
    settle     Resolve the strong keys that were being written (`dynamo_py.requests.cuts.settling`).

No reply reveals a state after any of the snapshots until all of them have been taken. So a write
that depends on such a state starts too late to be in the cut.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from random import Random
from typing import NamedTuple

import trio
from msgspec.structs import replace

from dynamo_py.cluster.cluster_clock import ClusterClock
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import (
    DynamoError,
    InvalidRequest,
    Overloaded,
    QuorumNotMet,
    WrongState,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.raw_records import covers_strong_keys
from dynamo_py.requests.coordinator.replicas.cuts import (
    EXACT,
    GUARDED,
    NONCE_BYTES,
    CutId,
    SnapshotHandle,
    decode_handle,
    shortfalls_of,
)
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.strong_expiry import GetAll
from dynamo_py.requests.cuts.gate import ReplyGate
from dynamo_py.requests.cuts.settling import CutSettlement
from dynamo_py.requests.cuts.sharing import SnapshotQueue
from dynamo_py.requests.feed.rounds import ROUND_SHARE, Rounds
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.loop.phases import LAG_S
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, in_at_least, lowest_of
from dynamo_py.wire.client.buckets import STRONG_KEYS, is_strong
from dynamo_py.wire.client.cuts import (
    OUTSIDE_HOME,
    PREFIXES_MAX,
    OpenSnapshot,
    ReleaseCut,
    RenewCut,
    TakeCut,
    TakenCut,
)
from dynamo_py.wire.levels import LEVEL_WITH_CUTS, LEVEL_WITH_SNAPSHOTS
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
BUSY_S = 0.1
"""The round trip above which lagging nodes count as busy. No gap would repay a longer pause."""
LAG_PROBE_S = 0.005
"""Duration of a sleep whose late end shows that other tasks keep this node busy."""
SETTLING_ROUND_S = 2.0
"""Timeout for a round after the pause."""
HOME_S = 2.0
"""How long a cut outside the home region waits to hear whether the home has run transactions."""
OPENING_SHARE = 0.9
"""The share of its time for which a snapshot waits, so that its error still reaches the client."""
FORWARD_SHARE, FORWARD_S_MAX = 0.6, 5.0
"""The share of its time for which a forwarded request waits for the other node, and the maximum."""

_Replies = dict[bytes, SnapshotStatus]


class _CutOrder(NamedTuple):
    """The parameters of one cut."""

    user: str
    holders: tuple[tuple[bytes, ...], ...]
    """The prefixes that each reader needs."""
    is_exact: bool
    may_split_transactions: bool = False

    @property
    def prefixes(self) -> set[bytes]:
        return set(chain.from_iterable(self.holders))

    @property
    def is_all_strong(self) -> bool:
        return all(map(is_strong, self.prefixes))


class CutCoordinator:
    """Handles the clients' requests about cuts. Each handler also takes the name of the user."""

    def __init__(
        self,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        gate: ReplyGate,
        *,
        get_all: GetAll,
        lag_s: Callable[[], float],
        clock: ClusterClock,
        random: Random,
    ) -> None:
        self._peers = peers
        self._view = view
        self._get_all = get_all
        self._lag_s = lag_s
        self._clock = clock
        self._random = random
        self._queue = SnapshotQueue(self, gate)
        self.handlers: dict[type[Message], Callable[..., Awaitable[Message]]] = {
            TakeCut: self._take_for_backup,
            OpenSnapshot: self._open,
            RenewCut: self._keep,
            ReleaseCut: self._keep,
        }

    async def _take_for_backup(self, asked: TakeCut, user: str) -> TakenCut:
        _check_prefixes(asked.prefixes)
        view = self._view()
        view.require_support(LEVEL_WITH_CUTS, "consistent cuts", if_unknown="allow")
        order = _CutOrder(user, (asked.prefixes,), False, asked.may_split_transactions)
        taken, _ = await self._take(view, order)
        return taken

    async def _open(self, asked: OpenSnapshot, user: str, left_s: float) -> TakenCut:
        _check_prefixes(asked.prefixes)
        view = self._view()
        # The level of a member that has not reported one is only a lower bound, which must not
        # block snapshots. The probe leaves such a member out if it is older.
        if view.members_last_seen_below(LEVEL_WITH_SNAPSHOTS):
            view.require_support(LEVEL_WITH_SNAPSHOTS, "snapshots", if_unknown="allow")
        # Check this before the queue too, so that the error does not hit the other sharers.
        if _is_outside_home(view, asked.prefixes):
            raise WrongState(OUTSIDE_HOME, outcome="not_applied")
        deadline = self._clock.monotonic() + left_s
        if asked.may_forward and not user and (taken := await self._forward(view, asked, left_s)):
            return taken
        waiting_s = OPENING_SHARE * max(0.0, deadline - self._clock.monotonic())
        return await self._queue.open(user, asked.prefixes, waiting_s)

    async def _forward(
        self, view: ClusterView, asked: OpenSnapshot, left_s: float
    ) -> TakenCut | None:
        """Ask the node at which clients share cuts. Return None if this node has to take one."""
        node = await self._first_prompt_primary(view)
        if node == view.me:
            return None
        reply, wait_s = AwaitedReply(), min(max(0.0, left_s) * FORWARD_SHARE, FORWARD_S_MAX)
        self._peers.ask(view, node, OpenSnapshot(asked.prefixes), wait_s=wait_s, on_reply=reply)
        try:
            taken = await reply.wait()
        except Overloaded:
            raise  # All nodes count a cut towards the same quota.
        except DynamoError:
            return None
        return taken if isinstance(taken, TakenCut) else None

    async def _first_prompt_primary(self, view: ClusterView) -> bytes:
        """Choose the node to forward to. All nodes would pause for a slow node's round trip."""
        primaries = list(filter(view.is_up, view.route(0).primaries))
        if primaries[:1] != [view.me]:
            probes = dict.fromkeys(primaries, ProbeSnapshot(""))
            rounds = self._rounds(view, view.local_nodes, ROUND_S)
            prompt = await rounds.ask(probes, SnapshotStatus, are_enough=bool)
            primaries = [node for node in primaries if node in prompt]
        return next(iter(primaries), view.me)

    async def are_nodes_busy(self) -> bool:
        """See `SharedCuts.are_nodes_busy`."""
        due_s = self._clock.monotonic() + LAG_PROBE_S
        await trio.sleep(LAG_PROBE_S)
        if max(self._clock.monotonic() - due_s, self._lag_s()) <= LAG_S:
            return False  # A long round trip would be distance, which no wait shortens.
        view, began_s = self._view(), self._clock.monotonic()
        with suppress(DynamoError):  # The cut's own probe reports the error to all sharers.
            await self._ask(view, view.local_nodes, ProbeSnapshot(""), view.units.is_majority)
        return self._clock.monotonic() - began_s > BUSY_S

    async def take_shared(self, user: str, holders: Sequence[tuple[bytes, ...]]) -> list[TakenCut]:
        """See `SharedCuts.take_shared`."""
        view = self._view()
        taken, counted = await self._take(view, _CutOrder(user, tuple(holders), is_exact=True))
        primaries = view.ring.replicas_in_force
        shortfalls = shortfalls_of(counted.values(), primaries, view.ring.partitions)
        return [
            replace(taken, cut=SnapshotHandle(taken.cut, holder, primaries, shortfalls).encoded())
            for holder in range(len(holders))
        ]

    def abandon(self, user: str, taken: TakenCut) -> None:
        """See `SharedCuts.abandon`."""
        view = self._view()
        self._tell(view, view.local_nodes, _keep_request(taken.cut, user, keeps=False))

    async def _take(self, view: ClusterView, order: _CutOrder) -> tuple[TakenCut, dict[bytes, int]]:
        """Return a new cut, and a bitmap of the partitions that each node contributes."""
        view.check_open()
        is_outside_home = _is_outside_home(view, order.prefixes)
        if is_outside_home and order.is_exact:
            raise WrongState(OUTSIDE_HOME, outcome="not_applied")
        cut, ready = await self._probe(view, order)
        take = _take_request(cut, order, can_settle=all(at.can_settle for at in ready.values()))
        # The nodes that have to discard their snapshots: all of them, unless the cut succeeds.
        unused = set(ready)
        try:
            taken = await self._ask(view, ready, take)
            _check_majorities(view, taken, may_be_held=cut.guards_transactions and not take.holders)
            # A late node must not be confirmed, because its snapshot may follow the pause.
            confirmed = await self._ask(view, taken, ConfirmSnapshot(take.cut))
            _check_majorities(view, confirmed)
            has_transactions = any(each.has_transactions for each in taken.values())
            if is_outside_home and not has_transactions:
                has_transactions = await self._may_have_transactions(view, confirmed)
            if is_outside_home and has_transactions and not order.may_split_transactions:
                # A client of release 0.4 then takes a backup that does not call itself a cut.
                raise WrongState(OUTSIDE_HOME, outcome="not_applied")
            kept = await self._settle(view, cut, order, confirmed) if take.holders else taken
            unused -= kept.keys()
        finally:
            self._tell(view, unused, KeepSnapshot(take.cut, order.user, keeps=False))
        reply = TakenCut(take.cut, cut.time_ms, is_outside_home, has_transactions)
        return reply, _counted(view.placement, kept)

    async def _may_have_transactions(self, view: ClusterView, confirmed: _Replies) -> bool:
        """Return whether a cut outside the home may have a write of a transaction.

        Such a write can arrive before the news that transactions are in use. But by then, a
        majority of some partition's primaries in the home has stored an intent, and remembers
        that. So after the snapshots, a majority of every partition can rule transactions out.
        """
        probes = dict.fromkeys(confirmed, ProbeSnapshot("", seeks_strong_keys=True))
        local = await self._rounds(view, confirmed, SETTLING_ROUND_S).ask(probes, SnapshotStatus)
        if len(local) == len(confirmed) and not any(at.has_strong_keys for at in local.values()):
            return False
        term = view.regions.home_state.term.version
        # A move fences a majority in every region, so the cut's nodes know of all earlier moves.
        if any(at.has_transactions or at.home_term > term for at in confirmed.values()):
            return True
        # The cluster's state does not list the former homes, so after a move it may be any region.
        homes = set(view.regions.filled if term else [view.regions.home]) - {view.region}
        with trio.move_on_after(HOME_S):
            for region in sorted(homes):
                if not await self._rules_out_transactions(view, region):
                    return True
            return False
        return True

    async def _rules_out_transactions(self, view: ClusterView, region: str) -> bool:
        """Return whether a majority of each partition in another region knows of no transaction."""
        placement = view.placement_in(region)
        nodes = view.up.intersection(placement.bitmaps)
        probe = ProbeSnapshot("", is_all_strong=True)
        send, receive = trio.open_memory_channel[tuple[bytes, Message | DynamoError]](len(nodes))

        def on_reply(node: bytes, reply: Message | DynamoError) -> None:
            send.send_nowait((node, reply))

        for node in sorted(nodes):
            self._peers.ask(view, node, probe, wait_s=HOME_S, on_reply=partial(on_reply, node))
        replies: _Replies = {}
        for _ in nodes:
            node, reply = await receive.receive()
            if isinstance(reply, SnapshotStatus):
                replies[node] = reply
                if _has_majorities(placement, replies):
                    return not any(each.has_transactions for each in replies.values())
        return False

    async def _probe(self, view: ClusterView, order: _CutOrder) -> tuple[CutId, _Replies]:
        """Return the id of the new cut, and the nodes that will take part."""
        # A *guarded* cut contains each transaction completely or not at all. Only the home region
        # of strong buckets can ensure that.
        has_strong_keys = any(map(covers_strong_keys, order.prefixes))
        is_guarded = has_strong_keys and not _is_outside_home(view, order.prefixes)
        start, end = GUARDED if is_guarded else b"", EXACT if order.is_exact else b""
        nonce = (start + self._random.randbytes(NONCE_BYTES))[: NONCE_BYTES - len(end)] + end
        exact_nonce = nonce if order.is_exact else b""
        probe = ProbeSnapshot(order.user, is_guarded, exact_nonce, order.is_all_strong)
        # Any majority has all strong writes, but an ordinary write may be only on the slow node.
        may_skip_slow = order.is_exact and order.is_all_strong
        are_enough = partial(_can_take_exact_cut, view) if may_skip_slow else None
        ready = await self._ask(view, view.local_nodes, probe, are_enough)
        if order.is_exact:
            ready = {node: status for node, status in ready.items() if status.can_settle}
        _check_majorities(view, ready)
        time_ms = self._clock.wall_ms()
        if order.is_exact:
            # A value counts as expired only if it has expired on all nodes, because a slower
            # coordinator could still renew it.
            left_out = view.local_nodes.keys() - ready.keys() if has_strong_keys else ()
            time_ms = self._clock.slowest_ms([each.now_ms for each in ready.values()], left_out)
        # The latest time in any node's change log. Each node promises to log later changes after
        # it.
        return CutId(nonce, time_ms, max(status.log_time for status in ready.values())), ready

    async def _settle(
        self, view: ClusterView, cut: CutId, order: _CutOrder, confirmed: _Replies
    ) -> _Replies:
        """Make the confirmed snapshots readable, and return their nodes' last replies."""
        # A backup also reads the snapshots that lack hinted writes, for their other records.
        placed = {node: view.placement.bitmaps.get(node, 0) for node in confirmed}
        kept = _counted(view.placement, confirmed) if order.is_exact else placed
        rounds = self._rounds(view, confirmed, SETTLING_ROUND_S)
        settlement = CutSettlement(cut, kept, rounds, self._get_all, self._clock.monotonic)
        settled = await settlement.settle(
            {at for its in confirmed.values() for at in its.unsettled}
        )
        _check_majorities(view, settled)
        # The readers of an ordinary bucket must know exactly how many snapshots there are.
        if order.is_exact and not order.is_all_strong and len(settled) < len(confirmed):
            text = "a node has stopped answering while the snapshot was taken; try again"
            raise QuorumNotMet(text, required=len(confirmed), outcome="not_applied")
        return settled

    async def _keep(self, asked: RenewCut | ReleaseCut, user: str) -> Done:
        """Renew or release a cut on all nodes of the region. A majority has to answer."""
        view = self._view()
        keep = _keep_request(asked.cut, user, keeps=isinstance(asked, RenewCut))
        answered = await self._ask(view, view.local_nodes, keep, view.units.is_majority)
        if not view.units.is_majority(answered):
            text = "this node cannot reach a majority of the members: ask another one"
            raise QuorumNotMet(text, required=majority(view.units.total))
        return Done()

    async def _ask(
        self,
        view: ClusterView,
        nodes: Iterable[bytes],
        message: Message,
        are_enough: Callable[[_Replies], bool] | None = None,
    ) -> _Replies:
        """Send ``message`` to ``nodes`` in one round. See `Rounds.ask`."""
        requests = dict.fromkeys(nodes, message)
        return await self._rounds(view, requests, ROUND_S).ask(requests, SnapshotStatus, are_enough)

    def _rounds(self, view: ClusterView, nodes: Iterable[bytes], round_s: float) -> Rounds:
        # A round takes `ROUND_SHARE` of the remaining time, so this makes its timeout `round_s`.
        rounds = Rounds(self._peers, view, lambda: round_s / ROUND_SHARE)
        # The nodes that are not asked, such as those that missed an earlier round, count as silent.
        rounds.silent |= view.local_nodes.keys() - nodes
        return rounds

    def _tell(self, view: ClusterView, nodes: Iterable[bytes], keep: KeepSnapshot) -> None:
        for node in sorted(nodes):
            self._peers.ask(view, node, keep, wait_s=ROUND_S, on_reply=ignore)


def _check_prefixes(prefixes: tuple[bytes, ...]) -> None:
    if not 0 < len(prefixes) <= PREFIXES_MAX:
        raise InvalidRequest(f"a cut covers 1 to {PREFIXES_MAX} buckets or prefixes")


def _is_outside_home(view: ClusterView, prefixes: Iterable[bytes]) -> bool:
    return view.regions.deciding != view.region and any(map(covers_strong_keys, prefixes))


def _take_request(cut: CutId, order: _CutOrder, *, can_settle: bool) -> TakeSnapshot:
    prefixes = order.prefixes
    if not (can_settle and (cut.guards_transactions or order.is_exact)):
        return TakeSnapshot(cut.encoded(), order.user, tuple(sorted(prefixes)))
    if cut.guards_transactions:  # Until the cut is settled, any strong key may be needed as anchor.
        prefixes = {STRONG_KEYS, *(each for each in prefixes if not is_strong(each))}
    return TakeSnapshot(cut.encoded(), order.user, tuple(sorted(prefixes)), order.holders)


def _keep_request(cut: bytes, user: str, *, keeps: bool) -> KeepSnapshot:
    if handle := decode_handle(cut):
        return KeepSnapshot(handle.cut, user, keeps, handle.holder)
    return KeepSnapshot(cut, user, keeps)


def _counted(placement: Placement, replies: Mapping[bytes, SnapshotStatus]) -> dict[bytes, int]:
    """Return, for each node, a bitmap of the partitions that it can contribute to the cut."""
    counted = {}
    for node, reply in replies.items():
        # A node sends a list while any member runs an older release, and otherwise a bitmap.
        reported = bitmap_of(reply.partitions) | decode_bitmap(reply.bitmap)
        counted[node] = reported & placement.bitmaps.get(node, 0)
    return counted


def _without_majority(placement: Placement, counted: Mapping[bytes, int]) -> int:
    """Return a bitmap of the partitions to which too few nodes contribute."""
    enough = in_at_least(majority(placement.ring.replicas_in_force), counted.values())
    return bitmap_of(range(placement.ring.partitions)) & ~enough


def _has_majorities(placement: Placement, replies: _Replies) -> bool:
    return not _without_majority(placement, _counted(placement, replies))


def _can_take_exact_cut(view: ClusterView, replies: _Replies) -> bool:
    able = {node: status for node, status in replies.items() if status.can_settle}
    return _has_majorities(view.placement, able)


def _check_majorities(
    view: ClusterView, replies: Mapping[bytes, SnapshotStatus], *, may_be_held: bool = False
) -> None:
    """Raise an error if a node has reached a limit, or if a partition has too few snapshots.

    ``may_be_held`` adds a transaction to the possible causes that the error lists.
    """
    for reply in replies.values():
        if reply.refusal:
            raise Overloaded(f"{reply.refusal}; try again later", outcome="not_applied")
    counted = _counted(view.placement, replies)
    if lacking := _without_majority(view.placement, counted):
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

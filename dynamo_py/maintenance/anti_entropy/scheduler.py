"""Decides when this node compares its copies with those of the other primaries.

Of two primaries of a partition the one with the lower id starts, so that each pair of copies is
compared once. A *round* with one other node compares the roots of the partitions that both hold,
some tens of bytes each, and exchanges those that differ. There are two kinds:

    all pairs          every ``interval_s`` seconds; at once when the node is up again, or when an
                       administrator asks for it
    some pairs         those that are new, or that the last comparison did not show equal: soon, and
                       less and less often while they stay unequal

When tokens move, new pairs with a node are compared `SETTLE_S` after the first of them; with a node
that shared no partition before, at once. A copy that its own node is still bootstrapping is not
exchanged: that node fetches what it lacks.
"""

from __future__ import annotations

import math

import msgspec
import trio

from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.recovery.bootstrap import Bootstrap
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.wire.client.cluster import PairSync, Sync

EXCHANGES_MAX = 3
"""Exchanges in flight at once."""
RETRY_FIRST_S = 0.5
"""Pause before the next round after one that found differences or failed. Doubled each time."""
RETRY_BOOTSTRAPPING_S = 2.0
"""Upper bound of that pause while a copy is bootstrapping: no message reports when it is done."""

SETTLE_S = 2.0
"""How long new pairs wait: tokens move one after the other, and one round can compare them all."""

BOOTSTRAPPING = "a copy is still bootstrapping"
NOT_COMPARED = "not compared yet"

log = get_logger(__name__)


class PairState(msgspec.Struct):
    """What this node knows about two copies of a partition, its own and a peer's."""

    in_sync_at: float = -math.inf
    """When the last comparison that found them in sync began, by trio's clock."""
    differences: int = 0
    """Keys that differed in the last exchange."""
    problem: str = NOT_COMPARED
    """Why the last comparison did not find them in sync; empty if it did."""


class _Peer(msgspec.Struct):
    """The rounds with one other node."""

    due: float = -math.inf
    all_due: float = -math.inf
    """When the next round over all pairs is due."""
    pause_s: float = RETRY_FIRST_S
    is_busy: bool = False
    pairs: dict[int, PairState] = msgspec.field(default_factory=dict)


class ExchangeScheduler:
    """The loop that keeps replicas in sync."""

    def __init__(
        self,
        anti_entropy: AntiEntropy,
        bootstrap: Bootstrap,
        *,
        interval_s: float,
    ) -> None:
        self._anti_entropy = anti_entropy
        self._view = anti_entropy.view
        self._interval_s = interval_s
        self._bootstrap = bootstrap
        self._peers: dict[bytes, _Peer] = {}
        self._placement: Placement | None = None
        self._up: frozenset[bytes] = frozenset()
        self._changed = Signal()
        self._exchange_limit = trio.CapacityLimiter(EXCHANGES_MAX)

    # --- what makes a round due -----------------------------------------------------------------

    def on_view(self, view: ClusterView) -> None:
        """Take in a new view: nodes that are up again and new pairs are compared soon."""
        if view.placement is not self._placement:
            self._placement = view.placement
            self._update_pairs(view)
        for node in sorted(view.up - self._up):
            self._compare_now(node)
        self._up = view.up

    def set_interval(self, interval_s: float) -> None:
        """Compare equal copies every ``interval_s`` seconds from now on."""
        self._interval_s = interval_s
        latest = trio.current_time() + interval_s
        for peer in self._peers.values():
            peer.due, peer.all_due = min(peer.due, latest), min(peer.all_due, latest)
        self._changed.set()

    def _compare_now(self, node: bytes) -> None:
        """Make a round over all pairs with ``node`` due."""
        peer = self._peers.get(node)
        if peer is not None:
            peer.due = peer.all_due = -math.inf
            peer.pause_s = RETRY_FIRST_S
            self._changed.set()

    def _update_pairs(self, view: ClusterView) -> None:
        """Find the pairs that this node compares now, and keep the state of those it had before."""
        shared: dict[bytes, list[int]] = {}
        for partition, preference_list in enumerate(view.placement.preference_lists):
            if view.me in preference_list.primaries:
                for node in preference_list.primaries:
                    if node > view.me:
                        shared.setdefault(node, []).append(partition)
        before, self._peers = self._peers, {}
        for node in sorted(shared):
            peer = self._peers[node] = before.get(node) or _Peer()
            if not peer.pairs.keys() >= set(shared[node]):
                peer.due = min(peer.due, trio.current_time() + SETTLE_S)
                peer.pause_s = RETRY_FIRST_S
                self._changed.set()
            peer.pairs = {p: peer.pairs.get(p) or PairState() for p in shared[node]}

    # --- rounds ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Compare until cancelled."""
        self.on_view(self._view())
        for peer in self._peers.values():
            peer.is_busy = False  # The supervisor restarts this loop: its rounds ended with it.
        async with trio.open_nursery() as nursery:
            while True:
                now = trio.current_time()
                waiting = {n: p for n, p in self._peers.items() if self._can_compare(n, p)}
                for node, peer in waiting.items():
                    if peer.due <= now:
                        peer.is_busy = True
                        # Whatever makes a round due from here on is served by the next round.
                        peer.due = math.inf
                        nursery.start_soon(self._round, node, peer)
                due = min((p.due for p in waiting.values() if not p.is_busy), default=math.inf)
                with trio.move_on_at(due):
                    await self._changed.wait()

    def _can_compare(self, node: bytes, peer: _Peer) -> bool:
        return not peer.is_busy and self._view().is_up(node)

    async def _round(self, node: bytes, peer: _Peer) -> None:
        """Run one round with a node, and schedule the next one."""
        try:
            is_equal = await self._compare(node, peer)
        except DynamoError as error:
            is_equal = False
            for state in peer.pairs.values():
                state.problem = error.message
            log.debug("not compared", node=self._view().name_of(node), reason=error.message)
        finally:
            peer.is_busy = False
        if is_equal:
            peer.pause_s = RETRY_FIRST_S
            pause_s = max(0.0, peer.all_due - trio.current_time())
        else:
            is_bootstrapping = any(state.problem == BOOTSTRAPPING for state in peer.pairs.values())
            pause_max_s = RETRY_BOOTSTRAPPING_S if is_bootstrapping else self._interval_s
            pause_s = min(peer.pause_s, pause_max_s, self._interval_s)
            peer.pause_s *= 2
        peer.due = min(peer.due, trio.current_time() + pause_s)
        self._changed.set()

    async def _compare(self, node: bytes, peer: _Peer) -> bool:
        """Compare roots, exchange the partitions that differ; return whether all were equal."""
        began = trio.current_time()
        is_all = began >= peer.all_due
        if is_all:
            peer.all_due = began + self._interval_s
        pairs = {
            partition: state
            for partition, state in peer.pairs.items()
            if is_all or state.problem or state.differences
        }
        roots = await self._anti_entropy.compare_roots(node, list(pairs))
        for partition in roots.equal:
            _set_in_sync(pairs[partition], began)
        todo = [p for p in roots.differing if not self._bootstrap.is_bootstrapping(p)]
        for partition in {*roots.bootstrapping, *roots.differing}.difference(todo):
            pairs[partition].problem = BOOTSTRAPPING
        equal = set(roots.equal)

        async def exchange(partition: int) -> None:
            if await self._exchange(node, partition, pairs[partition]):
                equal.add(partition)

        await for_each(todo, exchange, at_once=EXCHANGES_MAX)
        return len(equal) == len(pairs)

    async def _exchange(self, node: bytes, partition: int, state: PairState) -> bool:
        """Exchange one partition; return whether nothing differed."""
        began = trio.current_time()
        async with self._exchange_limit:
            try:
                outcome = await self._anti_entropy.exchange(partition, node)
            except DynamoError as error:
                state.problem = error.message
                return False
        state.differences = outcome.differences
        if outcome.is_in_sync:
            _set_in_sync(state, began, outcome.differences)
        else:
            state.problem = f"{outcome.differences} keys differed"
        return not outcome.differences and outcome.is_in_sync

    # --- reports --------------------------------------------------------------------------------

    def pairs(self) -> list[tuple[int, bytes, PairState]]:
        """Partition, other node and state of each pair of copies that this node compares."""
        return [
            (partition, node, peer.pairs[partition])
            for node, peer in sorted(self._peers.items())
            for partition in sorted(peer.pairs)
        ]

    def report(self, compare: bool) -> Sync:
        """The same by name, for administrators; ``compare`` has all pairs compared again now."""
        if compare:
            for node in self._peers:
                self._compare_now(node)
        view, now = self._view(), trio.current_time()
        pairs = []
        for partition, node, state in self.pairs():
            is_up = view.is_up(node)
            name = view.name_of(node)
            age_ms = -1 if state.in_sync_at == -math.inf else int((now - state.in_sync_at) * 1000)
            problem = state.problem if is_up else f"{name} is down"
            pairs.append(
                PairSync(partition, view.name_of(view.me), name, age_ms, state.differences, problem)
            )
        return Sync(pairs, [])

    def metrics(self) -> dict[str, int]:
        """The metrics by name."""
        pairs = self.report(compare=False).pairs
        return {
            "pairs_compared": len(pairs),
            "pairs_in_sync": sum(not pair.problem for pair in pairs),
        }

    def _check(self) -> None:
        me = self._view().me
        assert all(node > me for node in self._peers)


def _set_in_sync(state: PairState, began: float, differences: int = 0) -> None:
    state.in_sync_at, state.differences, state.problem = began, differences, ""

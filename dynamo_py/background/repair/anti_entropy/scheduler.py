"""Decides when this node compares its replicas with the other primaries' replicas.

A *pair* is two replicas of one partition. The primary with the lower node id starts the comparison,
so that each pair is compared only once. A *round* with another node compares the Merkle tree roots
of the partitions that both nodes hold, in blocks if there are many (`root_sums`). It then runs
an exchange for each partition that differs. There are two kinds of round:

- A full round compares all pairs. It runs every ``interval_s`` seconds, and immediately when the
  other node comes back up or an administrator requests it.
- A partial round compares only the pairs that are new, or that were not equal at their last
  comparison. It runs soon, and backs off while the pairs keep differing.

When tokens move, the new pairs with a node are compared `SETTLE_S` after the first of them
appeared, or immediately if the two nodes shared no partition before. A replica that is still
bootstrapping is skipped, because its own node is already fetching the missing records.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec
import trio

from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.cluster import PairSync, Sync
from dynamo_py.wire.reasons.kinds import PairProblem

EXCHANGES_MAX = 3
"""Maximum number of concurrent exchanges."""
RETRY_FIRST_S = 0.5
"""Initial pause after a round that failed or found differences. It doubles after each such
round."""
RETRY_BOOTSTRAPPING_S = 2.0
"""Maximum pause between rounds while a replica is bootstrapping. It is short because no message
announces that bootstrapping has finished."""

SETTLE_S = 2.0
"""How long to wait before comparing new pairs of replicas. Tokens move one after another, and the
delay lets a single round cover all of them."""
HINTS_FIRST_S = 2.0
"""Maximum head start of pending hints, whose records an exchange would send a second time."""

log = get_logger("dynamo_py.repair.anti_entropy.scheduler")


class PairState(msgspec.Struct, gc=False):
    """The result of the last comparison between this node's replica of a partition and a peer's."""

    in_sync_at: float = -math.inf
    """Start time, on trio's clock, of the last comparison that found the two replicas in sync."""
    differences: int = 0
    """Number of keys that differed in the last exchange."""
    problem: str = "not compared yet"
    """The reason that the last comparison did not find the replicas in sync, or empty if it did."""
    problem_kind: PairProblem = PairProblem.NOT_COMPARED

    def set_problem(self, kind: PairProblem, text: str) -> None:
        """Record the outcome of a comparison, for programs and for people."""
        self.problem_kind, self.problem = kind, text


class _Peer(msgspec.Struct):
    """The schedule and the results of the comparisons with one other node."""

    due: float = -math.inf
    all_due: float = -math.inf
    """The time at which the next full round, over all shared partitions, is due."""
    backoff: Backoff = msgspec.field(default_factory=lambda: Backoff(RETRY_FIRST_S))
    is_busy: bool = False
    pairs: dict[int, PairState] = msgspec.field(default_factory=dict)


class ExchangeScheduler:
    """The background loop that schedules anti-entropy exchanges to keep replicas in sync."""

    def __init__(
        self,
        anti_entropy: AntiEntropy,
        view: Callable[[], ClusterView],
        *,
        is_bootstrapping: Callable[[int], bool],
        interval_s: float,
        slowdown: Callable[[], float],
    ) -> None:
        """``slowdown`` returns the factor by which overload extends the pauses before retries."""
        self._slowdown = slowdown
        self._anti_entropy = anti_entropy
        self._view = view
        self._interval_s = interval_s
        self._is_bootstrapping = is_bootstrapping
        self._peers: dict[bytes, _Peer] = {}
        self._placement: Placement | None = None
        self._up: frozenset[bytes] = frozenset()
        self._changed = Signal()
        self._exchange_limit = trio.CapacityLimiter(EXCHANGES_MAX)

    # --- scheduling -------------------------------------------------------------------------------

    def on_view(self, view: ClusterView) -> None:
        """Schedule comparisons with nodes that have come back up, and for new pairs of replicas."""
        if view.placement is not self._placement:
            self._placement = view.placement
            self._update_pairs(view)
        for node in sorted(view.up - self._up):
            self._compare_now(node)
        self._up = view.up

    def set_interval(self, interval_s: float) -> None:
        """Compare replicas that are in sync every ``interval_s`` seconds from now on."""
        self._interval_s = interval_s
        latest = trio.current_time() + interval_s
        for peer in self._peers.values():
            peer.due = min(peer.due, latest)
            peer.all_due = min(peer.all_due, latest)
        self._changed.set()

    def _compare_now(self, node: bytes) -> None:
        """Schedule an immediate comparison of all partitions that are shared with ``node``."""
        peer = self._peers.get(node)
        if peer is not None:
            peer.due = peer.all_due = -math.inf
            peer.backoff.reset()
            self._changed.set()

    def _update_pairs(self, view: ClusterView) -> None:
        """Recompute the pairs of replicas to compare, keeping the state of existing pairs."""
        shared: dict[bytes, list[int]] = {}
        for partition in sorted(view.placement.partitions_of(view.me)):
            for node in view.preference_list(partition).primaries:
                if node > view.me:  # The primary with the lower id starts the comparison.
                    shared.setdefault(node, []).append(partition)
        before = self._peers
        self._peers = {}
        for node in sorted(shared):
            peer = self._peers[node] = before.get(node) or _Peer()
            has_new_pairs = any(partition not in peer.pairs for partition in shared[node])
            if has_new_pairs:
                peer.due = min(peer.due, trio.current_time() + SETTLE_S)
                peer.backoff.reset()
                self._changed.set()
            peer.pairs = {p: peer.pairs.get(p) or PairState() for p in shared[node]}

    # --- rounds ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Start each round of comparisons when it is due, until cancelled."""
        self.on_view(self._view())
        for peer in self._peers.values():
            # If the supervisor has restarted this loop, the rounds of the last run have ended.
            peer.is_busy = False
        async with trio.open_nursery() as nursery:
            while True:
                now = trio.current_time()
                waiting = {n: p for n, p in self._peers.items() if self._can_compare(n, p)}
                for node, peer in waiting.items():
                    if peer.due <= now:
                        peer.is_busy = True
                        # If a round is requested from now on, it runs after this round.
                        peer.due = math.inf
                        nursery.start_soon(self._round, node, peer)
                due = min((p.due for p in waiting.values() if not p.is_busy), default=math.inf)
                with trio.move_on_at(due):
                    await self._changed.wait()

    def _can_compare(self, node: bytes, peer: _Peer) -> bool:
        return not peer.is_busy and self._view().is_up(node)

    async def _round(self, node: bytes, peer: _Peer) -> None:
        """Run one round of comparisons with ``node``, and schedule the next round."""
        try:
            is_equal = await self._compare(node, peer)
        except DynamoError as error:
            is_equal = False
            for state in peer.pairs.values():
                state.set_problem(PairProblem.OTHER, error.message)
            log.debug("not compared", node=self._view().name_of(node), reason=error.message)
        finally:
            peer.is_busy = False
        if is_equal:
            peer.backoff.reset()
            pause_s = max(0.0, peer.all_due - trio.current_time())
        else:
            problems = {state.problem_kind for state in peer.pairs.values()}
            is_bootstrapping = PairProblem.BOOTSTRAPPING in problems
            pause_max_s = RETRY_BOOTSTRAPPING_S if is_bootstrapping else self._interval_s
            pause_s = min(peer.backoff.take_pause_s(), pause_max_s) * self._slowdown()
            pause_s = min(pause_s, self._interval_s)
        # Keep an earlier time, if another round was requested while this round ran.
        peer.due = min(peer.due, trio.current_time() + pause_s)
        self._changed.set()

    async def _compare(self, node: bytes, peer: _Peer) -> bool:
        """Compare roots, and repair the partitions that differ. Return whether all were equal."""
        started = trio.current_time()
        is_full_round = started >= peer.all_due
        if is_full_round:
            peer.all_due = started + self._interval_s
        pairs = {
            partition: state
            for partition, state in peer.pairs.items()
            if is_full_round or state.problem or state.differences
        }
        # Asking again cannot help before this node's own bootstrap has ended, but would delay it.
        known = (p for p in pairs if pairs[p].problem_kind is PairProblem.BOOTSTRAPPING)
        waiting = set(filter(self._is_bootstrapping, known))
        roots = await self._anti_entropy.compare_roots(node, [p for p in pairs if p not in waiting])
        for partition in roots.equal:
            _set_in_sync(pairs[partition], started)
        todo = [p for p in roots.differing if not self._is_bootstrapping(p)]
        # Skip the pairs in which either replica is bootstrapping.
        for partition in {*roots.bootstrapping, *roots.differing}.difference(todo):
            pairs[partition].set_problem(PairProblem.BOOTSTRAPPING, "a copy is still bootstrapping")
        equal = set(roots.equal)

        async def exchange(partition: int) -> None:
            if await self._exchange(node, partition, pairs[partition]):
                equal.add(partition)

        with trio.move_on_after(HINTS_FIRST_S):
            while todo and self._view().hinted & {node, self._view().me}:  # noqa: ASYNC110
                await trio.sleep(HINTS_FIRST_S / 10)
        await for_each(todo, exchange, at_once=EXCHANGES_MAX)
        return len(equal) == len(pairs)

    async def _exchange(self, node: bytes, partition: int, state: PairState) -> bool:
        """Run an exchange for one partition. Return True if the replicas were already equal."""
        started = trio.current_time()
        async with self._exchange_limit:
            await self._anti_entropy.wait_for_other_sources(node)
            try:
                outcome = await self._anti_entropy.exchange(partition, node)
            except DynamoError as error:
                state.set_problem(PairProblem.OTHER, error.message)
                return False
        state.differences = outcome.differences
        if outcome.is_in_sync:
            _set_in_sync(state, started, outcome.differences)
        else:
            state.set_problem(PairProblem.KEYS_DIFFERED, f"{outcome.differences} keys differed")
        return not outcome.differences and outcome.is_in_sync

    # --- reports --------------------------------------------------------------------------------

    def pairs(self) -> list[tuple[int, bytes, PairState]]:
        """Return (partition, peer, state) for each pair of replicas that this node compares."""
        return [
            (partition, node, peer.pairs[partition])
            for node, peer in sorted(self._peers.items())
            for partition in sorted(peer.pairs)
        ]

    def report(self, compare: bool) -> Sync:
        """Return the sync status of each pair of replicas, with node names, for administrators.

        If ``compare`` is true, also schedule an immediate comparison of all pairs.
        """
        if compare:
            for node in self._peers:
                self._compare_now(node)
        view, now = self._view(), trio.current_time()
        me = view.name_of(view.me)
        pairs = []
        for partition, node, state in self.pairs():
            is_up = view.is_up(node)
            name = view.name_of(node)
            # An age of -1 means that the pair has never been in sync.
            age_ms = -1 if state.in_sync_at == -math.inf else int((now - state.in_sync_at) * 1000)
            problem = state.problem if is_up else f"{name} is down"
            kind = state.problem_kind if is_up else PairProblem.OTHER
            pairs.append(PairSync(partition, me, name, age_ms, state.differences, problem, kind))
        return Sync(pairs, [])

    def metrics(self) -> dict[str, int]:
        """Return the metrics by name."""
        is_up = self._view().is_up
        live = [peer.pairs.values() for node, peer in self._peers.items() if is_up(node)]
        return {
            "pairs_compared": sum(len(peer.pairs) for peer in self._peers.values()),
            "pairs_in_sync": sum(not pair.problem for pairs in live for pair in pairs),
        }

    def _check(self) -> None:
        me = self._view().me
        assert all(node > me for node in self._peers)


def _set_in_sync(state: PairState, started: float, differences: int = 0) -> None:
    state.in_sync_at, state.differences = started, differences
    state.set_problem(PairProblem.NONE, "")

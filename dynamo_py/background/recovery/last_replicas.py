"""Asks the holders of a node's partitions which records they can replace, before a discard.

1. Ask the holders which of their replicas are in sync or established, and which are blank.
2. Read the established replicas of the partitions that are still needed, to find damaged records.
3. If a needed partition has a silent holder, wait and start again. The decision thus rests on fresh
   answers.

`last_replica_rules` defines the holders, and makes each decision.

A holder that has yet to check its own directory counts as silent. Otherwise, holders that were
restored together would each rely on the others. They do not wait for each other, because a node
that has found its directory too old says so immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Set
from contextlib import suppress

import trio

from dynamo_py.background.copying.losses import ask_losses
from dynamo_py.background.copying.remote_puller import is_remote
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery import last_replica_rules as rules
from dynamo_py.background.recovery.last_replica_rules import HeldReplicas, HolderFacts
from dynamo_py.background.recovery.refill import remote_primaries
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.paging import ROWS_MAX
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS
from dynamo_py.wire.peer.membership import AskProgress
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.replicas import GetPage

RETRY_S = 0.5
"""Pause between two rounds."""
ASKED_MAX = 32
"""Maximum number of holders that are asked concurrently."""

log = get_logger("dynamo_py.recovery.last_replicas")


async def replicas_on(peers: PeerAsking, view: ClusterView, node: bytes) -> HeldReplicas:
    """Ask ``node`` for its replicas. Raises `DynamoError`, also if it may yet discard them."""
    progress = await ask(peers, view, node, AskProgress(view.me))
    # These replicas are bootstrapping.
    filling = frozenset(progress.filling)
    if progress.is_starting:
        # A node that discards its own data can replace nothing, so it need not be awaited.
        if progress.was_too_old:
            return HeldReplicas(bootstrapping=filling)
        raise NodeUnavailable(f"{view.name_of(node)} is still starting")
    in_sync = frozenset(progress.in_sync)
    seen = view.nodes.get(node)
    if seen is not None and seen.is_known_to_lack(LEVEL_WITH_REGIONS):  # It sends only `filling`.
        in_sync = view.placement.partitions_of(node) - filling
    if seen is not None and is_remote(view, node):
        # This request is only a probe. The node rejects it until it knows that its whole region was
        # not rolled back.
        await ask(peers, view, node, GetDelivered(seen.region, age_ms=0))
    damaged = frozenset(partition for partition, _ in progress.damaged)
    return HeldReplicas(filling, in_sync, in_sync.union(progress.established), damaged)


async def unreadable_keys(
    peers: PeerAsking, view: ClusterView, node: bytes, partition: int
) -> Set[bytes] | None:
    """Return the keys of a replica's damaged records, or None if it may have lost others too.

    Raises `DynamoError`.
    """
    digest = view.placement_of(node).digest(partition)
    keys: set[bytes] = set()
    start: bytes | None = b""
    try:
        while start is not None:
            # A bare page omits the values, because only the damaged keys are needed.
            asked = GetPage(partition, digest, prefix=b"", start=start, limit=ROWS_MAX, bare=True)
            page = await ask(peers, view, node, asked)
            if page.has_loss:
                return None
            keys.update(page.damaged)
            start = page.next_start
    except Damaged:
        return None
    return keys


async def ask_holders(
    peers: PeerAsking,
    view: Callable[[], ClusterView],
    replicas: InSyncReplicas,
    stored: Collection[int],
) -> HolderFacts:
    """Wait until enough holders have answered or been removed, and return their answers.

    ``stored`` are the partitions that have records, including those that have moved away.
    """
    last_answers: dict[bytes, HeldReplicas] = {}
    insufficient: HolderFacts | None = None
    logged_down: list[str] = []
    while True:
        now = view()
        partitions = sorted({*replicas.held(), *stored})
        attempt = _Round(peers, now, {each: _holders(now, replicas, each) for each in partitions})
        not_blank = {each for each in partitions if not replicas.is_blank(each)}
        await attempt.ask_states(last_answers, not_blank)
        if rules.is_worth_reading(attempt.facts, insufficient):
            with suppress(DynamoError):
                await attempt.read_replicas()
                if not rules.awaited_holders(attempt.facts):
                    return attempt.facts
                insufficient = attempt.facts

        down = sorted(map(now.name_of, rules.awaited_holders(attempt.facts) - now.up))
        if down and down != logged_down:
            logged_down = down
            log.error(
                "this directory is too old, and the other nodes that have its data are down:"
                " start them",
                nodes=down,
            )
        await trio.sleep(RETRY_S)


def _holders(view: ClusterView, replicas: InSyncReplicas, partition: int) -> set[bytes]:
    candidates = {*view.preference_list(partition).primaries, *replicas.sources(partition)}
    holders = {node for node in candidates if node in view.local_nodes and node != view.me}
    for primaries in remote_primaries(view, partition):
        holders.update(primaries)
    return holders


class _Round:
    """One attempt to find the records that no holder can replace."""

    def __init__(
        self, peers: PeerAsking, view: ClusterView, holders: Mapping[int, Set[bytes]]
    ) -> None:
        self._peers = peers
        self._view = view
        self._answers: dict[bytes, HeldReplicas] = {}
        self._unreadable: dict[tuple[bytes, int], Set[bytes] | None] = {}
        units = {
            node: (seen.region, view.units_in(seen.region).unit_of(node))
            for node, seen in view.nodes.items()
        }
        self.facts = HolderFacts(holders, view.local_nodes, self._answers, self._unreadable, units)
        """The answers so far. The two methods add to them."""

    async def ask_states(
        self, last_answers: dict[bytes, HeldReplicas], not_blank: Set[int]
    ) -> None:
        """Ask the holders that are up for their replicas, and update ``last_answers``.

        ``not_blank`` are the partitions in which a blank replica cannot replace this node's.
        """

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                held = await replicas_on(self._peers, self._view, node)
                asking = ask_losses(self._peers, self._view, node, held.established & not_blank)
                held = held.without((await asking()).blank)
                if node in last_answers:
                    held = held.including_former(last_answers[node])
                self._answers[node] = last_answers[node] = held

        # The local holders come first, because their answers may make the others unnecessary.
        for up in (self._view.local_up, self._view.up - self._view.local_up):
            nodes = sorted(rules.awaited_holders(self.facts) & up)
            await for_each(nodes, ask_node, at_once=ASKED_MAX)

    async def read_replicas(self) -> None:
        """Read each needed partition until its records are all found. Raises `DynamoError`."""
        for partition in rules.needed_partitions(self.facts):
            for node in rules.established_holders(self.facts, partition):
                keys = await unreadable_keys(self._peers, self._view, node, partition)
                self._unreadable[node, partition] = keys
                if not rules.is_needed(self.facts, partition):
                    break

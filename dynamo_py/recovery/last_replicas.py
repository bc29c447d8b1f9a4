"""Decides which records a node keeps although its directory predates a tombstone collection.

Such a directory may hold deleted values, so the node discards each record that another node can
replace. It keeps the others, because old values are better than none. A partition's *holders* are
its primaries and sources in this region, and its primaries in the regions that can refill it.

1. The node asks the holders which of their replicas are established (`dynamo_py.replica.voting`).
2. If two holders are in sync, they replace the whole partition. Otherwise, the node reads the
   established replicas, and needs only the keys that are damaged in all of them.
3. If it needs any record of a partition that has a silent holder, it waits and starts again,
   because that holder may have the newest replica. The decision thus rests on fresh answers.

A holder that has yet to check its own directory counts as silent. Otherwise, holders that were
restored together would each rely on the others. They do not wait for each other, because a node
that has found its directory too old says so immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from contextlib import suppress
from typing import NamedTuple

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.copying.remote_puller import is_remote
from dynamo_py.errors import Damaged, DynamoError, NodeUnavailable
from dynamo_py.observability.log import get_logger
from dynamo_py.recovery.discard import Kept
from dynamo_py.recovery.refill import remote_primaries
from dynamo_py.replica.paging import ROWS_MAX
from dynamo_py.replica.voting import InSyncReplicas
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS
from dynamo_py.wire.peer.membership import AskProgress
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.replicas import GetPage

ASK_S = 2.0
"""Timeout for a holder's list of replicas."""
RETRY_S = 0.5
"""Pause between two rounds."""
ASKED_MAX = 32
"""Maximum number of holders that are asked concurrently."""
UNREAD_MIN = 2
"""Number of holders in sync that need not be read, because damage rarely hits a record twice."""

log = get_logger(__name__)


class HeldReplicas(NamedTuple):
    """A node's partitions, by the state of its replicas."""

    bootstrapping: frozenset[int]
    in_sync: frozenset[int] = frozenset()
    established: frozenset[int] = frozenset()
    """Includes ``in_sync``."""
    damaged: frozenset[int] = frozenset()
    """The partitions in which the node's process has found damage."""

    def including_former(self, earlier: HeldReplicas) -> HeldReplicas:
        """Add the established replicas that the node has given up since an ``earlier`` answer.

        A former primary keeps its records until all primaries have them. Its successor may not have
        copied them yet.
        """
        former = earlier.established - self.bootstrapping
        return self._replace(established=self.established | former)


async def replicas_on(peers: PeerAsking, view: ClusterView, node: bytes) -> HeldReplicas:
    """Ask ``node`` for its replicas. Raises `DynamoError`, also if it may yet discard them."""
    progress = await ask(peers, view, node, AskProgress(view.me), wait_s=ASK_S)
    filling = frozenset(progress.filling)
    if progress.is_starting:
        if progress.was_too_old:
            return HeldReplicas(filling)
        raise NodeUnavailable(f"{view.name_of(node)} is still starting")
    in_sync, seen = frozenset(progress.in_sync), view.nodes.get(node)
    if seen is not None and seen.is_known_to_lack(LEVEL_WITH_REGIONS):  # It sends only `filling`.
        in_sync = view.placement.partitions_of(node) - filling
    if seen is not None and is_remote(view, node):
        # It rejects this request until it knows that its whole region was not rolled back.
        await ask(peers, view, node, GetDelivered(seen.region, 0), wait_s=ASK_S)
    damaged = frozenset(partition for partition, _ in progress.damaged)
    return HeldReplicas(filling, in_sync, in_sync.union(progress.established), damaged)


async def unreadable_keys(
    peers: PeerAsking, view: ClusterView, node: bytes, partition: int
) -> Set[bytes] | None:
    """Return the keys of a replica's damaged records, or None if it may have lost others too.

    Raises `DynamoError`.
    """
    digest, keys = view.placement_of(node).digest(partition), set[bytes]()
    start: bytes | None = b""
    with suppress(Damaged):
        while start is not None:
            asked = GetPage(partition, digest, b"", start, ROWS_MAX, bare=True)
            page = await ask(peers, view, node, asked)
            if page.has_loss:
                return None
            keys.update(page.damaged)
            start = page.next_start
        return keys
    return None


async def last_replicas(
    peers: PeerAsking,
    view: Callable[[], ClusterView],
    replicas: InSyncReplicas,
    stored: Collection[int],
) -> Kept:
    """Return the records to keep. Wait until enough holders have answered or been removed.

    ``stored`` are the partitions that have records, including those that have moved away.
    """
    reported: list[str] = []
    latest: dict[bytes, HeldReplicas] = {}
    insufficient: object = None
    while True:
        now = view()
        holders = {at: _holders(now, replicas, at) for at in sorted({*replicas.held(), *stored})}
        answers = _Round(peers, now, holders)
        await answers.ask_holders(latest)
        # Reading replicas is expensive, so repeat that only if the result may be different.
        if not answers.silent(answers.without_replica()) and answers.state() != insufficient:
            with suppress(DynamoError):
                await answers.read_replicas()
                if not answers.silent(answers.needed):
                    return answers.kept()
                insufficient = answers.state()
        down = sorted(map(now.name_of, answers.silent(answers.needed) - now.up))
        if down and down != reported:
            reported = down
            log.error(
                "this directory is too old, and the other nodes that have its data are down:"
                " start them",
                nodes=down,
            )
        await trio.sleep(RETRY_S)


def _holders(view: ClusterView, replicas: InSyncReplicas, partition: int) -> set[bytes]:
    local = {*view.preference_list(partition).primaries, *replicas.sources(partition)} - {view.me}
    return (local & view.local_nodes.keys()).union(*remote_primaries(view, partition))


class _Round:
    """One attempt to find the records that no holder can replace."""

    def __init__(
        self, peers: PeerAsking, view: ClusterView, holders: Mapping[int, Set[bytes]]
    ) -> None:
        self._peers, self._view, self._holders = peers, view, holders
        self._answers: dict[bytes, HeldReplicas] = {}
        self.needed: dict[int, Set[bytes] | None] = dict.fromkeys(holders)
        """The keys to keep in each partition that has any. None stands for all keys."""

    async def ask_holders(self, latest: dict[bytes, HeldReplicas]) -> None:
        """Ask the holders that are up, and drop the partitions that enough have in sync.

        ``latest`` has each holder's last answer, and is updated.
        """

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                held = await replicas_on(self._peers, self._view, node)
                self._answers[node] = latest[node] = held.including_former(latest.get(node, held))

        for nodes in (self._view.local_up, self._view.up - self._view.local_up):
            await for_each(sorted(self.silent(self.needed) & nodes), ask_node, at_once=ASKED_MAX)
            for partition in list(self.needed):
                holders = self._established(partition)
                if sum(partition in self._answers[node].in_sync for node in holders) >= UNREAD_MIN:
                    del self.needed[partition]

    async def read_replicas(self) -> None:
        """Narrow `needed` down to the keys that no holder can read. Raises `DynamoError`."""
        for partition in list(self.needed):
            for node in self._established(partition):
                keys = await unreadable_keys(self._peers, self._view, node, partition)
                if keys is not None:
                    before = self.needed.pop(partition)
                    if not (keys := keys if before is None else before & keys):
                        break
                    self.needed[partition] = keys

    def silent(self, partitions: Iterable[int]) -> Set[bytes]:
        """Return the holders of ``partitions`` that have not answered."""
        return {node for each in partitions for node in self._holders[each]} - self._answers.keys()

    def without_replica(self) -> list[int]:
        """Return the needed partitions of which no holder has reported an established replica."""
        return [partition for partition in self.needed if not self._established(partition)]

    def state(self) -> object:
        """Return a value that changes whenever the holders or their answers change."""
        return self._holders, self._answers

    def kept(self) -> Kept:
        """Return the needed records."""
        partitions = [partition for partition, keys in self.needed.items() if keys is None]
        return Kept(partitions, {key for keys in self.needed.values() for key in keys or ()})

    def _established(self, partition: int) -> list[bytes]:
        """Return the holders with an established replica, local holders first."""
        answered = self._answers.keys() & self._holders[partition]
        found = (node for node in answered if partition in self._answers[node].established)
        return sorted(found, key=lambda node: (node not in self._view.local_nodes, node))

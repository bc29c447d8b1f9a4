"""Decides which records a node keeps although its directory predates a tombstone collection.

Such a directory may hold deleted values, so the node discards all records that it safely can. It
keeps the others, because old values are better than none. It asks each partition's *holders*, which
are its sources in this region and its primaries in the regions from which it can refill:

    a holder's replica (`dynamo_py.replica.voting`)     makes up for
    is in sync                                          all records
    is established, but not in sync                     all but those that it cannot read
    is new, too old, or lacks records it cannot name    none

The node waits until it needs no record of the partition, or until all holders have answered or been
removed. A holder that is down may have the newest replica, so there is no timeout. The decision
rests on one round of answers, because a holder that has answered earlier may be lost by then.

A holder that has yet to check its own directory counts as silent. Otherwise, holders that were
restored together would each rely on the others. They do not wait for each other, because a node
that has found its directory too old says so immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from typing import NamedTuple

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import Damaged, DynamoError, NodeUnavailable
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.maintenance.recovery.discard import Kept
from dynamo_py.maintenance.recovery.refill import is_remote, remote_primaries
from dynamo_py.observability.log import get_logger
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

_Scans = dict[tuple[bytes, int], Set[bytes] | None]
"""The results of `unreadable_keys`, by holder and partition."""

log = get_logger(__name__)


class HeldReplicas(NamedTuple):
    """The partitions of which a node has a replica that is not too old."""

    in_sync: frozenset[int] = frozenset()
    established: frozenset[int] = frozenset()
    """Includes ``in_sync``."""


async def replicas_on(peers: PeerAsking, view: ClusterView, node: bytes) -> HeldReplicas:
    """Ask ``node`` for its replicas. Raises `DynamoError`, also if it may yet discard them."""
    progress = await ask(peers, view, node, AskProgress(view.me), wait_s=ASK_S)
    if progress.is_starting:
        if progress.was_too_old:
            return HeldReplicas()
        raise NodeUnavailable(f"{view.name_of(node)} is still starting")
    in_sync, seen = frozenset(progress.in_sync), view.nodes.get(node)
    if seen is not None and 0 <= seen.level < LEVEL_WITH_REGIONS:  # It sends only `filling`.
        in_sync = view.placement.partitions_of(node).difference(progress.filling)
    if seen is not None and is_remote(view, node):
        # It rejects this request until it knows that its whole region was not rolled back.
        await ask(peers, view, node, GetDelivered(seen.region, 0), wait_s=ASK_S)
    return HeldReplicas(in_sync, in_sync.union(progress.established))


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
    peers: PeerAsking, view: Callable[[], ClusterView], replicas: InSyncReplicas
) -> Kept:
    """Return the records to keep. Wait until enough holders have answered or been removed."""
    # The sources are not updated, because a node that takes over a token starts without any data.
    sources = {partition: frozenset(replicas.sources(partition)) for partition in replicas.held()}
    scans: _Scans = {}
    reported: list[str] = []
    while True:
        now = view()
        holders = {
            partition: (nodes & now.local_nodes.keys()).union(*remote_primaries(now, partition))
            for partition, nodes in sources.items()
            if replicas.is_held(partition)
        }
        answers = _Round(peers, now, holders, scans)
        # A broken link between the regions must not delay a decision that this region can make.
        for nodes in (now.local_up, now.up - now.local_up):
            await for_each(sorted(answers.silent & nodes), answers.ask, at_once=ASKED_MAX)
        if not answers.silent:
            return answers.kept
        scans, down = answers.scans, sorted(map(now.name_of, answers.silent - now.up))
        if down and down != reported:
            reported = down
            log.error(
                "this directory is too old, and the other nodes that have its data are down:"
                " start them",
                nodes=down,
            )
        await trio.sleep(RETRY_S)


class _Round:
    """Asks each holder at most once, and tracks the records that no holder makes up for."""

    def __init__(
        self,
        peers: PeerAsking,
        view: ClusterView,
        holders: Mapping[int, Set[bytes]],
        earlier_scans: _Scans,
    ) -> None:
        self._peers, self._view, self._holders = peers, view, holders
        self._needed: dict[int, Set[bytes] | None] = dict.fromkeys(holders)
        """The keys to keep in each partition that has any. None stands for all keys."""
        self._answered: set[bytes] = set()
        self._earlier_scans = earlier_scans
        self.scans: _Scans = {}

    @property
    def silent(self) -> Set[bytes]:
        """The holders that have not answered, and may make up for further records."""
        return {node for each in self._needed for node in self._holders[each]} - self._answered

    @property
    def kept(self) -> Kept:
        """The records that no holder has made up for."""
        partitions = [partition for partition, keys in self._needed.items() if keys is None]
        return Kept(partitions, {key for keys in self._needed.values() for key in keys or ()})

    async def ask(self, node: bytes) -> None:
        """Ask one holder. It stays silent if any request fails."""
        with suppress(DynamoError):
            held = await replicas_on(self._peers, self._view, node)
            shared = [at for at in sorted(held.established) if node in self._holders.get(at, ())]
            for partition in held.in_sync.intersection(shared):
                self._needed.pop(partition, None)
            for partition in filter(self._needed.__contains__, shared):
                if (keys := await self._scan(node, partition)) is not None:
                    self._narrow(partition, keys)
            self._answered.add(node)

    async def _scan(self, node: bytes, partition: int) -> Set[bytes] | None:
        if (node, partition) in self._earlier_scans:
            keys = self._earlier_scans[node, partition]
        else:
            keys = await unreadable_keys(self._peers, self._view, node, partition)
        self.scans[node, partition] = keys
        return keys

    def _narrow(self, partition: int, unreadable: Set[bytes]) -> None:
        before = self._needed.pop(partition, frozenset())
        if keys := unreadable if before is None else before & unreadable:
            self._needed[partition] = keys

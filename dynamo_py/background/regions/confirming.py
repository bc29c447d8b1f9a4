"""Answers `ConfirmEverywhere`: waits until every region has records that were written earlier.

A write with ``w="everywhere"`` can fail after it has been stored in one region. If the caller
repeats it, there may seem to be nothing left to write. Writing anyway would be wrong, because a new
tombstone can hide a concurrent value. So the existing record is sent again, or for a range of keys,
the regions are compared.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.delivery import why_undelivered
from dynamo_py.background.regions.everywhere import NO_RECORD, MajorityWrite
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable, QuorumNotMet
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.other_regions import OtherRegions
from dynamo_py.requests.coordinator.put import REGIONS_SHARE
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.client.backups import SAME, RestoredMany, RestoreMany
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.regions import ConfirmEverywhere
from dynamo_py.wire.client.values import EVERYWHERE, MAJORITY, Fetched, Get, Quorum
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.replicas import ReplicaPut

POLL_S = 0.1
"""Pause before the nodes are asked again whether they have delivered their records."""


class Confirmations:
    """Waits for the other regions on behalf of the calls that have written nothing."""

    def __init__(self, coordinator: Coordinator, peers: PeerAsking, regions: OtherRegions) -> None:
        self._coordinator = coordinator
        self._peers = peers
        self._regions = regions

    async def confirm(self, asked: ConfirmEverywhere, *, deadline: float) -> Done:
        """Return once all regions have the records, if the quorum needs that."""
        view = self._coordinator.view
        if view.remote and _is_everywhere(view, asked):
            partition = view.partition_of(asked.prefix)
            # `asked.prefix` is either a whole key, whose record is sent again, or a range of keys.
            if asked.is_key and not self._coordinator.is_admitted(partition):
                await self._forward(view, partition, asked.prefix, deadline)
            elif asked.is_key:
                await self._send(asked.prefix, deadline)
            else:
                await self._compare(trio.current_time() - asked.age_ms / 1000, deadline)
        return Done()

    async def confirm_skipped(
        self, asked: RestoreMany, reply: RestoredMany, deadline: float
    ) -> None:
        """Confirm the keys that a restore or an import has found to be stored already."""
        if self._coordinator.view.remote and not asked.is_trial:
            # `SAME` is the outcome of a key that already had the saved value, and so was not
            # written.
            pairs = zip(asked.saved, reply.outcomes, strict=True)
            skipped = [ConfirmEverywhere(each.key, True) for each, code in pairs if code == SAME]

            async def confirm(each: ConfirmEverywhere) -> None:
                await self.confirm(each, deadline=deadline)

            await for_each(skipped, confirm, at_once=len(skipped))

    async def _forward(
        self, view: ClusterView, partition: int, key: bytes, deadline: float
    ) -> None:
        """Leave the key to a primary, because this node may not send its record."""
        primaries = view.route(partition).primaries
        # A primary does not forward the request, so that it cannot go round in a circle.
        if view.me in primaries:
            raise _unconfirmed(view, view.region)
        asked = ConfirmEverywhere(key, True, EVERYWHERE)
        for node in filter(view.is_up, primaries):
            with suppress(NodeUnavailable):
                await ask(self._peers, view, node, asked, wait_s=self._coordinator.left_s(deadline))
                return
        raise _unconfirmed(view, view.region)

    async def _send(self, key: bytes, deadline: float) -> None:
        """Store the key's current record on a majority in every region, including this one."""
        coordinator = self._coordinator
        # A strong get is always decided by a majority, and must not name a quorum.
        get = Get(key, Quorum() if is_strong(key) else Quorum(MAJORITY), 0)
        fetched = await coordinator.carry_out(get, deadline=deadline)
        assert isinstance(fetched, Fetched)
        view, wait_s = coordinator.view, REGIONS_SHARE * coordinator.left_s(deadline)
        # The placement digest is 0, because each region has its own ring.
        puts = [ReplicaPut(view.partition_of(key), key, 0, fetched.record or NO_RECORD)]
        sender, replies = trio.open_memory_channel[tuple[str, bool]](len(view.remote) + 1)
        self._regions.send_and_confirm(
            puts, lambda region, is_stored: sender.send_nowait((region, is_stored)), wait_s=wait_s
        )
        local = MajorityWrite(view.region, puts, self._peers, lambda: coordinator.view)
        sender.send_nowait((view.region, await local.run(wait_s)))
        for _ in range(len(view.remote) + 1):
            region, is_stored = await replies.receive()
            if not is_stored:
                raise _unconfirmed(view, region)

    async def _compare(self, until_s: float, deadline: float) -> None:
        """Wait until the regions that serve clients have all records from before ``until_s``."""
        view = self._coordinator.view
        behind = [region for region in view.regions.filled if region != view.region]
        with trio.move_on_after(REGIONS_SHARE * self._coordinator.left_s(deadline)):
            # `why_undelivered` returns a reason for as long as a region lacks any of the records.
            while behind and all(map(view.is_reachable, behind)):
                behind = [
                    to
                    for to in behind
                    if await why_undelivered(self._peers, view, view.region, to, until_s=until_s)
                ]
                await trio.sleep(POLL_S if behind else 0)
                view = self._coordinator.view
                behind = [region for region in behind if region in view.remote]
        if behind:
            # The error names an unreachable region if there is one.
            raise _unconfirmed(view, min(behind, key=view.is_reachable))


def _is_everywhere(view: ClusterView, asked: ConfirmEverywhere) -> bool:
    """Return whether the request has ``w="everywhere"``, or any of its buckets may by default."""
    if asked.w:
        return asked.w == EVERYWHERE
    # With the separator, the prefix lies in one bucket. Otherwise it is the start of bucket names.
    if SEPARATOR in asked.prefix:
        return view.buckets.properties_of_key(asked.prefix).w == EVERYWHERE
    return any(
        entry.properties.w == EVERYWHERE and entry.bucket.encode().startswith(asked.prefix)
        for entry in view.buckets.entries
    )


def _unconfirmed(view: ClusterView, region: str) -> QuorumNotMet:
    entry, down = view.regions[region], view.nodes_in(region).keys() - view.up
    return QuorumNotMet(
        f'w="everywhere": no majority in region {entry.name} has confirmed the earlier changes, so'
        " it may still have the old values: repeat this call when it is back",
        required=majority(entry.current.replicas),
        down=tuple(sorted(map(view.name_of, down))),
    )

"""Stores records on a majority of another region's primaries, for ``w="everywhere"``.

A client is waiting, so the records bypass the stream and its window. The limits on client requests
bound them instead. If a gateway fails or stays silent, the next primary is asked as well.

A *gateway* is the primary in the other region that receives a record and passes it on there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count

import trio

from dynamo_py.cluster.maps.regions import FILLING
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.regions import RegionAcks, RegionPuts
from dynamo_py.wire.peer.replicas import ReplicaPut

HEDGE_S = 0.6
"""How long to wait for a gateway before the next primary is asked too."""
HEDGE_BYTES_PER_S = 100_000
"""A gateway gets one extra second for this many bytes. All gateways share the long link, so a
second copy would only slow down a record that is still on its way."""
RETRY_S = 0.1
"""Pause after all gateways that were asked have failed."""
NO_RECORD = b""
"""Stands for the record of a key that has none. Its region only has to answer."""


class MajorityWrite:
    """One group of records on its way to one region."""

    def __init__(
        self,
        region: str,
        puts: Sequence[ReplicaPut],
        peers: PeerAsking,
        view: Callable[[], ClusterView],
    ) -> None:
        self._region = region
        self._peers = peers
        self._view = view
        self._left = list(puts)
        self._asked: set[bytes] = set()
        """The gateways that have not replied yet."""
        self._changed = Signal()

    async def run(self, wait_s: float) -> bool:
        """Return whether the region has confirmed all records within ``wait_s`` seconds."""
        hedge_s = HEDGE_S + sum(len(put.record) for put in self._left) / HEDGE_BYTES_PER_S
        with trio.move_on_after(wait_s):
            # Each attempt asks the next gateway of every record that is not confirmed yet.
            for attempt in count():
                if not self._view().regions.is_present(self._region):
                    return True  # The region has been removed.
                if not self._send(attempt, wait_s):
                    break
                with trio.move_on_after(hedge_s):
                    while self._left and self._asked:
                        await self._changed.wait()
                if not self._left:
                    break
                if not self._asked:
                    await trio.sleep(RETRY_S)
        return not self._left

    def _send(self, attempt: int, wait_s: float) -> bool:
        """Ask the next gateway of each record. Return False if a record has none."""
        view = self._view()
        puts: defaultdict[bytes, list[ReplicaPut]] = defaultdict(list)
        for put in self._left:
            gateways = view.gateways(self._region, put.partition)
            if not gateways:
                # The nodes of a region that has just been added are about to come up.
                return view.regions[self._region].state == FILLING
            puts[gateways[attempt % len(gateways)]].append(put)
        # A gateway that still owes a reply is not asked again. `NO_RECORD` adds no row.
        for gateway in sorted(puts.keys() - self._asked):
            self._asked.add(gateway)
            rows = [(put.partition, put.key, put.record) for put in puts[gateway] if put.record]
            asked = RegionPuts(view.me, rows)
            on_reply = partial(self._on_reply, gateway, {put.partition for put in puts[gateway]})
            self._peers.ask(view, gateway, asked, wait_s=wait_s, on_reply=on_reply)
        return True

    def _on_reply(self, gateway: bytes, partitions: set[int], reply: Message | DynamoError) -> None:
        self._asked.remove(gateway)
        if isinstance(reply, RegionAcks):
            stored = partitions.difference(reply.missed)
            self._left = [put for put in self._left if put.partition not in stored]
        self._changed.set()

"""Sends each write once to another region, without ever delaying the write itself.

1. The coordinator adds the write's key to a bounded set.
2. Every `LINGER_S`, the current records of the oldest keys are read, as far as the window allows.
3. Each record goes to one primary in the region, its *gateway*, which passes it on (`relay`).

A key is skipped if the set is full, or if the region does not confirm its record. The backlog then
remembers the partition, and `catch_up` finds the record. Waiting keys hold no records, so they
cannot bring back a value whose tombstone is collected meanwhile.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from functools import partial

import msgspec
import trio

from dynamo_py.background.regions.backlog import RegionBacklog
from dynamo_py.background.regions.window import SendWindow
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.regions import RegionAcks, RegionPuts
from dynamo_py.wire.peer.replicas import ReplicaPut

LINGER_S = 0.02
"""Pause between two batches. A batch costs both regions little more than a single record."""
WAITING_BYTES_MAX = 4 * 1024 * 1024
"""Maximum memory for the keys that wait to be sent to one region."""
KEY_OVERHEAD_BYTES = 200
"""Approximate memory for a waiting key, apart from the key itself."""
STEP_KEYS_MAX, STEP_BYTES_MAX = 200, 512 * 1024
"""Limits on one batch, which keep the work of each node to a millisecond or two."""
ACK_S = 30.0
"""Timeout for a gateway's reply. It is long, because unanswered bytes may still be queued."""


class _Batch(msgspec.Struct, eq=False):
    """The records for one gateway."""

    oldest_s: float = math.inf
    size_bytes: int = 0
    rows: list[tuple[int, bytes, bytes]] = []


class RegionStream:
    """Streams this node's writes to one other region."""

    def __init__(
        self,
        region: str,
        backlog: RegionBacklog,
        replica: Replica,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
    ) -> None:
        self._region = region
        self._backlog = backlog
        self._replica = replica
        self._peers = peers
        self._view = view
        self._waiting: OrderedDict[KeyAddress, float] = OrderedDict()
        """The keys to send, each with the time of its first unsent write."""
        self._waiting_bytes = 0
        self._in_flight: dict[_Batch, tuple[bytes, float]] = {}
        """The unanswered batches, each with its gateway and the time at which it was sent."""
        self._window = SendWindow()
        self._work = Signal()

    @property
    def behind_since_s(self) -> float:
        """The time of the oldest write that is waiting or in flight, or infinity."""
        waiting_s = next(iter(self._waiting.values()), math.inf)
        return min((waiting_s, *(batch.oldest_s for batch in self._in_flight)))

    def add(self, puts: Iterable[ReplicaPut]) -> None:
        """Send the records of these keys soon, or leave them to the next comparison."""
        waiting, now_s = self._waiting, trio.current_time()
        # Only the first key has to wake `run`, which then continues while any key waits.
        if not waiting:
            self._work.set()
        for put in puts:
            if self._waiting_bytes >= WAITING_BYTES_MAX:
                self._backlog.miss(put.partition, now_s, now_s)
            elif (address := (put.partition, put.key)) not in waiting:
                waiting[address] = now_s
                self._waiting_bytes += len(put.key) + KEY_OVERHEAD_BYTES

    def on_view(self, view: ClusterView) -> None:
        """Stop waiting for gateways that are down, so that they do not use up the window."""
        for batch, (gateway, _) in list(self._in_flight.items()):
            if not view.is_up(gateway):
                self._on_reply(batch, NodeUnavailable("the gateway is down"))

    async def run(self) -> None:
        """Send the waiting keys, until cancelled."""
        while True:
            while self._waiting and self._window.free_bytes > 0:
                for gateway, batch in self._take_batches().items():
                    self._send(gateway, batch)
                # If more keys wait, only yield. Otherwise pause, so that new writes form a batch.
                await trio.sleep(0 if self._waiting else LINGER_S)
            await self._work.wait()

    def _take_batches(self) -> dict[bytes, _Batch]:
        """Remove the oldest waiting keys, and return their records by gateway."""
        view = self._view()
        left_bytes = min(self._window.free_bytes, STEP_BYTES_MAX)
        batches: defaultdict[bytes, _Batch] = defaultdict(_Batch)
        for _ in range(min(len(self._waiting), STEP_KEYS_MAX)):
            (partition, key), since_s = self._waiting.popitem(last=False)
            self._waiting_bytes -= len(key) + KEY_OVERHEAD_BYTES
            gateways = view.gateways(self._region, partition)
            record = self._read(partition, key) if gateways else None
            if record is None:
                # No gateway is up, or the record cannot be read, so leave it to `catch_up`.
                self._backlog.miss(partition, since_s, trio.current_time())
                continue
            batch = batches[gateways[0]]
            batch.rows.append((partition, key, record))
            batch.oldest_s = min(batch.oldest_s, since_s)
            row_bytes = len(key) + len(record)
            batch.size_bytes += row_bytes
            left_bytes -= row_bytes
            if left_bytes <= 0:
                break
        return batches

    def _read(self, partition: int, key: bytes) -> bytes | None:
        try:
            return self._replica.read(partition, key)[0]
        except DynamoError:
            return None

    def _send(self, gateway: bytes, batch: _Batch) -> None:
        view, on_reply = self._view(), partial(self._on_reply, batch)
        self._in_flight[batch] = gateway, trio.current_time()
        self._window.take(batch.size_bytes)
        asked = RegionPuts(view.me, batch.rows)
        self._peers.ask(view, gateway, asked, wait_s=ACK_S, on_reply=on_reply)

    def _on_reply(self, batch: _Batch, reply: Message | DynamoError) -> None:
        """Free a batch's part of the window, and put the unconfirmed partitions into the
        backlog."""
        if batch not in self._in_flight:  # `on_view` has already given up on it.
            return
        _, sent_s = self._in_flight.pop(batch)
        is_acked = isinstance(reply, RegionAcks)
        self._window.release(batch.size_bytes, sent_s, trio.current_time(), is_acked=is_acked)
        if isinstance(reply, RegionAcks):
            missed = reply.missed
        else:
            missed = [partition for partition, _, _ in batch.rows]
        for partition in missed:
            self._backlog.miss(partition, batch.oldest_s, sent_s)
        if self._waiting:
            self._work.set()

    def _check(self) -> None:
        sizes_bytes = [len(key) + KEY_OVERHEAD_BYTES for _, key in self._waiting]
        assert self._waiting_bytes == sum(sizes_bytes)
        assert sum(sizes_bytes[:-1]) < WAITING_BYTES_MAX
        assert list(self._waiting.values()) == sorted(self._waiting.values()), "oldest first"
        used_bytes = self._window.size_bytes - self._window.free_bytes
        assert used_bytes == sum(batch.size_bytes for batch in self._in_flight)
        assert all(batch.oldest_s <= sent_s for batch, (_, sent_s) in self._in_flight.items())
        self._window._check()

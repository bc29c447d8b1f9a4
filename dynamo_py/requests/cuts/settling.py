"""Gives each strong key that was being written during a cut one record in all of its snapshots.

    read       Fetch these keys from the snapshots, and then the anchors of their intents.
    await      Wait until Paxos has chosen the proposals among the selected records.
    install    Resolve the intents, and send each record to its key's primaries.

The snapshots then have neither proposals nor pending writes, so every majority shows the same
state. These steps follow the pause, and delay no other request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping

import trio

from dynamo_py.causality.codec import number_of
from dynamo_py.errors import Overloaded, QuorumNotMet
from dynamo_py.requests.coordinator.replicas.cuts import CutId
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.strong_expiry import GetAll
from dynamo_py.requests.cuts.resolution import candidate_of, continues, resolved, writing_intent_of
from dynamo_py.requests.feed.rounds import Rounds
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.replica import snapshots
from dynamo_py.wire.bitmaps import encode_bitmap
from dynamo_py.wire.client.values import Get, Quorum
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX
from dynamo_py.wire.peer.snapshots import (
    ReadUnsettled,
    SettleSnapshot,
    SnapshotStatus,
    UnsettledState,
    UnsettledStates,
)

KEYS_MAX = 1000
"""Maximum number of keys in one request to a node, and in one batch of gets."""
CHOSEN_PAUSES_S = (0.002, 0.01, 0.05)
"""Pauses between the checks whether proposals have been chosen. Gets then force a decision."""
CHOSEN_PAUSE_S_MAX = 0.1
"""Maximum pause between the checks during those gets."""
DECIDE_S = 1.0
"""Timeout for those gets."""


class CutSettlement:
    """Settles one cut whose snapshots are confirmed."""

    def __init__(
        self,
        cut: CutId,
        counted: Mapping[bytes, int],
        rounds: Rounds,
        get_all: GetAll,
        monotonic: Callable[[], float],
    ) -> None:
        """``counted`` has, for each node, a bitmap of the partitions that it contributes."""
        self._cut = cut
        self._counted = counted
        self._rounds = rounds
        self._view = rounds.view
        self._get_all = get_all
        self._monotonic = monotonic
        self._records: dict[KeyAddress, bytes | None] = {}
        self._awaited: dict[KeyAddress, int] = {}
        """The number of each selected proposal that is not known to be chosen yet."""
        self._read_bytes = 0

    async def settle(self, unsettled: Collection[KeyAddress]) -> dict[bytes, SnapshotStatus]:
        """Run all steps, and return the last reply of each node whose snapshot is now readable."""
        await self._select(unsettled)
        intents = {at: its for at in unsettled if (its := writing_intent_of(self._records[at]))}
        anchors = {
            at: (self._view.partition_of(its.anchor), its.anchor) for at, its in intents.items()
        }
        await self._select(set(anchors.values()) - self._records.keys())
        await self._await_chosen()
        records = {at: record for at in sorted(unsettled) if (record := self._records[at])}
        for at, intent in intents.items():
            anchor_record = self._records[anchors[at]]
            records[at] = resolved(at[1], records[at], intent, anchor_record, self._cut.time_ms)
        return await self._install(records)

    async def _select(self, keys: Collection[KeyAddress]) -> None:
        states = await self._read(keys, with_records=True)
        for at in keys:
            route = self._view.route(at[0])
            if len(states[at]) < majority(len(route.primaries)):
                raise self._failure("too few replicas have answered while the cut was taken")
            candidate = candidate_of(states[at], route.machines, self._cut.time_ms)
            self._records[at] = candidate.record
            # A backup has to succeed on full disks too, where Paxos cannot finish any proposal.
            if not (candidate.is_chosen if self._cut.is_exact else candidate.is_accepted):
                self._awaited[at] = number_of(candidate.record)

    async def _await_chosen(self) -> None:
        for pause_s in CHOSEN_PAUSES_S:
            if self._awaited:
                await trio.sleep(pause_s)
                await self._check_awaited()
        # The proposals' coordinator may have failed. A get decides them, if need be under a new
        # ballot. This cut then fails, but the next one finds regular records.
        gets = [Get(key, Quorum(), 0) for _, key in sorted(self._awaited)[:KEYS_MAX]]
        if gets:
            await self._check_during(gets)
        if self._awaited:
            raise self._failure("a strong write is undecided, perhaps because of a node or a disk")

    async def _check_during(self, gets: list[Get]) -> None:
        """Check while the gets run, because a slow coordinator decides before it answers."""
        ended, backoff = trio.Event(), Backoff(CHOSEN_PAUSES_S[-1], CHOSEN_PAUSE_S_MAX)

        async def decide() -> None:
            await self._get_all(gets, deadline=self._monotonic() + DECIDE_S)
            ended.set()

        async with background() as nursery:
            nursery.start_soon(decide)
            is_last = False
            while self._awaited and not is_last:
                with trio.move_on_after(backoff.take_pause_s()):
                    await ended.wait()
                is_last = ended.is_set()
                await self._check_awaited()

    async def _check_awaited(self) -> None:
        for at, states in (await self._read(self._awaited, with_records=False)).items():
            if any(continues(each.chosen, self._awaited[at]) for each in states.values()):
                del self._awaited[at]

    async def _read(
        self, keys: Iterable[KeyAddress], *, with_records: bool
    ) -> defaultdict[KeyAddress, dict[bytes, UnsettledState]]:
        """Return the states of ``keys`` on the primaries that answer."""
        states: defaultdict[KeyAddress, dict[bytes, UnsettledState]] = defaultdict(dict)
        unread, cut = self._by_node(sorted(keys)), self._cut.encoded()
        while unread := {node: its for node, its in unread.items() if its}:
            asked = {
                n: ReadUnsettled(cut, its[:KEYS_MAX], with_records) for n, its in unread.items()
            }
            replies = await self._rounds.ask(asked, UnsettledStates)
            for node, reply in replies.items():
                for at, state in zip(unread[node], reply.states, strict=False):
                    if state is not None:
                        states[at][node] = state
                        self._read_bytes += state.size_bytes
            if self._read_bytes > snapshots.BYTES_MAX * self._view.ring.replicas_in_force:
                text = "too many large values are being written for a cut; try again later"
                raise Overloaded(text, outcome="not_applied")
            unread = {node: unread[node][len(its.states) :] for node, its in replies.items()}
        return states

    async def _install(self, records: Mapping[KeyAddress, bytes]) -> dict[bytes, SnapshotStatus]:
        unsent = self._by_node(records)
        settled: dict[bytes, SnapshotStatus] = {}
        while unsent:
            asked = {node: self._next_batch(node, keys, records) for node, keys in unsent.items()}
            replies = await self._rounds.ask(asked, SnapshotStatus)
            settled |= {node: reply for node, reply in replies.items() if asked[node].is_last}
            unsent = {n: unsent[n][len(asked[n].records) :] for n in replies if n not in settled}
        return settled

    def _next_batch(
        self, node: bytes, keys: list[KeyAddress], records: Mapping[KeyAddress, bytes]
    ) -> SettleSnapshot:
        batch, size_bytes = [], 0
        for partition, key in keys[:KEYS_MAX]:
            batch.append((partition, key, records[partition, key]))
            size_bytes += len(records[partition, key])
            if size_bytes >= BATCH_BYTES_MAX:
                break
        bitmap = encode_bitmap(self._counted[node])
        return SettleSnapshot(self._cut.encoded(), batch, bitmap, is_last=len(batch) == len(keys))

    def _by_node(self, keys: Iterable[KeyAddress]) -> dict[bytes, list[KeyAddress]]:
        """Return, for each node of the cut, the ``keys`` of which it is a primary."""
        by_node: dict[bytes, list[KeyAddress]] = {node: [] for node in self._counted}
        for at in keys:
            for node in self._view.route(at[0]).primaries:
                if self._counted.get(node, 0) >> at[0] & 1:
                    by_node[node].append(at)
        return by_node

    def _failure(self, reason: str) -> QuorumNotMet:
        required = majority(self._view.ring.replicas_in_force)
        return QuorumNotMet(f"{reason}; try again", required=required, outcome="not_applied")

"""Answers other nodes' requests to take, keep and scan this node's snapshots."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from dynamo_py.causality.intents import has_pending_write
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, StorageError, only_replica_damaged
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.cuts import CutId, decode_cut_id
from dynamo_py.requests.cuts.gate import PauseAccount, ReplyGate
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.storage import overlay
from dynamo_py.storage.engine import ALL_KEYS, KeyAddress, RowPage, Space, with_prefix
from dynamo_py.storage.replica.paging import ROWS_MAX, keys_of
from dynamo_py.storage.replica.snapshots import CutSnapshot, PartitionSnapshot
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap, members_of
from dynamo_py.wire.client.buckets import STRONG_KEYS, is_strong
from dynamo_py.wire.client.cuts import LEASE_S
from dynamo_py.wire.levels import LEVEL_WITH_ARCS
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX, GetPage, Page
from dynamo_py.wire.peer.snapshots import (
    ConfirmSnapshot,
    KeepSnapshot,
    ProbeSnapshot,
    ReadUnsettled,
    SettleSnapshot,
    SnapshotStatus,
    TakeSnapshot,
    UnsettledState,
    UnsettledStates,
)

USER_CUTS_MAX, NODE_CUTS_MAX = 8, 32
"""Maximum number of backups' cuts that a node holds for one user, and for all users."""
USER_EXACT_CUTS_MAX, NODE_EXACT_CUTS_MAX = 32, 128
"""The same limits for the cuts of programs' snapshots."""
QUOTA_SLACK_S = 10.0
"""How far snapshots may overdraw their quota. Their coordinator paces them by its own account,
and the nodes measure slightly different pauses."""
SETTLING_S = 15.0
"""How long a node keeps a confirmed snapshot that has not been settled."""
UNFINISHED_ROWS_MAX = 1000
"""Maximum number of one partition's keys that a snapshot examines for intents."""


class SnapshotRequests:
    """The handlers of the requests about this node's snapshots."""

    def __init__(
        self,
        copies: StoredCopies,
        in_sync_replicas: InSyncReplicas,
        proposals: Proposals,
        gate: ReplyGate,
        view: Callable[[], ClusterView],
        *,
        timers: Timers,
        clock: Clock,
    ) -> None:
        self._copies = copies
        self._snapshots = copies.snapshots
        self._replica, self._log = copies.replica, copies.change_log
        self._due, self._store = copies.due, copies.store
        self._in_sync_replicas = in_sync_replicas
        self._proposals = proposals
        self._gate = gate
        self._view = view
        self._timers = timers
        self._monotonic = clock.monotonic
        self._wall_ms = clock.wall_ms
        self._probed: deque[bytes] = deque(maxlen=NODE_EXACT_CUTS_MAX)
        """The nonces of the exact cuts that have started since the last such cut was settled."""
        in_sync_replicas.on_dropped.subscribe(self._snapshots.lose_partition)
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = {
            ProbeSnapshot: self._probe,
            TakeSnapshot: self._take,
            ConfirmSnapshot: self._confirm,
            ReadUnsettled: self._read_unsettled,
            SettleSnapshot: self._settle,
            KeepSnapshot: self._keep,
        }

    def page(self, get: GetPage) -> Page:
        """Return a page of a snapshot. It is empty and incomplete if this node cannot serve it."""
        within = keys_of(get)
        primaries = len(self._view().route(get.partition).primaries)
        unread = within.after(get.start)
        limit = max(1, min(get.limit, ROWS_MAX))
        part = self._snapshots.readable(get.cut, get.partition, get.prefix, primaries)
        if part is None or part.has_freed_any(unread):
            return Page([], None, [], complete=False)
        snapshot = self._snapshots.by_cut[get.cut]
        # The client has all keys up to `received`, so the snapshot may free their records.
        if get.received and not get.reverse:
            snapshot.mark_read(get.partition, within.until(get.received))
        pending = sorted((key, record) for key, record in part.proposals.items() if key in unread)
        ordered = tuple(reversed(pending) if get.reverse else pending)
        proposed = overlay.cut(RowPage(ordered), limit, unread)
        # The records and the proposals must cover the same keys, so each limits the other.
        page = part.scan(get.start, limit, within.until(proposed.next_start))
        covered = unread.until(page.next_start)
        return Page(
            list(page.rows),
            page.next_start or proposed.next_start,
            list(page.damaged_keys),
            # The scan removes the partition from the snapshot if it finds a damaged record.
            complete=snapshot.is_complete and get.partition in snapshot.partitions,
            proposed=[(key, record) for key, record in proposed.rows if key in covered],
        )

    @property
    def holds_any(self) -> bool:
        """Whether this node has a snapshot."""
        return bool(self._snapshots.by_cut)

    def survey(self, get: GetPage) -> tuple[int, int]:
        """See `Snapshots.survey`."""
        primaries = len(self._view().route(get.partition).primaries)
        return self._snapshots.survey(get.cut, get.prefix, primaries)

    def _probe(self, asked: ProbeSnapshot, reply: OnReply) -> None:
        """Report the partitions that this node could contribute to a cut."""
        # If damage may have lost data in a partition's only replica, no cut can be complete.
        for partition in sorted(self._replica.unreliable):
            is_held = self._in_sync_replicas.is_held(partition)
            if is_held and self._view().has_one_replica(partition):
                raise only_replica_damaged(f"partition {partition}")
        # A node for which other nodes hold hints is missing writes, so no partition counts.
        lacks_writes = self._is_hinted and not asked.is_all_strong
        partitions = 0 if lacks_writes else self._in_sync_replicas.voting_bitmap()
        if asked.exact_nonce:
            self._probed.append(asked.exact_nonce)
        account = PauseAccount(asked.user, is_exact=bool(asked.exact_nonce))
        status = self._status(partitions, self._refusal(account))
        reply(replace(status, has_strong_keys=asked.seeks_strong_keys and self._has_strong_keys()))

    def _has_strong_keys(self) -> bool:
        """Return whether an in-sync replica has a strong record. An unreadable replica counts."""
        candidates = self._replica.occupancy.candidates(STRONG_KEYS)
        partitions = members_of(self._in_sync_replicas.voting_bitmap() & candidates)
        pages = (self._replica.scan(at, b"", 1, with_prefix(STRONG_KEYS)) for at in partitions)
        try:
            return any(page.rows or page.damaged_keys for page in pages)
        except Damaged, StorageError:
            return True

    def _take(self, asked: TakeSnapshot, reply: OnReply) -> None:
        """Take this node's snapshot, and delay its replies until the cut is confirmed."""
        cut = decode_cut_id(asked.cut)
        # The coordinator has missed a move of the home.
        if cut.guards_transactions and self._proposals.is_fenced:
            # The bitmap 0 offers no partition, so this node does not count towards the cut.
            reply(self._status(0, ""))
            return
        account = PauseAccount(asked.user, cut.is_exact)
        if refusal := self._refusal(account):
            reply(self._status(0, refusal))
            return
        if not cut.is_exact:
            # Promise that later changes are logged after the cut's time. There is no need to wait
            # for the disk, because every later change is committed after the promise.
            with suppress(StorageError):
                self._log.promise(cut.log_time, ignore)
        snapshot = self._new_snapshot(asked, cut)
        self._snapshots.add(asked.cut, snapshot)
        # Without peers, the pause includes no round trip, so snapshots need no quota.
        is_free = cut.is_exact and len(self._view().local_nodes) == 1
        self._gate.close(asked.cut, None if is_free else account)
        counted = self._counted(asked.cut)
        if cut.guards_transactions and not snapshot.awaits_settling:
            # Nothing will resolve the held keys, so do not count their partitions. Another attempt
            # is better than a cut that fails when its reader reaches such a key.
            counted &= ~bitmap_of(at for at, part in snapshot.partitions.items() if _is_held(part))
        reply(self._status(counted, ""))

    def _new_snapshot(self, asked: TakeSnapshot, cut: CutId) -> CutSnapshot:
        voting = self._in_sync_replicas.voting_bitmap()
        # Only the partitions that may have Paxos proposals or held keys are examined one by one.
        # `add_idle` adds all other in-sync partitions at once.
        examined = bitmap_of(partition for partition, _ in self._proposals.undecided())
        # An increment reads only the listed keys, so a backup needs a list that is surely complete.
        lists_held = cut.guards_transactions and not cut.is_exact
        if lists_held and self._copies.has_transactions:
            examined |= self._replica.occupancy.candidates(STRONG_KEYS)
        partitions = {
            partition: self._snapshot_of(partition, asked.prefixes)
            for partition in members_of(voting & examined)
            # A void proposal could make up a majority, and would then pass for a chosen one.
            if not self._proposals.void_keys(partition)
        }
        if lists_held:
            for partition, part in partitions.items():
                part.held = self._held_keys(partition, asked.prefixes)
        snapshot = CutSnapshot(
            asked.user,
            asked.prefixes,
            partitions,
            is_complete=not self._is_hinted or all(map(is_strong, asked.prefixes)),
            is_exact=cut.is_exact,
            holders=asked.holders,
        )
        snapshot.add_idle(self._replica, voting & ~examined, self._view().ring.replicas_in_force)
        return snapshot

    def _held_keys(self, partition: int, prefixes: tuple[bytes, ...]) -> list[bytes] | None:
        """Return the keys that a transaction has yet to write, or None if they cannot be listed."""
        with suppress(Damaged, StorageError):
            if (keys := self._due.unfinished_keys(partition, UNFINISHED_ROWS_MAX)) is not None:
                read = partial(self._store.get, Space.RECORDS, partition)
                return [k for k in keys if k.startswith(prefixes) and has_pending_write(read(k))]
        return None

    def _snapshot_of(self, partition: int, prefixes: tuple[bytes, ...]) -> PartitionSnapshot:
        pending = self._proposals.among(ALL_KEYS, partition)
        proposals = {key: each.record for key, each in pending if key.startswith(prefixes)}
        primaries = len(self._view().route(partition).primaries)
        return PartitionSnapshot(self._replica, partition, proposals, primaries)

    def _confirm(self, asked: ConfirmSnapshot, reply: OnReply) -> None:
        """Keep the snapshot and start its lease, and end the cut's delay of replies."""
        unsettled: tuple[KeyAddress, ...] = ()
        if snapshot := self._snapshots.by_cut.get(asked.cut):
            snapshot.is_confirmed = True
            lease_s = SETTLING_S if snapshot.awaits_settling else LEASE_S
            snapshot.expires_s = self._monotonic() + lease_s
            self._watch_lease(asked.cut)
            if snapshot.awaits_settling:
                unsettled = self._unsettled_keys(snapshot)
        self._gate.release(asked.cut)
        reply(replace(self._status_of(asked.cut), unsettled=unsettled))

    def _unsettled_keys(self, snapshot: CutSnapshot) -> tuple[KeyAddress, ...]:
        """Return the wanted strong keys on which two majorities of snapshots could disagree."""
        # Writes during the pause count too. This node's own vote is not delayed, so such a write
        # can be a regular record in a later snapshot, although no majority of snapshots has it.
        keys = set(self._proposals.undecided())
        # A key that was held in the snapshot is still held, or has changed since.
        unfinished = self._proposals.unfinished.by_key
        keys.update((its.partition, key) for key, its in unfinished.items() if its.is_held)
        for at, part in snapshot.partitions.items():
            keys.update((at, key) for key in (*part.proposals, *(part.held or ()), *part.changed))
        wanted = snapshot.wanted
        return tuple(sorted(at for at in keys if is_strong(at[1]) and at[1].startswith(wanted)))

    def _read_unsettled(self, asked: ReadUnsettled, reply: OnReply) -> None:
        states: list[UnsettledState | None] = []
        size_bytes = 0
        for partition, key in asked.keys:
            states.append(state := self._unsettled_state(asked, partition, key))
            size_bytes += state.size_bytes if state else 0
            if size_bytes >= BATCH_BYTES_MAX:
                break
        reply(UnsettledStates(states))

    def _unsettled_state(
        self, asked: ReadUnsettled, partition: int, key: bytes
    ) -> UnsettledState | None:
        snapshot = self._snapshots.by_cut.get(asked.cut)
        if not (snapshot and snapshot.awaits_settling and snapshot.part(partition)):
            return None
        chosen = self._proposals.chosen_number(partition, key)
        if not asked.with_records:
            return UnsettledState(None, None, chosen)
        current = self._replica.record_or_none(partition, key)
        # A damaged record has just removed its partition from the snapshot.
        if (part := snapshot.part(partition)) is None:
            return None
        return UnsettledState(part.record_of(key, current), part.proposals.get(key), chosen)

    def _settle(self, asked: SettleSnapshot, reply: OnReply) -> None:
        """Install the final records of a cut, and after the last of them make it readable."""
        cut, snapshot = decode_cut_id(asked.cut), self._snapshots.by_cut.get(asked.cut)
        if not (snapshot and snapshot.is_confirmed and snapshot.awaits_settling):
            reply(self._status(0, ""))
            return
        if asked.is_last and cut.is_exact and cut.guards_transactions:
            # Each of two overlapping cuts could have a write that the other lacks.
            if cut.nonce not in self._probed:
                del self._snapshots.by_cut[asked.cut]
                reply(self._status(0, "another node has taken a snapshot at the same time"))
                return
            self._probed.clear()
        self._snapshots.install(snapshot, asked.records)
        if asked.is_last:
            snapshot.settle(decode_bitmap(asked.bitmap))
            snapshot.expires_s = self._monotonic() + LEASE_S
        reply(self._status_of(asked.cut))

    def _keep(self, asked: KeepSnapshot, reply: OnReply) -> None:
        """Renew a snapshot's lease, or delete the snapshot. Only the cut's own user may do that."""
        snapshot = self._snapshots.by_cut.get(asked.cut)
        if snapshot is not None and snapshot.user == asked.user:
            if asked.keeps:
                snapshot.expires_s = self._monotonic() + LEASE_S
            elif asked.holder is not None and snapshot.holders.keys() - {asked.holder}:
                snapshot.release(asked.holder)
            else:
                del self._snapshots.by_cut[asked.cut]
        # A snapshot that is deleted before its confirmation must stop delaying replies.
        if asked.cut not in self._snapshots.by_cut:
            self._gate.release(asked.cut)
        reply(self._status_of(asked.cut))

    def _watch_lease(self, cut: bytes) -> None:
        """Drop the snapshot if its lease has expired, and otherwise check again at its end."""
        if snapshot := self._snapshots.by_cut.get(cut):
            left_s = snapshot.expires_s - self._monotonic()
            if left_s > 0:
                self._timers.set(left_s, partial(self._watch_lease, cut))
            else:
                self._snapshots.lose(cut, "its lease has expired")

    def _refusal(self, account: PauseAccount) -> str:
        """Return the limit that rules out another cut, or an empty string."""
        cuts = "snapshots" if account.is_exact else "cuts"
        user_max, node_max = _cuts_max(is_exact=account.is_exact)
        owners = [at.user for at in self._snapshots.of_kind(is_exact=account.is_exact).values()]
        if owners.count(account.user or "") >= user_max or len(owners) >= node_max:
            return f"a node holds at most {user_max} {cuts} per user, and {node_max} in all"
        if self._gate.quota_wait_s(account) > (QUOTA_SLACK_S if account.is_exact else 0):
            return f"too many {cuts} have been taken recently"
        return ""

    @property
    def _is_hinted(self) -> bool:
        view = self._view()
        return view.me in view.hinted

    def _counted(self, cut: bytes) -> int:
        snapshot = self._snapshots.by_cut.get(cut)
        return snapshot.bitmap if snapshot and snapshot.is_complete else 0

    def _status_of(self, cut: bytes) -> SnapshotStatus:
        return self._status(self._counted(cut), "")

    def _status(self, partitions: int, refusal: str) -> SnapshotStatus:
        has_transactions = self._copies.has_transactions or self._view().members.has_transactions
        status = SnapshotStatus(
            [],
            self._log.clock.now(),
            refusal,
            has_transactions,
            can_settle=True,
            now_ms=self._wall_ms(),
            home_term=self._view().regions.home_state.term.version,
        )
        if self._view().members_known_to_lack(LEVEL_WITH_ARCS):
            return replace(status, partitions=list(members_of(partitions)))
        return replace(status, bitmap=encode_bitmap(partitions))

    def _check(self) -> None:
        self._gate._check()
        self._snapshots._check()
        for is_exact in (False, True):
            users = Counter(at.user for at in self._snapshots.of_kind(is_exact=is_exact).values())
            user_max, node_max = _cuts_max(is_exact=is_exact)
            assert max(users.values(), default=0) <= user_max
            assert users.total() <= node_max
        for cut, snapshot in self._snapshots.by_cut.items():
            # Replies must wait exactly as long as other nodes may still be taking their snapshots.
            assert snapshot.is_confirmed != self._gate.is_closed_for(cut)
            assert all(map(self._in_sync_replicas.is_held, members_of(snapshot.bitmap)))


def _cuts_max(*, is_exact: bool) -> tuple[int, int]:
    if is_exact:
        return USER_EXACT_CUTS_MAX, NODE_EXACT_CUTS_MAX
    return USER_CUTS_MAX, NODE_CUTS_MAX


def _is_held(snapshot: PartitionSnapshot) -> bool:
    """Return whether the newest record of any key is known to have a pending write.

    A key's proposal, if it has one, is newer than its stored record, and so takes precedence.
    """
    is_stored = any(key not in snapshot.proposals for key in snapshot.held or ())
    return is_stored or any(map(has_pending_write, snapshot.proposals.values()))

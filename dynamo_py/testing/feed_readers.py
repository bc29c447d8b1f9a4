"""The readers that follow the change feed of all buckets during a standard run.

`dynamo_py.testing.checkers.feeds` checks the order of the states, and the final states. A reader
also adds reads to the histories of the register workloads, whose checkers then verify two rules:

- Each value that it receives from a strong bucket was the key's value at some earlier time.
- Once it has caught up, its view is as recent as a scan. Otherwise a key's next write would hide
  that the reader has missed a change. With several regions, this does not apply to strong keys,
  because a scan goes to their home region, whereas the feed shows the local copies.

During some visits, *companions* follow equal and different prefixes, and share their sweeps.
They stall and are cancelled at random times, and are checked like any other reader.

A *visit* is a period in which a reader reads the feed, between two pauses. A *sweep* is one pass
over the change logs of all replicas (docs/design/change-feed.md).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

import trio

from dynamo_py.causality import EMPTY, Record, decode_record
from dynamo_py.causality.visibility import visible_values
from dynamo_py.client.bucket import Store
from dynamo_py.client.changes.cursors import NOW, CursorCodec
from dynamo_py.client.changes.reader import ChangedRecord, FeedReader, ReaderLimits
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import CursorExpired, DynamoError, WrongState
from dynamo_py.requests.feed.sweep import Sweep
from dynamo_py.testing.checkers.feeds import FeedView, values_at
from dynamo_py.testing.final_state import replicas_of
from dynamo_py.testing.history import RecordedRead
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads import Workload
from dynamo_py.testing.workloads.history_workload import HistoryWorkload, write_of
from dynamo_py.testing.workloads.workload import TIMEOUT_S
from dynamo_py.wire.client.changes import FeedPosition
from dynamo_py.wire.keys import SEPARATOR, routing_key

PAUSE_S = 4.0
"""Mean pause between two visits. A sweep repairs replicas and resolves proposals, so a reader that
never paused would hide other bugs."""
PAGE_KEYS = (12, 500, 500)
"""The page sizes from which each visit draws one."""
INTERRUPT_SHARE = 0.01
"""The probability that a visit ends after a change, usually in the middle of a page."""
FOLLOW_SHARE = 0.3
"""The probability that a visit waits for more changes after it has caught up or stalled."""
WAIT_S = 0.5
COMPANY_SHARE = 0.5
"""The probability that the companions read during a visit."""
COMPANY_S = 1.5
"""Maximum time after which a companion is cancelled."""
STALL_SHARE, STALL_S = 0.3, 0.4
"""The probability that a companion pauses after a page, and the maximum length of that pause."""


class _Register(NamedTuple):
    """A key of a register workload."""

    workload: HistoryWorkload
    key: str


class CheckedReader:
    """A consumer that keeps its cursor, and resumes with a new `FeedReader` at each visit."""

    def __init__(
        self,
        sim: Simulation,
        name: str,
        workloads: Sequence[Workload],
        region: str | None = None,
        prefix: bytes = b"",
    ) -> None:
        """Prepare to read the keys of ``region`` that start with ``prefix``.

        The reader adds its reads to the histories of ``workloads``. It also watches the nodes'
        disks, to know how many change logs the faults may have destroyed.
        """
        self._sim = sim
        self._name = name
        self._prefix = prefix
        self.companions: list[CheckedReader] = []
        self.region = region or sim.hosts[0].region
        """The region whose feed is read. A cursor is valid only there."""
        self._random = sim.streams.named(name)
        self._registers = {
            routing_key(workload.name, key): _Register(workload, key)
            for workload in workloads
            if isinstance(workload, HistoryWorkload)
            for key in workload.keys
            if routing_key(workload.name, key).startswith(prefix)
        }
        running = sum(sim.host(k).region == self.region for k in sim.nodes)
        self._logs_min = min(running, sim.hosts[0].config.replicas)
        """The smallest number of replicas that the region has had since the reader's start."""
        self._displaced = 0
        """The highest result of `_displaced` so far."""
        self._placements: dict[Host, Placement] = {}
        self._former: dict[Host, set[int]] = {}
        """The partitions that each host has lost since the reader's start."""
        self._has_returned = False
        """Whether a host has become a primary of such a partition again."""
        self._losses_at_join: dict[Host, dict[bytes, int]] = {}
        """For each member that a host has been, the losses of the host's disk before that."""
        sim.on_disk_change.append(self._observe_replicas)
        self._older_boots = {host: host.older_boots for host in sim.hosts}
        """How often each host had run a release that may lose logs, before the reader's start."""
        any_node = next(iter(sim.nodes.values()))
        self._cursors = CursorCodec(any_node.view.cluster_id.hex(), prefix)
        self._cursor: str | None = None
        self._view = FeedView(prefix)
        self.violations: list[str] = []
        """The violations so far. They count only if the run's faults are bounded."""

    def add_companions(self) -> None:
        """Add two readers of all keys, one of a register's bucket, and one of that register."""
        if not self._registers:
            return
        key = self._random.choice(sorted(self._registers))
        # A routing key is the bucket's name, the separator and the key. The empty prefix matches
        # all keys.
        bucket = key[: key.index(SEPARATOR) + 1]
        by_name = {workload.name: workload for workload, _ in self._registers.values()}
        workloads = list(by_name.values())
        self.companions = [
            CheckedReader(self._sim, f"companion {number}", workloads, self.region, prefix)
            for number, prefix in enumerate((b"", b"", bucket, key), 1)
        ]

    async def start_now(self, store: Store) -> None:
        """Take a cursor of a healthy cluster that has no keys yet."""
        self._cursor = NOW
        await self._read_all(store)

    async def follow(self, store: Store, duration_s: float) -> None:
        """Alternate between reading and pausing for ``duration_s``."""
        with trio.move_on_after(duration_s):
            while True:
                await trio.sleep(self._random.uniform(0, 2 * PAUSE_S))
                async with trio.open_nursery() as nursery:
                    if self._random.random() < COMPANY_SHARE:
                        for companion in self.companions:
                            nursery.start_soon(companion.accompany, store)
                    await self._checked_visit(store, stays=False)

    async def accompany(self, store: Store) -> None:
        """Follow the feed until a random time."""
        with trio.move_on_after(self._random.uniform(COMPANY_S / 2, COMPANY_S)):
            await self._checked_visit(store, stays=True)

    async def _checked_visit(self, store: Store, *, stays: bool) -> None:
        """Make one visit, and report its error unless faults explain it.

        With ``stays``, the visit continues after the reader has caught up.
        """
        try:
            await self._visit(store, stays=stays)
        except CursorExpired as error:
            self._start_again(error)
        except DynamoError as error:
            # The feed may be refused with `WrongState` if a node has run an earlier release.
            has_older = any(host.older_boots for host in self._sim.hosts)
            is_unsupported = has_older and isinstance(error, WrongState)
            if not error.retryable and not is_unsupported:
                self._report(f"the feed failed: {error.message}")

    async def finish(self, store: Store) -> None:
        """Read the remaining changes of a healed cluster, and compare the view with its nodes."""
        try:
            try:
                await self._read_all(store)
            except CursorExpired as error:
                self._start_again(error)
                await self._read_all(store)
        except DynamoError as error:
            self._report(f"no feed in the end: {error.message}")
            return
        self._compare_with_nodes()

    def _compare_with_nodes(self) -> None:
        """Report the keys whose state in the reader's view differs from the stored records."""
        final: dict[bytes, Record] = {}
        for replicas in replicas_of(self._sim):
            # The cluster has healed, so all replicas are equal.
            first_replica = next(iter(replicas.held.values()))
            final |= {key: decode_record(record) for key, record in first_replica.items()}
        node = next(iter(self._sim.nodes.values()))
        now_ms = node.clock.wall_ms()
        properties_of = node.view.buckets.properties_of_key
        # The keys in which last-write-wins shows no value, although an older sibling may have one.
        hidden = {
            key
            for key, record in final.items()
            if is_last_write_wins(properties_of(key))
            and not visible_values(record, now_ms, is_last_write_wins=True)
        }
        self._report(*self._view.differences(final, now_ms, hidden))

    def _open(self, store: Store, limits: ReaderLimits, *, follow: bool) -> FeedReader:
        requests = store.low_level.requests
        return FeedReader(
            requests, self._prefix, self._cursor, follow=follow, timeout_s=TIMEOUT_S, limits=limits
        )

    async def _read_all(self, store: Store) -> None:
        """Read and check all changes from the saved cursor, until the reader has caught up."""
        reader = self._open(store, ReaderLimits(), follow=False)
        while not reader.is_caught_up:
            await reader.fill()
            for change in iter(reader.take, None):
                self._receive(change)
        self._cursor = reader.cursor

    async def _visit(self, store: Store, *, stays: bool) -> None:
        """Read and check pages of changes, starting at the saved cursor.

        Any visit may end at random after a change. Otherwise, a visit with ``stays`` continues
        until it is cancelled, and other visits usually end once no more changes arrive.
        """
        reader = self._open(store, ReaderLimits(self._random.choice(PAGE_KEYS)), follow=True)
        began_s = self._sim.now
        while True:
            if reader.is_caught_up:
                # The next request gets a sweep that starts after this time, even if other readers
                # share it. So the view must then include all earlier writes.
                began_s = self._sim.now
            await reader.fill(WAIT_S)
            is_page_empty = True
            for change in iter(reader.take, None):
                is_page_empty = False
                self._receive(change)
                if self._random.random() < INTERRUPT_SHARE:
                    return
            self._cursor = reader.cursor
            Sweep(self._position())._check()
            # Check the view like a scan, unless only one replica's log may be complete. A change
            # that this replica has missed reaches the feed only after repair.
            if reader.is_caught_up and self._complete_logs_min() > 1:
                self._record_view(began_s)
            if stays:
                if self._random.random() < STALL_SHARE:
                    await trio.sleep(self._random.uniform(0, STALL_S))
                continue
            is_idle = reader.is_caught_up or is_page_empty
            if is_idle and self._random.random() > FOLLOW_SHARE:
                return

    def _receive(self, change: ChangedRecord) -> None:
        """Apply a change to the view, check its order, and record a strong value as a read."""
        key = change.key
        record = EMPTY if change.record is None else decode_record(change.record)
        self._cursor = change.cursor
        self._report(*self._view.apply(key, record))
        is_strong = key in self._registers and self._registers[key].workload.is_strong
        # At the time 0, no value has expired.
        if is_strong and values_at(record, 0):
            # The feed may lag, so the key can have had this value at any earlier time.
            self._record_read(key, began_s=0.0)

    def _record_view(self, began_s: float) -> None:
        """Record the view of each register as a read that started at ``began_s``.

        With several regions, strong keys are skipped, because the feed shows local copies that may
        lag.
        """
        has_regions = any(host.region != self.region for host in self._sim.hosts)
        for key, (workload, _) in self._registers.items():
            if not (has_regions and workload.is_strong):
                self._record_read(key, began_s)

    def _record_read(self, routed: bytes, began_s: float) -> None:
        """Record the view of the routing key ``routed`` as a read that ends now."""
        workload, key = self._registers[routed]
        record = self._view.records.get(routed, EMPTY)
        found = frozenset(map(write_of, values_at(record, now_ms=0)))  # Ignore expiry.
        workload.history.reads.append(
            RecordedRead(
                key,
                self._name,
                found,
                began_s,
                self._sim.now,
                degraded=False,
                is_listed=True,
                region=self.region,
            )
        )

    def _observe_replicas(self, host: Host) -> None:
        """Update the inputs of `_complete_logs_min` after a change of a host's disk."""
        if host.node is not None and host.region == self.region:
            view = host.node.view
            self._logs_min = min(self._logs_min, view.ring.replicas)
            self._losses_at_join.setdefault(host, {}).setdefault(view.me, host.disk.losses)
            before = self._placements.get(host)
            self._placements[host] = view.placement
            if before is not None and before is not view.placement:
                self._displaced = max(self._displaced, _displaced(before, view))
                held, former = view.placement.partitions_of(view.me), self._former
                self._has_returned |= not held.isdisjoint(former.setdefault(host, set()))
                former[host] |= before.partitions_of(view.me) - held

    def _complete_logs_min(self) -> int:
        """Return a lower bound on the number of complete change logs of any partition.

        Each replica has a log. A log may be incomplete if, since the reader's start, its host has
        lost data or run an earlier release, or a forced removal has moved the replica.
        """
        lost = sum(
            host.has_lost or host.older_boots > self._older_boots.get(host, 0)
            for host in self._sim.hosts
            if host.region == self.region
        )
        # A host that joins as a new member receives other nodes' logs, and can lose those too.
        for host, members in self._losses_at_join.items():
            _, *losses = *members.values(), host.disk.losses
            lost += sum(earlier < later for earlier, later in pairwise(losses))
        # Displaced logs matter only after a forced removal, whose node counts as lost.
        if not lost:
            return self._logs_min
        # A known issue: a primary that returns may not have handed its log to its successor. That
        # must not cost a cursor unless two other logs are lost.
        return self._logs_min - lost - max(self._displaced, self._has_returned and lost > 1)

    def _position(self) -> FeedPosition:
        """Return the position of the saved cursor, or an empty position if there is none."""
        if self._cursor is not None and self._cursor != NOW:
            with suppress(CursorExpired):  # The nodes have founded another cluster.
                return self._cursors.decode(self._cursor)
        return FeedPosition()

    def _start_again(self, error: CursorExpired) -> None:
        """Restart from the beginning after the cursor has expired.

        The expiry is a violation, unless the faults may have destroyed the logs that the reader
        needs.

        An expiry is justified if a partition may have no complete change log left. It is also
        justified if only one of several logs is left, and the reader has skipped a node, or if its
        first scan may have skipped all remaining logs.
        """
        logs = self._complete_logs_min()
        is_last_of_several = logs == 1 and self._logs_min > 1
        # The feed relies on a single complete log only if the reader has not advanced without that
        # log (see "Witnesses" in docs/design/change-feed.md).
        position = self._position()
        has_skipped = position.backlog.nodes or position.backlog.unwitnessed
        too_few = Sweep(position).unscanned_logs_max
        is_justified = logs <= too_few or (is_last_of_several and has_skipped)
        if not is_justified:
            self._report(f"no fault justifies this error: {error.message}")
        # Without a cursor, the next visit reads all keys again.
        self._cursor = None
        self._view = FeedView(self._prefix)

    def _report(self, *problems: str) -> None:
        self.violations += [f"{self._name}: at {self._sim.now:.3f} s {each}" for each in problems]


def _displaced(before: Placement, view: ClusterView) -> int:
    """Return the most primaries that one partition has lost as a side effect of a node's removal.

    Removing one primary can change a partition's other primaries too, because replicas are spread
    over zones. The logs of these displaced nodes reach the new primaries only some time afterwards.
    """
    counts = [0]
    for old, new in zip(before.preference_lists, view.placement.preference_lists, strict=True):
        former_primaries = set(old.primaries) - set(new.primaries)
        removed = set(filter(view.members.is_removed, former_primaries))
        if removed and len(old.primaries) == len(new.primaries):
            counts.append(len(former_primaries - removed))
    return max(counts)

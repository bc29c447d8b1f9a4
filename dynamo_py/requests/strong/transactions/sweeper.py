"""Finishes the transactions whose node has stopped, and removes the marks of all transactions.

A key's first reachable primary in the home region sweeps its old entries, unless their commit is
still running. The other primaries wait longer, and so sweep only what that primary has missed.

    intent    Abort the commit on the anchor. Then apply or drop the intent, according to the
              anchor's answer.
    mark      Apply the other keys' intents, and then forget the mark.

A reading intent for which an older commit waits is finished immediately, to prevent a deadlock.

A sweep is safe at any time. But it costs as much as a commit, so sweeping slow commits would make
the next commits slow too.

An *intent* reserves a key for a transaction. The *anchor* is the key whose write decides the
transaction, and a *mark* on it records the commit. Intents and marks are called *entries*.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import takewhile

import trio

from dynamo_py.causality.intents import CommitMark, Intent, stored_entries
from dynamo_py.cluster.liveness import while_up
from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.transactions.plan import abort_step, forget_step, release_step
from dynamo_py.requests.strong.transactions.statistics import SweepStatistics
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.requests.strong.transactions.unfinished import UnfinishedKeys
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.tombstones.due_index import ALL_UNFINISHED, DueIndex
from dynamo_py.wire.peer.transactions import CommitStatus, CommitStep, GetCommitStatus

SWEEP_S = 0.1
"""Interval between two sweeps, while any record has an entry."""
PATIENCE_S = 0.5
"""Age at which an intent is swept."""
MARK_PATIENCE_S = 5.0
"""Age at which a mark is swept. No request waits for a mark, and its commit normally removes it."""
STANDBY_FACTOR = 4
"""Multiple of the patience that a primary adds for each reachable primary before it."""
PAUSE_S_MAX = 2.0
"""Attempts to finish an entry back off exponentially from `PATIENCE_S` to `PAUSE_S_MAX`."""
STATUS_S = 5.0
"""Timeout for asking a node that is up about a commit. Most commits have timed out by then."""
FINISH_S = 5.0
"""Timeout for finishing one transaction."""
FINISHING_MAX = 256
"""Maximum number of entries that are being finished concurrently."""
FINISHING_MARKS_MAX = 16
"""Maximum number of marks among those entries."""
SEARCH_S = 5.0
"""Maximum interval between searches of the due index for entries that `UnfinishedKeys` lacks."""
SEARCH_ROWS, SEARCH_BYTES = 200, 1024 * 1024
"""Limits on the records that the search reads in one step."""
START_ROWS_MAX = 100_000
"""Maximum number of a partition's rows in the due index that a starting node reads."""

_KeyEntry = tuple[bytes, Intent | CommitMark]


class _Attempts:
    """Times the attempts to finish one entry."""

    def __init__(self, seen_s: float) -> None:
        self.stored_s = seen_s - SWEEP_S  # The entry may be one interval old when it is first seen.
        self.next_s = self.stored_s + PATIENCE_S
        self.backoff = Backoff(PATIENCE_S, PAUSE_S_MAX)


class TransactionSweeper:
    """The background loop that removes intents and marks from one node's keys."""

    def __init__(
        self,
        coordinator: Coordinator,
        steps: StepRunner,
        peers: Peers,
        replica: Replica,
        due: DueIndex,
        unfinished: UnfinishedKeys,
    ) -> None:
        self._coordinator = coordinator
        self._monotonic = coordinator.monotonic
        self._steps = steps
        self._peers = peers
        self._replica = replica
        self._due = due
        self._unfinished = unfinished
        self._work = Signal()
        unfinished.on_first.subscribe(self._work.set)
        self._forgets: list[CommitStep] = []
        self._attempts: dict[_KeyEntry, _Attempts] = {}
        self._finishing: set[_KeyEntry] = set()
        self._obstructing: list[tuple[bytes, Intent]] = []
        """The entries in `_finishing` whose abort has yet to start."""
        self._obstructed = Signal()
        unfinished.on_obstructing.subscribe(self._on_obstructing)
        self.statistics = SweepStatistics(self._monotonic)

    def forget(self, anchor: bytes, mark: CommitMark) -> None:
        """Remove a mark with the next sweep. All of its keys must have been released."""
        self._forgets.append(forget_step(anchor, mark))
        self._work.set()

    async def run(self) -> None:
        """Sweep until cancelled."""
        async with background() as nursery:
            nursery.start_soon(self._search)
            nursery.start_soon(self._abort_obstructing, nursery)
            while True:
                if not (self._unfinished.by_key or self._forgets):
                    await self._work.wait()
                await trio.sleep(SWEEP_S)
                if self._forgets:
                    forgets, self._forgets = self._forgets, []
                    nursery.start_soon(self._steps.run_batch, forgets, self._monotonic() + FINISH_S)
                self._track_entries()
                for key, entry in self._overdue():
                    self._finishing.add((key, entry))
                    nursery.start_soon(self._finish, key, entry)

    def _on_obstructing(self, key: bytes, intent: Intent) -> None:
        # If there is no room, the waiting commit reports the intent again.
        if (key, intent) not in self._finishing and len(self._finishing) < FINISHING_MAX:
            self._finishing.add((key, intent))
            self._obstructing.append((key, intent))
            self._obstructed.set()

    async def _abort_obstructing(self, nursery: trio.Nursery) -> None:
        """Finish the intents for which older commits wait, until cancelled."""

        async def abort(key: bytes, intent: Intent) -> None:
            try:
                with suppress(DynamoError):
                    await self._resolve(key, intent)
            finally:
                self._finishing.remove((key, intent))

        while True:
            await self._obstructed.wait()
            while self._obstructing:
                nursery.start_soon(abort, *self._obstructing.pop())

    async def finish_interrupted(self, proposals: Proposals) -> None:
        """On a starting node without peers, release the keys that its last process has held.

        A short-lived process would otherwise scan half of a commit, and end before any sweep.
        """
        view = self._coordinator.view
        addresses = set(proposals.undecided())
        if not view.is_single_node or not view.members.has_transactions:
            return
        with trio.move_on_after(FINISH_S), suppress(DynamoError):  # The sweeps try again.
            # An intent is in an undecided proposal, or in a record. The due index lists such
            # records.
            for partition in self._due.occupied(view.ring.partitions):
                keys = self._due.unfinished_keys(partition, START_ROWS_MAX) or ()
                addresses.update((partition, key) for key in keys)
            for partition, key in sorted(addresses):
                for entry in stored_entries(proposals.newest(partition, key)):
                    if isinstance(entry, Intent):
                        with suppress(DynamoError):  # A damaged key must not stop the others.
                            await self._finish_intent(key, entry)

    def _track_entries(self) -> None:
        """Start to time the new entries, and stop timing those that are gone."""
        view, now_s, earlier = self._coordinator.view, self._monotonic(), self._attempts
        # Only the primaries in the home region sweep a key.
        own = view.placement.partitions_of(view.me) if self._coordinator.home.is_here else ()
        self._attempts = {
            (key, entry): earlier.get((key, entry)) or _Attempts(now_s)
            for key, (partition, entries) in self._unfinished.by_key.items()
            if partition in own
            for entry in entries
        }
        self.statistics.record_sweep(self._attempts)

    def _overdue(self) -> list[_KeyEntry]:
        """Return the entries to finish now: intents before marks, and longest waiting first."""
        due = [each for each in self._attempts if self._is_due(*each)]
        due.sort(key=lambda each: self._attempts[each].next_s)
        intents = [each for each in due if isinstance(each[1], Intent)]
        marks = [each for each in due if isinstance(each[1], CommitMark)]
        finishing_marks = sum(isinstance(entry, CommitMark) for _, entry in self._finishing)
        chosen = intents + marks[: FINISHING_MARKS_MAX - finishing_marks]
        return chosen[: FINISHING_MAX - len(self._finishing)]

    def _is_due(self, key: bytes, entry: Intent | CommitMark) -> bool:
        attempts, now_s = self._attempts[key, entry], self._monotonic()
        age_s = now_s - attempts.stored_s
        patience_s = PATIENCE_S if isinstance(entry, Intent) else MARK_PATIENCE_S
        if age_s < patience_s or now_s < attempts.next_s or (key, entry) in self._finishing:
            return False
        return age_s >= patience_s * (1 + STANDBY_FACTOR * len(self._earlier_primaries(key)))

    def _earlier_primaries(self, key: bytes) -> list[bytes]:
        """Return the reachable primaries that precede this node in the key's preference list."""
        view = self._coordinator.view
        primaries = view.route(view.partition_of(key)).primaries
        earlier = takewhile(lambda node: node != view.me, primaries)
        return [n for n in earlier if view.is_up(n) and self._peers.watch_process(view, n)]

    async def _finish(self, key: bytes, entry: Intent | CommitMark) -> None:
        """Finish the transaction of one entry, unless its commit is still running."""
        try:
            # A commit that has ended during the question has usually removed its entry.
            if not await self._is_running(key, entry) and self._unfinished.has(key, entry):
                with suppress(DynamoError):  # A later sweep tries again.
                    if isinstance(entry, CommitMark):
                        await self._finish_mark(key, entry)
                    else:
                        await self._finish_intent(key, entry)
            # Read the record again, because a failed disk commit may have undone the entry.
            with suppress(DynamoError):
                partition = self._coordinator.view.partition_of(key)
                record = self._replica.record_or_none(partition, key)
                self._unfinished.on_record(partition, key, None, record)
        finally:
            self._finishing.remove((key, entry))
            # If the entry is still there, the next attempt comes after a pause.
            if attempts := self._attempts.get((key, entry)):
                attempts.next_s = self._monotonic() + attempts.backoff.take_pause_s()

    async def _is_running(self, key: bytes, entry: Intent | CommitMark) -> bool:
        """Ask the node of an entry's commit whether it still runs it. False if it has failed."""
        view, reply = self._coordinator.view, AwaitedReply()
        if isinstance(entry, Intent):
            node = entry.node
        else:  # A mark names no node, but clients send a commit to the anchor's first primary.
            node = next(iter(self._earlier_primaries(key)), view.me)
        if not view.is_up(node):
            return False
        asked = GetCommitStatus(entry.write_id)
        self._peers.ask(view, node, asked, wait_s=STATUS_S, on_reply=reply)
        try:
            async with while_up(lambda: self._coordinator.view, node):
                return await reply.wait() == CommitStatus(is_running=True)
        except DynamoError as error:
            return isinstance(error, Overloaded)

    async def _finish_intent(self, key: bytes, intent: Intent) -> None:
        """Resolve the intent of an abandoned commit, and count it."""
        is_committed = await self._resolve(key, intent)
        self.statistics.record_finished(intent.write_id, is_committed=is_committed)

    async def _resolve(self, key: bytes, intent: Intent) -> bool:
        """Try to abort a transaction, release the key, and return whether it had committed."""
        deadline = self._monotonic() + FINISH_S
        anchor, write_id = intent.anchor, intent.write_id
        # The abort returns None if the transaction has committed. Merely reading the anchor would
        # not be enough, because a delayed decision could commit after the intent is dropped.
        refusal = await self._steps.decide(abort_step(anchor, write_id), deadline)
        release = release_step(
            key, anchor, write_id, writes=intent.writes, is_committed=refusal is None
        )
        await self._steps.run(release, deadline)
        return refusal is None

    async def _finish_mark(self, anchor: bytes, mark: CommitMark) -> None:
        """Write the other keys of a committed transaction, and then remove its mark."""
        deadline = self._monotonic() + FINISH_S
        # This abort changes nothing, because the anchor has a mark. It is sent to get a reply from
        # a majority. The mark may have arrived during a cut, and only such a reply ensures that
        # each cut that has one of the releases also has the decision.
        await self._steps.decide(abort_step(anchor, mark.write_id), deadline)
        releases = [
            release_step(key, anchor, mark.write_id, writes=True, is_committed=True)
            for key in mark.others
        ]
        failures = await self._steps.run_all(releases, deadline)
        if not failures:
            await self._steps.run(forget_step(anchor, mark), deadline)

    async def _search(self) -> None:
        """Find the entries from before a restart or a failed commit, until cancelled."""
        # Commits conflict with an old intent until it is found. A starting node therefore searches
        # early, and repeatedly, because its due index may still be loading.
        first_s = SWEEP_S if self._coordinator.view.members.has_transactions else SEARCH_S
        backoff = Backoff(first_s, SEARCH_S)
        while True:
            await trio.sleep(backoff.take_pause_s())
            for partition in sorted(self._due.partitions_in([ALL_UNFINISHED])):
                start: bytes | None = b""
                with suppress(DynamoError):
                    while start is not None:
                        await trio.lowlevel.checkpoint()
                        read = partial(self._search_page, partition, start)
                        start = await self._due.prefetch.run(read)

    def _search_page(self, partition: int, start: bytes) -> bytes | None:
        """Report one page of the records with entries, and return the start of the next page."""
        found, end = self._due.read_records(
            partition, ALL_UNFINISHED, start, SEARCH_ROWS, SEARCH_BYTES
        )
        for each in found:
            self._unfinished.on_record(partition, each.key, None, each.encoded)
        return end

    def _check(self) -> None:
        assert len(self._finishing) <= FINISHING_MAX

"""Decides when each part of the store is scrubbed, and acts on the results.

A part is scrubbed in these cases:

- `INTERVAL_MS` has passed since its last scrub. That time is stored, so a restart repeats at
  most one part.
- A read has found a damaged row or page in it, or its damage may have been repaired.
- It still has bad rows. These scrubs back off exponentially from `CHECK_S` to `RETRY_S_MAX`.
- A client has requested a scrub of all parts, which is called a *run*.
- The node is starting, and its store is so small that this takes only a moment. The
  metadata of the partitions, with the Paxos promises, is scrubbed at every start.

A *part* is one partition of one space of the store. A part's *verdict* is an `Integrity`: `INTACT`,
which is false, `BAD_ROWS` if rows fail their checksums, `DIFFERS` if rows are missing or outdated,
or `MALFORMED` if a page or a key is unreadable. The store keeps *sums* over each part's rows, which
reveal that it differs. A *remedy* writes a damaged part's rows again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dynamo_py.background.scrub.damage import KnownDamage, is_replica_state
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import StorageError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import DamagedStore, Space
from dynamo_py.storage.engines.scrub import (
    PART_ROWS,
    WHOLE,
    Integrity,
    PartScrub,
    PartState,
    ScrubbedEngine,
    StorePart,
)
from dynamo_py.wire.client.scrub import NodeScrub

INTERVAL_MS = 24 * 3600 * 1000
"""Time between two scrubs of an intact part."""
CHECK_S = 60.0
"""Interval at which the node looks for parts that are due."""
RETRY_S_MAX = 3600.0
"""Maximum time between two scrubs of a part with bad rows."""
RECORDED_AGE_MS = 3600 * 1000
"""Age from which the stored time of a scrub is updated although the result is the same."""
STEP_ROWS = 512
"""Number of small rows that one throttle permit covers."""
STARTUP_ROWS_MAX = 20_000
"""Maximum size, in small rows, of a store that is scrubbed before the node serves requests."""


class _ScrubRetry(NamedTuple):
    due_at: float
    backoff: Backoff


def _whole_last(parts: Iterable[StorePart]) -> list[StorePart]:
    """Return ``parts`` in order, followed by `WHOLE`, the check of the store's totals."""
    return [*sorted(set(parts) - {WHOLE}), WHOLE]


class Scrubber:
    """Scrubs one node's store. A store that is not in files has nothing to scrub."""

    def __init__(
        self,
        store: Committer,
        damage: KnownDamage,
        *,
        offload: Offload,
        permit: Callable[[], Awaitable[None]],
        wall_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._tables = store.engine.scrub if isinstance(store.engine, ScrubbedEngine) else None
        self.has_files = self._tables is not None
        self.damage = damage
        self._offload = offload
        self._permit = permit
        self._wall_ms = wall_ms
        self._states: dict[StorePart, PartState] = {}
        self._suspects: set[StorePart] = set()
        """The parts to scrub as soon as possible."""
        self._with_bad_page: set[StorePart] = set()
        """The parts in which a read has met a malformed page since they were last intact."""
        self._unremedied: set[StorePart] = set()
        """The damaged parts whose remedy has yet to start."""
        self._retries: dict[StorePart, _ScrubRetry] = {}
        """The backoff of the parts with bad rows. A part without an entry is due."""
        self._first_run = wall_ms() + 1
        """The id of this process's first run. It differs from the ids of earlier processes."""
        self._requested = self._started = self._finished = self._first_run - 1
        """The ids of the latest runs that have reached each of these stages."""
        self._rows_before = 0
        """The number of rows that all scrubs had read when the latest run started."""
        self._run_rows = 0
        self._run_rows_total = 0
        self.rows_left = 0
        """The approximate number of rows that the running scrub still has to verify."""
        self._failure = ""
        """The error that has interrupted the scrubs, until they have caught up again."""
        self._work = Signal()
        self._caught_up = trio.Event()
        store.on_damaged_page.subscribe(self._on_bad_page)
        damage.on_replacing.subscribe(self._end_backoff)

    # --- events -----------------------------------------------------------------------------------

    def on_damage(self, space: Space, partition: int) -> None:
        """Scrub a part in which a read has found damage, unless that is known."""
        if StorePart(space, partition) not in self.damage.parts:
            self._suspect(StorePart(space, partition))

    def _on_bad_page(self, space: Space, partition: int) -> None:
        """Scrub a part in which a read has met a malformed page, even if it has milder damage."""
        part = StorePart(space, partition)
        is_known = self.damage.parts.get(part) is Integrity.MALFORMED
        # If the scrub does not confirm the page, further reads must not keep it running.
        if not (is_known or part in self._with_bad_page):
            self._with_bad_page.add(part)
            self._suspect(part)

    def on_view(self, view: ClusterView) -> None:
        """Tell the store whether other nodes can make up for its damage."""
        self._store.disk.is_only_replica = view.has_one_replica(0)
        if self._tables is not None:
            self._tables.set_only_replica(is_only=len(view.route(0).primaries) <= 1)

    def on_commit_failure(self) -> None:
        """Record a malformed page that a checkpoint has met. This works before `run`, too."""
        if isinstance(self._store.refusal, DamagedStore):
            self.damage.set(WHOLE, Integrity.MALFORMED, run=self._finished + 1)

    async def scrub_again(self) -> None:
        """Scrub the damaged parts, and wait for the result unless a page is malformed."""
        for part in self.damage.parts:
            self._suspect(part)
        caught_up = self._caught_up = trio.Event()
        while self.damage.parts and not (caught_up.is_set() or self.damage.is_malformed):
            with trio.move_on_after(CHECK_S):
                await caught_up.wait()

    def on_in_sync(self, partition: int) -> None:
        """Scrub a damaged partition again, because a bootstrap may have repaired it."""
        if StorePart(Space.RECORDS, partition) in self.damage.parts:
            self._suspect(StorePart(Space.RECORDS, partition))

    def _end_backoff(self, partition: int) -> None:
        self._retries.pop(StorePart(Space.RECORDS, partition), None)

    def _suspect(self, part: StorePart) -> None:
        self._suspects.add(part)
        self._work.set()

    def report(self, name: str, run: int) -> NodeScrub:
        """Report the progress of a run on the node ``name``. Request a run if the id is unknown.

        Raises `StorageError` while scrubs fail, because the client would otherwise wait forever.
        """
        if self._failure:
            raise StorageError(self._failure)
        # The id is unknown if the client has none yet, or got it from an earlier process.
        if not self._first_run <= run <= self._requested:
            run = self._requested = self._started + 1
            self._work.set()
        has_started = run <= self._started
        is_finished = run <= self._finished or not self.has_files
        return NodeScrub(
            name,
            run,
            is_finished,
            self._run_rows if has_started else 0,
            self._run_rows_total if has_started else 0,
            self.damage.descriptions(),
            [text for its_run, text in self.damage.repaired if its_run >= run],
            self.damage.advice(),
        )

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "damaged_parts": len(self.damage.parts) + bool(self.damage.quarantine_advice),
            "damage_found_total": self.damage.found_count,
            "scrubbed_rows_total": self._tables.rows_read if self._tables else 0,
        }

    # --- scrubbing --------------------------------------------------------------------------------

    async def start(self, replaced_store: str) -> None:
        """Load the known damage, and scrub a small store. Call this before serving requests.

        ``replaced_store`` names the damaged store that this empty store replaces, if any.
        """
        if replaced_store:
            self.damage.found_count += 1
            self.damage.repaired.append((self._first_run, f"{replaced_store} was set aside"))
        if (tables := self._tables) is None:
            return
        with suppress(StorageError):  # `run` meets the same error, and logs it.
            await self._load(tables)
            for part, state in self._states.items():
                if state.verdict:
                    self._set_verdict(tables, part, state.verdict)
                    self._suspect(part)
            is_small = tables.size_in_rows <= STARTUP_ROWS_MAX
            parts = [part for part in self._states if is_small or is_replica_state(part)]
            await self._scrub(tables, _whole_last(parts), is_throttled=False)
        self.on_commit_failure()

    async def run(self) -> None:
        """Scrub the parts that are due or requested, until cancelled. Needs `has_files`."""
        tables = self._tables
        assert tables is not None
        try:
            await self._run(tables)
        except StorageError as error:
            self._failure = error.message
            raise

    async def _run(self, tables: PartScrub) -> None:
        """Scrub whatever is requested, suspect or due, and start the remedies, until cancelled."""
        await self._apply_remedies(tables)
        while True:
            await self._load(tables)
            if self._requested > self._finished:
                await self._scrub_all(tables)
            else:
                await self._scrub(tables, self._due(), may_yield=True)
                await self._apply_remedies(tables)
            self._failure = ""
            if not self._has_urgent_work():
                self._caught_up.set()
                with trio.move_on_after(CHECK_S):
                    await self._work.wait()

    def _has_urgent_work(self) -> bool:
        return bool(self._suspects or self._unremedied) or self._requested > self._finished

    async def _load(self, tables: PartScrub) -> None:
        """Add the store's new parts to `_states`, and update each part's number of rows."""
        stored = await self._offload(tables.states)
        for part, state in stored.items():
            # The times in memory are newer if the disk has not accepted them.
            known = self._states.setdefault(part, state)
            if known.rows != state.rows:
                self._states[part] = known._replace(rows=state.rows)

    def _due(self) -> list[StorePart]:
        """Return the parts to scrub now: the suspects first, and then the longest overdue."""
        now_ms = self._wall_ms()
        now_s = trio.current_time()
        waiting = {part for part, retry in self._retries.items() if now_s < retry.due_at}
        # `abs` also makes a part due if a wrong clock has dated its scrub far in the future.
        due = [
            part
            for part, state in self._states.items()
            if abs(now_ms - state.scrubbed_ms) >= INTERVAL_MS
            or (state.verdict is Integrity.BAD_ROWS and part not in waiting)
        ]
        due.sort(key=lambda part: self._states[part].scrubbed_ms)
        return list(dict.fromkeys([*sorted(self._suspects), *due, WHOLE]))

    async def _scrub_all(self, tables: PartScrub) -> None:
        """Carry out a run that a client has requested: scrub all parts from their start."""
        self._started = self._requested
        await self._load(tables)  # A checkpoint may have added parts before the latest request.
        self._rows_before = tables.rows_read
        self._run_rows = 0
        self._run_rows_total = sum(max(0, state.rows) for state in self._states.values())
        # A half-finished part starts again, because the run must verify all of its rows.
        await self._offload(tables.abandon)
        await self._scrub(tables, _whole_last(self._states))
        await self._apply_remedies(tables)
        self._finished = self._started

    async def _scrub(
        self,
        tables: PartScrub,
        parts: Iterable[StorePart],
        *,
        is_throttled: bool = True,
        may_yield: bool = False,
    ) -> None:
        """Scrub ``parts``. With ``may_yield``, return as soon as there is more urgent work."""
        queue = deque(parts)
        rows = STEP_ROWS if is_throttled else STARTUP_ROWS_MAX
        suspects = self._suspects.intersection(queue)
        self._suspects -= suspects
        states = (self._states[part] for part in queue if part in self._states)
        rows_end = tables.rows_read + sum(max(0, state.rows) for state in states)
        while queue:
            self.rows_left = max(0, rows_end - tables.rows_read)
            if is_throttled:
                await self._permit()
            # Each part costs at least `PART_ROWS`, so one step cannot get further than this.
            next_parts = list(islice(queue, rows // PART_ROWS + 1))
            # The step returns a verdict for each part that it has finished, in order.
            verdicts = await self._offload(partial(tables.step, next_parts, rows))
            if self._started > self._finished:
                self._run_rows = tables.rows_read - self._rows_before
            finished = [(queue.popleft(), verdict) for verdict in verdicts]
            await self._record_verdicts(tables, finished)
            # Yield only after a part has finished, because a stream of requests could otherwise
            # starve a large part.
            if may_yield and verdicts and self._has_urgent_work():
                self._suspects |= suspects.intersection(queue)
                break
        self.rows_left = 0

    async def _verdict_on_whole(self, tables: PartScrub, verdict: Integrity) -> Integrity:
        """Combine the scrub of `WHOLE` with a failed commit, and record any lost writes."""
        # A failing disk may not have stored the damage marker, from which the scrub learns this.
        if isinstance(self._store.refusal, DamagedStore):
            verdict = Integrity.MALFORMED
        # A malformed page affects only its own part, whereas lost writes affect all reads.
        if verdict is Integrity.MALFORMED and await self._offload(tables.has_lost_writes):
            self.damage.add_lost_writes(run=self._finished + 1)
        return verdict

    async def _record_verdicts(
        self, tables: PartScrub, verdicts: list[tuple[StorePart, Integrity]]
    ) -> None:
        """Update the known damage, schedule remedies, and store the results that have changed."""
        now_ms = self._wall_ms()
        changed = []
        for part, found in verdicts:
            verdict = await self._verdict_on_whole(tables, found) if part == WHOLE else found
            if not verdict:
                self._with_bad_page.discard(part)
            state = self._states.get(part, PartState(0, 0, Integrity.INTACT))
            is_old = abs(now_ms - state.scrubbed_ms) >= RECORDED_AGE_MS
            # `WHOLE` has no stored state. An unchanged result is stored only occasionally.
            if part != WHOLE and (is_old or verdict is not state.verdict):
                self._states[part] = PartState(state.rows, now_ms, verdict)
                changed.append((part, verdict))
            is_new_damage = bool(verdict) and verdict is not self.damage.parts.get(part)
            # A part with missing rows keeps that verdict until a remedy has adjusted its sums. So
            # it gets another remedy even if its damage is not new.
            can_adjust_sums = verdict is Integrity.DIFFERS and not self.damage.is_malformed
            if is_new_damage or can_adjust_sums:
                self._unremedied.add(part)
            self._set_verdict(tables, part, verdict)
            self._back_off(part, verdict)
        if changed:
            await self._offload(partial(tables.record, changed, now_ms))

    def _back_off(self, part: StorePart, verdict: Integrity) -> None:
        """Schedule the next scrub of a part with bad rows, or end the backoff if it has none."""
        now_s = trio.current_time()
        retry = self._retries.get(part)
        if verdict is not Integrity.BAD_ROWS:
            self._retries.pop(part, None)
        elif retry is None:  # The first remedy usually works, so the next check looks again.
            self._retries[part] = _ScrubRetry(now_s, Backoff(CHECK_S, RETRY_S_MAX))
        elif now_s >= retry.due_at:
            pause_s = retry.backoff.take_pause_s()
            self._retries[part] = _ScrubRetry(now_s + pause_s, retry.backoff)

    def _set_verdict(self, tables: PartScrub, part: StorePart, verdict: Integrity) -> None:
        if verdict is not self.damage.parts.get(part, Integrity.INTACT):
            self.damage.set(part, verdict, run=self._finished + 1)
            damaged = self.damage.parts
            # In these partitions, a read that finds no row must verify that damage has not hidden
            # it.
            tables.distrust_misses(
                each.partition for each in damaged if each.space == Space.RECORDS
            )

    async def _apply_remedies(self, tables: PartScrub) -> None:
        """Start the pending remedies, and accept the new contents of the parts that differ."""
        parts = sorted(self._unremedied & self.damage.parts.keys())
        self._unremedied = set()
        remedied = [part for part in parts if self.damage.start_remedy(part)]
        differing = [part for part in remedied if self.damage.parts[part] is Integrity.DIFFERS]
        if not differing:
            return
        if not self.damage.is_malformed and not await self._offload(tables.is_well_formed):
            self._set_verdict(tables, WHOLE, Integrity.MALFORMED)
        # New rows might stay unreachable in a malformed file, so its sums are never adjusted.
        if not self.damage.is_malformed:
            await self._adjust_sums(tables, differing)
        for part in differing:
            self.damage.end_remedy(part)

    async def _adjust_sums(self, tables: PartScrub, parts: list[StorePart]) -> None:
        """Make the stored sums match ``parts``, whose remedies have started, and scrub again."""
        # Until the start of the remedies is on disk, the old sums are the only evidence of the
        # damage after a restart. So sync the store before changing them.
        await self._store.drain(durable=True)
        for part in parts:
            # The other replicas may have been removed since the remedy started.
            if self.damage.can_be_refilled(part):
                self.damage.assert_may_forget(part)
                await self._offload(partial(tables.accept, part))
        await self._scrub(tables, parts)
        self._unremedied.difference_update(parts)  # Repeating a remedy at once cannot help.

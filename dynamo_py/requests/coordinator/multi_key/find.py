"""Finds records by a field, using the secondary indexes of a quorum of every partition.

A node is asked once, for a page of its index entries from all its partitions. The coordinator
then knows all entries up to the end of the shortest page. It checks each entry against the merged
record of its key, because a replica may have missed the latest write.

A node that was too slow for the quorum of a recent query is *spare*. It is asked only if the other
nodes are slow, or do not form a quorum.

The nodes send small records together with their entries. If a quorum of them has sent the same
record, a get would return that record too. That quorum must include the coordinator if it is a
primary of the key. The coordinator reads all other records with gets.

Only the coordinator applies the ``where`` of a query, to the merged record. Replicas cannot,
because each may hold a different sibling. `EMPTY_PAGES_MAX` bounds the work for one reply.

A merge by field can combine two writes, and only one replica may have both. A query of a compound
index then needs every replica, and its page is degraded if a replica does not answer in time.

While the index is being built, the coordinator waits, because reading the records instead would
slow down the build. After `BUILD_WAIT_S` it replies with an empty page, and the client asks again.

If a partition has no usable index for another reason, all of its records are read. That is slow,
but gives the same results. It happens if the build is stuck, if replicas are down or run an older
release, or if there are more oversized records than the replicas will search
(`dynamo_py.storage.replica.index.index`). A node that is only late is awaited, and not asked for
records.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from dynamo_py.causality import decode_record
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.causality.visibility import visible_values
from dynamo_py.cluster.maps.buckets import apply_read_defaults, is_last_write_wins
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import BY_FIELD
from dynamo_py.errors import DeadlineExceeded, DynamoError, InvalidRequest, QuorumNotMet
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.page_work import current_work
from dynamo_py.requests.coordinator.raw_records import public_records
from dynamo_py.requests.coordinator.replicas.hedging import FOLLOW_FACTOR
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.replicas.quorum import needs_of_get, too_few_pages
from dynamo_py.requests.coordinator.strong_expiry import unexpired
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.environment import Phases
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.shell import command
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.storage.replica.index.entries import has_long_term, key_of_entry
from dynamo_py.storage.replica.index.fields import indexed_fields
from dynamo_py.storage.replica.index.filters import FilteredSearch
from dynamo_py.wire.bitmaps import add_vote, bitmap_of, in_at_least, lowest_of, members_of
from dynamo_py.wire.client.buckets import BucketProperties, is_strong
from dynamo_py.wire.client.finding import BY_CLIENT, Find, FoundPage
from dynamo_py.wire.client.values import Fetched, Get, Scan, ScanPage
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import (
    LEVEL_WITH_CONDITIONS,
    LEVEL_WITH_INDEX,
    LEVEL_WITH_QUOTED_STEPS,
    LEVEL_WITH_SORTED,
)
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.index import Entries, GetEntries
from dynamo_py.wire.reasons.advice import advised
from dynamo_py.wire.terms import HEADER_INDEX, fields_of, has_quoted_step, is_top_level

LIMIT_MAX = 128
"""Maximum number of records in one page."""
SCANNED_KEYS = 200
"""Number of keys read at a time from a partition that has no index yet."""
READ_TOGETHER = 32
"""Maximum number of records read in one batch."""
READ_FIRST = 8
"""Number of records in the first batch of a page, which is read before any size is known."""
PAGE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a page, unless it has only one record."""
CHECKED_BYTES_MAX = 16 * 1024 * 1024
"""Total size of the filtered records after which a page ends, even if none has passed."""
BUILD_WAIT_S = 1.0
"""Maximum time for which one request waits for an index to be built."""
BUILD_PAUSE_S_MAX = 30.0
"""Time without progress after which a query no longer waits for a build."""
POLL_S = 0.01
"""The first pause between two checks of the build. Each further pause is twice as long."""
SPARE_S = 1.0
"""How long a node is treated as spare after a query has reached its quorum without it."""
HEDGE_S = 0.02
"""Minimum time after which a query that has no quorum yet also asks the spare nodes."""
LAST_REPLICAS_S = 0.25
"""Maximum time for which a query that needs every replica waits after it has its quorum."""
EMPTY_PAGES_MAX = 16
"""Maximum number of additional pages read for one reply, as long as no record matches."""

_READINGS_OF_0_3 = ("literal", "text", "number", "boolean", "bytes")


class _Source(NamedTuple):
    """A sorted page of index entries.

    ``end`` is the last entry that was examined, or None if there are no more entries.
    """

    entries: Sequence[bytes]
    end: bytes | None
    degraded: bool
    """Whether the page may be missing acknowledged writes."""


class _Result(msgspec.Struct, frozen=True, order=True, gc=False):
    """A record that matches, at the index entry ``position``."""

    position: bytes
    key: bytes
    record: bytes


class _Answers:
    """Collects the nodes' index entries until a quorum of every partition has answered."""

    def __init__(
        self, view: ClusterView, message: GetEntries, required: int, phases: Phases
    ) -> None:
        """``required`` is the number of replicas of each partition that have to answer."""
        self._view = view
        self._message = message
        self._phases = phases
        self._hinted = view.nodes_with_pending_hints(message.bucket)
        self._required = required
        self.silent: set[bytes] = set()
        """The nodes that were asked, and have not answered yet."""
        self.unneeded: frozenset[bytes] = frozenset()
        """The nodes that were silent when the quorum became complete."""
        # -1 is the bitmap of all partitions, because every partition has at least 0 replies.
        self._votes = [-1] + [0] * required
        """For each number, a bitmap of the partitions with at least that many counted replies."""
        self.sources: list[_Source] = []
        self._records: dict[bytes, Mapping[bytes, bytes]] = {}
        """The records that each node has sent with its entries, unless it may be missing writes."""
        self.shapes: set[str] = set()
        """The types of value in the index, for a warning if the query cannot match any of them."""
        self.without_quorum = bitmap_of(range(view.ring.partitions))
        """The partitions that do not have a quorum of replies yet."""
        self._counted_by_node: dict[bytes, int] = {}
        """The partitions for which each node's reply has counted."""
        self.building: dict[bytes, tuple[int, int]] = {}
        """The progress of each node that is still building the index."""
        self.decided = trio.Event()
        self._changed = Signal()

    def ask(self, peers: Peers, nodes: Collection[bytes], *, wait_s: float) -> None:
        """Ask ``nodes``. `decided` is set when they have all answered, or a quorum has."""
        view = self._view
        self.silent.update(nodes)
        self.decided = trio.Event()
        if not self.silent:
            self.decided.set()
        # This node comes last, so that the others work while it reads its own index.
        for node in sorted(nodes, key=view.me.__eq__):
            if node == view.me:
                self._phases.send_now()
            # Release 0.3 truncates long terms, so its page is ignored if it involves such a term.
            truncates = not view.nodes[node].is_known_to_support(LEVEL_WITH_CONDITIONS)
            on_reply = partial(self._on_reply, node, truncates)
            peers.ask(view, node, self._message, wait_s=wait_s, on_reply=on_reply)

    def _on_reply(self, node: bytes, truncates: bool, reply: Message | DynamoError) -> None:
        """Add a node's entries, and count its reply for the partitions that its index covers."""
        if isinstance(reply, DeadlineExceeded):
            return
        self.silent.discard(node)
        self._changed.set()
        if self.without_quorum:
            self.unneeded = frozenset(self.silent)
        if isinstance(reply, Entries) and not (truncates and self._has_long_term(reply)):
            # A node for which other nodes hold hints is missing those writes.
            is_hinted = node in self._hinted
            self.sources.append(_Source(reply.entries, reply.next_start, is_hinted))
            if not is_hinted:
                self._records[node] = reply.records
            self.shapes.update(reply.shapes)
            # `built` is the number of partitions, counted from the first, whose index is complete.
            if reply.built < self._view.ring.partitions:
                self.building[node] = (reply.built, reply.progress)
            # Count the reply, and remove the partitions that now have a quorum from the bitmap.
            counted = self._counted_by_node[node] = self._counted(node, reply)
            add_vote(self._votes, counted)
            self.without_quorum &= ~self._votes[self._required]
        if not self.silent or not self.without_quorum:
            self.decided.set()

    async def wait_for_needed(self, wait_s: float) -> None:
        """Wait for the silent nodes that a scan would need too. Raises `QuorumNotMet`."""
        view, until_s = self._view, trio.current_time() + wait_s
        while self.silent and self.without_quorum:
            others = view.up - self.silent
            readable = in_at_least(self._required, map(view.placement.bitmap, others))
            if not (blocked := self.without_quorum & ~readable):
                return
            if trio.current_time() >= until_s:
                partition = lowest_of(blocked, 0)
                answered = [node for node in view.route(partition).primaries if node in others]
                raise too_few_pages(view, partition, answered, self._required)
            with trio.move_on_at(until_s):
                await self._changed.wait()

    async def wait_for_all(self, wait_s: float) -> None:
        """Wait for the silent nodes, for at most ``wait_s``."""
        with trio.move_on_after(wait_s):
            while self.silent:
                await self._changed.wait()

    def lacks_replica(self) -> bool:
        """Return whether a partition has a quorum of replies, but lacks the reply of a primary."""
        return any(
            held & ~self._counted_by_node.get(node, 0) & ~self.without_quorum
            for node, held in self._view.placement.bitmaps.items()
        )

    def _has_long_term(self, reply: Entries) -> bool:
        """Return whether the page involves a term that release 0.3 truncates, and so misorders."""
        return has_long_term((self._message.start, *reply.entries, reply.next_start))

    def agreed_records(self, required: int) -> dict[bytes, bytes]:
        """Return the records that ``required`` or more nodes have sent, if none differs.

        A get always reads this node's replica, so a key is left out if that replica is not among
        them. The replica may have a newer record, which has no matching entry.
        """
        view, bucket = self._view, self._message.bucket
        own = self._records.get(view.me, {})
        if len(self._records) >= required and all(each == own for each in self._records.values()):
            return dict(own)  # The usual case if each node has all partitions.
        sent: dict[bytes, list[bytes]] = {}
        for records in self._records.values():
            for key, record in records.items():
                sent.setdefault(key, []).append(record)
        agreed = {}
        for key, copies in sent.items():
            if len(copies) < required or copies.count(copies[0]) < len(copies):
                continue
            if key in own or not view.is_primary(view.partition_of(bucket + key), view.me):
                agreed[key] = copies[0]
        return agreed

    def _counted(self, node: bytes, answer: Entries) -> int:
        """Return the partitions for which the reply of ``node`` counts towards the quorum.

        The result is a bitmap. A partition counts if the node is one of its primaries, is in sync
        under the same placement (``answer.voting``), and has finished building its index.
        """
        placement = self._view.placement
        counted = placement.bitmaps.get(node, 0)
        if answer.voting is not None:
            counted &= bitmap_of(
                partition
                for partition, digest in answer.voting
                if digest == placement.digest(partition)
            )
        if answer.built >= self._view.ring.partitions:
            return counted
        return counted & bitmap_of(range(answer.built))


class _SpareNodes:
    """The nodes that were too slow to be part of the quorum of a recent query."""

    def __init__(self) -> None:
        self._nodes: frozenset[bytes] = frozenset()
        self._until_s = -math.inf
        self.quorum_s = 0.0
        """How long that query has waited for its quorum."""

    def record(self, nodes: Collection[bytes], quorum_s: float) -> None:
        """Record the nodes that had not answered when a query to all nodes had its quorum."""
        self.quorum_s = quorum_s
        self._nodes, self._until_s = frozenset(nodes), trio.current_time() + SPARE_S

    def among(self, view: ClusterView, nodes: Sequence[bytes]) -> list[bytes]:
        """Return the ``nodes`` that a query asks only if the other nodes are not enough."""
        # A node with pending hints is missing writes, so no node is left out while there is one.
        if view.hinted or trio.current_time() >= self._until_s:
            self._until_s = trio.current_time() + SPARE_S  # One query is enough to compare them.
            return []
        return [node for node in nodes if node in self._nodes]


class _BuildPauses:
    """Measures how long the nodes' builds have paused, which can be longer than one request."""

    def __init__(self) -> None:
        self._progress: dict[bytes, int] = {}
        self._advanced_s: dict[bytes, float] = {}
        """The time at which each node's latest progress was first seen."""

    def shortest_s(self, building: Mapping[bytes, tuple[int, int]]) -> float:
        """Record `_Answers.building`, and return the seconds since one of its nodes advanced."""
        now_s = trio.current_time()
        for node, (_, progress) in building.items():
            if self._progress.get(node) != progress:
                self._progress[node] = progress
                self._advanced_s[node] = now_s
        return now_s - max(self._advanced_s[node] for node in building)


class FindCoordinator:
    """Coordinates the `Find` requests (queries by secondary index) that reach one node."""

    def __init__(
        self,
        peers: Peers,
        coordinator: Coordinator,
        phases: Callable[[], Phases],
        catch_up: Callable[[float], Awaitable[None]],
    ) -> None:
        """``coordinator`` carries out gets and scans. ``catch_up`` fetches the bucket properties
        of other nodes, for at most the given number of seconds."""
        self._catch_up = catch_up
        self._peers = peers
        self._wall_ms = coordinator.wall_ms
        self._coordinator = coordinator
        self._phases = phases
        self._spare = _SpareNodes()
        self._pauses = _BuildPauses()

    async def find(self, asked: Find, *, deadline: float) -> FoundPage:
        """Return a page of matching records. Raises `QuorumNotMet` if too few replicas answer."""
        if not _has_index(asked, self._coordinator.view.buckets.properties_of_key(asked.bucket)):
            # This node may have been down or slow when the index was added.
            # Fetch the other nodes' bucket properties, in at most a third of the remaining time.
            await self._catch_up(self._coordinator.left_s(deadline) / 3)
        view = self._coordinator.view
        properties = view.buckets.properties_of_key(asked.bucket)
        _check(view, asked, properties)
        asked = msgspec.structs.replace(asked, limit=max(1, min(asked.limit, LIMIT_MAX)))
        start = asked.start
        left_s = partial(self._coordinator.left_s, deadline)
        reserved_s = left_s() * 2 / 3  # The last batch of gets may take several round trips.
        match = _Match(asked, properties, left_s, reserved_s)
        page = await self._page(view, asked, match, deadline)
        # If no record has matched, read on, which saves the client a request for each empty page.
        for _ in range(EMPTY_PAGES_MAX):
            if page.keys or page.next_start is None or page.is_building or match.is_spent:
                break
            asked = msgspec.structs.replace(asked, start=page.next_start, limit=LIMIT_MAX)
            was_degraded = page.degraded
            match = _Match(asked, properties, left_s, reserved_s, match.checked_bytes)
            page = await self._page(view, asked, match, deadline)
            page = msgspec.structs.replace(page, degraded=was_degraded or page.degraded)
            if current_work().are_others_waiting():
                break
        # `is_mixed` means that the client's pages may come from different releases. A query without
        # `conditions` can also be sent to a node of release 0.3, if there is one.
        is_mixed = not asked.conditions and view.members_known_to_lack(LEVEL_WITH_CONDITIONS)
        if is_mixed and has_long_term((start, *page.positions, page.next_start)):
            # Release 0.3 orders long terms differently, so its next page would not continue this
            # one. Reject the query instead.
            feature = "index terms of 256 bytes or more"
            view.require_support(LEVEL_WITH_CONDITIONS, feature, if_unknown="reject")
        return page

    async def _page(
        self, view: ClusterView, asked: Find, match: _Match, deadline: float
    ) -> FoundPage:
        """Merge one page of every node's index entries, and return the records that match.

        Only the entries up to the end of the shortest page are used, because a later entry may be
        preceded by entries that its node has not sent yet.
        """
        answers = await self._answers_after_build(view, asked, match, deadline)
        if answers is None or not await self._complete(view, asked, answers, match, deadline):
            return FoundPage([], [], [], asked.start, self._wall_ms(), is_building=True)
        sources, has_scanned_records = answers.sources, bool(answers.without_quorum)
        ends = [source.end for source in sources if source.end is not None]
        end = max(ends, default=None) if asked.reverse else min(ends, default=None)
        covered = KeyRange(is_reversed=asked.reverse).until(end)  # All sources reach this far.
        entries = {entry for source in sources for entry in source.entries if entry in covered}
        is_degraded = any(source.degraded for source in sources)
        is_degraded |= match.needs_all_replicas and answers.lacks_replica()
        needs = needs_of_get(match.quorum, view.ring.replicas_in_force, view.quorum_max)
        # A record that a read quorum has sent identically does not have to be read with a get.
        agreed = answers.agreed_records(max(needs.answers, needs.primaries))
        page = await self._checked(asked, entries, agreed, end, match, deadline)
        # If the indexes have no entry at all, the query may use the wrong type for its field.
        is_empty = not entries and end is None and not has_scanned_records
        warning = match.selection.mismatch(answers.shapes) if is_empty else ""
        return msgspec.structs.replace(page, degraded=is_degraded or page.degraded, warning=warning)

    async def _complete(
        self, view: ClusterView, asked: Find, answers: _Answers, match: _Match, deadline: float
    ) -> bool:
        """Add the entries of the partitions without a usable index, by reading their records.

        Return False if that takes too long, and the client should keep waiting for the build.
        """
        if not answers.building:
            await answers.wait_for_needed(match.left_s())
        building = dict(answers.building)
        # During a build, keep a third of the time for telling the client to ask again.
        until = deadline - match.left_s() / 3 if building else deadline
        try:
            for partition in members_of(answers.without_quorum):
                answers.sources.append(await self._read_all(partition, asked, match, until))
        except (DeadlineExceeded, QuorumNotMet) as error:
            # Only a timeout during a build is handled here. Any other failure goes to the client.
            if not building or self._coordinator.left_s(until) > POLL_S:
                raise
            if self._pauses.shortest_s(building) < BUILD_PAUSE_S_MAX:
                return False
            names = ", ".join(sorted(view.nodes[node].name for node in building))
            raise DeadlineExceeded(
                f"the index {asked.field} is still being built, with no progress on {names}; try"
                " again later, or use a longer timeout",
                outcome="not_applied",
            ) from error
        return True

    async def _checked(
        self,
        asked: Find,
        entries: set[bytes],
        agreed: Mapping[bytes, bytes],
        end: bytes | None,
        match: _Match,
        deadline: float,
    ) -> FoundPage:
        """Check the records of ``entries`` in order, and return a page of the matching records.

        ``agreed`` has the records that do not have to be read.
        """
        first_entries = _first_entries(entries, reverse=asked.reverse)
        candidates = list(first_entries)
        found: list[_Result] = []
        now_ms = self._wall_ms()
        is_degraded = False
        done, size_bytes, largest_bytes = 0, 0, 1
        batch_size = min(READ_FIRST, READ_TOGETHER)
        while done < len(candidates):
            is_full = len(found) >= asked.limit or size_bytes >= PAGE_BYTES_MAX
            keys = candidates[done : done + batch_size]
            unread = [key for key in keys if key not in agreed]
            # Even if time is short, check one batch, so that the query makes progress. Also check
            # the small records that have arrived, which the next page would have to fetch again.
            if is_full or (done and unread and match.is_spent):
                end = first_entries[candidates[done - 1]]
                break
            read = await self._read(asked, unread, deadline)
            is_degraded |= any(fetched.degraded for fetched in read.values())
            for key in keys:
                if record := agreed.get(key) or read[key].record:
                    routing_key = asked.bucket + key
                    if asked.needs_home:  # The get has decided that the value has not expired.
                        record = unexpired(record, now_ms)
                    positions = await match.positions(routing_key, record, now_ms)
                    for position in positions:
                        found.append(_Result(position, routing_key, record))
                        size_bytes += len(record)
                    largest_bytes = max(largest_bytes, len(record))
            done += len(keys)
            current_work().rows += len(keys)
            # Size the next batch by the free places on the page, and by the largest record so far.
            wanted = min(READ_TOGETHER, max(READ_FIRST, asked.limit - len(found)))
            batch_size = max(1, min(wanted, PAGE_BYTES_MAX // largest_bytes))
        # `match.left` is the range of entries that the query has not returned yet.
        page = match.left.until(end)
        shown = sorted((each for each in found if each.position in page), reverse=asked.reverse)
        if (count := _fitting(shown)) < len(shown):
            del shown[count:]
            end = shown[-1].position
        return FoundPage(
            [each.key for each in shown],
            public_records(asked.bucket, [each.record for each in shown]),
            [each.position for each in shown],
            end,
            now_ms,
            is_degraded,
        )

    async def _read(
        self, asked: Find, keys: Sequence[bytes], deadline: float
    ) -> dict[bytes, Fetched]:
        """Get each key from a quorum of its replicas. Raises the error of the first failed get."""
        # The 0 says that no client's ring was used to choose this node.
        gets = [Get(asked.bucket + key, asked.quorum, 0) for key in keys]
        outcomes = await self._coordinator.get_all(gets, deadline=deadline) if gets else []
        read = {}
        for key, outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, DynamoError):
                raise outcome
            read[key] = outcome
        return read

    async def _answers_after_build(
        self, view: ClusterView, asked: Find, match: _Match, deadline: float
    ) -> _Answers | None:
        """Fetch entries from the nodes' indexes, and wait while the nodes build them.

        Return None if the build has advanced but is not finished in time.
        """
        answers = await self._answers(view, asked, match, deadline)
        before = dict(answers.building)
        backoff = Backoff(POLL_S)
        until_s = trio.current_time() + min(BUILD_WAIT_S, match.left_s() / 2)
        # Poll while a quorum is missing and some node is building. If the build has not advanced
        # when the time is up, the caller reads the records instead.
        while answers.without_quorum and answers.building:
            if (wait_s := until_s - trio.current_time()) < POLL_S:
                return answers if answers.building == before else None
            await trio.sleep(min(backoff.take_pause_s(), wait_s))
            known = answers.building
            answers = await self._answers(view, asked, match, deadline)
            # Each check has less time than the previous one, so a slow node may not have answered.
            answers.building.update({node: known[node] for node in known if node in answers.silent})
        return answers

    async def _answers(
        self, view: ClusterView, asked: Find, match: _Match, deadline: float
    ) -> _Answers:
        """Ask the nodes for a page of entries, and wait for a quorum of every partition.

        The nodes that were too slow for a recent query (`_SpareNodes`) are asked only if the other
        nodes take much longer than they did for that query.
        """
        # The first condition's range is also sent on its own, because release 0.3 does not read
        # `conditions`.
        conditions = match.selection.conditions
        message = GetEntries(
            asked.bucket,
            asked.field,
            conditions[0].low,
            conditions[0].high,
            asked.start,
            asked.limit,
            asked.reverse,
            view.placement.whole_digest,
            asked.each_term,
            conditions,
            _records_per_node(view, asked),
        )
        required = needs_of_get(match.quorum, view.ring.replicas_in_force, view.quorum_max).answers
        answers = _Answers(view, message, required, self._phases())
        began_s, wait_s = trio.current_time(), self._coordinator.left_s(deadline)
        nodes = [
            node
            for node, seen in view.local_nodes.items()
            if view.is_up(node) and seen.is_known_to_support(match.level)
        ]
        spare = [] if match.needs_all_replicas else self._spare.among(view, nodes)
        if spare:
            answers.ask(self._peers, [n for n in nodes if n not in spare], wait_s=wait_s)
            hedge_s = max(min(HEDGE_S, wait_s / 4), FOLLOW_FACTOR * self._spare.quorum_s)
            with trio.move_on_after(min(hedge_s, wait_s)):
                await answers.decided.wait()
            if not answers.without_quorum:
                return answers
        answers.ask(self._peers, spare or nodes, wait_s=wait_s)
        with trio.move_on_at(began_s + wait_s / 2):  # The rest is for reading the records.
            await answers.decided.wait()
        if not answers.without_quorum:
            self._spare.record(answers.unneeded, trio.current_time() - began_s)
            if match.needs_all_replicas:
                await answers.wait_for_all(min(LAST_REPLICAS_S, wait_s / 8))
        return answers

    async def _read_all(
        self, partition: int, asked: Find, match: _Match, deadline: float
    ) -> _Source:
        """Compute a partition's next index entries by reading all of its records.

        The records are in key order instead of index order, so the whole partition has to be read.
        Only the first ``asked.limit`` entries in index order are kept.
        """
        entries: list[bytes] = []
        start: bytes | None = b""
        is_truncated = is_degraded = False
        while start is not None:
            scan = Scan(partition, asked.bucket, start, SCANNED_KEYS, asked.quorum, 0)
            scan = msgspec.structs.replace(scan, with_records=True)
            page = await self._coordinator.carry_out(scan, deadline=deadline)
            assert isinstance(page, ScanPage)
            is_degraded |= page.degraded
            for key, record in zip(page.keys, page.records, strict=True):
                if positions := await match.positions(key, record, page.now_ms):
                    entries += positions
                    entries.sort(reverse=asked.reverse)
                    is_truncated = is_truncated or len(entries) > asked.limit
                    del entries[asked.limit :]
            start = page.next_start
        return _Source(entries, entries[-1] if is_truncated else None, is_degraded)


class _Match:
    """The condition of a `Find` request, which can be checked against a record."""

    def __init__(
        self,
        asked: Find,
        properties: BucketProperties,
        left_s: Callable[[], float],
        reserved_s: float,
        checked_bytes: int = 0,
    ) -> None:
        """``left_s`` returns the seconds until the request's deadline. The page ends when only
        ``reserved_s`` of them remain."""
        self.left_s = left_s
        self.checked_bytes = checked_bytes
        """Total size of the records that this request has checked against its filters."""
        self._reserved_s = reserved_s
        self._bucket_bytes = len(asked.bucket)
        self._search = FilteredSearch(indexed_fields(properties), asked)
        self.left = self._search.left
        self.selection = self._search.selection
        # Release 0.3 indexes neither nested fields nor parsed texts, nor CBOR's decimals and UUIDs.
        is_complete_in_0_3 = (
            is_top_level(asked.field)
            and self.selection.conditions[0].reading in _READINGS_OF_0_3
            and (self.selection.is_json or asked.field.startswith(HEADER_INDEX))
        )
        self.level = LEVEL_WITH_INDEX if is_complete_in_0_3 else LEVEL_WITH_CONDITIONS
        """The lowest protocol level of a node whose index has all entries for this query."""
        if has_quoted_step(asked.field):
            self.level = LEVEL_WITH_QUOTED_STEPS
        self._resolver = asked.resolver or properties.resolver
        self.needs_all_replicas = self._resolver == BY_FIELD and len(fields_of(asked.field)) > 1
        """Whether a matching entry may exist on only one replica, which has merged two writes."""
        self._has_filters = bool(asked.where)
        self._has_one_winner = is_last_write_wins(properties)
        self.quorum = apply_read_defaults(properties, asked.quorum)

    @property
    def is_spent(self) -> bool:
        """Whether the page should end now, after much work or before a timeout loses it."""
        return self.checked_bytes >= CHECKED_BYTES_MAX or self.left_s() <= self._reserved_s

    async def positions(self, key: bytes, record: bytes, now_ms: int) -> Sequence[bytes]:
        """Return the record's next index entries that match, based on the values readers see.

        The entries are derived from the record instead of taken from the indexes, because the
        record may have changed meanwhile. The limit is one more than fits on a page, so that the
        caller notices when the page is full.
        """
        values = visible_values(decode_record(record), now_ms, self._has_one_winner)
        if self._has_filters:
            self.checked_bytes += len(record)
        if not values:
            current_work().tombstones += 1
        if self._resolver == BY_FIELD:
            values = merged_by_field(values)
        # If the client merges the siblings, the filters cannot be applied to the result here.
        client_resolves = len(values) > 1 and self._resolver == BY_CLIENT
        is_filtered = self._has_filters and not client_resolves
        search = self._search.filtered_steps if is_filtered else self._search.steps
        steps = search(key[self._bucket_bytes :], values, limit=LIMIT_MAX + 1)
        # The search yields between steps, so that other tasks can run. Its last result counts.
        found = next(steps)
        for step in steps:  # Only a very long list takes more than one step.
            if not self.left_s():  # Otherwise the client's retries would pile up.
                raise DeadlineExceeded(
                    f"searching the long list in {shown_key(key)} takes longer than the timeout"
                )
            await trio.lowlevel.checkpoint()
            found = step
        return found


def _records_per_node(view: ClusterView, asked: Find) -> int:
    """Return how many records each node sends with its entries: its share of a full page."""
    # Return 0 if every record has to be read with a get. A strong key may have a Paxos proposal
    # that is newer than its record. For a sorted key, the get has to fail while a member's release
    # lacks sorted buckets.
    may_be_misplaced = is_sorted(asked.bucket) and view.members_known_to_lack(LEVEL_WITH_SORTED)
    if is_strong(asked.bucket) or may_be_misplaced:
        return 0
    return math.ceil(asked.limit * view.ring.replicas_in_force / len(view.local_nodes))


def _first_entries(entries: Collection[bytes], *, reverse: bool) -> dict[bytes, bytes]:
    """Return each key's first entry, in order. A key has one entry for each matching term."""
    first: dict[bytes, bytes] = {}
    for entry in sorted(entries, reverse=reverse):
        first.setdefault(key_of_entry(entry), entry)
    return first


def _fitting(found: Sequence[_Result]) -> int:
    """Return how many results fit on one page. The first result always fits."""
    size_bytes = 0
    for count, result in enumerate(found):
        size_bytes += len(result.position) + len(result.key) + len(result.record)
        if count and (count >= LIMIT_MAX or size_bytes > PAGE_BYTES_MAX):
            return count
    return len(found)


def _has_index(asked: Find, properties: BucketProperties) -> bool:
    return asked.field.startswith(HEADER_INDEX) or asked.field in indexed_fields(properties).names


def _check(view: ClusterView, asked: Find, properties: BucketProperties) -> None:
    """Reject an invalid query. If the field is not indexed, the error says how to index it."""
    # A longer string would pass the permission check as a readable key prefix, and could then reach
    # the index entries of any key.
    if asked.bucket.find(SEPARATOR) != len(asked.bucket) - 1:
        raise InvalidRequest("a find names a whole bucket: its name, and a byte 0")
    if _has_index(asked, properties):
        return
    bucket = asked.bucket.rstrip(SEPARATOR).decode(errors="replace")
    codec = None if properties.codec else "json"
    run = f"run {command('bucket ensure-index', bucket, asked.field, codec=codec)}"
    raise advised(
        InvalidRequest(f"{bucket} has no index of {asked.field}: "),
        python=f"call ensure_index({asked.field!r}), or {run}",
        shell=run,
    )

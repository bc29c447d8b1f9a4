"""Asserts the safety conditions of a purge, just before anything is deleted.

The numbers are those of docs/design/tombstones.md. P8 is asserted by each replica
(`dynamo_py.storage.replica.tombstones.safety`). These checks deliberately share no logic with the
code that decides. They cover only facts that this node has already checked: a wrong answer from
another node blocks the key or fails the round, and so never gets here.

A *row* is a record that the last round purges (``is_dropped``) or trims. A *holder* is a
participant that has it. A node's *progress* counts its store's commits. Its *watermark* is its
progress at the last purge in which it took part, and other nodes store it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Mapping, Set
from typing import NamedTuple

from dynamo_py.background.purging.tombstones.round_runner import BatchPart
from dynamo_py.background.purging.tombstones.transcript import NodeAnswers, Transcript
from dynamo_py.causality import Record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.requests.strong.receipts import floor_after_collection
from dynamo_py.storage.replica.roster.masks import decode_mask
from dynamo_py.storage.replica.tombstones.collection_candidates import is_overgrown
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import CollectRow, ConfirmBatch

# --- on the collector -----------------------------------------------------------------------------


class _EqualReports(NamedTuple):
    """Nodes that have reported the same about the same keys, and the answers of one of them."""

    nodes: list[bytes]
    answers: NodeAnswers


def assert_may_collect(view: ClusterView, transcript: Transcript, parts: list[BatchPart]) -> None:
    """Check the rows that the last round is about to send, against the earlier rounds' messages.

    ``view`` is the view with which the batch has started.
    """
    # All members may take part in every partition. Checking such partitions together keeps the
    # event loop responsive in a large cluster.
    by_participants: dict[frozenset[bytes], list[BatchPart]] = {}
    for part in parts:
        by_participants.setdefault(view.holders(part.partition), []).append(part)
    for nodes, their_parts in by_participants.items():
        _assert_parts(view, transcript, their_parts, nodes)


def _assert_parts(
    view: ClusterView, transcript: Transcript, parts: list[BatchPart], nodes: frozenset[bytes]
) -> None:
    """Check parts that all have the participants ``nodes``."""
    partitions = frozenset(part.partition for part in parts)
    answers = {}
    for node in nodes:
        found = transcript.answers_of(node, partitions)
        assert found is not None, "P2: a participant has not answered all three rounds"
        answers[node] = found
    for partition in partitions:
        assert_others_have_no_records(view, partition, asked=nodes)
    _assert_rounds_in_order(answers.values())
    for each in answers.values():
        _assert_agrees(view, partitions, each)
    # Every participant must have stored a sufficient floor, so the lowest one counts.
    retry_floor = min(each.confirmation.request.retry_floor for each in answers.values())
    reports = _equal_reports(answers)
    holders: set[bytes] = set()
    for part in parts:
        for key, row in part.rows.items():
            _assert_old_enough(row, part.candidates[key], part.records.get(key))
            _assert_floor_covers(row, part.records.get(key), retry_floor)
            holders |= _holders_of_same_record(view, part.partition, row, reports)
    _assert_watermarks_sent(holders, answers)


def _equal_reports(answers: Mapping[bytes, NodeAnswers]) -> Collection[_EqualReports]:
    """Group the nodes by their reports. Most nodes of a large cluster have none of the keys."""
    groups: dict[object, _EqualReports] = {}
    for node, each in answers.items():
        # Inspections of the same keys share one `positions` object, so its identity is enough.
        report = (
            id(each.inspection.positions),
            tuple(each.inspection.answer.states),
            tuple(each.confirmation.answer.changed),
        )
        groups.setdefault(report, _EqualReports([], each)).nodes.append(node)
    return groups.values()


def assert_others_have_no_records(view: ClusterView, partition: int, *, asked: Set[bytes]) -> None:
    """Check in the roster itself that each member that was not asked is kept from the partition."""
    listings = view.roster.listings
    for node in view.nodes.keys() - asked:
        assert listings, "P2: a purge without a roster has skipped a member"
        if node in listings:
            is_listed = decode_mask(listings[node].partitions) & (1 << partition)
            assert not is_listed, "N6: a purge has skipped a member that lists the partition"
        else:
            entry = view.members.get(node)
            is_old = entry is not None and not entry.joined_with_roster
            assert not is_old, "N6: a purge has skipped an old member without a listing"


def _assert_rounds_in_order(answers: Collection[NodeAnswers]) -> None:
    """Check that each round has started only after all nodes had answered the previous one."""
    inspected_at = max(each.inspection.answered_at for each in answers)
    barrier_from = min(each.barrier.sent_at for each in answers)
    assert inspected_at < barrier_from, "P2: the barrier has started before all inspections ended"
    barrier_until = max(each.barrier.answered_at for each in answers)
    confirming_from = min(each.confirmation.sent_at for each in answers)
    assert barrier_until < confirming_from, "P2: a confirmation has started before all barriers"


def _assert_agrees(view: ClusterView, partitions: Set[int], answers: NodeAnswers) -> None:
    """Check that a node has passed the barrier, and was asked to confirm its own inspection."""
    inspection = answers.inspection.answer
    confirm = answers.confirmation.request
    members = view.members.digest ^ view.roster.digest
    assert inspection.members == confirm.members == members, "P2: a participant knows other members"
    is_same = (
        confirm.boot == inspection.boot and confirm.number == answers.inspection.request.number
    )
    assert is_same, "P2: a participant has confirmed another inspection"
    unflushed = dict(answers.barrier.answer.unflushed)
    assert partitions.isdisjoint(unflushed), "P2: a participant has not passed the barrier"
    if view.members.has_neighbourhoods:
        names_all = len(confirm.processes) == len(confirm.sequences)
        assert names_all, "N6: the links of earlier processes have not been closed"


def _holders_of_same_record(
    view: ClusterView, partition: int, row: CollectRow, reports: Collection[_EqualReports]
) -> set[bytes]:
    """Check each participant's reports about one key, and return the nodes that have its record."""
    holders: set[bytes] = set()
    has_value = False
    for nodes, each in reports:
        position = each.inspection.positions[partition, row.key]
        state = each.inspection.answer.states[position]
        # The digest is 0 if these nodes have no record.
        assert state.digest in (0, row.digest), "P3: a participant has another record"
        assert not state.obstacle, "P4: a participant has reported an obstacle"
        is_changed = position in each.confirmation.answer.changed
        assert not is_changed, "P5: a participant has stored the key since its inspection"
        if state.digest:
            holders.update(nodes)
            has_value |= not state.is_gone
    if has_value:
        assert not row.is_dropped, "P3: a participant still sees a value in a purged record"
        for placement in (view.placement, *view.remote.values()):
            primaries = placement.preference_list(partition).primaries
            assert holders.issuperset(primaries), "P3: a primary lacks a record that is trimmed"
    return holders


def _assert_watermarks_sent(holders: set[bytes], answers: Mapping[bytes, NodeAnswers]) -> None:
    """Check only the watermarks of the ``holders``, so that the cost is not quadratic."""
    requests = (each.confirmation.request for each in answers.values())
    # Many requests share one list of watermarks, which is then searched only once.
    distinct_lists = {id(request.sequences): request.sequences for request in requests}
    for holder in holders:
        watermark = (holder, answers[holder].inspection.answer.sequence)
        for sent in distinct_lists.values():  # Each list is sorted by node.
            index = bisect_left(sent, watermark)
            assert watermark in sent[index : index + 1], "P6: a participant lacks a watermark"


def _assert_old_enough(row: CollectRow, old_digest: int, record: Record | None) -> None:
    needs_no_age = not row.is_dropped and record is not None and is_overgrown(record)
    assert needs_no_age or row.digest == old_digest, "P1: the record was not found old enough"


def _assert_floor_covers(row: CollectRow, record: Record | None, retry_floor: int) -> None:
    if is_strong(row.key):
        assert record is not None, "P7: the receipts of a strong key are unknown"
        needed = floor_after_collection(record, is_dropped=row.is_dropped)
        assert needed <= retry_floor, "P7: the retry floor is below a receipt that is removed"


# --- on a participant -----------------------------------------------------------------------------


def assert_may_confirm(
    view: ClusterView, asked: ConfirmBatch, watermarks: Watermarks, floor: RetryFloor
) -> None:
    """Check what this node promises with its confirmation, after which any replica may delete."""
    for node, sequence in dict(asked.sequences).items():
        if node in view.nodes:  # The watermarks of removed nodes are dropped.
            is_stored = watermarks.committed(node) >= sequence
            assert is_stored, "P6: this node has not stored a watermark"
    assert floor.committed >= asked.retry_floor, "P7: this node has not stored the retry floor"


# --- on a single node -----------------------------------------------------------------------------


def assert_only_member(view: ClusterView) -> None:
    """Check a purge, a trim or the folding of a CRDT for which no other node was asked."""
    assert view.is_single_node, "P9: a node with other members has skipped the rounds"


def assert_may_collect_alone(
    row: CollectRow, record: Record, *, old_digest: int, has_hint: bool, retry_floor: int
) -> None:
    """Check a row that the only member is about to collect."""
    _assert_old_enough(row, old_digest, record)
    assert not has_hint, "P4: the only member has a hint for the key"
    _assert_floor_covers(row, record, retry_floor)

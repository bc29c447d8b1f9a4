"""Asserts the rules under which a listing may shrink, just before it does.

From then on, purges no longer ask the node, so a mistake here can bring deleted values back. The
numbers are those of docs/design/neighbourhoods.md. These checks deliberately share no logic with
the code that decides. They cover only facts that this node has already checked, and read the store
in the same way as the decision did. So no message and no damage can make them fail. Damage that has
misled the decision is left to the scrub.

A node's *listing* names the partitions of which it may have records. A `Mask` is a set of
partitions, with one bit for each. An *old* member has joined before the cluster switched to
neighbourhoods, and the *flag* records that switch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.background.purging.neighbourhoods.removal_rules import RemovalAnswer
from dynamo_py.cluster.view import ClusterView
from dynamo_py.storage.engine import Space
from dynamo_py.storage.overlay import SKIPPED_ROWS
from dynamo_py.storage.replica.roster.masks import Mask, partitions_in
from dynamo_py.storage.replica.roster.stored import StoredRoster


def assert_has_no_data(data: LocalData, partitions: Mask, *, were_read: bool) -> None:
    """Check the partitions that this node is about to give up.

    The caller must have found them empty without an `await` since. Otherwise, new damage could make
    the store give another answer. ``were_read`` says whether the caller has read their rows, or has
    relied on the store's list of occupied partitions. In a damaged store, the two can disagree.
    """
    for partition, _ in data.proposals.undecided():
        assert not partitions >> partition & 1, f"N4: a proposal is left in partition {partition}"
    for space in (Space.RECORDS, Space.HINTS):
        if were_read:
            to_read = partitions_in(partitions)
        else:
            occupied = data.store.occupied(space, range(partitions.bit_length()))
            to_read = [partition for partition in occupied if partitions >> partition & 1]
        for partition in to_read:
            is_empty = not _has_readable_row(data, space, partition)
            assert is_empty, f"N4: {space.name.lower()} are left in partition {partition}"


def _has_readable_row(data: LocalData, space: Space, partition: int) -> bool:
    """Return whether the partition has a row, looking past pages of only damaged rows."""
    start: bytes | None = b""
    while start is not None:
        page = data.store.scan(space, partition, start, SKIPPED_ROWS)
        if page.rows:
            return True
        start = page.next_start
    return False


def assert_deletions_are_stored(
    data: LocalData, *, boot: int, emptied_at: int, withdrawn_at: int
) -> None:
    """Check that no restart and no undetected rollback can bring the withdrawn data back.

    ``boot`` is from before the partitions were found empty, and ``emptied_at`` is the progress just
    afterwards. ``withdrawn_at`` is the watermark that the new listing will carry.
    """
    assert data.boot() == boot, "N4: a commit has failed since the partitions were found empty"
    assert withdrawn_at > emptied_at, "N4: the withdrawal's watermark precedes the last deletion"


def assert_old_members_have_listed(view: ClusterView, stored: StoredRoster) -> None:
    """Check that every member from before the switch has the flag, before a withdrawal."""
    for entry in view.members.present:
        has_flag = entry.joined_with_roster or stored.roster.has_listed(entry.node)
        assert has_flag, f"N8: an old member has not written a listing: {entry.name}"


def assert_may_clear(
    view: ClusterView,
    stored: StoredRoster,
    cleared: Collection[bytes],
    answers: Mapping[bytes, Mapping[bytes, RemovalAnswer]],
) -> None:
    """Check the listings that are about to be cleared, against the ``answers`` to each removal."""
    for node in cleared:
        assert view.members.is_removed(node), "N7: the listing of a member would be cleared"
    for entry in view.members.entries:
        # Every other node must have confirmed, unless it is removed and its own listing is cleared,
        # now or earlier.
        if entry.node == view.me or entry.node in cleared:
            continue
        if view.members.is_removed(entry.node) and stored.is_cleared(entry.node):
            continue
        for node in cleared:
            answer = answers[node].get(entry.node)
            assert answer is not None, f"N7: a node has not confirmed the removal: {entry.name}"
            assert not answer.is_starting, f"N7: a starting node has confirmed: {entry.name}"
            knows_same = answer.its_members == answer.own_members
            assert knows_same, f"N7: a node with other members has confirmed: {entry.name}"

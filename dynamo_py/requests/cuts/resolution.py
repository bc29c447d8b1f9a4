"""Chooses the record that a strong key has in a cut, if it was being written. Does no I/O.

1. Take the newest record that may have been acknowledged when the cut was taken (`candidate_of`).
2. If it was only a Paxos proposal, it counts once it is known to be chosen (`continues`).
3. Apply its pending write exactly if the anchor's record in the same cut has the transaction's
   mark (`resolved`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import (
    Dot,
    Record,
    Sibling,
    decode_record,
    encode_record,
    later,
    merge_all,
    timestamp_at,
    with_fields,
)
from dynamo_py.causality.codec import number_of
from dynamo_py.causality.intents import (
    CommitMark,
    Intent,
    pending_write_in,
    receipts_in,
    stored_entries,
)
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.requests.coordinator.replicas.cuts import can_choose, proposal_in_cut
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.strong_expiry import has_expired, unexpired
from dynamo_py.requests.strong.ballots import ballot_of
from dynamo_py.wire.peer.snapshots import UnsettledState


class CutCandidate(NamedTuple):
    """The record that a key has in a cut, provided that Paxos chooses it."""

    record: bytes | None
    is_chosen: bool
    """Whether a replica knows that the record is chosen."""
    is_accepted: bool
    """Whether the record is chosen, or enough snapshots to choose it have it under its ballot."""


def candidate_of(
    states: Mapping[bytes, UnsettledState], machines: ReplicaMachines, time_ms: int
) -> CutCandidate:
    """Return a key's candidate, given its state in the snapshot of each node of a majority."""
    assert len(states) >= majority(len(machines.primaries))
    stored = list(dict.fromkeys(each.record for each in states.values() if each.record))
    record = encode_record(merge_all(map(decode_record, stored))) if stored else None
    newest = {node: each.proposal or each.record for node, each in states.items()}
    proposed = {each.proposal for each in states.values() if each.proposal}
    proposal = proposal_in_cut(proposed, newest, machines)
    selected = max(record, proposal, key=number_of)
    if selected and has_expired(selected, time_ms):
        # A write in progress may have seen the value. It then precedes the expiry, and so the cut.
        proposal = max(newest.values(), key=number_of)
    number = number_of(proposal)
    if number <= number_of(record):
        return CutCandidate(record, is_chosen=True, is_accepted=True)
    is_chosen = any(continues(each.chosen, number) for each in states.values())
    voters = [node for node, each in newest.items() if continues(number_of(each), number)]
    return CutCandidate(proposal, is_chosen, is_chosen or can_choose(voters, machines))


def continues(number: int, proposed: int) -> bool:
    """Return whether the record with ``number`` is the ``proposed`` one, or was built on it.

    A higher ballot proves nothing, because its coordinator may never have seen the proposal.
    """
    return number >= proposed and ballot_of(number) == ballot_of(proposed)


def writing_intent_of(record: bytes | None) -> Intent | None:
    """Return the intent of the transaction that has yet to write a record's key, if any."""
    intents = (each for each in stored_entries(record) if isinstance(each, Intent))
    return next((each for each in intents if each.writes), None)


def resolved(
    key: bytes, record: bytes, intent: Intent, anchor_record: bytes | None, time_ms: int
) -> bytes:
    """Return a held key's record with its pending write applied or dropped.

    The result is only for reading. An applied value gets ``time_ms``, the time of the cut, as its
    write time.
    """
    held = decode_record(record)
    is_committed = any(
        isinstance(each, CommitMark) and each.write_id == intent.write_id and key in each.others
        for each in stored_entries(anchor_record)
    )
    if not is_committed:
        # The transaction may still commit, and has seen the value, which thus has not expired yet.
        return unexpired(encode_record(replace(held, retired=receipts_in(held))), time_ms)
    pending = pending_write_in(held)
    assert pending is not None
    dot = Dot(ORDERED, 0, held.vector.number)
    timestamp = later(timestamp_at(time_ms), held.timestamp())
    sibling = Sibling(dot, pending.value, timestamp, intent.write_id, False, pending.expires_ms)
    return encode_record(Record(held.vector, (with_fields(sibling, pending.fields),)))

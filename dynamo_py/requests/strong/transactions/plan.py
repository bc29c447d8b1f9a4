"""Validates a commit, and turns it into steps. Does no I/O.

Every check of a write happens here or in its hold, because a committed write must not be rejected.

The *anchor* is the commit's first key, and its write decides the transaction. Each other key is
first reserved by a *hold*, which checks the key's condition and stores an *intent*.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dynamo_py.causality import decode_context, decode_outline
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.intents import CommitMark, has_pending_write
from dynamo_py.causality.write_ids import strong_sequence_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import ConditionFailed, InvalidRequest
from dynamo_py.requests.coordinator.bucket_kinds import check_put, check_strong
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.transactions import (
    KEYS_MAX,
    NAMES_BYTES_MAX,
    VALUES_BYTES_MAX,
    Commit,
    CommitPart,
)
from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.keys import named_key, split_routing_key
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.peer.transactions import CommitStep, StepKind

_MAJORITY = Quorum()


class CommitPlan(NamedTuple):
    """The steps that carry a transaction's conditions and values."""

    holds: list[CommitStep]
    decision: CommitStep


def plan_commit(commit: Commit, view: ClusterView) -> CommitPlan:
    """Return the steps of a commit that this node runs. Raises `InvalidRequest`."""
    check_commit(commit)
    anchor, *others = commit.parts
    holds = [_step("hold", part, commit.write_id, (anchor.key,), view.me) for part in others]
    # The decision lists the other keys that are written. Only a hold names its node.
    decision = _step("decide", anchor, commit.write_id, commit.written_keys[1:], b"")
    for step in (decision, *holds):
        check_strong(step, view)
        check_put(step, view)
    return CommitPlan(holds, decision)


def check_commit(commit: Commit) -> None:
    """Raise `InvalidRequest` if no cluster would accept this commit."""
    _check_whole(commit)
    for part in commit.parts:
        _check_part(part)


def _check_whole(commit: Commit) -> None:
    """Raise `InvalidRequest` if the commit as a whole is too large or malformed."""
    keys = commit.keys
    if not 0 < len(keys) <= KEYS_MAX:
        raise InvalidRequest(f"a transaction has 1 to {KEYS_MAX} keys; this one has {len(keys)}")
    for subject, size_bytes, bytes_max in (
        ("keys", sum(map(len, keys)), NAMES_BYTES_MAX),
        ("new values", commit.upload_bytes, VALUES_BYTES_MAX),
    ):
        if size_bytes > bytes_max:
            raise InvalidRequest(
                f"the {subject} of a transaction have at most {bytes_max} bytes in total; these"
                f" have {size_bytes}: split the transaction"
            )
    if len(set(keys)) < len(keys):
        raise InvalidRequest("a transaction names each key only once")
    # The first key is the anchor, whose write commits the transaction.
    if commit.written_keys and not commit.parts[0].writes:
        raise InvalidRequest("parts: start with a key that the transaction writes")
    if not strong_sequence_of(commit.write_id):
        raise InvalidRequest("write_id: a transaction needs a lane and a sequence number")


def _check_part(part: CommitPart) -> None:
    """Raise `InvalidRequest` if a transaction cannot use this key or this value."""
    split_routing_key(part.key)
    if not is_strong(part.key):
        problem = "a transaction uses only strong buckets, so name the bucket strong/…"
    elif part.key.startswith(LOCK_PREFIX):
        problem = "a transaction cannot use locks, so acquire the lock before the transaction"
    elif TYPE_FIELD in part.fields:
        problem = "a transaction cannot write a counter, a set or a map, so store a plain value"
    elif part.value is not None and not part.writes:
        problem = "a part that has a value must write it"
    else:
        decode_context(part.context or b"")  # Raises if the context is malformed.
        return
    raise InvalidRequest(f"{named_key(part.key)}: {problem}")


def _step(
    kind: StepKind, part: CommitPart, write_id: bytes, related: tuple[bytes, ...], node: bytes
) -> CommitStep:
    """Build the step for one key.

    ``related`` has the anchor, or, for a step on the anchor, the other keys that are written.
    ``node`` is the node that runs the commit, and is empty in all steps except a hold.
    """
    return CommitStep(
        key=part.key,
        value=part.value,
        context=part.context or b"",
        write_id=write_id,
        attempt=0,
        quorum=_MAJORITY,
        ring=0,
        ttl_ms=part.ttl_ms,
        fields=part.fields,
        # A part without a context has no condition.
        replaces_all=part.context is None,
        expires_ms=part.expires_ms,
        expiry_seen=part.expiry_seen,
        kind=kind,
        writes=part.writes,
        related=related,
        node=node,
    )


def checks_of(commit: Commit) -> list[CommitStep]:
    """Return a check of each key if the commit only reads, and has found a key missing."""
    if commit.written_keys or all(decode_context(p.context or b"").seen for p in commit.parts):
        return []
    return [_step("check", part, commit.write_id, (), b"") for part in commit.parts]


def abort_step(anchor: bytes, write_id: bytes) -> CommitStep:
    """Return the step that aborts a transaction, unless it has committed."""
    return _step("abort", CommitPart(anchor, None), write_id, (), b"")


def release_step(
    key: bytes, anchor: bytes, write_id: bytes, *, writes: bool, is_committed: bool
) -> CommitStep:
    """Return the step that applies or drops a transaction's intent, according to its decision."""
    kind: StepKind = "apply" if is_committed else "drop"
    return _step(kind, CommitPart(key, None, writes), write_id, (anchor,), b"")


def releases_of(holds: Sequence[CommitStep], *, is_committed: bool) -> list[CommitStep]:
    """Return the `release_step` for each hold."""
    return [
        release_step(
            each.key, each.related[0], each.write_id, writes=each.writes, is_committed=is_committed
        )
        for each in holds
    ]


def forget_step(anchor: bytes, mark: CommitMark) -> CommitStep:
    """Return the step that removes a mark. All of its keys must have been released."""
    return _step("forget", CommitPart(anchor, None), mark.write_id, mark.others, b"")


def foreseen_conflict(commit: Commit, anchor_record: bytes | None) -> ConditionFailed | None:
    """Return the conflict that one replica's record of the anchor shows, if any.

    The replica may be behind, so only a record that is newer than the context proves a change.
    """
    if anchor_record is None:
        return None
    seen = decode_context(commit.parts[0].context or b"")
    record = decode_outline(anchor_record)
    # `seen.seen` lists the writes that the client has read. It is empty if there was no value.
    is_newer = seen.seen and record.vector.number > seen.vector.number
    # A record also gets a new number without a new value, so check the writes themselves.
    if is_newer and any(each.attempt not in seen.seen for each in record.siblings):
        return conflict(commit, 0, is_held=False)
    return conflict(commit, 0, is_held=True) if has_pending_write(anchor_record) else None


def conflict(commit: Commit, part: int, *, is_held: bool) -> ConditionFailed:
    """Return the error for a conflict on the part with this index."""
    key, context = commit.parts[part].key, commit.parts[part].context
    reason = "has changed since it was read" if context else "has a value"
    if is_held:
        reason = "is held by another transaction"
    return ConditionFailed(f"{named_key(key)} {reason}", part=part, is_held=is_held)

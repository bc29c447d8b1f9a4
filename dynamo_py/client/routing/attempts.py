"""What a request is when it is sent again, and with which error it ends after several attempts."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    QuorumNotMet,
    StorageError,
    with_final_outcome,
)
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.members import ChangeMember, ClearChanges, CommitChanges
from dynamo_py.wire.client.users import ChangeGrant, ChangeUser
from dynamo_py.wire.client.values import repeated
from dynamo_py.wire.key_requests import (
    AGED,
    WRITES,
)
from dynamo_py.wire.messages import Message

CHANGING: tuple[type[Message], ...] = (
    *WRITES,
    SetBucket,
    ChangeMember,
    CommitChanges,
    ClearChanges,
    ChangeUser,
    ChangeGrant,
)
"""Requests that may have changed something although no answer came."""

_INFORMATIVE = (QuorumNotMet, StorageError, Overloaded, DeadlineExceeded, NodeUnavailable)
"""The most informative kind first: "two of three replicas are gone" before "this one refused"."""


def as_attempt(message: Message, attempt: int, age_s: float) -> Message:
    """``message`` marked as a repetition of attempts that may have been carried out."""
    if isinstance(message, AGED):
        return repeated(message, attempt, age_s)
    if isinstance(message, ChangeMember | CommitChanges | ChangeUser | ChangeGrant):
        return msgspec.structs.replace(message, attempt=attempt)
    return message


def no_node_answered(reasons: dict[str, str]) -> NodeUnavailable:
    """The error for a client that cannot connect, with the reason for each address."""
    said = "; ".join(
        f"{address}: {why.removeprefix(address).lstrip()}" for address, why in reasons.items()
    )
    return NodeUnavailable(f"no node answered: {said}", reasons=reasons, outcome="not_applied")


def are_final(errors: Sequence[DynamoError]) -> bool:
    """Whether all nodes that answered say that the quorum cannot be met, since others are down."""
    answers = [error for error in errors if not isinstance(error, NodeUnavailable)]
    return bool(answers) and all(
        isinstance(error, QuorumNotMet) and error.down for error in answers
    )


def more_informative(one: DynamoError | None, other: DynamoError) -> DynamoError:
    """The more informative of two attempts' errors; the later one if they are equal.

    Where no node can be reached, all of them are named.
    """
    if one is None:
        return other
    both = (one, other)
    reasons = [error.reasons for error in both if isinstance(error, NodeUnavailable)]
    if len(reasons) == len(both) and all(reasons):
        return no_node_answered(reasons[0] | reasons[1])
    return min(other, one, key=_information_rank)


def _information_rank(error: DynamoError) -> tuple[int, int]:
    """Sort key: the most informative error first, by its kind, then by how many replicas acked.

    What a node has answered comes before a node that could not be reached.
    """
    kinds = enumerate(_INFORMATIVE)
    rank = next((rank for rank, kind in kinds if isinstance(error, kind)), len(_INFORMATIVE))
    if isinstance(error, NodeUnavailable):
        return rank, len(error.reasons)
    return rank, -len(error.acked) if isinstance(error, QuorumNotMet) else 0


def timed_out(timeout_s: float) -> DeadlineExceeded:
    """The error of a request that no node was asked in time."""
    text = "the time was up before it was asked"
    if timeout_s > 0:
        text = f"no answer within {timeout_s:g} s"
    return DeadlineExceeded(text, outcome="not_applied")


def concluded(error: DynamoError, message: Message, unknown_attempts: int) -> DynamoError:
    """The error with which ``message`` ends, given how many attempts had an unknown outcome."""
    return with_final_outcome(
        error, is_write=isinstance(message, CHANGING), has_earlier_attempt=unknown_attempts > 0
    )

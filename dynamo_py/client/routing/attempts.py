"""Marks a request as a retry, and chooses the error to raise after several failed attempts."""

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
    with_cause,
    with_final_outcome,
)
from dynamo_py.wire.client.values import repeated
from dynamo_py.wire.handshake import CONNECT_AGAIN
from dynamo_py.wire.key_requests import AGED
from dynamo_py.wire.messages import Message, changes_state
from dynamo_py.wire.reasons.kinds import Cause
from dynamo_py.wire.reasons.sentences import no_answer_within

_INFORMATIVE = (QuorumNotMet, StorageError, Overloaded, DeadlineExceeded, NodeUnavailable)
"""Error classes, most informative first. For example, "two of three replicas are down" is more
useful than "this node rejected the request"."""


def as_attempt(message: Message, attempt: int, age_s: float) -> Message:
    """Return ``message`` marked as a retry of a request that may already have been applied."""
    # These requests also tell the node ``age_s``, the time since their first attempt.
    if isinstance(message, AGED):
        return repeated(message, attempt, age_s)
    if "attempt" in message.__struct_fields__:
        return msgspec.structs.replace(message, attempt=attempt)
    return message


def no_node_answered(reasons: dict[str, str]) -> NodeUnavailable:
    """Return the error for a client that cannot connect, with the reason for each address."""
    # A reason may itself start with its address, which should appear only once.
    details = "; ".join(
        f"{address}: {why.removeprefix(address).lstrip()}" for address, why in reasons.items()
    )
    error = NodeUnavailable(f"no node answered: {details}", reasons=reasons, outcome="not_applied")
    return with_cause(error, Cause.NO_NODE_ANSWERED)


def are_final(errors: Sequence[DynamoError]) -> bool:
    """Return whether every node that replied says that too many nodes are down for the quorum."""
    answers = [error for error in errors if not isinstance(error, NodeUnavailable)]
    return bool(answers) and all(
        isinstance(error, QuorumNotMet) and error.down for error in answers
    )


def is_of_other_cluster(error: DynamoError) -> bool:
    """Return whether an attempt has failed because its address now leads to another cluster."""
    return isinstance(error, NodeUnavailable) and CONNECT_AGAIN in error.message


def more_informative(one: DynamoError | None, other: DynamoError) -> DynamoError:
    """Return the more informative error of two attempts, or the later error if they rank equally.

    If both errors report unreachable nodes, return one error that lists all of those nodes.
    """
    if one is None:
        return other
    if (
        isinstance(one, NodeUnavailable)
        and isinstance(other, NodeUnavailable)
        and one.reasons
        and other.reasons
    ):
        return no_node_answered(one.reasons | other.reasons)
    # On a tie, `min` returns its first argument, which is the later error.
    return min(other, one, key=_information_rank)


def _information_rank(error: DynamoError) -> tuple[int, int]:
    """Return a sort key that puts the most informative error first.

    Errors rank by their class, and then by the number of replicas that acknowledged. An error reply
    from a node ranks before a failure to reach a node.
    """
    kinds = enumerate(_INFORMATIVE)
    rank = next((rank for rank, kind in kinds if isinstance(error, kind)), len(_INFORMATIVE))
    if isinstance(error, NodeUnavailable):
        # Only a failure to connect has ``reasons``, so a node's own reply sorts first.
        return rank, len(error.reasons)
    if isinstance(error, QuorumNotMet):
        return rank, -len(error.acked)
    return rank, 0


def timed_out(timeout_s: float) -> DeadlineExceeded:
    """Return the error for a request whose timeout expired before it was sent to any node."""
    text = "the time was up before it was asked"
    if timeout_s > 0:
        text = no_answer_within(timeout_s)
    return DeadlineExceeded(text, outcome="not_applied")


def concluded(error: DynamoError, message: Message, unknown_attempts: int) -> DynamoError:
    """Return the final error of a request, with an outcome that accounts for all its attempts."""
    return with_final_outcome(
        error, is_write=changes_state(message), has_earlier_attempt=unknown_attempts > 0
    )

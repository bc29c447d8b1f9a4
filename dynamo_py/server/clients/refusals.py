"""Tells failed requests from error replies that are part of normal operation. Pure.

Only failures count in ``requests_failed_total``, in its alert and in the console's errors.
"""

from __future__ import annotations

from dynamo_py.causality.data_types import END
from dynamo_py.errors import ConditionFailed, DynamoError, WrongState
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message


def is_conflict(message: Message, error: DynamoError) -> bool:
    """Whether ``error`` only says that the condition of a write does not hold.

    That is the correct answer to a compare-and-set, which `update`, locks and caches then retry.
    """
    if isinstance(error, ConditionFailed):
        return True
    # Ordinary buckets answer some conditions with a plain `WrongState`: the key exists, it has no
    # value whose expiry could be set, or it has become a counter since it was read.
    return (
        isinstance(error, WrongState)
        and isinstance(message, Put)
        and not message.is_decided
        and (message.if_absent or message.data_type == END or bool(message.context))
    )

"""Distinguishes failed requests from error replies that are part of normal operation.

Only real failures count towards ``requests_failed_total``, its alert, and the console's errors.
This module does no I/O.
"""

from __future__ import annotations

from dynamo_py.causality.data_types import END
from dynamo_py.errors import ConditionFailed, DynamoError, WrongState
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message


def is_conflict(message: Message, error: DynamoError) -> bool:
    """Return whether ``error`` only means that the condition of a conditional write was false.

    Such an error is a normal result of compare-and-set. `update`, locks and caches retry after it.
    """
    if isinstance(error, ConditionFailed):
        return True
    # Ordinary buckets report some failed conditions as a plain `WrongState`: the key exists, it has
    # no value whose expiry time could be set, or it has become a counter since it was read.
    return (
        isinstance(error, WrongState)
        and isinstance(message, Put)
        and not message.is_decided  # The put needs no consensus.
        and (message.if_absent or message.data_type == END or bool(message.context))
    )

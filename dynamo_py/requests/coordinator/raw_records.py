"""Removes the entries of transactions from the stored records that clients get. Does no I/O.

An *entry* is an intent or a commit mark that a transaction keeps in a strong key's record. It has
an uncommitted value, or the names of keys that the reader may have no right to see.
Gets that are decided by consensus omit the entries themselves
(`dynamo_py.requests.strong.register`).
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from dynamo_py.causality.intents import without_entries
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.batch import OnOutcomes
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.messages import Message


def covers_strong_keys(prefix: bytes) -> bool:
    """Return whether a routing key that starts with ``prefix`` can be strong."""
    return STRONG_KEYS.startswith(prefix[: len(STRONG_KEYS)])


def public_records[R: (bytes, bytes | None)](prefix: bytes, records: list[R]) -> list[R]:
    """Return the records of a page of the keys with ``prefix``, without their entries."""
    if not covers_strong_keys(prefix):
        return records
    return [record and without_entries(record) for record in records]


def answer_publicly(
    answer: OnOutcomes, numbers: Sequence[int], outcomes: Sequence[Message | DynamoError]
) -> None:
    """Pass the outcomes of a batch to ``answer``, without the entries in their records."""
    public = [
        replace(each, record=without_entries(each.record))
        if type(each) is Fetched and each.record
        else each
        for each in outcomes
    ]
    answer(numbers, public)

"""Stores imported keys in bulk, replacing their current values. This is safe to repeat.

A key with a single value and no metadata is simply overwritten. Any other key is written the way a
restore writes it, with its siblings, expiry times and metadata fields. A value without an expiry
time gets its bucket's TTL, unless its source records expiry times. An overwrite would apply that
TTL, so such a value takes the second way too.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter

from dyn_cli.files.rows import ImportedKey
from dynamo_py.backup.restore.expected import ANY_EXPIRY, ExpectedKey, fingerprint_of
from dynamo_py.backup.sending import MESSAGE_S, restore_keys, until_done
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.routing.requests import Requests
from dynamo_py.errors import DynamoError, SomeFailed
from dynamo_py.wire.client.backups import RESTORED, SavedKey
from dynamo_py.wire.keys import bucket_prefix

NEWEST = 2**63 - 1
"""The timestamp that is sent with an imported row. It is the highest possible, so the row replaces
any existing value, including an earlier row with the same key."""
_bucket = attrgetter("bucket")


async def store_entries(
    store: Store, entries: Sequence[ImportedKey], now_ms: int, *, wait_s: float
) -> dict[bytes, int | DynamoError]:
    """Store the entries, and return the outcome for each routing key.

    An outcome is either a code as in `RestoredMany`, or the error with which the key was rejected.
    ``now_ms`` is the cluster's current time. Raises `DynamoError` after ``wait_s`` seconds without
    progress.
    """
    requests = store.low_level.requests
    outcomes: dict[bytes, int | DynamoError] = {}
    plain = sorted((each for each in entries if _is_overwrite(requests, each)), key=_bucket)
    for bucket, bucket_entries in groupby(plain, _bucket):
        values = {each.key: each.values[0].value for each in bucket_entries}
        send = partial(_overwrite, store.bucket(bucket, codec="raw"))
        prefix = bucket_prefix(bucket)
        by_key = await until_done(requests, values, send, wait_s=wait_s)
        outcomes |= {prefix + key: outcome for key, outcome in by_key.items()}
    others = [
        _saved_key(requests, each, now_ms) for each in entries if each.routing_key not in outcomes
    ]
    return outcomes | await restore_keys(requests, others, wait_s=wait_s)


def _is_overwrite(requests: Requests, entry: ImportedKey) -> bool:
    if entry.has_exact_expiry and requests.properties_of(entry.bucket).ttl_ms:
        return False
    return entry.is_plain


def _default_ttl_ms(requests: Requests, entry: ImportedKey) -> int:
    """Return the TTL for the entry's values that have no expiry time, or 0 for none."""
    return 0 if entry.has_exact_expiry else requests.properties_of(entry.bucket).ttl_ms


async def _overwrite(bucket: Bucket, values: dict[bytes, bytes]) -> dict[bytes, int | DynamoError]:
    try:
        await bucket.overwrite_many(values, timeout=MESSAGE_S)
    except SomeFailed as failure:
        return {key: failure.errors.get(key, RESTORED) for key in values}
    return dict.fromkeys(values, RESTORED)


def _saved_key(requests: Requests, entry: ImportedKey, now_ms: int) -> SavedKey:
    values = entry.values
    if ttl_ms := _default_ttl_ms(requests, entry):
        values = [each._replace(expires_ms=each.expires_ms or now_ms + ttl_ms) for each in values]
    return SavedKey(entry.routing_key, NEWEST, requests.write_id(), values)


def expected_key(requests: Requests, partition: int, entry: ImportedKey) -> ExpectedKey:
    """Return a fingerprint of the state that ``entry`` has in the cluster after `store_entries`.

    The row number is left at 0 for the ledger to fill in.
    """
    # The expiry time that a value gets from its bucket's TTL is not known here.
    default_ms = ANY_EXPIRY if _default_ttl_ms(requests, entry) else 0
    values = [
        fingerprint_of(each.value, each.expires_ms or default_ms, each.fields.items())
        for each in entry.values
    ]
    return ExpectedKey(
        number=0,
        partition=partition,
        key=entry.routing_key,
        timestamp=0,
        fingerprint=b"".join(values),
    )

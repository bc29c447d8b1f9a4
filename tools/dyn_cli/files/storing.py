"""Stores keys in bulk in place of what the store has, however often that is begun again.

One plain value is overwritten. All else is written as a backup is restored: with its siblings, its
end and its fields, and only if it is not there already.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from hashlib import blake2b
from itertools import groupby
from operator import attrgetter

import msgspec

from dyn_cli.files.rows import ImportedKey
from dynamo_py.backup.sending import MESSAGE_S, restore_keys, until_done
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.errors import DynamoError, SomeFailed
from dynamo_py.wire.client.backups import RESTORED, SavedKey
from dynamo_py.wire.keys import bucket_prefix

NEWEST = 2**63 - 1
"""The timestamp of a row: it replaces all that was written, an earlier row with its key too."""
_bucket = attrgetter("bucket")


async def store_entries(
    store: Store, entries: Iterable[ImportedKey], run: bytes, *, wait_s: float
) -> dict[bytes, int | DynamoError]:
    """Store these keys; returns by routing key their outcomes as in `RestoredMany`, or refusals.

    ``run`` tells this import from others. What brings nothing for ``wait_s`` seconds is an error.
    """
    requests, entries = store._requests, list(entries)
    outcomes: dict[bytes, int | DynamoError] = {}
    plain = sorted((each for each in entries if each.is_plain), key=_bucket)
    for bucket, its in groupby(plain, _bucket):
        values = {each.key: each.values[0].value for each in its}
        send = partial(_overwrite, store.bucket(bucket, codec="raw"))
        prefix, found = (
            bucket_prefix(bucket),
            await until_done(requests, values, send, wait_s=wait_s),
        )
        outcomes |= {prefix + key: outcome for key, outcome in found.items()}
    others = (_saved_key(each, run) for each in entries if not each.is_plain)
    return outcomes | await restore_keys(requests, others, wait_s=wait_s)


async def _overwrite(bucket: Bucket, values: dict[bytes, bytes]) -> dict[bytes, int | DynamoError]:
    try:
        await bucket.overwrite_many(values, timeout=MESSAGE_S)
    except SomeFailed as failure:
        return {key: failure.errors.get(key, RESTORED) for key in values}
    return dict.fromkeys(values, RESTORED)


def _saved_key(entry: ImportedKey, run: bytes) -> SavedKey:
    """A row has the same write id in each run of one import."""
    write_id = blake2b(msgspec.msgpack.encode(entry), key=run, digest_size=16).digest()
    return SavedKey(entry.routing_key, NEWEST, write_id, entry.values)

"""`Bucket.ensure_index` and `Bucket.drop_index`: changes one index, and keeps the others."""

from __future__ import annotations

from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.config import BUCKET_CODECS
from dynamo_py.errors import InvalidRequest, PermissionDenied, ProtocolError
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client.buckets import (
    BucketProperties,
    GetBuckets,
    IndexChange,
    SetBucket,
    properties_by_bucket,
    properties_in,
    type_of,
)

log = get_logger("dynamo_py.client.indexes")


async def change_index(
    requests: Requests, bucket: str, field: object, *, exists: bool, codec: str, timeout_s: float
) -> None:
    """Make the index of ``field`` exist or not. ``codec`` names the codec that the caller uses."""
    if not isinstance(field, str) or not field.strip() or "," in field:
        raise InvalidRequest(
            f'field: the name of one index, such as "city" or "state+created", not {excerpt(field)}'
        )
    left = Countdown(requests, timeout_s)
    # A bucket without a codec gets the caller's, if that is one which nodes can index.
    change = IndexChange(field.strip(), exists, codec if codec in BUCKET_CODECS else "")
    try:
        done = await ask_for(requests, SetBucket(bucket, index_change=change), timeout_s=left())
    except (PermissionDenied, ProtocolError) as error:
        refusal = error
    else:
        for warning in done.warnings:
            log.warning(warning, bucket=bucket)
        requests.bucket_set(done.entries[0])
        return
    # The user is no admin, or the nodes are too old for this request. That is no error if an
    # administrator has already made the change. A bucket that the user may not read appears without
    # properties, so a missing codec means that the change cannot be confirmed.
    current = await fetch_properties(requests, bucket, left())
    is_indexed = change.name in current.indexes
    if not current.codec or is_indexed != exists:
        raise refusal
    change.check_codec(current.codec)


async def fetch_properties(requests: Requests, bucket: str, timeout_s: float) -> BucketProperties:
    """Return a bucket's properties from a node, and make the client use them."""
    found = await ask_for(requests, GetBuckets(), timeout_s=timeout_s)
    # The properties may come from the bucket's type, such as ``maps/`` for ``maps/ann``.
    entries = [each for each in found.entries if each.bucket in (bucket, type_of(bucket))]
    for entry in entries:
        requests.bucket_set(entry)
    return properties_in(properties_by_bucket(entries), bucket)

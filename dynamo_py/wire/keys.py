"""Routing keys, which consist of the bucket name, a NUL byte and the key.

Nodes hash the routing key to find its partition, and store the key's record under it.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from dynamo_py.config import BUCKET_BYTES_MAX, KEY_BYTES_MAX
from dynamo_py.errors import InvalidRequest, without_frames
from dynamo_py.runtime.observability.printable import excerpt

SEPARATOR = b"\0"
SHORT_KEY_BYTES_MAX = 128
"""Maximum size of the result of `short_key`."""


def routing_key(bucket: str, key: str | bytes) -> bytes:
    """Return the routing key of ``key`` in ``bucket``. Raise `InvalidRequest` if either is
    invalid."""
    return prefixed_key(bucket_prefix(bucket), key)


def bucket_prefix(bucket: str) -> bytes:
    """Return the prefix of all routing keys in ``bucket``.

    Raises `InvalidRequest` if the bucket name is invalid.
    """
    if not isinstance(bucket, str | bytes):
        raise InvalidRequest(f"a bucket's name is a text, not {excerpt(bucket)}")
    name = key_bytes(bucket)
    if not 0 < len(name) <= BUCKET_BYTES_MAX or SEPARATOR in name:
        raise InvalidRequest(f"a bucket's name has 1 to {BUCKET_BYTES_MAX} bytes and no NUL")
    return name + SEPARATOR


def prefixed_key(prefix: bytes, key: str | bytes) -> bytes:
    """Return the routing key for ``key``, given the result of `bucket_prefix`.

    Raises `InvalidRequest` if the key is invalid.
    """
    raw = key_bytes(key)
    if not 0 < len(raw) <= KEY_BYTES_MAX:
        raise InvalidRequest(f"a key has 1 to {KEY_BYTES_MAX} bytes; this one has {len(raw)}")
    return prefix + raw


def common_prefix(one: bytes, other: bytes) -> bytes:
    """Return the longest prefix of both keys."""
    for length, (byte, other_byte) in enumerate(zip(one, other, strict=False)):
        if byte != other_byte:
            return one[:length]
    return one[: len(other)]


def short_key(key: bytes) -> bytes:
    """Return a routing key unchanged, or its digest if it is long.

    A table that never lists its keys uses this, so that a limit on its entries also limits its
    memory. A digest starts with a NUL byte, which no routing key does.
    """
    if len(key) <= SHORT_KEY_BYTES_MAX:
        return key
    return SEPARATOR + blake2b(key, digest_size=16).digest()


def key_bytes(key: str | bytes) -> bytes:
    """Convert a key, or part of a key, to bytes. A string is encoded as UTF-8.

    Raises `InvalidRequest` for other types, and for a string that is not valid Unicode.
    """
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str):
        raise InvalidRequest(f"a key is str or bytes, not {type(key).__name__}")
    try:
        return key.encode()
    except UnicodeEncodeError:
        raise InvalidRequest("a key of type str must be valid Unicode; use bytes") from None


def text_or_bytes(key: bytes) -> str | bytes:
    """Return a key as users see it: a string if it is valid UTF-8, and otherwise bytes."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def named_key(key: bytes) -> str:
    """Describe a routing key in an error or in the log."""
    bucket, _, own = key.partition(SEPARATOR)
    return f"{text_or_bytes(own)!r} in {text_or_bytes(bucket)!r}"


def split_routing_key(routing: bytes) -> tuple[str, bytes]:
    """Split a routing key into the bucket name and the key. Raise `InvalidRequest` if it is
    invalid."""
    bucket, separator, key = routing.partition(SEPARATOR)
    try:
        name = bucket.decode()
    except UnicodeDecodeError:
        raise InvalidRequest("a bucket's name is UTF-8 text") from None
    if not separator or not name or not key:
        raise InvalidRequest("a routing key is bucket, NUL, key")
    if len(bucket) > BUCKET_BYTES_MAX or len(key) > KEY_BYTES_MAX:
        raise InvalidRequest(f"a key has at most {KEY_BYTES_MAX} bytes")
    return name, key


def group_by_bucket(
    routing_keys: Iterable[bytes],
) -> tuple[dict[bytes, list[int]], dict[int, InvalidRequest]]:
    """Return the indices of the valid keys by bucket name, and the error of each invalid key.

    A key is valid if `split_routing_key` accepts it, but each bucket name is checked only once.
    """
    buckets: dict[bytes, list[int]] = {}
    errors: dict[int, InvalidRequest] = {}
    for index, routing in enumerate(routing_keys):
        bucket, _, key = routing.partition(SEPARATOR)
        if bucket in buckets and 0 < len(key) <= KEY_BYTES_MAX:
            buckets[bucket].append(index)
            continue
        try:
            # This passes only for the first valid key of a bucket, so no list is overwritten.
            split_routing_key(routing)
            buckets[bucket] = [index]
        except InvalidRequest as error:
            errors[index] = without_frames(error)
    return buckets, errors

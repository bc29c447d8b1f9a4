"""Checks that clients will be able to decode a value that arrives as bytes."""

from __future__ import annotations

from dynamo_py.client.values.codecs import codec_named
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.costly_cbor import without_costly_tags


def check_readable(value: bytes, bucket: str, codec: str) -> None:
    """Raise `InvalidRequest` if the bucket's codec cannot decode ``value``."""
    try:
        codec_named(codec).decode(without_costly_tags(value) if codec == "cbor" else value)
    except InvalidRequest:
        text = f"bucket {bucket} holds {codec.upper()}, which this value is not"
        raise InvalidRequest(text) from None

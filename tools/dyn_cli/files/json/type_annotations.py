"""Removes the type annotations, such as ``{"$oid": ...}`` or ``{"N": ...}``, from the JSON that
MongoDB and DynamoDB export.

Values are never changed. Numbers keep all their digits, because they are copied as text. An
annotation is kept if plain JSON cannot express its value, such as NaN or a regular expression.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

import msgspec
from msgspec import Raw

from dyn_cli.files.json_values import TOO_DEEP, decoded
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest

_NUMBER = re.compile(r"([-+]?)(?=\.?\d)0*+(\d*+)(?:\.(\d*+))?([eE][-+]?\d++)?", re.A)
_encode = msgspec.json.Encoder().encode


def _number(text: str) -> Raw:
    """Rewrite a decimal number in JSON syntax, which does not allow forms like ``+1``, ``.5`` or
    ``07``."""
    if not (parts := _NUMBER.fullmatch(text)):
        raise ValueError(text)
    # The pattern has already dropped the leading zeros of `whole`.
    sign, whole, fraction, exponent = parts.groups("")
    point = "." if fraction else ""
    return Raw(f"{sign.strip('+')}{whole or 0}{point}{fraction}{exponent}".encode())


# --- MongoDB: Extended JSON, versions 1 and 2 -----------------------------------------------------

_ANNOTATION = re.compile(
    rb'\{\s*+"\$(?:oid|number(?:Int|Long|Double|Decimal)|date|binary|type|uuid|symbol)"\s*+:'
    rb'(?:"[^"\\]*+(?:\\.[^"\\]*+)*+"|[^{}"]++|\{[^{}]*+\}){1,12}\}',
    re.S,
)
"""Matches a MongoDB type annotation. It cannot match inside a string, because its first quote would
end that string."""
_ANNOTATION_BYTES_MAX = VALUE_BYTES_MAX
"""Maximum size of an annotation that is decoded. A larger value is too large to store anyway."""
_OBJECT_ID = re.compile(r"[0-9a-fA-F]{24}")
_EPOCH = datetime(1970, 1, 1)
_GENERIC_BINARY, _UUID_BINARY = 0, 4


def unwrap_mongodb(document: bytes) -> bytes:
    """Remove MongoDB type annotations from a valid JSON document, leaving all other bytes
    unchanged."""
    plain, start, view = bytearray(), 0, memoryview(document)
    for annotation in _ANNOTATION.finditer(document):
        if annotation.end() - annotation.start() > _ANNOTATION_BYTES_MAX:
            continue
        try:
            value = _encode(_mongodb_value(decoded(annotation[0])))
        except ValueError, OverflowError, InvalidRequest:
            continue  # Plain JSON cannot express this value, so keep its annotation.
        plain += view[start : annotation.start()]
        plain += value
        start = annotation.end()
    if not start:  # Nothing was replaced. Callers detect that by getting the same object back.
        return document
    plain += view[start:]
    return bytes(plain)


def _mongodb_value(annotation: dict[str, Any]) -> Raw | str:
    """Return the plain value inside a type annotation. Raises `ValueError` if the annotation must
    be kept."""
    # In version 1, binary data is the only annotation with two members.
    match annotation:
        case {"$binary": str(data), "$type": str(subtype)} if len(annotation) == 2:
            return _binary(data, subtype)
    ((name, value),) = annotation.items()
    match name, value:
        case "$oid", str() if _OBJECT_ID.fullmatch(value):
            return str(value)
        case "$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal", str():
            return _number(value)
        case "$date" | "$uuid" | "$symbol", str():
            return str(value)
        case "$date", {"$numberLong": str(digits)} if len(value) == 1:
            return _date(int(digits))
        case "$date", int() if not isinstance(value, bool):
            return _date(value)
        case "$binary", {"base64": str(data), "subType": str(subtype)} if len(value) == 2:
            return _binary(data, subtype)
    raise ValueError(name)


def _date(since_1970_ms: int) -> str:
    """Format a time as mongoexport does in relaxed mode, so that canonical and relaxed exports
    produce the same text."""
    time = _EPOCH + timedelta(milliseconds=since_1970_ms)
    return time.isoformat(timespec="milliseconds").rstrip("0").rstrip(".") + "Z"


def _binary(data: str, subtype: str) -> str:
    if int(subtype, 16) == _UUID_BINARY:
        return str(UUID(bytes=b64decode(data, validate=True)))
    if int(subtype, 16) != _GENERIC_BINARY:
        raise ValueError(subtype)
    return data


# --- DynamoDB: attribute values -------------------------------------------------------------------

DYNAMODB_TYPES = ("S", "N", "B", "BOOL", "NULL", "M", "L", "SS", "NS", "BS")
ITEM = "Item"
"""The member that wraps the item on each line of a DynamoDB export to S3."""
ITEM_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of an annotated item. DynamoDB limits items to 400 KB, so this is ample even with
annotations."""


def unwrap_dynamodb(document: bytes) -> bytes:
    """Convert a DynamoDB item to a plain JSON object. The item may be wrapped in ``{"Item": …}``.

    ``document`` must be valid JSON. Raises `InvalidRequest` unless every attribute has a type
    annotation.
    """
    if len(document) > ITEM_BYTES_MAX:
        raise InvalidRequest("it is too large for a DynamoDB item (see --unwrap)")
    row = decoded(document)
    # A single member named Item is either the wrapper or the item's only attribute.
    candidates = (row[ITEM], row) if row.keys() == {ITEM} else (row,)
    for item in candidates:
        try:
            return _encode(_map(item))
        except RecursionError:
            raise InvalidRequest(TOO_DEEP) from None
        except ValueError:
            continue
    raise InvalidRequest("it is not a DynamoDB item with a type on each attribute (see --unwrap)")


def _map(attributes: Any) -> dict[str, Any]:
    if not isinstance(attributes, dict):
        raise ValueError("not a map")
    return {name: _attribute(each) for name, each in attributes.items()}


def _attribute(annotated: Any) -> Any:
    """Return the plain value of a DynamoDB attribute such as ``{"N": "1"}``. Raises `ValueError`
    for anything else."""
    if not isinstance(annotated, dict):
        raise ValueError("no type")
    ((name, value),) = annotated.items()
    match name, value:
        case ("S" | "B", str()) | ("BOOL", bool()):
            return value
        case "N", str():
            return _number(value)
        case "NULL", True:
            return None
        case "M", _:
            return _map(value)
        case "L", list():
            return [_attribute(each) for each in value]
        case "SS" | "BS" | "NS", list():
            # These are sets, whose first letter is the type of their members.
            return [_attribute({name[0]: each}) for each in value]
    raise ValueError(name)


UNWRAPPERS: dict[str, Callable[[bytes], bytes]] = {
    "mongodb": unwrap_mongodb,
    "dynamodb": unwrap_dynamodb,
}

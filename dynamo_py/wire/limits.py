"""The limits on the names, paths, metadata and CRDT changes in a client's request.

A node checks them before it parses anything, whether the request comes over a link, over HTTP or
from its own process. They apply only to new requests, never to stored data or to a restore. Most
names also have a lower limit, which their handler checks. docs/reference/limits.md lists them all.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_py.causality.data_types import DATA_TYPES, decode_change
from dynamo_py.causality.siblings import TIMES_FIELD
from dynamo_py.config import LARGE_VALUE_BYTES, VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client.finding import FILTERS_MAX, Find
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message
from dynamo_py.wire.terms import fields_of

TEXT_CHARACTERS_MAX = 4096
"""Maximum length of any name, field path or password in a request."""
PATH_STEPS_MAX = 100
"""Maximum number of steps in the path of a filter."""
BOUND_BYTES_MAX = LARGE_VALUE_BYTES
"""Maximum size of a prefix, a position, or one end of a range. A link limits the whole request to
the same size."""
CURSOR_CHARACTERS_MAX = 4 * 1024 * 1024
"""Maximum length of the cursor of a scan, a query or a change feed."""
PARTS_MAX = 100_000
"""Maximum number of parts into which a bucket is split for parallel reads."""
METADATA_FIELDS_MAX = 32_768
"""Maximum number of named fields of a value. The headers of an HTTP request cannot hold so many."""
METADATA_BYTES_MAX = 1024 * 1024
"""Maximum total size of a value's named fields, apart from the times for merging by field."""
CHANGE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of one change of a counter, set or map. It can replace all of the largest set."""
CHANGE_ITEMS_MAX = 200_000
"""Maximum number of members and fields that one change adds or updates. Each takes at least 11
bytes of the value's 2 MiB, so a change with more could never be stored."""


def check_request(asked: Message) -> None:
    """Raise `InvalidRequest` if a request other than a get or a put exceeds a limit."""
    for name in asked.__struct_fields__:
        value = getattr(asked, name)
        for each in value if type(value) in (list, tuple) else (value,):
            if isinstance(each, str):
                check_text(name, each)
            elif isinstance(each, bytes):
                check_bound(name, each)
    if isinstance(asked, Find):
        check_filter_count(len(asked.where))
        for path, _ in asked.where:
            check_filter_path(path)
    elif isinstance(asked, Commit):
        for part in asked.parts:
            check_metadata(part.fields)


def check_put(put: Put) -> None:
    """Raise `InvalidRequest` if a put's metadata, or its change of a CRDT, exceeds a limit."""
    check_metadata(put.fields)
    # A change with fewer bytes cannot have too many items, so it need not be decoded twice.
    if put.data_type in DATA_TYPES and put.value and len(put.value) > CHANGE_ITEMS_MAX:
        _check_change(put.data_type, put.value)


def _check_change(data_type: str, encoded: bytes) -> None:
    check_change_size(data_type, len(encoded))
    change = decode_change(encoded)
    items = len(change.amounts) + len(change.values) + len(change.flags)
    items += sum(len(set(members)) or 1 for members in change.added.values())
    if items > CHANGE_ITEMS_MAX:
        raise InvalidRequest(
            f"a change of a {data_type} adds or updates at most {CHANGE_ITEMS_MAX} members and"
            f" fields, not {items}: spread them over several keys"
        )


def check_change_size(data_type: str, size_bytes: int) -> None:
    """Raise `InvalidRequest` if a change of a counter, set or map is too large to parse."""
    if size_bytes > CHANGE_BYTES_MAX:
        raise InvalidRequest(
            f"a change of a {data_type} has at most {CHANGE_BYTES_MAX} bytes: split it, or spread"
            " the data over several keys"
        )


def check_text(name: str, text: str) -> None:
    """Raise `InvalidRequest` if the argument ``name`` is too long. The error does not quote it."""
    if len(text) > TEXT_CHARACTERS_MAX:
        raise InvalidRequest(f"{name}: at most {TEXT_CHARACTERS_MAX} characters, not {len(text)}")


def check_bound(name: str, bound: bytes) -> None:
    """Raise `InvalidRequest` if a prefix, or one end of a range, is too long."""
    if len(bound) > BOUND_BYTES_MAX:
        raise InvalidRequest(f"{name}: at most {BOUND_BYTES_MAX} bytes, not {len(bound)}")


def cursor_text(cursor: object) -> str:
    """Return ``cursor``, or "" if its type or its length shows that it is not a cursor."""
    return cursor if isinstance(cursor, str) and len(cursor) <= CURSOR_CHARACTERS_MAX else ""


def check_filter_count(count: int) -> None:
    """Raise `InvalidRequest` if a query has too many filters."""
    if count > FILTERS_MAX:
        raise InvalidRequest(f"where: at most {FILTERS_MAX} fields")


def check_filter_path(path: str) -> None:
    """Raise `InvalidRequest` if the field of a filter is too long or too deep."""
    check_text("where", path)
    if any(field.count(".") >= PATH_STEPS_MAX for field in fields_of(path)):
        raise InvalidRequest(f"where: {excerpt(path)} has more than {PATH_STEPS_MAX} steps")


def check_metadata(fields: Mapping[str, bytes]) -> None:
    """Raise `InvalidRequest` if a value has too many named fields, or if they are too large."""
    if len(fields) > METADATA_FIELDS_MAX:
        raise InvalidRequest(
            f"a value has at most {METADATA_FIELDS_MAX} metadata fields, not {len(fields)}"
        )
    # The times grow with the number of fields in the value itself.
    times_bytes = min(len(fields.get(TIMES_FIELD, b"")), VALUE_BYTES_MAX)
    size_bytes = sum(map(len, fields)) + sum(map(len, fields.values())) - times_bytes
    if size_bytes > METADATA_BYTES_MAX:
        raise InvalidRequest(
            f"a value has at most {METADATA_BYTES_MAX} bytes of metadata, not {size_bytes}"
        )

"""The limits on the names, paths and metadata in a client's request.

A node checks them before it parses anything, whether the request comes over a link, over HTTP or
from its own process. They apply only to new requests, never to stored data or to a restore. Most
names also have a lower limit, which their handler checks. docs/reference/limits.md lists them all.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_py.causality.siblings import TIMES_FIELD
from dynamo_py.config import LARGE_VALUE_BYTES, VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.observability.printable import excerpt
from dynamo_py.wire.client.finding import FILTERS_MAX, Find
from dynamo_py.wire.client.transactions import Commit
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


def check_request(asked: Message) -> None:
    """Raise `InvalidRequest` if a request other than a get or a put exceeds a limit."""
    for name in asked.__struct_fields__:
        value = getattr(asked, name)
        for each in value if type(value) in (list, tuple) else (value,):
            if isinstance(each, str):
                check_text(name, each)
            elif isinstance(each, bytes):
                _check_bound(name, each)
    if isinstance(asked, Find):
        check_filter_count(len(asked.where))
        for path, _ in asked.where:
            check_filter_path(path)
    elif isinstance(asked, Commit):
        for part in asked.parts:
            check_metadata(part.fields)


def check_text(name: str, text: str) -> None:
    """Raise `InvalidRequest` if the argument ``name`` is too long. The error does not quote it."""
    if len(text) > TEXT_CHARACTERS_MAX:
        raise InvalidRequest(f"{name}: at most {TEXT_CHARACTERS_MAX} characters, not {len(text)}")


def _check_bound(name: str, bound: bytes) -> None:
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

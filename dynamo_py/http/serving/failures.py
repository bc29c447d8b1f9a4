"""Maps errors to HTTP responses."""

from __future__ import annotations

import math

from dynamo_py.errors import (
    ConditionFailed,
    CursorExpired,
    DeadlineExceeded,
    DiskFull,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    QuorumNotMet,
    StorageError,
    TooManySiblings,
    WriteExpired,
    WrongState,
)
from dynamo_py.http.protocol.exchange import TEXT, HttpError, HttpResponse
from dynamo_py.observability.printable import one_line

_STATUS: tuple[tuple[type[DynamoError], int], ...] = (
    (InvalidRequest, 400),
    (PermissionDenied, 403),
    (TooManySiblings, 409),
    (ConditionFailed, 412),
    (CursorExpired, 410),
    (WrongState, 409),
    (DiskFull, 507),
    (QuorumNotMet, 503),
    (Overloaded, 503),
    (NodeUnavailable, 503),
    (DeadlineExceeded, 503),
    (StorageError, 503),
    (WriteExpired, 503),
)
"""The HTTP status for each error class. The first match is used, and the default is 500."""


def response_to(error: DynamoError | HttpError) -> HttpResponse:
    """Return the plain-text HTTP response for ``error``."""
    if isinstance(error, HttpError):
        return HttpResponse(
            error.status, f"{error.text}\n".encode(), {"Content-Type": TEXT, **error.headers}
        )
    status = next((status for kind, status in _STATUS if isinstance(error, kind)), 500)
    headers = {"Content-Type": TEXT, "X-Dynamo-Outcome": error.outcome}
    if error.retryable:
        wait_s = error.retry_after if isinstance(error, Overloaded) else 0
        headers["Retry-After"] = str(max(1, math.ceil(wait_s)))
    return HttpResponse(status, f"{one_line(error.message)}\n".encode(), headers)

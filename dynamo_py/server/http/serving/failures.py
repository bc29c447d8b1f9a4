"""Maps errors to HTTP responses, and to the problems that the diagnosis counts."""

from __future__ import annotations

import math

from dynamo_py.config import BUCKET_BYTES_MAX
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
from dynamo_py.runtime.observability.printable import one_line
from dynamo_py.server.clients.client_loads import client_at
from dynamo_py.server.clients.recent_problems import ProblemSource
from dynamo_py.server.clients.request_problems import RECORDED_BY_HTTP, example_of
from dynamo_py.server.http.protocol.exchange import TEXT, HttpError, HttpRequest, HttpResponse
from dynamo_py.wire.client.vitals import LOGIN, SLOW, SLOW_S, TRANSFER
from dynamo_py.wire.failures import public_name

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
_NORMAL_STATUSES = (401, 404, 412)
"""Many clients send their credential only after a 401. A wrong credential is a failed login."""
_QUOTE_NO_VALUES = (401, 403, 405, 408, 413, 503)
"""The statuses whose messages may appear in a diagnosis."""
_OF_OPERATORS = ("console", "health", "ping", "status", "favicon.ico")
"""The first path segments of the routes whose errors are no problem of an application."""
TRANSFER_BYTES_PER_S = 1024 * 1024
"""An upload or a download is slow if it takes `SLOW_S` longer than it would at this rate."""


def problem_of(
    request: HttpRequest, error: Exception, *, is_login: bool
) -> tuple[ProblemSource, str] | None:
    """Describe a failed request, with a message that quotes no value and no credential.

    ``is_login`` means that verifying the request's credential has failed. Returns None if the
    failure is normal, or is recorded elsewhere.
    """
    if isinstance(error, HttpError):
        if error.status < 400 or (error.status in _NORMAL_STATUSES and not is_login):
            return None
        # The rejection of another site's page quotes its URL, which may contain a secret.
        is_quotable = error.status in _QUOTE_NO_VALUES and "://" not in error.text
        kind, example = f"HTTP {error.status}", one_line(error.text) if is_quotable else ""
    elif isinstance(error, DynamoError):
        if not (is_login or isinstance(error, RECORDED_BY_HTTP)):
            return None
        kind, example = public_name(type(error)), example_of(error)
    else:
        kind, example = "HTTP 500", ""
    source = _source_of(request, kind, LOGIN if is_login else "HTTP request")
    return (source, example) if source else None


def slow_transfer_of(request: HttpRequest, size_bytes: int, took_s: float) -> ProblemSource | None:
    """Describe an upload or a download if it was slow for its size."""
    is_slow = took_s >= SLOW_S + size_bytes / TRANSFER_BYTES_PER_S
    return _source_of(request, SLOW, TRANSFER) if is_slow else None


def _source_of(request: HttpRequest, kind: str, operation: str) -> ProblemSource | None:
    if "".join(request.segments[:1]) in _OF_OPERATORS:
        return None
    names = (request.parameters.get(name, "") for name in ("type", "bucket"))
    bucket = "/".join(name for name in names if name not in ("", "default"))
    client = client_at(request.user, request.remote)
    return ProblemSource(kind, operation, *client, one_line(bucket[:BUCKET_BYTES_MAX]))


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

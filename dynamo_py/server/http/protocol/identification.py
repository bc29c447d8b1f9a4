"""Request ids, which let you find a failed or slow request in the node's log."""

from __future__ import annotations

from itertools import count

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import printable
from dynamo_py.server.http.protocol.exchange import HttpRequest

ID_CHARACTERS_MAX = 128
"""Maximum length of a client's ``X-Request-Id``. A longer id is replaced with a generated id."""
PATH_CHARACTERS_MAX = 200
"""Maximum number of characters of a path that are logged."""

log = get_logger("dynamo_py.http.protocol.identification")


class RequestIds:
    """Assigns an id to each request that a server receives."""

    def __init__(self, process: str) -> None:
        """``process`` is the prefix of generated ids, which makes them unique across servers."""
        self._process = process
        self._numbers = count(1)

    def of(self, request: HttpRequest) -> str:
        """Return the request's ``X-Request-Id``, or a new id if that header is missing or not safe
        to log."""
        given = request.headers.get("x-request-id")
        if given and len(given) <= ID_CHARACTERS_MAX and given.isascii() and given.isprintable():
            return given
        return f"{self._process}-{next(self._numbers)}"


def log_request(event: str, request: HttpRequest, **fields: object) -> None:
    """Log a warning about a request, including its id, method and path."""
    path = path_of(request)
    log.warning(event, request=request.id, method=request.method, path=path, **fields)


def path_of(request: HttpRequest) -> str:
    """Return the request's decoded path, truncated and made printable for the log."""
    return printable("/" + "/".join(request.segments)[:PATH_CHARACTERS_MAX])

"""Request ids: by them a client's error, or a slow answer, is found again in a node's log."""

from __future__ import annotations

from itertools import count

from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.printable import printable

ID_CHARACTERS_MAX = 128
"""A longer ``X-Request-Id`` is replaced."""
PATH_CHARACTERS_MAX = 200
"""How many characters of a path are logged."""

log = get_logger(__name__)


class RequestIds:
    """The ids of the requests that one server gets."""

    def __init__(self, process: str) -> None:
        """``process`` begins the new ones, so that no other server has the same."""
        self._process = process
        self._numbers = count(1)

    def of(self, request: HttpRequest) -> str:
        """The request's ``X-Request-Id``, or a new one where it has none that can be logged."""
        given = request.headers.get("x-request-id")
        if given and len(given) <= ID_CHARACTERS_MAX and given.isascii() and given.isprintable():
            return given
        return f"{self._process}-{next(self._numbers)}"


def log_request(event: str, request: HttpRequest, **facts: object) -> None:
    """Log something about a request, with its id."""
    path = path_of(request)
    log.warning(event, request=request.id, method=request.method, path=path, **facts)


def path_of(request: HttpRequest) -> str:
    """The decoded path, shortened, as text for the log."""
    return printable("/" + "/".join(request.segments)[:PATH_CHARACTERS_MAX])

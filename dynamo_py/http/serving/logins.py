"""Finds the user of each request, where a node has users.

A client shows a password (``Authorization: Basic``), a token (``Authorization: Bearer``) or a
certificate. What it has shown once is known to its connection, for as long as nobody withdraws it.
"""

from __future__ import annotations

import binascii
from base64 import b64decode
from collections.abc import Callable

from dynamo_py.errors import PermissionDenied
from dynamo_py.http.protocol.connection import HttpConnection
from dynamo_py.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.access.authentication import TOKEN_PREFIX

HEALTH = ("health", "metrics", "ping")
"""Beginnings of paths that show neither keys nor values."""
_CHALLENGE = {"WWW-Authenticate": 'Basic realm="Riak"'}
"""Nothing of tokens: Chromium asks for no password where the header names another scheme too."""


class Logins:
    """The logins at the HTTP port of one node."""

    def __init__(
        self,
        control: AccessControl,
        *,
        is_required: Callable[[], bool],
        is_health_open: Callable[[], bool],
    ) -> None:
        """``is_health_open`` is ``http.open_health``."""
        self._control = control
        self._is_required = is_required
        self._is_health_open = is_health_open

    def find(self, http: HttpConnection, request: HttpRequest) -> bool:
        """Set the request's user; returns False if that takes a `log_in`.

        Raises `HttpError` for a request that nobody may send without a login.
        """
        shown = request.headers.get("authorization")
        login = None
        if shown is not None:
            _require_encryption(http.connection)
            known, login = http.login
            if shown != known or login is None or not self._control.is_valid(login):
                return False
        elif http.connection.certificate is not None:
            login = self._control.authentication.of_certificate(
                http.connection.certificate, request.remote, is_known=http.login[1] is not None
            )
            http.login = "", login
        elif self._is_required() and not self._is_open(request):
            _require_encryption(http.connection)
            raise HttpError(401, "this cluster needs a user and a password, or a token", _CHALLENGE)
        request.user = None if login is None else login.user
        return True

    def _is_open(self, request: HttpRequest) -> bool:
        return "".join(request.segments[:1]) in HEALTH and self._is_health_open()

    async def log_in(self, http: HttpConnection, request: HttpRequest) -> None:
        """Check what the request shows, and set its user; raises `HttpError` 401 if it is wrong."""
        shown = request.headers["authorization"]
        try:
            authentication = self._control.authentication
            login = await authentication.log_in(credential_in(shown), request.remote)
        except PermissionDenied as error:
            raise HttpError(401, error.message, _CHALLENGE) from None
        http.login = shown, login
        request.user = login.user


def credential_in(authorization: str) -> str:
    """What a native client would send as its credential."""
    scheme, _, shown = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return TOKEN_PREFIX + shown.strip().removeprefix(TOKEN_PREFIX)
    if scheme.lower() == "basic":
        try:
            return b64decode(shown, validate=True).decode()
        except (binascii.Error, ValueError):
            pass
    raise HttpError(
        401, "Authorization: Basic with user:password, or Bearer with a token", _CHALLENGE
    )


def _require_encryption(connection: Connection) -> None:
    if not connection.is_encrypted:
        upgrade = {"Upgrade": "TLS/1.2, HTTP/1.1", "Connection": "Upgrade"}
        raise HttpError(426, "this node has users, who need https://: others could listen", upgrade)

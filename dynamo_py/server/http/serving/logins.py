"""Authenticates HTTP requests on a node that has users.

A client presents a password (``Authorization: Basic``), an access token (``Authorization: Bearer``)
or a client certificate. The connection caches a successful login until the credential is revoked.
"""

from __future__ import annotations

import binascii
from base64 import b64decode
from collections.abc import Callable

from dynamo_py.errors import PermissionDenied
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.access.authentication import TOKEN_PREFIX
from dynamo_py.server.http.protocol.connection import HttpConnection
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest

HEALTH = ("health", "metrics", "ping")
"""The first path segments of the monitoring routes, which reveal neither keys nor values."""
_CHALLENGE = {"WWW-Authenticate": 'Basic realm="Riak"'}
"""The challenge omits the Bearer scheme, because Chromium does not prompt for a password if the
header names a second scheme."""


class Logins:
    """Authenticates the requests on one node's HTTP port."""

    def __init__(
        self,
        control: AccessControl,
        *,
        is_required: Callable[[], bool],
        is_health_open: Callable[[], bool],
    ) -> None:
        """``is_health_open`` returns the current value of the setting ``http.open_health``."""
        self._control = control
        self._is_required = is_required
        self._is_health_open = is_health_open

    def find(self, http: HttpConnection, request: HttpRequest) -> bool:
        """Set ``request.user`` if that is possible without verifying a new password or token.

        Returns False if the caller must call `log_in` instead. Raises `HttpError` if the request
        needs a login but has no credential.
        """
        presented = request.headers.get("authorization")
        login = None
        if presented is not None:
            _require_encryption(http.connection)
            # The connection's cached login applies only to the same header, and while it is valid.
            verified_header, login = http.login
            if presented != verified_header or login is None or not self._control.is_valid(login):
                return False
        elif http.connection.certificate is not None:
            # `is_known` is true after the connection's first request, so that only the first one
            # is recorded as a login.
            login = self._control.authentication.of_certificate(
                http.connection.certificate, request.remote, is_known=http.login[1] is not None
            )
            http.login = "", login
        elif self._is_required() and not self._is_open(request):
            _require_encryption(http.connection)
            raise HttpError(401, "this cluster needs a user and a password, or a token", _CHALLENGE)
        request.login = login
        request.user = None if login is None else login.user
        return True

    def _is_open(self, request: HttpRequest) -> bool:
        return "".join(request.segments[:1]) in HEALTH and self._is_health_open()

    async def log_in(self, http: HttpConnection, request: HttpRequest) -> None:
        """Verify the request's ``Authorization`` header, and set ``request.user``.

        Raises `HttpError` 401 if the credential is wrong.
        """
        presented = request.headers["authorization"]
        try:
            authentication = self._control.authentication
            login = await authentication.log_in(credential_in(presented), request.remote)
        except PermissionDenied as error:
            raise HttpError(401, error.message, _CHALLENGE) from None
        http.login = presented, login
        request.user, request.login = login.user, login


def credential_in(authorization: str) -> str:
    """Convert an ``Authorization`` header to the credential string that a native client sends."""
    scheme, _, presented = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return TOKEN_PREFIX + presented.strip().removeprefix(TOKEN_PREFIX)
    if scheme.lower() == "basic":
        try:
            return b64decode(presented, validate=True).decode()
        except binascii.Error, ValueError:
            pass
    raise HttpError(
        401, "Authorization: Basic with user:password, or Bearer with a token", _CHALLENGE
    )


def _require_encryption(connection: Connection) -> None:
    if not connection.is_encrypted:
        upgrade = {"Upgrade": "TLS/1.2, HTTP/1.1", "Connection": "Upgrade"}
        raise HttpError(426, "this node has users, who need https://: others could listen", upgrade)

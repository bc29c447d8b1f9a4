"""Sends GET requests to Riak over a pool of connections that several threads can share."""

from __future__ import annotations

import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import BinaryIO
from urllib.parse import SplitResult, unquote

from dyn_cli.files.riak.answers import (
    BadResponse,
    Head,
    TooLarge,
    body_pieces,
    listed_keys,
    read_body,
    read_head,
)
from dyn_cli.framework.failures import Refused, no_answer

REQUEST_S = 60.0
LISTING_S = 3600.0
"""How long to wait for data during a key listing. It is long because Riak scans the keys of all
buckets in order to list one bucket."""
_FATAL_STATUSES = (401, 403, 426, 502, 503, 504)
"""HTTP statuses that indicate a problem with the user or the server rather than with one key."""


class _Connection:
    def __init__(self, host: str, port: int) -> None:
        self._socket = socket.create_connection((host, port), REQUEST_S)
        self.stream: BinaryIO = self._socket.makefile("rb")

    def ask(self, request: bytes, timeout_s: float) -> Head:
        self._socket.settimeout(timeout_s)
        self._socket.sendall(request)
        return read_head(self.stream)

    def close(self) -> None:
        self.stream.close()
        self._socket.close()


class RiakLink:
    """A pool of HTTP connections to one Riak server."""

    def __init__(self, url: SplitResult) -> None:
        """Prepare to connect to ``url``. Raises `ValueError` if its host or port is invalid."""
        self.host, self.port = url.hostname or "127.0.0.1", url.port or 8098
        host = f"[{self.host}]" if ":" in self.host else self.host.encode("idna").decode()
        self.address = f"{host}:{self.port}"
        self._lines = (
            f"Host: {self.address}\r\nAccept: multipart/mixed, */*;q=0.5\r\n"
            # Without this header, Riak does not decode the key if http_url_encoding=compat is set.
            "X-Riak-URL-Encoding: on\r\n"
        )
        if url.username is not None:
            login = f"{unquote(url.username)}:{unquote(url.password or '')}".encode()
            self._lines += f"Authorization: Basic {b64encode(login).decode()}\r\n"
        self._idle: list[_Connection] = []

    def close(self) -> None:
        """Close all connections."""
        while self._idle:
            self._idle.pop().close()

    def get(self, path: str, bytes_max: int, timeout_s: float = REQUEST_S) -> tuple[Head, bytes]:
        """Send a GET request, and return the response's head and body.

        Raises `BadResponse` if the response is malformed or larger than ``bytes_max``, and
        `Refused` if the server does not respond.
        """
        head, body = self._get(self._request(path, "identity"), bytes_max, timeout_s)
        if head.status == 406:
            # Riak serves an object that was stored compressed only in that encoding. The first
            # request does not accept every encoding, because the server could then compress other
            # objects too.
            return self._get(self._request(path, "*"), bytes_max, timeout_s)
        return head, body

    def _get(self, request: bytes, bytes_max: int, timeout_s: float) -> tuple[Head, bytes]:
        """Send a request on an idle connection or a new one, and read the whole response."""
        while True:
            try:
                connection, is_new = self._idle.pop(), False
            except IndexError:
                connection, is_new = self._connect(), True
            try:
                head = connection.ask(request, timeout_s)
                body = read_body(connection.stream, head, bytes_max)
            except (OSError, BadResponse) as error:
                connection.close()
                # The server may have closed an idle connection, so retry unless this one was new.
                if isinstance(error, TooLarge) or (is_new and isinstance(error, BadResponse)):
                    raise
                if is_new:
                    raise no_answer(self.address, error) from None
            else:
                self._idle.append(connection)
                return head, body

    def keys(self, path: str) -> Iterator[str]:
        """Yield the keys of a streamed listing. See `get` and `body_of` for the exceptions."""
        with closing(self._connect()) as connection:
            try:
                head = connection.ask(self._request(path, "identity"), LISTING_S)
                pieces = body_pieces(connection.stream, head)
                if head.status != 200:
                    # This raises the error that fits the status.
                    self.body_of(head, next(pieces, b""))
                yield from listed_keys(pieces, is_framed=head.is_framed)
            except OSError as error:
                raise no_answer(self.address, error) from None

    def body_of(self, head: Head, body: bytes) -> bytes:
        """Return ``body`` if the response has status 200, and raise an error otherwise.

        The error is `Refused` if the status means that further requests would fail too, and
        `BadResponse` in all other cases.
        """
        if head.status == 200:
            return body
        text = " ".join(body[:200].decode(errors="replace").split())
        if b"bad_utf8_character_code" in body:
            text = "Riak cannot send data that is not UTF-8 as JSON"
        error = f"{head.status} {head.reason}: {text}"
        if head.status in _FATAL_STATUSES:
            raise Refused(f"{self.address}: {error}")
        raise BadResponse(error)

    def _request(self, path: str, encoding: str) -> bytes:
        return f"GET {path} HTTP/1.1\r\n{self._lines}Accept-Encoding: {encoding}\r\n\r\n".encode()

    def _connect(self) -> _Connection:
        try:
            return _Connection(self.host, self.port)
        except OSError as error:
            raise no_answer(self.address, error) from None

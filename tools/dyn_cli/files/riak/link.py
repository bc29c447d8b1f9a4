"""Sends GET requests to Riak, from several threads, over reused connections."""

from __future__ import annotations

import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import BinaryIO
from urllib.parse import SplitResult, unquote

from dyn_cli.files.riak.answers import (
    BadAnswer,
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
"""Maximum silence during a listing. To list one bucket, Riak scans the keys of all buckets."""
_OF_SERVER = (401, 403, 426, 502, 503, 504)
"""Statuses that concern the user or the server rather than one key."""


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
    """The connections to one server."""

    def __init__(self, url: SplitResult) -> None:
        """Raises `ValueError` if the host or the port is invalid."""
        self.host, self.port = url.hostname or "127.0.0.1", url.port or 8098
        host = f"[{self.host}]" if ":" in self.host else self.host.encode("idna").decode()
        self.address = f"{host}:{self.port}"
        self._lines = (
            f"Host: {self.address}\r\nAccept: multipart/mixed, */*;q=0.5\r\n"
            # Without this, a Riak with http_url_encoding=compat does not decode the key.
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
        """Return a response; raises `BadAnswer`, or `Refused` if the server does not answer."""
        head, body = self._get(self._request(path, "identity"), bytes_max, timeout_s)
        if head.status == 406:
            # Riak offers an object that was stored compressed only in that encoding. Accepting
            # any encoding from the start would let a server compress other objects.
            return self._get(self._request(path, "*"), bytes_max, timeout_s)
        return head, body

    def _get(self, request: bytes, bytes_max: int, timeout_s: float) -> tuple[Head, bytes]:
        while True:
            try:
                connection, is_new = self._idle.pop(), False
            except IndexError:
                connection, is_new = self._connect(), True
            try:
                head = connection.ask(request, timeout_s)
                body = read_body(connection.stream, head, bytes_max)
            except (OSError, BadAnswer) as error:
                connection.close()
                # The server may have closed an idle connection, so only a new one is conclusive.
                if isinstance(error, TooLarge) or (is_new and isinstance(error, BadAnswer)):
                    raise
                if is_new:
                    raise no_answer(self.address, error) from None
            else:
                self._idle.append(connection)
                return head, body

    def keys(self, path: str) -> Iterator[str]:
        """Yield the keys of a streamed listing; raises as `get` and as `body_of`."""
        with closing(self._connect()) as connection:
            try:
                head = connection.ask(self._request(path, "identity"), LISTING_S)
                pieces = body_pieces(connection.stream, head)
                if head.status != 200:
                    self.body_of(head, next(pieces, b""))
                yield from listed_keys(pieces, is_framed=head.is_framed)
            except OSError as error:
                raise no_answer(self.address, error) from None

    def body_of(self, head: Head, body: bytes) -> bytes:
        """Return the body of a response with the status 200.

        Raises `Refused` if further requests would fail too, and `BadAnswer` for other errors.
        """
        if head.status == 200:
            return body
        text = " ".join(body[:200].decode(errors="replace").split())
        if b"bad_utf8_character_code" in body:
            text = "Riak cannot send data that is not UTF-8 as JSON"
        error = f"{head.status} {head.reason}: {text}"
        if head.status in _OF_SERVER:
            raise Refused(f"{self.address}: {error}")
        raise BadAnswer(error)

    def _request(self, path: str, encoding: str) -> bytes:
        return f"GET {path} HTTP/1.1\r\n{self._lines}Accept-Encoding: {encoding}\r\n\r\n".encode()

    def _connect(self) -> _Connection:
        try:
            return _Connection(self.host, self.port)
        except OSError as error:
            raise no_answer(self.address, error) from None

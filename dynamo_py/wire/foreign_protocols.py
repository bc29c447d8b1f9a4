"""Detection of other protocols, such as HTTP, TLS and Redis, from the first four bytes of a frame.

Such bytes mean that a program has connected to the wrong port, for example a browser to the client
port. The resulting error names the right port. If it is easy to do, the other side also gets an
error in its own protocol.
"""

from __future__ import annotations

from dynamo_py.errors import ProtocolError

_PORTS = "clients use the port of --listen (7700 by default), other nodes that of --peer-listen"
_OWN = "This port speaks the protocol of dynamo-py"
_HTTP_TEXT = f"{_OWN}. HTTP has a port of its own, that of --http.\n"
_HTTP_ANSWER = (
    "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n"
    f"Content-Length: {len(_HTTP_TEXT)}\r\n\r\n{_HTTP_TEXT}"
).encode()
_REDIS_ANSWER = f"-ERR {_OWN}, not that of Redis: use dyn-cli\r\n".encode()

_HTTP_METHODS = ("GET ", "HEAD", "POST", "PUT ", "DELE", "OPTI", "PATC", "CONN", "TRAC", "PRI ")


class ForeignProtocol(ProtocolError):
    """The other side speaks a different protocol.

    If ``answer`` is not empty, it is an error message in that protocol, which can be sent back.
    """

    def __init__(self, message: str, answer: bytes = b"") -> None:
        super().__init__(message)
        self.answer = answer


def foreign_protocol(start: bytes) -> ForeignProtocol | None:
    """Return the error for a stream that starts with these bytes, or None if they are not
    recognized as another protocol."""
    text = start.decode("latin-1")
    if text in _HTTP_METHODS:
        return ForeignProtocol(
            "an HTTP request came to a port that does not speak HTTP: use that of --http",
            _HTTP_ANSWER,
        )
    if text == "HTTP":
        return ForeignProtocol(f"this port speaks HTTP: {_PORTS}")
    # A TLS record starts with its type (0x16 for a handshake, 0x15 for an alert) and version 3.
    if text.startswith("\x16\x03"):
        return ForeignProtocol("TLS came to a port that does not speak it: connect without TLS")
    if text.startswith("\x15\x03"):
        return ForeignProtocol(f"this port speaks TLS: {_PORTS}")
    # A Redis command is plain text, or an array that starts with "*" and its length.
    if text == "PING" or (text[0] == "*" and text[1].isdigit()):
        return ForeignProtocol(
            "a Redis client came: the store has clients of its own", _REDIS_ANSWER
        )
    # These start the Redis errors ERR, NOAUTH and DENIED.
    if text.startswith(("-ERR", "-NOA", "-DEN")):
        return ForeignProtocol(f"a Redis server answers there: {_PORTS}")
    if text.isascii() and text.isprintable():
        return ForeignProtocol(f"another protocol, which begins with {text!r}: {_PORTS}")
    return None

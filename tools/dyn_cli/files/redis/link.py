"""A connection to one Redis or Valkey server that detects when the server has restarted.

redis-py's client class is not used, because it reconnects silently. After a restart, the server
still accepts an old SCAN cursor but interprets it differently, so keys would be skipped without any
error.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from dyn_cli.framework.failures import Refused, no_answer

REQUEST_S = 60.0
CONNECT_S = 10.0
_CODES = {
    "NoPermissionError": "NOPERM",
    "MovedError": "MOVED",
    "AskError": "ASK",
    "ClusterDownError": "CLUSTERDOWN",
}
"""Maps a redis-py exception name to the error code that redis-py strips from its message."""

Command = tuple[str | bytes | int, ...]


class ErrorReply(NamedTuple):
    """An error that the server returned in reply to one command."""

    code: str
    """The error code, which is the first word of the reply, such as ``NOPERM``."""
    text: str


def connection_options(url: str) -> dict[str, Any]:
    """Parse a Redis URL into connection options for redis-py.

    Raises `Refused` if the URL is invalid. The message omits the URL, which may contain a password.
    """
    try:
        from redis.connection import parse_url
    except ImportError:
        raise Refused("this needs redis-py: pip install redis") from None
    try:
        parts = urlsplit(url)
        # An unescaped special character in a password would make part of the password be parsed as
        # the host or port.
        if "@" in parts.path + parts.fragment + parts.query.partition("=")[0]:
            raise ValueError
        defaults = {"host": "localhost", "port": 6379, "db": int(parts.path.strip("/") or 0)}
        timeouts = {"socket_timeout": REQUEST_S, "socket_connect_timeout": CONNECT_S}
        given: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
    except ValueError:
        raise Refused(
            "not a URL of Redis: write redis://HOST:PORT/DB, or redis://USER:PASSWORD@HOST:PORT/DB"
            " with %23 for # and %2F for / in a password"
        ) from None
    # The URL cannot override these, because the import expects the replies of RESP2 as bytes.
    fixed = {"protocol": 2, "decode_responses": False, "encoding": "utf-8"}
    return defaults | timeouts | given | fixed


class RedisLink:
    """Sends pipelines of commands to one server."""

    def __init__(self, options: dict[str, Any]) -> None:
        """Connect to the server. Raises `Refused` if it does not respond or rejects the
        credentials."""
        import redis

        self._redis = redis
        self.address = f"{options['host']}:{options['port']}"
        self._password: str = options.get("password") or ""
        options = dict(options)
        try:
            self._connection = options.pop("connection_class", redis.Connection)(**options)
        except TypeError, ValueError, AttributeError, redis.RedisError:
            raise Refused("the URL of Redis has an unknown or invalid option after the ?") from None
        self.run_id: str = ""
        """The server's run ID, which changes whenever it starts. Empty if the user may not run
        INFO."""
        try:
            self._info = self._read_info()
        # For example, an invalid host name.
        except (redis.RedisError, ValueError, OverflowError) as error:
            raise self._refusal(error) from None
        self.run_id = self._info.get("run_id", "")

    def close(self) -> None:
        """Close the connection."""
        self._connection.disconnect()

    def is_in_cluster(self) -> bool:
        """Return whether the server runs in cluster mode."""
        if mode := self._info.get("redis_mode") or self._info.get("server_mode"):
            return mode == "cluster"
        (hello,) = self.ask(("HELLO", 2))  # Unlike INFO, HELLO is open to every user.
        if not isinstance(hello, list):
            return False
        # The reply is a flat list in which names and values alternate.
        names, values = hello[::2], hello[1::2]
        return (b"mode", b"cluster") in zip(names, values, strict=False)

    def ask(self, *commands: Command) -> list[Any]:
        """Send the commands as one pipeline, and return the reply or `ErrorReply` for each.

        Raises `Refused` if the server does not respond, or if it may have restarted.
        """
        try:
            try:
                return self._exchange(commands)
            except self._redis.ConnectionError:  # Servers close idle connections.
                self.close()
                # This reconnects. The run ID changes whenever the server starts.
                run_id = self._read_info().get("run_id")
                if not run_id or run_id != self.run_id:
                    raise Refused(
                        f"{self.address} closed the connection and may have restarted; run the"
                        " command again, and the import starts from the first key"
                    ) from None
                return self._exchange(commands)
        except self._redis.RedisError as error:
            raise self._refusal(error) from None

    def _read_info(self) -> dict[str, str]:
        (info,) = self._exchange((("INFO", "server"),))
        text = info.decode(errors="replace") if isinstance(info, bytes) else ""
        return dict(re.findall(r"^(\w+):(\S*)", text, re.MULTILINE))

    def _exchange(self, commands: tuple[Command, ...]) -> list[Any]:
        if commands:
            self._connection.send_packed_command(self._connection.pack_commands(commands))
        return [self._reply() for _ in commands]

    def _reply(self) -> Any:
        try:
            return self._connection.read_response()
        except self._redis.ResponseError as error:
            code = _CODES.get(type(error).__name__) or str(error).partition(" ")[0]
            return ErrorReply(code, str(error))

    def _refusal(self, error: Exception) -> Refused:
        """Close the connection, and return an error for the user that omits the password."""
        self.close()
        cause = error.__cause__ or error.__context__
        if isinstance(cause, OSError):
            return no_answer(self.address, cause)
        # A server that does not know AUTH echoes its arguments, including the password.
        text = str(error).partition(", with args beginning with")[0]
        secret = self._password or "\0"  # An empty string would match between all characters.
        return Refused(f"{self.address}: {text.replace(secret, '…')}")

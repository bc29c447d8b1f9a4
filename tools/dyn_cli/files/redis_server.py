"""Reads the keys of Redis or Valkey, by redis-py."""

from __future__ import annotations

from collections.abc import Iterator
from time import time
from typing import Any
from urllib.parse import urlsplit

import msgspec

from dyn_cli.failures import Refused, no_answer
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, made_by
from dynamo_py.causality.data_types import WITHIN, Operation
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.backups import SavedValue

PAGE_KEYS = 500
BATCH_BYTES = 8 * 1024 * 1024
"""Keys are read at once whose values add up to so much, and one more."""
SIZE_MAX = 64 * 1024 * 1024
"""A larger set or hash is not read, since it could not be stored."""
NO_COUNTERPART = "there is no such type here"
_END = "end"
_GONE = -2
"""What PTTL answers for a key that is not there."""
_encode = msgspec.msgpack.Encoder().encode
_COMMANDS = {b"string": "GET", b"set": "SMEMBERS", b"hash": "HGETALL"}
_NAMES = {b"zset": "sorted set"}


class RedisServer:
    """The keys of one database."""

    def __init__(self, url: str) -> None:
        """Raises `Refused` where no server answers, or it lets nobody in by this URL."""
        try:
            import redis
        except ImportError:
            raise Refused('this needs redis-py: pip install "dynamo-py[redis]"') from None
        self._error = redis.RedisError
        try:
            parts = urlsplit(url)
            database = int(parts.path.strip("/") or 0)
            self._server = f"{parts.hostname}:{parts.port or 6379}"
            self.name = f"redis-{parts.hostname}-{parts.port or 6379}-{database}"
            """Without the password, for messages and files."""
            self._redis = redis.Redis.from_url(url)
        except ValueError:
            raise Refused(
                "not a URL of Redis: write redis://HOST:PORT/DB, or redis://USER:PASSWORD@HOST:PORT/DB"
                " with %23 for # and %2F for / in a password"
            ) from None
        self.id: str = self._ask(("INFO", "server"))[0]["run_id"]
        """Another one after each start of the server. Its cursors are of no use then."""

    def close(self) -> None:
        """Close the connection."""
        self._redis.close()

    def buckets(self) -> set[str]:
        """None: Redis has no buckets."""
        return set()

    def rows(self, end: int | str, line: int) -> Iterator[SourceRow]:
        """The keys from a cursor on; 0 is the begin."""
        cursor = int(end) if end != _END else None
        while cursor is not None:
            ((cursor, keys),) = self._ask(("SCAN", cursor, "COUNT", PAGE_KEYS))
            cursor = cursor or None
            rows = self._read(keys, line)
            line += len(keys)
            if (row := next(rows, None)) is None:
                continue
            for following in rows:
                yield row
                row = following
            yield row._replace(end=_END if cursor is None else str(cursor))

    def _read(self, keys: list[bytes], line: int) -> Iterator[SourceRow]:
        """These keys, some at a time, without those that have gone."""
        looked_at = self._ask(
            *(
                command
                for key in keys
                for command in (("TYPE", key), ("MEMORY USAGE", key), ("PTTL", key))
            )
        )
        waiting: list[tuple[bytes, bytes, int]] = []
        size_bytes = 0
        for number, key in enumerate(keys):
            kind, size, left_ms = looked_at[3 * number : 3 * number + 3]
            if size is None or left_ms == _GONE:  # It has expired between these commands.
                kind = b"none"
            if kind in _COMMANDS and size <= SIZE_MAX:
                expires_ms = int(time() * 1000) + left_ms if left_ms >= 0 else 0
                waiting.append((key, kind, expires_ms))
                size_bytes += size
            elif kind != b"none":
                name = _NAMES.get(kind, kind.decode())
                why = f"{size} bytes are too much" if kind in _COMMANDS else NO_COUNTERPART
                yield SourceRow(None, line + number, key, f"a {name}: {why}")
            if waiting and (size_bytes >= BATCH_BYTES or number == len(keys) - 1):
                yield from self._values(waiting, line)
                waiting, size_bytes = [], 0

    def _values(self, keys: list[tuple[bytes, bytes, int]], line: int) -> Iterator[SourceRow]:
        found = self._ask(*((_COMMANDS[kind], key) for key, kind, _ in keys))
        for (key, kind, expires_ms), value in zip(keys, found, strict=True):
            if not value and (value is None or kind != b"string"):
                continue  # It has gone.
            try:
                made = _saved(kind, value)._replace(expires_ms=expires_ms)
                yield SourceRow(None, line, key, ImportedKey("", key, [made]))
            except UNREADABLE_ROW as error:
                yield SourceRow(None, line, key, str(error))

    def _ask(self, *commands: tuple[Any, ...]) -> list[Any]:
        """The answers to several commands."""
        pipeline: Any = self._redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        try:
            answers: list[Any] = pipeline.execute()
        except self._error as error:
            if isinstance(error.__cause__, OSError):
                raise no_answer(self._server, error.__cause__) from None
            raise Refused(f"{self.name}: {error}") from None
        return answers


def _saved(kind: bytes, value: Any) -> SavedValue:
    """A string as it is, a set as a set, a hash as a map of registers."""
    if kind == b"string":
        return SavedValue(value, 0, {})
    if kind == b"set":
        return made_by(Operation(added={"": tuple(map(_member, sorted(value)))}), "set")
    names = {name.decode(errors="backslashreplace"): data for name, data in value.items()}
    if any(not name or WITHIN in name for name in names):
        raise InvalidRequest("a field of a map has a name, without NUL")
    return made_by(Operation(values={name: _member(data) for name, data in names.items()}), "map")


def _member(data: bytes) -> bytes:
    """A text as one, so that programs in Python find it as such."""
    try:
        return _encode(data.decode())
    except UnicodeDecodeError:
        return _encode(data)

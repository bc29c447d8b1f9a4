"""Reads the values of Redis keys, allowing for other clients changing them concurrently.

Each page of keys is read in these steps, each of which is one pipeline:

1. Get the types.
2. Get the sizes, so that a value that is too large to store is never transferred.
3. Get the values and their TTLs, in batches of bounded size.
4. Get the TTLs of hash fields.

A key that has disappeared is skipped. A key whose type has changed is retried from step 1.
"""

from __future__ import annotations

from collections.abc import Iterator
from time import time
from typing import Any, NamedTuple

import msgspec

from dyn_cli.files.paging import SourceKey
from dyn_cli.files.redis.link import Command, ErrorReply, RedisLink
from dyn_cli.files.rows import ImportedKey
from dyn_cli.files.saved import EXPIRES_MS_MAX, UNREADABLE_ROW, new_crdt_value
from dyn_cli.framework.failures import Refused
from dynamo_py.causality.data_types import PATH_SEPARATOR, Operation
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.storage.replica.data_types import STATE_BYTES_MAX
from dynamo_py.wire.client.backups import SavedValue

BATCH_BYTES = 8 * 1024 * 1024
"""Maximum total size of the values read in one pipeline. A single value may exceed it."""
ATTEMPTS_MAX = 3
"""Maximum number of times to read a key whose type keeps changing."""
_MEMBERS_MAX = STATE_BYTES_MAX // 7
"""Maximum number of members in a set or hash. With more, it cannot fit in `STATE_BYTES_MAX`."""
_MEMBER_BYTES = 100
"""An upper estimate of the memory overhead of one member in Redis or Python, excluding its
content."""
_GONE, _NO_TTL = -2, -1
"""The special replies of PTTL and HPTTL: the key or field does not exist, or it has no TTL."""
_COMMANDS = {
    b"string": ("STRLEN", "GET"),
    b"set": ("SCARD", "SMEMBERS"),
    b"hash": ("HLEN", "HGETALL"),
}
"""For each supported Redis type, the commands that return a value's length and the value itself."""
_NAMES = {b"zset": "sorted set"}
_NOT_TEXT = "the name of a field is not UTF-8"
_SAME_TIME_MS = 1000
"""TTLs that differ by less than this count as equal, because they are read at different moments."""
_SERVER_ERRORS = {"CLUSTERDOWN", "MASTERDOWN", "BUSY"}
"""Error codes that indicate a problem with the whole server rather than with one key."""
_encode = msgspec.msgpack.Encoder().encode


class _Key(NamedTuple):
    name: bytes
    kind: bytes


class ValueReader:
    """Reads the values and TTLs of keys from one Redis server."""

    def __init__(self, link: RedisLink) -> None:
        self._link = link
        self._has_field_ttls = True
        """False once the server has turned out to be too old to support TTLs on hash fields."""
        self._changed: list[bytes] = []
        """The keys whose type has changed during the current attempt."""

    def read(self, names: list[bytes]) -> Iterator[SourceKey]:
        """Yield each of the keys in ``names`` that still exists, with its value or the reason why
        it cannot be imported. Raises `Refused` if the server fails."""
        for _ in range(ATTEMPTS_MAX):
            keys = []
            self._changed = []
            kinds = self._link.ask(*(("TYPE", name) for name in names))
            for name, kind in zip(names, kinds, strict=True):
                if isinstance(kind, ErrorReply):
                    yield from self._failed(name, kind)
                elif kind in _COMMANDS:
                    keys.append(_Key(name, kind))
                # The type "none" means that the key no longer exists.
                elif kind != b"none":
                    shown = _NAMES.get(kind, kind.decode(errors="replace"))
                    yield SourceKey(name, f"a {shown}: there is no such type here")
            yield from self._in_batches(keys)
            names = self._changed
        for name in names:
            yield SourceKey(name, "its type kept changing while it was read")

    def _failed(self, name: bytes, error: ErrorReply) -> Iterator[SourceKey]:
        """Handle an error reply for the key ``name``.

        A problem of the whole server raises `Refused`. If the key's type has changed, the key is
        queued for another attempt. For any other error, this yields the key with the reason.
        """
        if error.code in _SERVER_ERRORS:
            raise Refused(f"{self._link.address}: {error.text}; run the command again later")
        if error.code == "WRONGTYPE":
            self._changed.append(name)
        elif error.code in ("MOVED", "ASK"):
            yield SourceKey(name, "it has moved to another shard of the cluster")
        # NOPERM can also refer to a whole command. Its own text is then the better reason.
        elif error.code == "NOPERM" and "command" not in error.text:
            yield SourceKey(name, "the user of Redis may not read this key")
        else:
            yield SourceKey(name, error.text[:200])

    def _in_batches(self, keys: list[_Key]) -> Iterator[SourceKey]:
        """Yield the keys with their values, which are read in batches of up to `BATCH_BYTES`."""
        batch: list[_Key] = []
        batch_bytes = 0
        for key, size_bytes in zip(keys, self._sizes(keys), strict=True):
            if size_bytes is None:
                limit = VALUE_BYTES_MAX if key.kind == b"string" else STATE_BYTES_MAX
                yield SourceKey(key.name, f"a {key.kind.decode()} of more than {limit} bytes")
                continue
            if batch_bytes + size_bytes > BATCH_BYTES:
                yield from self._values(batch)
                batch, batch_bytes = [], 0
            batch.append(key)
            batch_bytes += size_bytes
        yield from self._values(batch)

    def _sizes(self, keys: list[_Key]) -> Iterator[int | None]:
        """Yield the estimated memory for each key's value, or None if it is too large to store.

        If a size cannot be determined, this yields `BATCH_BYTES`, so that the value is read in a
        batch by itself. That read then reveals any real error.
        """
        lengths = self._link.ask(*((_COMMANDS[key.kind][0], key.name) for key in keys))
        counts = [length if isinstance(length, int) else 0 for length in lengths]
        # Measure all members. By default, Redis samples only five and can miss one huge member.
        measured = [
            ("MEMORY", "USAGE", key.name, "SAMPLES", 0)
            for key, count in zip(keys, counts, strict=True)
            if key.kind != b"string" and count <= _MEMBERS_MAX
        ]
        usages = iter(self._link.ask(*measured))
        for key, length, count in zip(keys, lengths, counts, strict=True):
            if key.kind == b"string":
                size_bytes = length if isinstance(length, int) else BATCH_BYTES
                yield size_bytes if size_bytes <= VALUE_BYTES_MAX else None
            elif count > _MEMBERS_MAX:
                yield None
            elif isinstance(usage := next(usages), int):
                size_bytes = usage + count * _MEMBER_BYTES
                # The usage includes Redis's overhead for each member, which will not be stored.
                is_too_large = usage > VALUE_BYTES_MAX + count * _MEMBER_BYTES
                yield None if is_too_large else size_bytes
            else:
                yield BATCH_BYTES

    def _values(self, keys: list[_Key]) -> Iterator[SourceKey]:
        """Read the values and TTLs of ``keys`` in one pipeline, and yield the keys that still
        exist."""
        commands: list[Command] = []
        for name, kind in keys:
            _, read_command = _COMMANDS[kind]
            commands.append((read_command, name))
            commands.append(("PTTL", name))
        now_ms = int(time() * 1000)
        replies = self._link.ask(*commands)
        read = list(zip(keys, replies[::2], replies[1::2], strict=True))
        hashes = {key.name: value for key, value, _ in read if key.kind == b"hash"}
        field_ttls = self._field_ttls(hashes)
        for key, value, ttl_ms in read:
            if errors := [each for each in (value, ttl_ms) if isinstance(each, ErrorReply)]:
                yield from self._failed(key.name, errors[0])
            # A key that has disappeared reads as None (a string) or as [] (a set or hash).
            elif value not in (None, []) and ttl_ms != _GONE:
                ttl_ms, loss = _ttl_ms(ttl_ms, field_ttls.get(key.name) or [])
                expires_ms = 0 if ttl_ms == _NO_TTL else min(now_ms + ttl_ms, EXPIRES_MS_MAX)
                yield _to_source_key(key, value, expires_ms, loss)

    def _field_ttls(self, hashes: dict[bytes, Any]) -> dict[bytes, list[int] | ErrorReply]:
        """Return the TTLs of each hash's fields, or {} if the server does not support such TTLs.

        ``hashes`` has the replies to HGETALL, in which names and values alternate.
        """
        if not self._has_field_ttls:
            return {}
        fields = {
            name: value[::2] for name, value in hashes.items() if isinstance(value, list) and value
        }
        commands: list[tuple[Any, ...]] = [
            ("HPTTL", name, "FIELDS", len(each), *each) for name, each in fields.items()
        ]
        replies = self._link.ask(*commands)
        if any(isinstance(each, ErrorReply) and "unknown command" in each.text for each in replies):
            self._has_field_ttls = False
            return {}
        return dict(zip(fields, replies, strict=True))


def _ttl_ms(key_ttl_ms: int, field_ttls_ms: list[int] | ErrorReply) -> tuple[int, str]:
    """Return the TTL for an imported key, and a description of what is lost if the fields of a hash
    expire at different times than the key."""
    if isinstance(field_ttls_ms, ErrorReply):
        return key_ttl_ms, f"HPTTL failed ({field_ttls_ms.code}), so fields may have lost a TTL"
    # A field that is reported as gone was just deleted or just expired, so use a TTL of 0.
    expiring = [max(0, each) for each in field_ttls_ms if each != _NO_TTL]
    # Redis deletes a hash when its last field expires.
    if expiring and len(expiring) == len(field_ttls_ms):
        key_ttl_ms = max(expiring) if key_ttl_ms == _NO_TTL else min(key_ttl_ms, max(expiring))
    # A field that would expire before the whole key loses its TTL.
    if expiring and (key_ttl_ms == _NO_TTL or min(expiring) < key_ttl_ms - _SAME_TIME_MS):
        return key_ttl_ms, "fields of the hash have a TTL, but the fields of a map do not expire"
    return key_ttl_ms, ""


def _to_source_key(key: _Key, value: Any, expires_ms: int, loss: str) -> SourceKey:
    """Convert a Redis value for storing: a string to bytes, a set to a CRDT set, and a hash to a
    CRDT map of registers."""
    try:
        if key.kind == b"string":
            saved = SavedValue(value, expires_ms=0, fields={})
        elif key.kind == b"set":
            # The empty name stands for a set that is not a field of a map.
            saved = new_crdt_value(Operation(added={"": tuple(map(_member, sorted(value)))}), "set")
        else:
            raw_names, raw_values = value[::2], value[1::2]
            names = [name.decode(errors="backslashreplace") for name in raw_names]
            if any(not name or PATH_SEPARATOR in name for name in names):
                raise InvalidRequest("a field of a map has a name, without NUL")
            has_escapes = [name.encode() for name in names] != raw_names
            if has_escapes:
                # Escaping the bytes that are not UTF-8 has made two names equal.
                if len(set(names)) < len(names):
                    raise InvalidRequest(_NOT_TEXT)
                loss = "; ".join(filter(None, (loss, f"{_NOT_TEXT}, so it is stored with escapes")))
            registers = dict(zip(names, map(_member, raw_values), strict=True))
            saved = new_crdt_value(Operation(values=registers), "map")
    except UNREADABLE_ROW as error:
        return SourceKey(key.name, str(error))
    # Redis has no buckets, so the bucket's name is left empty.
    values = [saved._replace(expires_ms=expires_ms)]
    return SourceKey(key.name, ImportedKey("", key.name, values, has_exact_expiry=True), loss)


def _member(data: bytes) -> bytes:
    """Encode a set member or hash value with MessagePack. Valid UTF-8 is encoded as text, so that
    Python programs read it as `str`."""
    try:
        return _encode(data.decode())
    except UnicodeDecodeError:
        return _encode(data)

"""The audit log, which records logins and changes to members, buckets, settings and rights.

The log is the file ``audit.log`` in the node's data directory. It has one JSON document per line,
and never contains stored values or secrets. A node records the requests that it received, and also
the membership and user changes that other nodes carried out (see
`dynamo_py.server.access.audit_sharing`). When the file reaches `FILE_BYTES_MAX`, it is renamed to
``audit.log.1``, replacing the previous file of that name.

Lines are written in a thread shortly after the reply. If a write fails, they are buffered and
retried.

Only a cluster admin can generate enough lines to push older entries out of the log. For all other
clients, repeated events are counted and written once (see
`dynamo_py.runtime.observability.repeated_lines`). Long strings are truncated.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import trio

from dynamo_py.cluster.maps.access import PASSWORD, TOKEN, USER
from dynamo_py.runtime.environment import Clock, Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import printable_json
from dynamo_py.runtime.observability.repeated_lines import RepeatedLines
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.client.backups import AccessOutcome, RestoreAccess, RestoreUsers
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.fencing import RaiseTokens
from dynamo_py.wire.client.members import (
    ChangeMachine,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    DrainNode,
)
from dynamo_py.wire.client.settings import SetConfig
from dynamo_py.wire.client.users import ADD, CHANGE, ChangeGrant, ChangeUser
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message
from dynamo_py.wire.rights import ROLE

FILE = "audit.log"
FILE_BYTES_MAX = 16 * 1024 * 1024
"""Size at which the log is rotated. Together with the previous file, it uses up to twice this."""
PENDING_MAX = 10_000
"""Maximum number of lines buffered for the disk. Beyond that, the oldest lines are dropped, and an
extra line reports their number."""
REPEATED_S = 5.0
"""Interval at which the counts of repeated events are checked for being due."""
LOGINS_S = 3600.0
"""Interval at which repeated logins of one user from one host are logged."""
LOGINS_MAX = 5000
"""Maximum number of user and host pairs whose logins get their own lines. Others share one line."""
CHANGES_MAX = 100
"""Maximum number of distinct changes per minute that get their own lines, for each user who is not
a cluster admin."""
TEXT_MAX = 200
"""Maximum number of characters of a string in the log."""
LIST_MAX = 20
"""Maximum number of items of a list in the log."""

SHARED = (
    ChangeMember,
    ChangeMachine,
    CommitChanges,
    ChangeUser,
    ChangeGrant,
    RestoreAccess,
    RestoreUsers,
)
"""The requests that appear in every member's audit log when they succeed."""
DONE = "done"

Fields = dict[str, object]
log = get_logger("dynamo_py.server.access.audit")


class AuditLog:
    """The audit log of one node. Lines are written to disk while `run` is running."""

    def __init__(self, directory: Path | None, node: str, clock: Clock, offload: Offload) -> None:
        """If ``directory`` is None, nothing is written to disk."""
        self._path = None if directory is None else directory / FILE
        self._node = node
        self._clock = clock
        self._offload = offload
        self.on_shared: Subscribers[[bytes]] = Subscribers()
        """Called with each line that the other members should also record."""
        self._pending: list[bytes] = []
        self._dropped = 0
        self._refusals: RepeatedLines[Fields] = RepeatedLines()
        self._logins: RepeatedLines[Fields] = RepeatedLines(
            pause_s=LOGINS_S, period_s=LOGINS_S, facts_max=LOGINS_MAX
        )
        self._changes: RepeatedLines[Fields] = RepeatedLines(facts_max=CHANGES_MAX)
        self._wake = trio.Event()

    def changed(
        self, user: str | None, remote: str, message: Message, outcome: str, *, is_admin: bool
    ) -> None:
        """Record a request that changes something, if its type is audited.

        ``outcome`` is ``done`` or the name of the error class. ``is_admin`` is true for a cluster
        admin, whose successful changes each get their own line, except for bulk deletes.
        """
        details = dict(_audit_fields(message))
        if not details:  # This type of request is not audited.
            return
        fields: Fields = {"user": user, "remote": remote, **details, "outcome": outcome}
        if outcome != DONE:
            # Ignore the details, so that a client cannot flood the log by varying its requests.
            kind: tuple[object, ...] = (user, _host(remote), details["action"])
            self._add_unless_repeated(self._refusals, outcome, kind, fields)
        elif is_admin and not isinstance(message, Scan):  # A bulk delete is one scan per page.
            self._add(fields, is_shared=isinstance(message, SHARED))
        else:
            # Only the same change, by the same user from the same host, counts as a repeat.
            kind = (_host(remote), *(str(_truncated(each)) for each in details.values()))
            self._add_unless_repeated(
                self._changes, user, kind, fields, is_shared=isinstance(message, SHARED)
            )

    def restored(self, user: str | None, remote: str, outcomes: Iterable[AccessOutcome]) -> None:
        """Record each user, credential and right that a restore has added."""
        for each in outcomes:
            # Only an entry that the restore has skipped has a reason.
            if not each.reason:
                details = {**dict(_audit_fields(_as_change(each))), "by": "restore"}
                self._add(
                    {"user": user, "remote": remote, **details, "outcome": DONE}, is_shared=True
                )

    def joined(self, name: str, user: str | None, remote: str) -> None:
        """Record that this node has admitted a new member. ``user`` is the name in its
        certificate."""
        fields = {"user": user, "remote": remote, "action": "member join", "member": name}
        self._add({**fields, "outcome": DONE}, is_shared=True)

    def logged_in(self, user: str, remote: str) -> None:
        """Record a login, or only count it if the user recently logged in from the same host."""
        fields: Fields = {"user": user, "remote": remote, "action": "login", "outcome": DONE}
        self._add_unless_repeated(self._logins, "login", (user, _host(remote)), fields)

    def login_failed(self, user: str, remote: str) -> None:
        """Record a failed login, or only count it if it repeats. ``user`` is "" if unknown."""
        host = _host(remote)
        line: Fields = {"user": user, "remote": host, "action": "login", "outcome": "refused"}
        self._add_unless_repeated(self._refusals, "login", (user, host), line)

    def add_lines(self, lines: Iterable[bytes]) -> None:
        """Append audit lines that other members have shared with this node."""
        self._append(line.replace(b"\n", b"") + b"\n" for line in lines)

    def _line(self, fields: Fields) -> bytes:
        now = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC)
        time = now.isoformat("T", "milliseconds")
        truncated = {name: _truncated(value) for name, value in fields.items()}
        line = msgspec.json.encode({"time": time, "node": self._node, **truncated})
        return f"{printable_json(line.decode())}\n".encode()

    def _add_unless_repeated(
        self,
        repeated: RepeatedLines[Fields],
        message: str | None,
        kind: tuple[object, ...],
        fields: Fields,
        *,
        is_shared: bool = False,
    ) -> None:
        """Add a line, or only count it if a line with the same ``message`` and ``kind`` is recent.

        These two values are not written. They only decide which lines count as repeats.
        """
        if not repeated.hold_back(message, kind, fields, self._clock.monotonic()):
            self._add(fields, is_shared=is_shared)

    def _add(self, fields: Fields, *, is_shared: bool = False) -> None:
        line = self._line(fields)
        self._append([line])
        if is_shared:
            self.on_shared(line)

    def _append(self, lines: Iterable[bytes]) -> None:
        self._pending += lines
        self._drop_oldest()
        self._wake.set()

    def _drop_oldest(self) -> None:
        self._dropped += max(0, len(self._pending) - PENDING_MAX)
        del self._pending[:-PENDING_MAX]

    async def run(self) -> None:
        """Write lines to disk until cancelled, and then flush the remaining lines."""
        try:
            while True:
                with trio.move_on_after(REPEATED_S):
                    await self._wake.wait()
                await self._write()
        finally:
            with trio.CancelScope(shield=True):
                await self._write(is_end=True)

    async def _write(self, *, is_end: bool = False) -> None:
        """Write the pending lines, and a summary line for each count of repeats that is due.

        With ``is_end``, all counts are due. If the write fails, the lines stay pending.
        """
        now_s = self._clock.monotonic()
        for repeated in (self._refusals, self._logins, self._changes):
            for each in repeated.due(now_s, is_end=is_end):
                self._add({**each.last, "times": each.count, "seconds": round(each.seconds)})
        self._wake = trio.Event()
        lines = self._pending
        self._pending = []
        dropped = self._dropped
        self._dropped = 0
        if lines and (path := self._path) is not None:
            # If the buffer has overflowed, a first line says how many lines are missing.
            gap: Fields = {"action": "audit", "outcome": "dropped", "times": dropped}
            data = b"".join([self._line(gap), *lines] if dropped else lines)
            try:
                await self._offload(lambda: append(path, data))
            except OSError as error:
                log.error("audit log not written", path=str(path), reason=error.strerror)
                # Put the lines back, in front of those that were added during the write.
                self._pending[:0] = lines
                self._dropped += dropped
                self._drop_oldest()


def append(path: Path, data: bytes) -> None:
    """Append ``data`` to a file that only its owner can read, rotating the file if it is full.

    If this raises `OSError`, none of ``data`` has been appended.
    """
    if path.exists() and path.stat().st_size + len(data) > FILE_BYTES_MAX:
        path.replace(path.with_name(f"{path.name}.1"))
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        before_bytes = os.fstat(file).st_size
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[os.write(file, rest) :]
        except OSError:  # The disk is full. Undo the partial write, so a retry adds no duplicates.
            if os.fstat(file).st_size > before_bytes:
                os.ftruncate(file, before_bytes)
            raise
    finally:
        os.close(file)


def _host(remote: str) -> str:
    return remote.rpartition(":")[0]


def _truncated(value: object) -> object:
    """Truncate a string to `TEXT_MAX` characters, or a list to `LIST_MAX` items."""
    if isinstance(value, str) and len(value) > TEXT_MAX:
        return f"{value[:TEXT_MAX]}…"
    if isinstance(value, list):
        return [_truncated(each) for each in value[:LIST_MAX]]
    return value


def _as_change(added: AccessOutcome) -> ChangeUser | ChangeGrant:
    """Return the request that is equivalent to a restored entry, to use for its audit line."""
    if added.kind == USER:
        return ChangeUser(ADD, added.user)
    if added.kind in (PASSWORD, TOKEN):
        password = "*" if added.kind == PASSWORD else ""  # The line only names the credential.
        return ChangeUser(CHANGE, added.user, password, added.scope.hex())
    return ChangeGrant(added.user, added.kind, added.scope)


def _audit_fields(message: Message) -> Iterator[tuple[str, object]]:
    """Yield the audit fields of a request, without any values or secrets.

    Yields nothing if the request's type is not audited.
    """
    match message:
        case ChangeMember():
            yield "action", f"member {message.kind}"
            yield "member", message.node
            yield "staged", message.is_staged
            yield "force", message.force
        case ChangeMachine():
            yield "action", f"machine {message.kind}"
            yield "machine", message.machine
            yield "successor", message.other
            yield "staged", message.is_staged
            yield "force", message.force
        case CommitChanges():
            yield "action", "members commit"
            yield "force", message.force
        case ClearChanges():
            yield "action", "members clear"
        case DrainNode():
            yield "action", "member drain"
            yield "member", message.node
        case Scan(deletes=True):
            bucket, _, prefix = message.prefix.partition(SEPARATOR)
            yield "action", "keys delete" if prefix else "bucket delete"
            yield "bucket", bucket.decode(errors="replace")
            yield "prefix", prefix.decode(errors="replace")
        case SetBucket():
            yield "action", "bucket set"
            yield "bucket", message.bucket
            # These fields are no properties. A property that is None stays unchanged.
            others = ("bucket", "keeps_indexes", "if_version")
            names = [name for name in message.__struct_fields__ if name not in others]
            yield "properties", [name for name in names if getattr(message, name) is not None]
        case RaiseTokens():
            yield "action", "fencing raise"
            yield "above", message.above
            yield "force", message.force
        case SetConfig():
            yield "action", "config set"
            yield "member", message.node
            yield "settings", [name for name, _ in message.changes]
        case RestoreAccess() | RestoreUsers(is_trial=False):
            yield "action", "users restore"
        case ChangeUser():
            yield "action", f"user {message.kind}"
            yield "of", message.user
            given = {"password": message.password, "token": message.token}
            yield "credentials", [name for name, value in given.items() if value]
        case ChangeGrant():
            yield "action", "revoke" if message.is_withdrawn else "grant"
            yield "of", message.user
            yield "right", message.right
            bucket, _, prefix = message.scope.partition(SEPARATOR)
            yield "role" if message.right == ROLE else "bucket", bucket.decode(errors="replace")
            yield "prefix", prefix.decode(errors="replace")

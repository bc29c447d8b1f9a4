"""The audit log: who has logged in, and who has changed members, buckets, settings and rights.

One JSON document a line, in the file ``audit.log`` of the node's directory, without values or
secrets. A node writes what was asked of it, and the changes of members and users that were asked of
others (`dynamo_py.server.access.audit_sharing`). Once the file has `FILE_BYTES_MAX` it becomes
``audit.log.1``, in place of the former one.

Lines are written in a thread, soon after the answer. Lines that the disk does not take wait for it.

Nobody pushes out what the log has, but for admins of everything: what repeats is counted and
written once (`dynamo_py.observability.repeated_lines`), and texts are cut.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import trio

from dynamo_py.cluster.maps.access import PASSWORD, TOKEN, USER
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.printable import printable_json
from dynamo_py.observability.repeated_lines import RepeatedLines
from dynamo_py.runtime.environment import Clock, Offload
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.client.backups import AccessOutcome, RestoreAccess, RestoreUsers
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.fencing import RaiseTokens
from dynamo_py.wire.client.members import ChangeMember, ClearChanges, CommitChanges, DrainNode
from dynamo_py.wire.client.settings import SetConfig
from dynamo_py.wire.client.users import ADD, CHANGE, ChangeGrant, ChangeUser
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message
from dynamo_py.wire.rights import ROLE

FILE = "audit.log"
FILE_BYTES_MAX = 16 * 1024 * 1024
"""The log takes twice as much at most, with the former file."""
PENDING_MAX = 10_000
"""How many lines may wait for the disk. Of more the oldest are dropped, and a line counts them."""
REPEATED_S = 5.0
"""How often repeated lines are looked through."""
LOGINS_S = 3600.0
"""How often a user who logs in again and again from one host gets a line."""
LOGINS_MAX = 5000
"""Users and hosts whose logins have lines of their own; further ones share one."""
CHANGES_MAX = 100
"""Changes by users who administer a bucket: the same for each of them, within a minute."""
TEXT_MAX = 200
"""Characters of a text."""
LIST_MAX = 20
"""Items of a list."""

SHARED = (ChangeMember, CommitChanges, ChangeUser, ChangeGrant, RestoreAccess, RestoreUsers)
"""Those that each member records, once they are done."""
DONE = "done"

Facts = dict[str, object]
log = get_logger(__name__)


class AuditLog:
    """The log of one node, written while `run` runs."""

    def __init__(self, directory: Path | None, node: str, clock: Clock, offload: Offload) -> None:
        """Without a ``directory`` nothing is written."""
        self._path = None if directory is None else directory / FILE
        self._node = node
        self._clock = clock
        self._offload = offload
        self.on_shared: Subscribers[[bytes]] = Subscribers()
        """Called with each line that the other members are to write too."""
        self._pending: list[bytes] = []
        self._dropped = 0
        self._refusals: RepeatedLines[Facts] = RepeatedLines()
        self._logins: RepeatedLines[Facts] = RepeatedLines(
            pause_s=LOGINS_S, period_s=LOGINS_S, facts_max=LOGINS_MAX
        )
        self._changes: RepeatedLines[Facts] = RepeatedLines(facts_max=CHANGES_MAX)
        self._wake = trio.Event()

    def changed(
        self, user: str | None, remote: str, message: Message, outcome: str, *, is_admin: bool
    ) -> None:
        """Record a request that changes something; ``outcome`` is ``done``, or the error's kind.

        ``is_admin`` says whether the user is an admin of everything, whose changes are never
        counted together.
        """
        what = dict(_facts(message))
        if not what:
            return
        facts: Facts = {"user": user, "remote": remote, **what, "outcome": outcome}
        if outcome != DONE:
            # Without what was asked: who asks for something else each time is counted as well.
            kind: tuple[object, ...] = (user, _host(remote), what["action"])
            self._add_unless_repeated(self._refusals, outcome, kind, facts)
        elif is_admin and not isinstance(message, Scan):
            self._add(facts, is_shared=isinstance(message, SHARED))
        else:
            kind = (_host(remote), *(str(_cut(each)) for each in what.values()))
            self._add_unless_repeated(
                self._changes, user, kind, facts, is_shared=isinstance(message, SHARED)
            )

    def restored(self, user: str | None, remote: str, outcomes: Iterable[AccessOutcome]) -> None:
        """Record each user, credential and right that a restore has added."""
        for each in outcomes:
            if not each.reason:
                what = {**dict(_facts(_as_change(each))), "by": "restore"}
                self._add({"user": user, "remote": remote, **what, "outcome": DONE}, is_shared=True)

    def joined(self, name: str, user: str | None, remote: str) -> None:
        """Record that this node has let another one in; ``user`` is whom its certificate names."""
        facts = {"user": user, "remote": remote, "action": "member join", "member": name}
        self._add({**facts, "outcome": DONE}, is_shared=True)

    def logged_in(self, user: str, remote: str) -> None:
        """Record a login, or count it if it repeats. That of the machine's owner has a line."""
        facts: Facts = {"user": user, "remote": remote, "action": "login", "outcome": DONE}
        self._add_unless_repeated(self._logins, "login", (user, _host(remote)), facts)

    def login_failed(self, user: str, remote: str) -> None:
        """Record a failed login, or count it if it repeats. ``user`` is empty if he is unknown."""
        host = _host(remote)
        line: Facts = {"user": user, "remote": host, "action": "login", "outcome": "refused"}
        self._add_unless_repeated(self._refusals, "login", (user, host), line)

    def add_lines(self, lines: Iterable[bytes]) -> None:
        """Write lines that other members have shared."""
        self._append(line.replace(b"\n", b"") + b"\n" for line in lines)

    def _line(self, facts: Facts) -> bytes:
        now = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC)
        time = now.isoformat("T", "milliseconds")
        cut = {name: _cut(value) for name, value in facts.items()}
        line = msgspec.json.encode({"time": time, "node": self._node, **cut})
        return f"{printable_json(line.decode())}\n".encode()

    def _add_unless_repeated(
        self,
        repeated: RepeatedLines[Facts],
        message: str | None,
        kind: tuple[object, ...],
        facts: Facts,
        *,
        is_shared: bool = False,
    ) -> None:
        if not repeated.hold_back(message, kind, facts, self._clock.monotonic()):
            self._add(facts, is_shared=is_shared)

    def _add(self, facts: Facts, *, is_shared: bool = False) -> None:
        line = self._line(facts)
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
        """Write until cancelled, and then the rest."""
        try:
            while True:
                with trio.move_on_after(REPEATED_S):
                    await self._wake.wait()
                await self._write()
        finally:
            with trio.CancelScope(shield=True):
                await self._write(is_end=True)

    async def _write(self, *, is_end: bool = False) -> None:
        now_s = self._clock.monotonic()
        for repeated in (self._refusals, self._logins, self._changes):
            for each in repeated.due(now_s, is_end=is_end):
                self._add({**each.last, "times": each.count, "seconds": round(each.seconds)})
        self._wake = trio.Event()
        lines, self._pending = self._pending, []
        dropped, self._dropped = self._dropped, 0
        if lines and (path := self._path) is not None:
            gap: Facts = {"action": "audit", "outcome": "dropped", "times": dropped}
            data = b"".join([self._line(gap), *lines] if dropped else lines)
            try:
                await self._offload(lambda: append(path, data))
            except OSError as error:
                log.error("audit log not written", path=str(path), reason=error.strerror)
                self._pending[:0] = lines
                self._dropped += dropped
                self._drop_oldest()


def append(path: Path, data: bytes) -> None:
    """Add ``data`` to the file, which only its owner can read; begin another one if it is full.

    If this raises `OSError`, the file is as before.
    """
    if path.exists() and path.stat().st_size + len(data) > FILE_BYTES_MAX:
        path.replace(path.with_name(f"{path.name}.1"))
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        before_bytes, rest = os.fstat(file).st_size, memoryview(data)
        try:
            while rest:
                rest = rest[os.write(file, rest) :]
        except OSError:  # The disk is full: all is written later, and nothing twice.
            if os.fstat(file).st_size > before_bytes:
                os.ftruncate(file, before_bytes)
            raise
    finally:
        os.close(file)


def _host(remote: str) -> str:
    return remote.rpartition(":")[0]


def _cut(value: object) -> object:
    """The value without the end of a long text or list."""
    if isinstance(value, str) and len(value) > TEXT_MAX:
        return f"{value[:TEXT_MAX]}…"
    if isinstance(value, list):
        return [_cut(each) for each in value[:LIST_MAX]]
    return value


def _as_change(added: AccessOutcome) -> ChangeUser | ChangeGrant:
    """Return the request whose audit line describes the same change."""
    if added.kind == USER:
        return ChangeUser(ADD, added.user)
    if added.kind in (PASSWORD, TOKEN):
        return ChangeUser(CHANGE, added.user, "*" * (added.kind == PASSWORD), added.scope.hex())
    return ChangeGrant(added.user, added.kind, added.scope)


def _facts(message: Message) -> Iterator[tuple[str, object]]:
    """What was asked, without values; nothing if it is not recorded."""
    match message:
        case ChangeMember():
            yield "action", f"member {message.kind}"
            yield "member", message.node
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
            names = message.__struct_fields__[1:]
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

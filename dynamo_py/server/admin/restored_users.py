"""Decides which users, credentials and rights of a backup a restore may add. Pure.

A restore must never let anybody back in, so it adds an entry only if the cluster can prove that it
has never withdrawn it. It changes and removes nothing. An entry is left out in these cases:

1. The cluster has a tombstone for it, or another password for the user.
2. The backup is of this cluster. All its entries were here once, so a missing one was withdrawn.
3. The cluster has purged tombstones (`dynamo_py.cluster.maps.versioned_map`), and cannot tell any
more.
4. Users were restored here from another backup, unless that one is of the same cluster and ended
   before this one began. Otherwise an entry that only this backup has may have been withdrawn in
   between, possibly in a cluster that was itself restored. An entry of the kind `RESTORED` records
   the backup.
5. Its user, or the role that it assigns, is a different user with the same name. Removing a user
   deletes the tombstones of the credentials and rights, so case 1 does not cover these. Only two
   kinds of users are known to be the ones in the backup: the cluster's first user (version 1), and
   users that a restore has added, whose entries hold their own version as ``secret``. A user who is
   removed and added again has a higher version, also if a node of release 0.3 did it.

All new entries are stored in one write, so a restore of users is never half done.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

import msgspec

from dynamo_py.cluster.maps.access import (
    ENTRIES_MAX,
    KEPT_MAX,
    NOBODY,
    PASSWORD,
    SCOPE_BYTES_MAX,
    TOKEN,
    USER,
    AccessMap,
)
from dynamo_py.errors import InvalidRequest
from dynamo_py.server.access.authentication import is_password_hash
from dynamo_py.wire.client.backups import AccessOutcome
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import RIGHTS, ROLE

RESTORED = "restored"
"""The kind of the entry that records the newest restored backup of one cluster. It has no user, so
it gives no access. Its scope is the cluster's id, and its secret is ``ended_ms:digest``."""


class Source(NamedTuple):
    """The origin of a backup. Clients of release 0.3 do not state it."""

    cluster_id: str = ""
    began_ms: int = 0
    ended_ms: int = 0
    is_this_cluster: bool = False


class RestoredUsers:
    """The result of restoring ``saved`` onto ``known``."""

    def __init__(self, known: AccessMap, saved: Iterable[AccessEntry], source: Source) -> None:
        self.entries: list[AccessEntry] = []
        """The entries to store."""
        self.outcomes: list[AccessOutcome] = []
        """The outcome for each saved entry that the cluster does not have."""
        self._known = known
        self._source = source
        self._version = known.next_given_version
        self._users: dict[str, AccessEntry] = {}
        """The users of the backup that may get credentials and rights."""
        stored = known.entries
        self._tokens = {entry.scope for entry in stored if entry.kind == TOKEN}
        given = sum(entry.version % 2 for entry in stored if entry.kind != RESTORED)
        self._free = min(ENTRIES_MAX - given, KEPT_MAX - len(stored))
        saved = _given_in(saved)
        self._digest = sha256(msgspec.msgpack.encode(saved)).hexdigest()[:16]
        self._closed = self._why_closed()
        """Why nothing may be added; empty if something may."""
        self._names = {entry.user for entry in saved if entry.kind == USER}
        for entry in saved:
            if entry.kind == USER:
                self._restore_user(entry)
        for entry in saved:
            if entry.kind != USER:
                self._restore_part(entry)
        self._record_source()

    def _why_closed(self) -> str:
        source = self._source
        if source.is_this_cluster:
            return "removed from this cluster since the backup"
        if self._known.has_purged:
            return "this cluster has purged its record of removals, and may have removed it"
        for entry in self._known.entries:
            if entry.kind != RESTORED:
                continue
            ended_ms, _, digest = entry.secret.partition(":")
            if digest == self._digest:
                continue
            if not source.cluster_id or entry.scope != source.cluster_id.encode():
                return "users were restored here from a backup of another or an unknown cluster"
            if source.began_ms <= int(ended_ms):
                return "users were restored here from a backup that may be newer, and lacks it"
        return ""

    def _restore_user(self, saved: AccessEntry) -> None:
        name = saved.user
        here = self._known.stored(AccessEntry(name, 0, USER, b"", 0))
        if here is None:
            new = AccessEntry(name, 0, USER, b"", self._version, str(self._version))
            if self._add(new):
                self._users[name] = new
        elif not self._known.holds(here):
            self._leave_out(saved, "removed from this cluster")
        elif here.version == 1 or here.secret == str(here.version):
            self._users[name] = here

    def _restore_part(self, saved: AccessEntry) -> None:
        """Restore a credential, right or role."""
        name, kind = saved.user, saved.kind
        if name not in self._names:
            self._leave_out(saved, "the backup does not have this user", is_failure=True)
            return
        user = self._users.get(name) or self._known.user(name)
        if user is None:
            return  # The user's own outcome says why.
        new = saved._replace(user_version=user.version, version=self._version)
        if (here := self._known.stored(new)) is not None:
            if not self._known.holds(here):
                self._leave_out(saved, "withdrawn in this cluster")
            elif kind == PASSWORD and here.secret != saved.secret:
                self._leave_out(saved, "the user keeps the current password")
        elif self._closed:
            self._leave_out(saved, self._closed)
        elif name not in self._users:
            self._leave_out(saved, "this cluster has its own user of this name")
        elif kind == ROLE and saved.scope.decode(errors="replace") not in self._users:
            self._leave_out(saved, "the role is not restored, or is another one of this name")
        elif kind == TOKEN and saved.scope in self._tokens:
            self._leave_out(saved, "the token belongs or belonged to another user")
        elif self._add(new) and kind == TOKEN:
            self._tokens.add(saved.scope)

    def _add(self, new: AccessEntry) -> bool:
        """Add an entry that the cluster has no trace of, if that is allowed."""
        if self._closed:
            self._leave_out(new, self._closed)
        elif reason := _why_invalid(new):
            self._leave_out(new, reason, is_failure=True)
        elif len(self.entries) >= self._free:
            reason = f"the cluster is at its limit of {ENTRIES_MAX} users, credentials and rights"
            self._leave_out(new, reason, is_failure=True)
        else:
            self.entries.append(new)
            self.outcomes.append(AccessOutcome(new.user, new.kind, new.scope))
            return True
        return False

    def _leave_out(self, entry: AccessEntry, reason: str, *, is_failure: bool = False) -> None:
        self.outcomes.append(AccessOutcome(entry.user, entry.kind, entry.scope, reason, is_failure))

    def _record_source(self) -> None:
        """Record the backup even if it adds nothing, because an older one may have more."""
        source = self._source
        if self._closed:
            return
        secret = f"{source.ended_ms}:{self._digest}"
        new = AccessEntry("", 0, RESTORED, source.cluster_id.encode(), self._version, secret)
        here = self._known.stored(new)
        if here is None or source.ended_ms > int(here.secret.partition(":")[0]):
            self.entries.append(new)


def _given_in(saved: Iterable[AccessEntry]) -> list[AccessEntry]:
    """Return the latest entry of each thing, without those that the backup itself withdraws."""
    backup = NOBODY.merged(entry for entry in saved if entry.kind != RESTORED)
    names = {entry.user for entry in backup.entries if entry.kind == USER}
    # Entries without a user are kept, so that the report names them.
    return [entry for entry in backup.entries if backup.holds(entry) or entry.user not in names]


def _why_invalid(entry: AccessEntry) -> str:
    kind, scope = entry.kind, entry.scope
    if kind == USER:
        try:
            NOBODY.added(entry.user)
        except InvalidRequest as error:
            return error.message
    elif kind == PASSWORD:
        if scope or not is_password_hash(entry.secret):
            return "the backup does not have a valid scrypt hash"
    elif kind == TOKEN:
        if len(scope) != sha256().digest_size:
            return "the backup does not have a valid SHA-256"
    elif kind not in (*RIGHTS, ROLE):
        return "this release does not know this kind of right"
    elif len(scope) > SCOPE_BYTES_MAX:
        return f"the bucket and the prefix of a right have at most {SCOPE_BYTES_MAX} bytes"
    return ""

"""Decides which of a backup's users, credentials and rights a restore may add. It does no I/O.

A restore must never bring back access that was revoked. It therefore adds an entry only if the
cluster can prove that it has never revoked that entry, and it never changes or removes anything. An
entry is skipped in these cases:

1. The cluster has a tombstone for the entry, or a different password for the user.
2. The backup was taken from this cluster. All its entries existed here once, so any that is missing
   has been revoked.
3. The cluster has purged tombstones (see `dynamo_py.cluster.maps.versioned_map`), so it no longer
   knows which entries it has revoked.
4. Users were already restored here from another backup, unless that backup came from the same
   cluster and finished before this backup started. Otherwise, an entry that only this backup
   contains may have been revoked between the two, possibly in a cluster that was itself restored.
   An entry of the kind `RESTORED` records the newest backup restored from each cluster.
5. The entry's user, or the role that it assigns, is a different user with the same name. Removing a
   user deletes the tombstones of their credentials and rights, so case 1 does not cover this. Only
   two kinds of users are known to be the same as in the backup: the cluster's first user (version
   1), and users that a restore has added, whose entries store their own version in ``secret``. A
   user who is removed and added again gets a higher version, even if a node of release 0.3 made the
   change.

All new entries are stored in a single write, so restoring users is atomic.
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
"""The kind of entry that records the newest backup restored from a given cluster. Such an entry has
no user, so it grants no access. Its scope is that cluster's id, and its secret is
``ended_ms:digest``."""


class Source(NamedTuple):
    """The cluster and time from which a backup was taken. Clients of release 0.3 do not send
    this."""

    cluster_id: str = ""
    began_ms: int = 0
    ended_ms: int = 0
    is_this_cluster: bool = False


class RestoredUsers:
    """Computes the result of restoring a backup's entries (``saved``) onto a cluster's
    (``known``)."""

    def __init__(self, known: AccessMap, saved: Iterable[AccessEntry], source: Source) -> None:
        self.entries: list[AccessEntry] = []
        """The entries to store."""
        self.outcomes: list[AccessOutcome] = []
        """The outcome for each entry of the backup that the cluster does not already have."""
        self._known = known
        self._source = source
        self._version = known.next_given_version
        self._users: dict[str, AccessEntry] = {}
        """The backup's users whose credentials and rights may be restored."""
        stored = known.entries
        self._tokens = {entry.scope for entry in stored if entry.kind == TOKEN}
        # An entry with an odd version is in effect, and one with an even version is a tombstone.
        given = sum(entry.version % 2 for entry in stored if entry.kind != RESTORED)
        self._free = min(ENTRIES_MAX - given, KEPT_MAX - len(stored))
        """The number of entries that can be added within the cluster's limits."""
        saved = _current_entries(saved)
        self._digest = sha256(msgspec.msgpack.encode(saved)).hexdigest()[:16]
        self._blocked_reason = self._why_blocked()
        """The reason why this restore may add nothing at all, or "" if it may add entries."""
        self._names = {entry.user for entry in saved if entry.kind == USER}
        for entry in saved:
            if entry.kind == USER:
                self._restore_user(entry)
        for entry in saved:
            if entry.kind != USER:
                self._restore_part(entry)
        self._record_source()

    def _why_blocked(self) -> str:
        """Return the reason why nothing may be added (cases 2 to 4 above), or ""."""
        source = self._source
        if source.is_this_cluster:
            return "removed from this cluster since the backup"
        if self._known.has_purged:
            return "this cluster has purged its record of removals, and may have removed it"
        for entry in self._known.entries:
            if entry.kind != RESTORED:
                continue
            ended_ms, _, digest = entry.secret.partition(":")
            if digest == self._digest:  # The same users are being restored again.
                continue
            if not source.cluster_id or entry.scope != source.cluster_id.encode():
                return "users were restored here from a backup of another or an unknown cluster"
            if source.began_ms <= int(ended_ms):
                return "users were restored here from a backup that may be newer, and lacks it"
        return ""

    def _restore_user(self, saved: AccessEntry) -> None:
        """Add a user, or decide whether the cluster's user of that name is the same user."""
        name = saved.user
        # This lookup ignores the version, and also finds the tombstone of a removed user.
        existing = self._known.stored(
            AccessEntry(name, user_version=0, kind=USER, scope=b"", version=0)
        )
        if existing is None:
            version = self._version
            # The secret marks the user as added by a restore (case 5 above).
            new = AccessEntry(
                name, user_version=0, kind=USER, scope=b"", version=version, secret=str(version)
            )
            if self._add(new):
                self._users[name] = new
        elif not self._known.holds(existing):
            self._skip(saved, "removed from this cluster")
        elif existing.version == 1 or existing.secret == str(existing.version):
            # This is the cluster's first user, or a user that a restore has added.
            self._users[name] = existing

    def _restore_part(self, saved: AccessEntry) -> None:
        """Restore a credential, right or role."""
        name = saved.user
        kind = saved.kind
        if name not in self._names:
            self._skip(saved, "the backup does not have this user", is_failure=True)
            return
        user = self._users.get(name) or self._known.user(name)
        if user is None:
            return  # The outcome for the user already gives the reason.
        # Attach the entry to this cluster's user, whose version may differ from the backup's.
        new = saved._replace(user_version=user.version, version=self._version)
        # `stored` also finds a revoked entry, for which `holds` is false.
        if (existing := self._known.stored(new)) is not None:
            if not self._known.holds(existing):
                self._skip(saved, "withdrawn in this cluster")
            elif kind == PASSWORD and existing.secret != saved.secret:
                self._skip(saved, "the user keeps the current password")
        elif self._blocked_reason:
            self._skip(saved, self._blocked_reason)
        elif name not in self._users:
            self._skip(saved, "this cluster has its own user of this name")
        # The scope of a role is the name of the user whose rights it gives. The scope of a token is
        # its hash.
        elif kind == ROLE and saved.scope.decode(errors="replace") not in self._users:
            self._skip(saved, "the role is not restored, or is another one of this name")
        elif kind == TOKEN and saved.scope in self._tokens:
            self._skip(saved, "the token belongs or belonged to another user")
        elif self._add(new) and kind == TOKEN:
            self._tokens.add(saved.scope)

    def _add(self, new: AccessEntry) -> bool:
        """Add an entry that the cluster has no record of, if allowed. Return whether it was
        added."""
        if self._blocked_reason:
            self._skip(new, self._blocked_reason)
        elif reason := _why_invalid(new):
            self._skip(new, reason, is_failure=True)
        elif len(self.entries) >= self._free:
            reason = f"the cluster is at its limit of {ENTRIES_MAX} users, credentials and rights"
            self._skip(new, reason, is_failure=True)
        else:
            self.entries.append(new)
            self.outcomes.append(AccessOutcome(new.user, new.kind, new.scope))
            return True
        return False

    def _skip(self, entry: AccessEntry, reason: str, *, is_failure: bool = False) -> None:
        self.outcomes.append(AccessOutcome(entry.user, entry.kind, entry.scope, reason, is_failure))

    def _record_source(self) -> None:
        """Record that this backup was restored.

        This is needed even if it added nothing, because an older backup may contain entries that
        were revoked before this backup was taken.
        """
        source = self._source
        if self._blocked_reason:
            return
        secret = f"{source.ended_ms}:{self._digest}"
        # This entry belongs to no user. It replaces only the entry of a backup that ended earlier.
        new = AccessEntry("", 0, RESTORED, source.cluster_id.encode(), self._version, secret)
        existing = self._known.stored(new)
        if existing is None or source.ended_ms > int(existing.secret.partition(":")[0]):
            self.entries.append(new)


def _current_entries(saved: Iterable[AccessEntry]) -> list[AccessEntry]:
    """Return the latest version of each entry in the backup, except for revoked entries."""
    # `NOBODY` is the empty map of users. Merging into it keeps only the latest versions.
    backup = NOBODY.merged(entry for entry in saved if entry.kind != RESTORED)
    names = {entry.user for entry in backup.entries if entry.kind == USER}
    # Keep entries whose user is missing, so that the report lists them.
    return [entry for entry in backup.entries if backup.holds(entry) or entry.user not in names]


def _why_invalid(entry: AccessEntry) -> str:
    """Return the reason why a backup's entry is malformed, or "" if it is valid."""
    kind = entry.kind
    # A password has no scope, and the scope of a token is its hash.
    scope = entry.scope
    if kind == USER:
        try:
            NOBODY.added(entry.user)  # Adding the name to an empty map validates it.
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

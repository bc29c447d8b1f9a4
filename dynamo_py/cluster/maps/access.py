"""An immutable map of users, credentials and rights, which nodes merge entry by entry.

Each user, credential and right has an entry with a version. The version increases whenever the
entry is granted or revoked. An odd version means granted, an even version means revoked, and the
higher version wins a merge. Yu and Rostad describe this technique for sets in "A Low-Cost Set CRDT
Based on Causal Lengths" (2020). Here, a change also raises its version to the current time (see
`AccessMap.dated`), so that the later change of an entry wins after a network split.

Credentials and rights belong to one version of their user. A user who is removed and added again
starts without any, and the entries for the earlier version are deleted. Revoked entries are
eventually purged too (see `dynamo_py.cluster.maps.versioned_map`).

A role is a user whose rights can be granted to other users. Roles do not nest: a user does not
inherit the roles of a role.
"""

from __future__ import annotations

from collections.abc import Iterable

import mmh3
import msgspec

from dynamo_py.cluster.maps.versioned_map import Limit, VersionedMap
from dynamo_py.config import NAME_CHARACTERS_MAX
from dynamo_py.errors import InvalidRequest, WrongState, with_cause
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.reasons.kinds import Cause
from dynamo_py.wire.rights import (
    ADMIN,
    ADMIN_OF_ALL,
    EVERYTHING,
    RIGHTS,
    ROLE,
    Rights,
    Scopes,
)

USER = "user"
PASSWORD = "password"
TOKEN = "token"
ENTRIES_MAX = 5_000
"""Maximum total number of users, credentials and rights."""
SCOPE_BYTES_MAX = 2048
"""Maximum combined length of the bucket name and key prefix that a right applies to. It is limited
because nodes send all rights in one message."""
KEPT_MAX = 2 * ENTRIES_MAX
"""Maximum number of entries, including revoked entries. Revoked entries can only be purged while
all members are up."""
RESERVED = ("token", "cert", "file", "admin.token")
"""Names that a user cannot have. The first three are prefixes of credentials. The last is the user
name of a client that logs in with the token from a node's data directory."""

_Key = tuple[str, int, str, bytes]
_TOTAL_LIMIT = Limit(
    KEPT_MAX,
    f"{KEPT_MAX} users, credentials and rights were given since all members were up, which is the"
    " limit: bring back those that are down, or remove them if they are lost for good",
)
_encode = msgspec.msgpack.Encoder().encode


class AccessMap(VersionedMap[_Key, AccessEntry]):
    """An immutable map of users, credentials and rights. Every change produces a new map."""

    __slots__ = ("_by_token", "_granted", "_rights", "_users", "digest")

    FLOOR: _Key = ("", 0, "floor", b"")
    """The reserved key of the entry that holds the version floor, in its ``secret`` field."""

    def __init__(self, entries: Iterable[AccessEntry] = ()) -> None:
        found = sorted(entries)
        self._users = {entry.user: entry for entry in found if entry.kind == USER}
        super().__init__(entry for entry in found if not self._is_outdated(entry))
        self._granted: dict[str, list[AccessEntry]] = {}
        """The entries that are currently granted, by user name."""
        for entry in self._by_key.values():
            if self.holds(entry):
                self._granted.setdefault(entry.user, []).append(entry)
        self._by_token = {
            entry.scope: entry
            for given in self._granted.values()
            for entry in given
            if entry.kind == TOKEN
        }
        self._rights: dict[str, Rights] = {}
        """A cache of `rights`, which every request calls."""
        data = _encode(self.whole)
        self.digest = mmh3.hash64(data, signed=False)[0] if self._by_key else 0
        """A 64-bit hash of the map. Equal maps have equal digests, and an empty map has 0."""

    def _is_outdated(self, entry: AccessEntry) -> bool:
        """Return whether the entry belongs to an earlier version of its user."""
        user = self._users.get(entry.user)
        return entry.kind != USER and user is not None and entry.user_version < user.version

    def _key(self, entry: AccessEntry) -> _Key:
        # The user, the user's version, the kind and the scope.
        return entry[:4]

    def _precedence(self, entry: AccessEntry) -> tuple[int, str]:
        # If two passwords have the same version, either may win, but all nodes must agree.
        return (entry.version, entry.secret)

    def _is_deleted(self, entry: AccessEntry) -> bool:
        return not entry.version % 2

    def _scope(self, entry: AccessEntry) -> bytes:
        return entry.scope if entry.kind in RIGHTS else EVERYTHING

    def _floor_of(self, entry: AccessEntry) -> int:
        return int(entry.secret) if entry.secret.isdecimal() else 0

    def _floor_entry(self, version: int, floor: int) -> AccessEntry:
        return AccessEntry(*self.FLOOR, version, str(floor))

    # --- lookups ----------------------------------------------------------------------------------

    @property
    def users(self) -> list[str]:
        """The names of all users, including roles, in sorted order."""
        return [name for name, entry in self._users.items() if entry.version % 2]

    def is_user(self, name: str) -> bool:
        """Return whether a user with this name exists."""
        entry = self._users.get(name)
        return entry is not None and entry.version % 2 == 1

    def holds(self, entry: AccessEntry) -> bool:
        """Return whether ``entry`` still applies, that is, it was neither revoked nor replaced."""
        # An even version means revoked.
        if not entry.version % 2 or self._by_key.get(self._key(entry)) != entry:
            return False
        user = self.user(entry.user)
        return user is not None and (entry.kind == USER or entry.user_version == user.version)

    def stored(self, entry: AccessEntry) -> AccessEntry | None:
        """Return the map's entry with the same key as ``entry``, even if it has been revoked."""
        return self._by_key.get(self._key(entry))

    def user(self, name: str) -> AccessEntry | None:
        """Return the entry for the user itself, or None if there is no such user."""
        return self._users[name] if self.is_user(name) else None

    def password(self, name: str) -> AccessEntry | None:
        """Return the user's password entry, or None if the user has no password."""
        found = self._by_key.get((name, self._version(name), PASSWORD, b""))
        return found if found is not None and self.holds(found) else None

    def token(self, digest: bytes) -> AccessEntry | None:
        """Return the entry of the access token with this SHA-256 hash, or None if there is none."""
        return self._by_token.get(digest)

    def given(self, name: str, *kinds: str) -> list[AccessEntry]:
        """Return the entries of these kinds that were granted to the user directly, not to a
        role."""
        return [entry for entry in self._granted.get(name, ()) if entry.kind in kinds]

    def revoked(self, name: str, kind: str) -> list[bytes]:
        """Return the scope of each of a user's revoked entries of one kind, until it is purged."""
        entries = (each for each in self.entries if (each.user, each.kind) == (name, kind))
        return [each.scope for each in entries if not each.version % 2]

    @property
    def has_admin(self) -> bool:
        """Whether at least one user has the admin right for everything."""
        return any(EVERYTHING in self.rights(name).admin for name in self.users)

    def rights(self, name: str) -> Rights:
        """Return the user's rights, including the rights of the user's roles."""
        if not self.is_user(name):
            # Not cached, because certificates can carry any number of unknown names.
            return Rights()
        found = self._rights.get(name)
        if found is None:
            found = self._rights[name] = self._rights_of(name)
        return found

    def _rights_of(self, name: str) -> Rights:
        roles = [role.scope.decode(errors="replace") for role in self.given(name, ROLE)]
        given = [entry for each in {name, *roles} for entry in self.given(each, *RIGHTS)]
        scopes_by_right = []
        for index in range(len(RIGHTS)):
            sufficient = RIGHTS[index:]  # Each right includes the weaker rights.
            scopes = (entry.scope for entry in given if entry.kind in sufficient)
            scopes_by_right.append(_outermost_prefixes(scopes))
        return Rights(*scopes_by_right)

    def _version(self, name: str) -> int:
        user = self._users.get(name)
        return 0 if user is None else user.version

    # --- changes ----------------------------------------------------------------------------------

    @property
    def next_given_version(self) -> int:
        """The version to use for several new entries that are granted in one change."""
        return self._next_version() | 1  # An odd version means granted.

    def added(self, name: str) -> AccessEntry:
        """Return the entry that adds a user. Raises `InvalidRequest` or `WrongState`."""
        if not _is_valid_name(name):
            raise InvalidRequest(
                f"{name!r} cannot be a user's name: it has 1 to {NAME_CHARACTERS_MAX} printable"
                f" characters without a colon, and is not {', '.join(RESERVED)}"
            )
        if self.is_user(name):
            raise WrongState(
                f"there is a user {name} already: {command('security user password', name)} sets a"
                f" new password, {command('security user add', name, token=True)} adds a token"
            )
        # Version 0 means never granted, so toggling this entry grants it.
        return self._toggled(AccessEntry(name, user_version=0, kind=USER, scope=b"", version=0))

    def removed(self, name: str) -> AccessEntry:
        """Return the entry that removes a user, along with all the user's credentials and
        rights."""
        return self._toggled(self._require_user(name))

    def with_password(self, name: str, hashed: str) -> AccessEntry:
        """Return the entry that sets a user's password, replacing any previous password."""
        user_version = self._require_user(name).version
        new = self._toggled(AccessEntry(name, user_version, PASSWORD, scope=b"", version=0))
        # An odd version means granted, so replacing a password must not count as revoking it.
        return new._replace(version=new.version | 1, secret=hashed)

    def given_to(
        self, name: str, kind: str, scope: bytes, within: Scopes = ADMIN_OF_ALL
    ) -> AccessEntry:
        """Return the entry that grants a user an access token, a role or a right.

        If the user already has it, return the existing entry. ``within`` holds the key prefixes
        that the granting user administers, which determine that user's quota of entries.
        """
        if len(scope) > SCOPE_BYTES_MAX:
            raise InvalidRequest(
                f"the bucket and the prefix of a right have at most {SCOPE_BYTES_MAX} bytes"
            )
        user = self._require_user(name)
        if kind == ROLE:
            self._require_user(scope.decode(errors="replace"))
            if scope == name.encode():
                raise InvalidRequest(f"{name} cannot be the role of {name}: name another user")
        entry = self._current_or(AccessEntry(name, user.version, kind, scope, version=0))
        is_granted = entry.version % 2 == 1
        return entry if is_granted else self._toggled(entry, within)

    def withdrawn(self, name: str, kind: str, scope: bytes) -> AccessEntry:
        """Return the entry that revokes a user's access token, role or right.

        Raises `WrongState` if the user does not have it.
        """
        entry = self._current_or(
            AccessEntry(name, self._require_user(name).version, kind, scope, version=0)
        )
        is_granted = entry.version % 2 == 1
        if not is_granted:
            raise WrongState(f"{name} was not given that: `dyn-cli security user list` shows what")
        return self._toggled(entry)

    def dated(self, entry: AccessEntry, now_ms: int) -> AccessEntry:
        """Raise the version of a new entry to the time. Return a stored entry unchanged.

        A version only grows, and keeps its parity, so a wrong clock cannot reorder the changes that
        this map has seen.
        """
        # A restore recognises the cluster's first user by the version 1.
        if self.stored(entry) == entry or entry.version == 1:
            return entry
        return entry._replace(version=max(entry.version, now_ms - now_ms % 2 + entry.version % 2))

    def _current_or(self, entry: AccessEntry) -> AccessEntry:
        """Return the stored entry with the same key as ``entry``, or else ``entry`` itself."""
        return self._by_key.get(self._key(entry), entry)

    def _toggled(self, entry: AccessEntry, within: Scopes = ADMIN_OF_ALL) -> AccessEntry:
        """Return the entry that grants ``entry`` if it is revoked, and otherwise revokes it."""
        known = self._current_or(entry)
        version = self._next_version()
        # The parity says whether the entry is granted (odd) or revoked (even), so it has to flip.
        if version % 2 == known.version % 2:
            version += 1
        is_granted = version % 2 == 1
        if is_granted:
            live_limit = Limit(
                ENTRIES_MAX,
                f"there are {ENTRIES_MAX} users, credentials and rights, which is the limit: remove"
                " users, or give rights to roles",
            )
            self._check_limits(known, within, live_limit, _TOTAL_LIMIT)
        return known._replace(version=version)

    def _require_user(self, name: str) -> AccessEntry:
        user = self.user(name)
        if user is None:
            error = WrongState(f"there is no user {name!r}: `dyn-cli security user add` adds one")
            raise with_cause(error, Cause.UNKNOWN_USER)
        return user

    def _check(self) -> None:
        assert self.entries == sorted(self.entries)
        assert not any(self._is_outdated(entry) for entry in self.entries)
        assert all(self.holds(entry) for entry in self._by_token.values())


NOBODY = AccessMap()
"""The empty map, which a cluster without security uses."""


def first_admin(name: str) -> list[AccessEntry]:
    """Return the entries that create a cluster's first admin. Every node derives the same ones."""
    return [
        AccessEntry(name, user_version=0, kind=USER, scope=b"", version=1),
        AccessEntry(name, user_version=1, kind=ADMIN, scope=EVERYTHING, version=1),
    ]


def _outermost_prefixes(scopes: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the key prefixes in ``scopes`` that no other prefix in ``scopes`` covers."""
    found: list[bytes] = []
    # In sorted order, a prefix comes before all the longer prefixes that it covers.
    for scope in sorted(set(scopes)):
        if not scope.startswith(tuple(found)):
            found.append(scope)
    return tuple(found)


def _is_valid_name(name: str) -> bool:
    is_text = name.isprintable() and name == name.strip() and ":" not in name
    return is_text and 0 < len(name) <= NAME_CHARACTERS_MAX and name not in RESERVED

"""Users, their credentials and their rights: one immutable map, merged entry by entry.

Each user, credential and right has an entry with a version, which rises each time that it is given
or withdrawn: it is given while the version is odd. The higher version wins. So what one side of a
network split has withdrawn stays withdrawn when the split heals, unless it was given again on a
node that knew of the withdrawal. (Yu and Rostad 2020, "A Low-Cost Set CRDT Based on Causal
Lengths", describe this for sets.)

Credentials and rights belong to one version of their user. A user who is removed and added again
begins without any, and the entries of the earlier version are deleted. Those of what was withdrawn
go in time as well (`dynamo_py.cluster.maps.versioned_map`).

A role is a user whose rights others can be given. Roles of a role do not count.
"""

from __future__ import annotations

from collections.abc import Iterable

import mmh3
import msgspec

from dynamo_py.cluster.maps.versioned_map import Limit, VersionedMap
from dynamo_py.config import NAME_CHARACTERS_MAX
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.wire.peer.membership import AccessEntry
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
"""How many users, credentials and rights there can be."""
SCOPE_BYTES_MAX = 2048
"""How long the beginning of keys may be that a right is for. Each node sends all rights at once."""
KEPT_MAX = 2 * ENTRIES_MAX
"""Entries kept at most, also of what was withdrawn. Those go once all members are up."""
RESERVED = ("token", "cert", "file", "admin.token")
"""Names that no user can have. Credentials begin with the first three; the last one is the name of
whoever logs in with the token in a node's data directory."""

_Key = tuple[str, int, str, bytes]
_KEPT = Limit(
    KEPT_MAX,
    f"{KEPT_MAX} users, credentials and rights were given since all members were up, which is the"
    " limit: start those that are down, or remove them",
)
_encode = msgspec.msgpack.Encoder().encode


class AccessMap(VersionedMap[_Key, AccessEntry]):
    """An immutable map of what is given to whom; a change makes another map."""

    __slots__ = ("_by_token", "_given", "_rights", "_users", "digest")

    FLOOR: _Key = ("", 0, "floor", b"")
    """In place of a user's key. The entry holds the floor as ``secret``."""

    def __init__(self, entries: Iterable[AccessEntry] = ()) -> None:
        found = sorted(entries)
        self._users = {entry.user: entry for entry in found if entry.kind == USER}
        super().__init__(entry for entry in found if not self._is_outdated(entry))
        self._given: dict[str, list[AccessEntry]] = {}
        """The entries that are given now, by user."""
        for entry in self._by_key.values():
            if self.holds(entry):
                self._given.setdefault(entry.user, []).append(entry)
        self._by_token = {
            entry.scope: entry
            for given in self._given.values()
            for entry in given
            if entry.kind == TOKEN
        }
        self._rights: dict[str, Rights] = {}
        """A cache of `rights`, which each request looks up."""
        data = _encode(self.whole)
        self.digest = mmh3.hash64(data, signed=False)[0] if self._by_key else 0
        """64 bits, equal for equal maps; 0 for an empty one."""

    def _is_outdated(self, entry: AccessEntry) -> bool:
        """Whether the entry belongs to an earlier version of its user."""
        user = self._users.get(entry.user)
        return entry.kind != USER and user is not None and entry.user_version < user.version

    def _key(self, entry: AccessEntry) -> _Key:
        return entry[:4]

    def _precedence(self, entry: AccessEntry) -> tuple[int, str]:
        return (entry.version, entry.secret)  # Of two passwords that were set at once, either may.

    def _is_gone(self, entry: AccessEntry) -> bool:
        return not entry.version % 2

    def _scope(self, entry: AccessEntry) -> bytes:
        return entry.scope if entry.kind in RIGHTS else EVERYTHING

    def _floor_of(self, entry: AccessEntry) -> int:
        return int(entry.secret) if entry.secret.isdecimal() else 0

    def _floor_entry(self, version: int, floor: int) -> AccessEntry:
        return AccessEntry(*self.FLOOR, version, str(floor))

    # --- looking up ---------------------------------------------------------------------------

    @property
    def users(self) -> list[str]:
        """The names of the users, roles too, sorted."""
        return [name for name, entry in self._users.items() if entry.version % 2]

    def is_user(self, name: str) -> bool:
        """Whether there is a user of this name."""
        entry = self._users.get(name)
        return entry is not None and entry.version % 2 == 1

    def holds(self, entry: AccessEntry) -> bool:
        """Whether ``entry`` still applies: it was neither withdrawn nor replaced."""
        if not entry.version % 2 or self._by_key.get(self._key(entry)) != entry:
            return False
        user = self.user(entry.user)
        return user is not None and (entry.kind == USER or entry.user_version == user.version)

    def stored(self, entry: AccessEntry) -> AccessEntry | None:
        """Return the entry about the same thing as ``entry``, even if it is withdrawn."""
        return self._by_key.get(self._key(entry))

    def user(self, name: str) -> AccessEntry | None:
        """The user's own entry; None if there is no such user."""
        return self._users[name] if self.is_user(name) else None

    def password(self, name: str) -> AccessEntry | None:
        """The user's password; None without one."""
        found = self._by_key.get((name, self._version(name), PASSWORD, b""))
        return found if found is not None and self.holds(found) else None

    def token(self, digest: bytes) -> AccessEntry | None:
        """The token with this SHA-256; None if it is nobody's."""
        return self._by_token.get(digest)

    def given(self, name: str, *kinds: str) -> list[AccessEntry]:
        """The user's own entries of these kinds, without those of its roles."""
        return [entry for entry in self._given.get(name, ()) if entry.kind in kinds]

    @property
    def has_admin(self) -> bool:
        """Whether some user may do everything."""
        return any(EVERYTHING in self.rights(name).admin for name in self.users)

    def rights(self, name: str) -> Rights:
        """What the user may do, by itself and through its roles."""
        if not self.is_user(name):
            return Rights()  # Not kept: certificates may have any number of names.
        found = self._rights.get(name)
        if found is None:
            found = self._rights[name] = self._rights_of(name)
        return found

    def _rights_of(self, name: str) -> Rights:
        roles = [role.scope.decode(errors="replace") for role in self.given(name, ROLE)]
        given = [entry for each in {name, *roles} for entry in self.given(each, *RIGHTS)]
        return Rights(
            *(
                _widest(entry.scope for entry in given if RIGHTS.index(entry.kind) >= least)
                for least in range(len(RIGHTS))
            )
        )

    def _version(self, name: str) -> int:
        user = self._users.get(name)
        return 0 if user is None else user.version

    # --- changing -----------------------------------------------------------------------------

    @property
    def next_given_version(self) -> int:
        """The version for new entries that are given together."""
        return self._next_version() | 1

    def added(self, name: str) -> AccessEntry:
        """The entry of a new user; raises `InvalidRequest` or `WrongState`."""
        if not _is_name(name):
            raise InvalidRequest(
                f"{name!r} cannot be a user's name: it has 1 to {NAME_CHARACTERS_MAX} printable"
                f" characters without a colon, and is not {', '.join(RESERVED)}"
            )
        if self.is_user(name):
            raise WrongState(
                f"there is a user {name} already: `dyn-cli security user password` sets a new"
                f" password, `dyn-cli security user add {name} --token` adds a token"
            )
        return self._next(AccessEntry(name, 0, USER, b"", 0))

    def removed(self, name: str) -> AccessEntry:
        """The entry that removes a user, with all credentials and rights."""
        return self._next(self._needed(name))

    def with_password(self, name: str, hashed: str) -> AccessEntry:
        """The entry that gives a user a password, in place of any earlier one."""
        new = self._next(AccessEntry(name, self._needed(name).version, PASSWORD, b"", 0))
        return new._replace(version=new.version | 1, secret=hashed)

    def given_to(
        self, name: str, kind: str, scope: bytes, within: Scopes = ADMIN_OF_ALL
    ) -> AccessEntry:
        """The entry that gives a user a token, role or right; the present one if it is given.

        ``within`` says where the one who gives it is an admin.
        """
        if len(scope) > SCOPE_BYTES_MAX:
            raise InvalidRequest(
                f"the bucket and the prefix of a right have at most {SCOPE_BYTES_MAX} bytes"
            )
        user = self._needed(name)
        if kind == ROLE:
            self._needed(scope.decode(errors="replace"))
            if scope == name.encode():
                raise InvalidRequest(f"{name} cannot be the role of {name}: name another user")
        entry = self._known(AccessEntry(name, user.version, kind, scope, 0))
        return entry if entry.version % 2 else self._next(entry, within)

    def withdrawn(self, name: str, kind: str, scope: bytes) -> AccessEntry:
        """The entry that withdraws a token, role or right; raises `WrongState` if none is given."""
        entry = self._known(AccessEntry(name, self._needed(name).version, kind, scope, 0))
        if not entry.version % 2:
            raise WrongState(f"{name} was not given that: `dyn-cli security user list` shows what")
        return self._next(entry)

    def _known(self, entry: AccessEntry) -> AccessEntry:
        return self._by_key.get(self._key(entry), entry)

    def _next(self, entry: AccessEntry, within: Scopes = ADMIN_OF_ALL) -> AccessEntry:
        known = self._known(entry)
        version = self._next_version()
        version += version % 2 == known.version % 2
        if version % 2:
            there = Limit(
                ENTRIES_MAX,
                f"there are {ENTRIES_MAX} users, credentials and rights, which is the limit: remove"
                " users, or give rights to roles",
            )
            self._refuse_one_more(known, within, there, _KEPT)
        return known._replace(version=version)

    def _needed(self, name: str) -> AccessEntry:
        user = self.user(name)
        if user is None:
            raise WrongState(f"there is no user {name!r}: `dyn-cli security user add` adds one")
        return user

    def _check(self) -> None:
        assert self.entries == sorted(self.entries)
        assert not any(self._is_outdated(entry) for entry in self.entries)
        assert all(self.holds(entry) for entry in self._by_token.values())


NOBODY = AccessMap()
"""The map of a cluster without security."""


def first_admin(name: str) -> list[AccessEntry]:
    """The entries that a cluster begins with. They are the same on each node that makes them."""
    return [AccessEntry(name, 0, USER, b"", 1), AccessEntry(name, 1, ADMIN, EVERYTHING, 1)]


def _widest(scopes: Iterable[bytes]) -> tuple[bytes, ...]:
    """The scopes without those that lie within another one."""
    found: list[bytes] = []
    for scope in sorted(set(scopes)):
        if not scope.startswith(tuple(found)):
            found.append(scope)
    return tuple(found)


def _is_name(name: str) -> bool:
    is_text = name.isprintable() and name == name.strip() and ":" not in name
    return is_text and 0 < len(name) <= NAME_CHARACTERS_MAX and name not in RESERVED

"""Handles admin requests that read or change users and their rights. Any node can change them."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext

import trio

from dynamo_py.cluster.maps.access import PASSWORD, TOKEN, USER, AccessMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import InvalidRequest, NodeUnavailable, QuorumNotMet, WrongState
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.admin.change_order import InTurn, check_time
from dynamo_py.server.admin.restored_users import RestoredUsers, Source
from dynamo_py.server.admin.user_copies import UserCopies
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.wire.client.backups import Access, GetAccess, RestoreAccess, RestoreUsers
from dynamo_py.wire.client.users import (
    ADD,
    CHANGE,
    REMOVE,
    TOKEN_ID_CHARACTERS,
    ChangeGrant,
    ChangeUser,
    GetUsers,
    Grant,
    User,
    Users,
)
from dynamo_py.wire.levels import LEVEL_WITH_ACCESS, LEVEL_WITH_ORDERED_CHANGES
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN_OF_ALL, RIGHTS, ROLE, Scopes

CATCH_UP_S = 0.25
"""Maximum time to wait for the other nodes' users before a change is rejected."""
_UNCONFIRMED = (
    "some members have not confirmed this change, and may have accepted a conflicting one: check"
    " the users and passwords when all members are reachable"
)
_ON_ONE_MACHINE = "the change is in force, but only one machine has stored it so far"

log = get_logger("dynamo_py.server.admin.user_requests")


class UserRequests:
    """Handles the requests about users, credentials and rights on one node."""

    def __init__(
        self,
        membership: Membership,
        access_control: AccessControl | None,
        copies: UserCopies,
        wall_ms: Callable[[], int],
    ) -> None:
        """``access_control`` is None on a node without security."""
        self._membership = membership
        self._access_control = access_control
        self._copies = copies
        self._wall_ms = wall_ms
        self._lock = trio.Lock()
        self.handlers: ClientHandlers = {
            GetUsers: self.get,
            ChangeUser: self.change,
            ChangeGrant: self.change,
            GetAccess: self.get_access,
            RestoreAccess: self.restore_access,
            RestoreUsers: self.restore_users,
        }

    async def get(self, asked: GetUsers) -> Users:
        """Return all users with their rights."""
        known = self._control().users.now
        return Users([_user(known, name) for name in known.users])

    async def get_access(self, asked: GetAccess) -> Access:
        """Return all current users, credentials and rights. A node without security has none."""
        return Access(self._current_entries())

    def _current_entries(self) -> list[AccessEntry]:
        known = self._membership.state.access
        return [entry for entry in known.entries if known.holds(entry)]

    async def restore_access(self, message: RestoreAccess) -> Access:
        """Restore users for a client of release 0.3. Does nothing on a node without security."""
        if self._access_control is None:
            return Access([])
        return await self._restore(message.entries, Source(), is_trial=False)

    async def restore_users(self, message: RestoreUsers) -> Access:
        """Add those users, credentials and rights from a backup that were never revoked here.

        Raises `WrongState` on a node without security, `NodeUnavailable` if this node may have
        missed a removal, and `StorageError` if the entries cannot be stored. In all these cases,
        nothing is changed.
        """
        is_own = message.cluster_id == self._membership.state.cluster_id.hex()
        source = Source(message.cluster_id or "", message.began_ms, message.ended_ms, is_own)
        return await self._restore(message.entries, source, is_trial=message.is_trial)

    async def _restore(self, saved: list[AccessEntry], source: Source, *, is_trial: bool) -> Access:
        """Add the entries of a backup that `RestoredUsers` allows. ``is_trial`` is a dry run."""
        control = self._control()
        membership = self._membership
        async with self._lock:
            # Compare this node's users with the other members', to rule out a missed removal.
            agreement = await membership.agreement()
            known = control.users.now
            restored = RestoredUsers(known, saved, source)
            if restored.entries:
                self._refuse_older_nodes()
                if not membership.view.is_single_node and not agreement.has_current_users:
                    raise NodeUnavailable(
                        "this node's users are not in sync with a majority of the members, so it"
                        " may have missed a removal: restore again once they are up",
                        outcome="not_applied",
                    )
                if not is_trial:
                    new = await self._store(known.merged(restored.entries))
                    await self._spread(new, math.inf, revokes=False)
            return Access(self._current_entries(), restored.outcomes)

    async def _store(self, after: AccessMap) -> list[AccessEntry]:
        """Store and return the new entries of ``after``. The first change also stores the first
        admin."""
        stored = set(self._membership.state.access.entries)
        new = [entry for entry in after.entries if entry not in stored]
        await self._membership.state.decide(access=new)
        return new

    async def _spread(
        self, new: list[AccessEntry], timeout_s: float, *, revokes: bool, is_urgent: bool = False
    ) -> list[str]:
        """Store a change on other machines too, and return the warnings for the client.

        A lost revocation would give access back unnoticed, so it raises `QuorumNotMet` instead. A
        lost addition only denies access, and an operator may need a new token during an outage.
        """
        try:
            if await self._copies.spread(new, timeout_s, is_urgent=is_urgent):
                return []
        except QuorumNotMet:
            log.warning("a change of users or rights is stored on only this machine")
            if revokes:
                raise
            return [_ON_ONE_MACHINE, _UNCONFIRMED]
        return [_UNCONFIRMED]

    def _refuse_older_nodes(self) -> None:
        # Ignore nodes that are down, so that rights can still be revoked. They may miss the change.
        self._membership.view.require_support(LEVEL_WITH_ACCESS, "users", if_unknown="allow")

    def _control(self) -> AccessControl:
        if self._access_control is None:
            raise WrongState(
                "this node runs without security, where users have no meaning: start it with"
                " --security DIR"
            )
        return self._access_control

    async def change(
        self,
        message: ChangeUser | ChangeGrant,
        within: Scopes = ADMIN_OF_ALL,
        timeout_s: float = math.inf,
        turn: InTurn | None = None,
        caller: str | None = None,
    ) -> Users:
        """Change a user or a grant, and return the updated user, or no user after a removal.

        ``within`` contains the scopes on which the requesting user is an admin, and ``turn`` orders
        the change among those of other nodes. Raises `InvalidRequest` or `WrongState` if the change
        is not allowed, and `StorageError` if it cannot be stored. Raises `QuorumNotMet` if it takes
        access away and has reached no other machine. It is then in force on this node.
        """
        deadline_s = trio.current_time() + timeout_s
        control = self._control()
        if not (message.attempt and _revokes(message)):  # A retry needs its revoked entry.
            await self._membership.purge_deleted()  # This may free space for the new entry.
        self._refuse_older_nodes()
        hashed = ""
        if isinstance(message, ChangeUser) and message.password:
            hashed = await control.authentication.hashed(message.password)
        await self._catch_up(message, hashed, within)
        # Serialize changes, because only one of two changes with the same version would survive.
        async with turn or nullcontext(), self._lock:
            is_done = isinstance(message, ChangeUser) and await self._is_done(message, control)
            check_time(deadline_s)
            known = control.users.now
            now_ms = self._version_ms()
            entries = [] if is_done else _entries(known, message, hashed, within, now_ms)
            after = known.merged(known.dated(entry, now_ms) for entry in entries)
            if known.has_admin and not after.has_admin:
                raise WrongState(
                    "nobody could administer the cluster any more: first give another user admin"
                    " on everything"
                )
            new = [] if after is known else await self._store(after)
        left_s = max(0.0, deadline_s - trio.current_time())
        revokes = _revokes(message)
        is_urgent = revokes and isinstance(message, ChangeUser) and message.user == caller
        warnings = await self._spread(new, left_s, revokes=revokes, is_urgent=is_urgent)
        users = [_user(after, message.user)] if after.is_user(message.user) else []
        return Users(users, warnings)

    def _version_ms(self) -> int:
        """Return the time for a change, or 0 if it would beat an older member's later changes."""
        has_older = self._membership.view.members_last_seen_below(LEVEL_WITH_ORDERED_CHANGES)
        return 0 if has_older else self._wall_ms()

    async def _catch_up(
        self, message: ChangeUser | ChangeGrant, hashed: str, within: Scopes
    ) -> None:
        """Fetch the other nodes' users if ``message`` cannot be applied to this node's users.

        A client may send consecutive changes to different nodes. A grant can therefore arrive
        before this node has learned of the user that the same client has just added on another
        node.
        """
        try:
            _entries(self._control().users.now, message, hashed, within, 0)  # This stores nothing.
        except WrongState:
            with trio.move_on_after(CATCH_UP_S):
                await self._membership.fetch_state()

    async def _is_done(self, message: ChangeUser, control: AccessControl) -> bool:
        """Return whether this request is a retry of an add or a change that is stored already.

        The credential is compared, in case another client has added a user with the same name.
        A password that was stored again would get a higher version, and could replace a newer one.
        """
        name = message.user
        known = control.users.now
        if message.kind not in (ADD, CHANGE) or not message.attempt or not known.is_user(name):
            return False
        # A token is sent as its hash, which is stored as the scope of its entry.
        tokens = [each.scope.hex() for each in known.given(name, TOKEN)]
        if message.token and message.token.lower() not in tokens:
            return False
        if message.password:
            return await control.authentication.has_password(name, message.password)
        # Adding a token again changes nothing, so only an add is done. Without a credential, it has
        # created a user who has nothing.
        is_new = bool(message.token) or not known.given(name, PASSWORD, TOKEN, ROLE, *RIGHTS)
        return message.kind == ADD and is_new


def _revokes(message: ChangeUser | ChangeGrant) -> bool:
    """Return whether ``message`` takes access away. A new password revokes the previous one."""
    if isinstance(message, ChangeGrant):
        return message.is_withdrawn
    return message.kind == REMOVE or (message.kind == CHANGE and bool(message.password))


def _entries(
    known: AccessMap, message: ChangeUser | ChangeGrant, hashed: str, within: Scopes, now_ms: int
) -> list[AccessEntry]:
    """Return the access entries that apply ``message``. A retried removal may need none.

    ``hashed`` is the hash of the new password, or "". ``within`` has the scopes on which the
    requesting user is an admin.
    """
    if isinstance(message, ChangeGrant):
        return _grant(known, message, within)
    name = message.user
    if message.kind == REMOVE:
        if message.token:  # Revoke only this token, and keep the user.
            revoked = (each.hex() for each in known.revoked(name, TOKEN))
            is_revoked = any(each.startswith(message.token.lower()) for each in revoked)
            if message.attempt and is_revoked and not _tokens(known, name, message.token):
                return []  # This is a retry, and an earlier attempt has revoked the token.
            return [known.withdrawn(name, TOKEN, _token(known, name, message.token))]
        if message.attempt and known.revoked(name, USER):
            return []  # This is a retry, and an earlier attempt has removed the user.
        return [known.removed(name), *_role_withdrawals(known, name)]
    if message.kind not in (ADD, CHANGE):
        raise InvalidRequest(f"{message.kind!r}: use {ADD}, {CHANGE} or {REMOVE}")
    entries = []
    if message.kind == ADD:
        # The credentials refer to the user's final version.
        entries.append(known.dated(known.added(name), now_ms))
        known = known.merged(entries)
        # The removal of an earlier user has missed any assignment on the other side of a split.
        entries += _role_withdrawals(known, name)
    elif not (hashed or message.token):
        raise InvalidRequest("give a password or a token")
    if hashed:
        entries.append(known.with_password(name, hashed))
    if message.token:
        try:
            digest = bytes.fromhex(message.token)
        except ValueError:
            digest = b""
        if len(digest) != 32:
            raise InvalidRequest("a token is sent as its SHA-256: 64 hexadecimal digits")
        entries.append(known.given_to(name, TOKEN, digest))
    return entries


def _role_withdrawals(known: AccessMap, name: str) -> list[AccessEntry]:
    """Return the entries that revoke the role ``name`` from all users, for its removal or creation.

    A new user with the same name is a different user, whose rights must not be inherited by
    accident.
    """
    role = name.encode()
    others = [other for other in known.users if other != name]
    holders = [o for o in others if any(held.scope == role for held in known.given(o, ROLE))]
    return [known.withdrawn(other, ROLE, role) for other in holders]


def _grant(known: AccessMap, message: ChangeGrant, within: Scopes) -> list[AccessEntry]:
    """Return the entry that grants or withdraws a right. A retried withdrawal may need none."""
    if message.right not in (*RIGHTS, ROLE):
        raise InvalidRequest(f"there is no right {message.right!r}: use {', '.join(RIGHTS)}")
    if not message.is_withdrawn:
        return [known.given_to(message.user, message.right, message.scope, within)]
    if message.attempt and message.scope in known.revoked(message.user, message.right):
        return []  # An earlier attempt has withdrawn it.
    return [known.withdrawn(message.user, message.right, message.scope)]


def _tokens(known: AccessMap, name: str, beginning: str = "") -> list[bytes]:
    """Return the SHA-256 of each of the user's tokens whose hex digest has this ``beginning``."""
    tokens = (each.scope for each in known.given(name, TOKEN))
    return [token for token in tokens if token.hex().startswith(beginning.lower())]


def _token(known: AccessMap, name: str, beginning: str) -> bytes:
    """Return the SHA-256 of the user's access token whose hex digest starts with ``beginning``.

    Raises `WrongState` unless exactly one token matches.
    """
    tokens, found = _tokens(known, name), _tokens(known, name, beginning)
    if len(found) != 1:
        ids = ", ".join(token.hex()[:TOKEN_ID_CHARACTERS] for token in tokens) or "none"
        which = "several tokens that begin" if found else "no token that begins"
        raise WrongState(f"{name} has {which} with {beginning!r}: the tokens are {ids}")
    return found[0]


def _user(known: AccessMap, name: str) -> User:
    return User(
        name,
        bool(known.given(name, PASSWORD)),
        [each.scope.hex()[:TOKEN_ID_CHARACTERS] for each in known.given(name, TOKEN)],
        [Grant(each.kind, each.scope) for each in known.given(name, *RIGHTS, ROLE)],
    )

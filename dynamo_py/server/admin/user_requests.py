"""Answers admins' requests for users and their rights, which any node can change."""

from __future__ import annotations

import trio

from dynamo_py.cluster.maps.access import PASSWORD, TOKEN, AccessMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.admin.restored_users import RestoredUsers, Source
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
from dynamo_py.wire.levels import LEVEL_WITH_ACCESS, release_of
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN_OF_ALL, RIGHTS, ROLE, Scopes

CATCH_UP_S = 0.25
"""How long a change that does not fit this node's users waits for news from other nodes."""
POLL_S = 0.01


class UserRequests:
    """Answers these requests on one node."""

    def __init__(self, membership: Membership, access_control: AccessControl | None) -> None:
        """``access_control`` is None on a node without security."""
        self._membership = membership
        self._access_control = access_control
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
        """All users."""
        known = self._control().users.now
        return Users([_user(known, name) for name in known.users])

    async def get_access(self, asked: GetAccess) -> Access:
        """All that is given now; nothing on a node without security."""
        return Access(self._given())

    def _given(self) -> list[AccessEntry]:
        known = self._membership.state.access
        return [entry for entry in known.entries if known.holds(entry)]

    async def restore_access(self, message: RestoreAccess) -> Access:
        """Restore users for a client of release 0.3. Does nothing on a node without security."""
        if self._access_control is None:
            return Access([])
        return await self._restore(message.entries, Source(), is_trial=False)

    async def restore_users(self, message: RestoreUsers) -> Access:
        """Add the users, credentials and rights of a backup that were never withdrawn here.

        Raises `WrongState` on a node without security, `NodeUnavailable` if this node may have
        missed a removal, and `StorageError`. Nothing is changed then.
        """
        is_own = message.cluster_id == self._membership.state.cluster_id.hex()
        source = Source(message.cluster_id or "", message.began_ms, message.ended_ms, is_own)
        return await self._restore(message.entries, source, is_trial=message.is_trial)

    async def _restore(self, saved: list[AccessEntry], source: Source, *, is_trial: bool) -> Access:
        control, membership = self._control(), self._membership
        async with self._lock:
            known = control.users.now
            restored = RestoredUsers(known, saved, source)
            if restored.entries:
                self._refuse_older_nodes()
                if len(membership.view.nodes) > 1 and not membership.has_current_users:
                    raise NodeUnavailable(
                        "this node's users are not in sync with a majority of the members, so it"
                        " may have missed a removal: restore again once they are up",
                        outcome="not_applied",
                    )
                if not is_trial:
                    await self._store(known.merged(restored.entries))
            return Access(self._given(), restored.outcomes)

    async def _store(self, after: AccessMap) -> None:
        """Store the new entries of ``after``. The first change also stores the first admin."""
        stored = set(self._membership.state.access.entries)
        new = [entry for entry in after.entries if entry not in stored]
        await self._membership.state.decide(access=new)

    def _refuse_older_nodes(self) -> None:
        nodes = self._membership.view.nodes.values()
        # One that is down may miss the change: rights can be withdrawn all the same.
        if older := [node.name for node in nodes if 0 <= node.level < LEVEL_WITH_ACCESS]:
            raise WrongState(
                f"users need release {release_of(LEVEL_WITH_ACCESS)} on every node: upgrade"
                f" {', '.join(older)}"
            )

    def _control(self) -> AccessControl:
        if self._access_control is None:
            raise WrongState(
                "this node runs without security, where users have no meaning: start it with"
                " --security DIR"
            )
        return self._access_control

    async def change(
        self, message: ChangeUser | ChangeGrant, within: Scopes = ADMIN_OF_ALL
    ) -> Users:
        """Make a change, and return the user as he is then, if he remains.

        ``within`` says where the one who asks is an admin.
        Raises `InvalidRequest` or `WrongState` if the change is not allowed, and `StorageError` if
        it cannot be stored.
        """
        control = self._control()
        await self._membership.drop_gone()  # It may make room for the change.
        self._refuse_older_nodes()
        hashed = ""
        if isinstance(message, ChangeUser) and message.password:
            hashed = await control.authentication.hashed(message.password)
        await self._catch_up(message, hashed, within)
        # One at a time: of two changes with the same version only one would last.
        async with self._lock:
            if isinstance(message, ChangeUser) and await self._is_done(message, control):
                return Users([_user(control.users.now, message.user)])
            known = control.users.now
            after = known.merged(_entries(known, message, hashed, within))
            if known.has_admin and not after.has_admin:
                raise WrongState(
                    "nobody could administer the cluster any more: first give another user admin"
                    " on everything"
                )
            if after is not known:
                await self._store(after)
            return Users([_user(after, message.user)] if after.is_user(message.user) else [])

    async def _catch_up(
        self, message: ChangeUser | ChangeGrant, hashed: str, within: Scopes
    ) -> None:
        """Wait up to `CATCH_UP_S` until ``message`` can be applied to this node's users.

        A client sends consecutive changes to different nodes. So a grant can arrive here before the
        announcement of the user that the same client has just added on another node.
        """
        with trio.move_on_after(CATCH_UP_S):
            while len(self._membership.view.nodes) > 1:
                try:
                    _entries(self._control().users.now, message, hashed, within)
                    return
                except WrongState:
                    await trio.sleep(POLL_S)

    async def _is_done(self, message: ChangeUser, control: AccessControl) -> bool:
        """Whether an earlier attempt to add the user has succeeded, and not somebody else's."""
        name, known = message.user, control.users.now
        if message.kind != ADD or not message.attempt or not known.is_user(name):
            return False
        if message.password:
            return await control.authentication.has_password(name, message.password)
        tokens = [each.scope.hex() for each in known.given(name, TOKEN)]
        return message.token.lower() in tokens if message.token else True


def _entries(
    known: AccessMap, message: ChangeUser | ChangeGrant, hashed: str, within: Scopes
) -> list[AccessEntry]:
    """The entries that ``message`` makes; none if an earlier attempt has made them."""
    if isinstance(message, ChangeGrant):
        return _grant(known, message, within)
    name = message.user
    if message.kind == REMOVE:
        if message.token:
            return [known.withdrawn(name, TOKEN, _token(known, name, message.token))]
        return [] if message.attempt and not known.is_user(name) else _removal(known, name)
    if message.kind not in (ADD, CHANGE):
        raise InvalidRequest(f"{message.kind!r}: use {ADD}, {CHANGE} or {REMOVE}")
    made = []
    if message.kind == ADD:
        made.append(known.added(name))
        known = known.merged(made)
    elif not (hashed or message.token):
        raise InvalidRequest("give a password or a token")
    if hashed:
        made.append(known.with_password(name, hashed))
    if message.token:
        try:
            digest = bytes.fromhex(message.token)
        except ValueError:
            digest = b""
        if len(digest) != 32:
            raise InvalidRequest("a token is sent as its SHA-256: 64 hexadecimal digits")
        made.append(known.given_to(name, TOKEN, digest))
    return made


def _removal(known: AccessMap, name: str) -> list[AccessEntry]:
    """The entries that remove a user, and take the role away from everybody who has it.

    A later user of that name is somebody else: nobody should have those rights unasked.
    """
    role = name.encode()
    others = [other for other in known.users if other != name]
    having = [o for o in others if any(held.scope == role for held in known.given(o, ROLE))]
    return [known.removed(name), *(known.withdrawn(other, ROLE, role) for other in having)]


def _grant(known: AccessMap, message: ChangeGrant, within: Scopes) -> list[AccessEntry]:
    if message.right not in (*RIGHTS, ROLE):
        raise InvalidRequest(f"there is no right {message.right!r}: use {', '.join(RIGHTS)}")
    given = (message.user, message.right, message.scope)
    if not message.is_withdrawn:
        return [known.given_to(*given, within)]
    held = [entry.scope for entry in known.given(message.user, message.right)]
    return [] if message.attempt and message.scope not in held else [known.withdrawn(*given)]


def _token(known: AccessMap, name: str, beginning: str) -> bytes:
    """The SHA-256 of the user's only token that begins so."""
    tokens = [each.scope for each in known.given(name, TOKEN)]
    found = [token for token in tokens if token.hex().startswith(beginning.lower())]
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

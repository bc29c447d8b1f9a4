"""Users, credentials and rights."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import LIVE_NODE, Counter, Message, Name, Request, message, request
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, EVERYTHING, ROLE, Rights, admin_of

ADD = "add"
CHANGE = "change"
REMOVE = "remove"
TOKEN_ID_CHARACTERS = 12
"""Number of leading hexadecimal digits of its SHA-256 hash that identify an access token."""


class Grant(NamedTuple):
    """A right or role that was granted directly to a user, and not inherited from a role."""

    right: str
    """``read``, ``write``, ``admin`` or ``role``."""
    scope: bytes
    """The prefix of the routing keys that the right applies to, or empty for everything. For
    ``role``, the name of the role."""


class User(NamedTuple):
    """A user or a role. A role is a user whose rights other users can inherit."""

    name: str
    """The name of the user."""
    has_password: bool
    """Whether the user has a password."""
    tokens: list[str]
    """The user's access tokens. Each is identified by the first 12 hexadecimal digits of its
    SHA-256 hash."""
    grants: list[Grant]
    """The rights and roles that were granted directly to the user."""


@message(113, since=1, fields_before=(1, 1, 1, 1, 1, 1))
class Users(Message, frozen=True):
    """The reply to `GetUsers`, `ChangeUser` and `ChangeGrant`."""

    users: list[User]
    """The requested users. After a change, the list has only the changed user, or is empty if that
    user was removed."""
    warnings: list[str] = []
    """The risks of a change, which the client should log."""


def _visible_users(user: str, rights: Rights, asked: Message, answer: Users) -> Users:
    if EVERYTHING in rights.admin:
        return answer
    return Users([each for each in answer.users if each.name == user], answer.warnings)


@request(112, changes_state=False, needs=ANY_USER, shows=_visible_users, since=1)
class GetUsers(Request[Users], frozen=True):
    """Request the users and their rights.

    A user with ``admin`` on everything receives all users. Any other user receives only their own
    entry.
    """


@request(
    114, changes_state=True, needs=ADMIN_ALL, shows=_visible_users, since=1, delivery=LIVE_NODE
)
class ChangeUser(Request[Users], frozen=True):
    """Add or remove a user, or change a user's credentials."""

    kind: Name
    """``add`` creates the user. ``change`` replaces the password or adds another access token.
    ``remove`` removes the access token if ``token`` is set, and otherwise removes the user."""
    user: Name
    """The name of the user."""
    password: str = ""
    """The new password. Nodes store only its scrypt hash."""
    token: str = ""
    """The SHA-256 hash of a new access token, in hexadecimal. To remove a token, send the first
    digits of its hash."""
    attempt: Counter = 0
    """0 for the first attempt, and one higher for each retry. A retry succeeds if an earlier
    attempt has already made the change."""

    def __repr__(self) -> str:
        """Omit the password."""
        return f"ChangeUser({self.kind!r}, {self.user!r})"


@request(
    115,
    changes_state=True,
    needs=admin_of("granted_scope"),
    shows=_visible_users,
    since=1,
    delivery=LIVE_NODE,
)
class ChangeGrant(Request[Users], frozen=True):
    """Grant a right or a role to a user, or revoke it."""

    user: Name
    """The name of the user."""
    right: Name
    """``read``, ``write``, ``admin`` or ``role``."""
    scope: bytes
    """The prefix of the routing keys that the right applies to, or empty for everything. For
    ``role``, the name of the role."""
    is_withdrawn: bool = False
    """Whether to revoke the right instead of granting it."""
    attempt: Counter = 0
    """0 for the first attempt, and one higher for each retry. A retry succeeds if an earlier
    attempt has already made the change."""

    @property
    def granted_scope(self) -> bytes:
        """The scope on which the sender must have ``admin``.

        For a role this is everything, because a role can include any right.
        """
        return EVERYTHING if self.right == ROLE else self.scope

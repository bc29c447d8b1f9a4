"""Users, credentials and rights."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import Counter, Message, Name, Request, message, request
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, EVERYTHING, ROLE, Rights, admin_of

ADD = "add"
CHANGE = "change"
REMOVE = "remove"
TOKEN_ID_CHARACTERS = 12
"""Number of hexadecimal digits of a token's SHA-256 that identify it in messages."""


class Grant(NamedTuple):
    """A right that a user was given himself, not through a role."""

    right: str
    """As in `ChangeGrant`."""
    scope: bytes
    """As in `ChangeGrant`."""


class User(NamedTuple):
    """A user, or a role."""

    name: str
    has_password: bool
    tokens: list[str]
    """The beginning of the SHA-256 of each token, in hexadecimal."""
    grants: list[Grant]


@message(113, since=1)
class Users(Message, frozen=True):
    """The answer to `GetUsers`.

    Also to a change of a user or of a right: with that user alone, or with none after a removal.
    """

    users: list[User]


def _own_user(user: str, rights: Rights, asked: Message, answer: Users) -> Users:
    if EVERYTHING in rights.admin:
        return answer
    return Users([each for each in answer.users if each.name == user])


@request(112, needs=ANY_USER, shows=_own_user, since=1)
class GetUsers(Request[Users], frozen=True):
    """Ask for users and their rights. An admin of everything gets all, others only themselves."""


@request(114, needs=ADMIN_ALL, shows=_own_user, since=1)
class ChangeUser(Request[Users], frozen=True):
    """Add or remove a user, or change the credentials."""

    kind: Name
    """``add``; ``change``: a password replaces the former one, a token is a further one;
    ``remove``: the token if one is given, else the user."""
    user: Name
    password: str = ""
    """The new password; nodes keep its scrypt hash."""
    token: str = ""
    """The SHA-256 of a new token, in hexadecimal; to remove one, the beginning of that."""
    attempt: Counter = 0
    """0 for the first attempt; a later one succeeds where an earlier one has made the change."""

    def __repr__(self) -> str:
        """Without the password."""
        return f"ChangeUser({self.kind!r}, {self.user!r})"


@request(115, needs=admin_of("granted_scope"), shows=_own_user, since=1)
class ChangeGrant(Request[Users], frozen=True):
    """Give a user a right, or withdraw it."""

    user: Name
    right: Name
    """``read``, ``write``, ``admin`` or ``role``."""
    scope: bytes
    """The beginning of the routing keys that it is for, empty for everything; of a role, its
    name."""
    is_withdrawn: bool = False
    attempt: Counter = 0

    @property
    def granted_scope(self) -> bytes:
        """Where the right holds. A role may have any right."""
        return EVERYTHING if self.right == ROLE else self.scope

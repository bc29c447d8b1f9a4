"""What a user may do and know: one decision for each message, whichever way it has come in.

The message itself declares the right that it needs, and what its answer tells whom
(`dynamo_py.wire.messages`). `check` applies it before the message is carried out, and `shown`
afterwards.

    read on a key or prefix     gets, scans and explanations
    write                       puts and deletes; includes read
    admin on a bucket           its properties, and rights within it; includes write
    read on everything          stats of the whole cluster
    admin on everything         members, settings, users

Users who have logged in by their password change it without any right.
"""

from __future__ import annotations

from shlex import quote

from dynamo_py.config import BUCKET_BYTES_MAX
from dynamo_py.errors import PermissionDenied
from dynamo_py.wire.client.users import CHANGE, ChangeUser
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import DECLARED, Message
from dynamo_py.wire.rights import ADMIN, ADMIN_ALL, READ, WRITE, Rights, Scopes

NEEDS_CREDENTIAL = (
    "this cluster needs a credential: connect with credential='user:password' or 'token:…'"
    " (DYN_CREDENTIAL for dyn-cli), or with a certificate"
)


def check(user: str, rights: Rights, message: Message) -> Scopes:
    """Raise `PermissionDenied` if a user with these rights may not send ``message``.

    Returns where he has the right that it needs.
    """
    # What only nodes send is refused further in, and tells nobody but admins that it is.
    right, scopes = (DECLARED[type(message)].needs or ADMIN_ALL).of(message)
    allowed: Scopes = getattr(rights, right) if right else ()
    for scope in scopes:
        if not scope.startswith(allowed):
            raise PermissionDenied(_refusal(user, right, scope))
    return allowed


def is_own_password(user: str, message: ChangeUser) -> bool:
    """Whether the user only changes his own password, for which he needs no right."""
    return (message.kind, message.user) == (CHANGE, user) and not message.token


def shown(user: str, rights: Rights, asked: Message, answer: Message) -> Message:
    """``answer`` to ``asked`` without what a user with these rights may not know."""
    shows = DECLARED[type(asked)].shows
    return answer if shows is None else shows(user, rights, asked, answer)


def _refusal(user: str, right: str, scope: bytes) -> str:
    bucket, separator, _ = scope.partition(SEPARATOR)
    name = bucket[:BUCKET_BYTES_MAX].decode(errors="replace")
    where = f"bucket {name!r}" if separator else "the whole cluster"
    option = f"--bucket {quote(name)}" if separator else "--all"
    # To replace a value is to read it first, so this may answer a write.
    more = " (`write` includes it)" if right == READ and separator else ""
    return (
        f"{user} has no right to {_VERBS[right]} {where} here: an admin can give it with"
        f" `dyn-cli security grant {user} {right} {option}`{more}"
    )


_VERBS = {READ: "read", WRITE: "write to", ADMIN: "administer"}

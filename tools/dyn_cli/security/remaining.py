"""Finds the rights that still give a user some of the access that was revoked."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from dynamo_py.client.users import Grant, User, scope_of
from dynamo_py.wire.rights import RIGHTS


class Remaining(NamedTuple):
    """A right that overlaps with the revoked access."""

    holder: str
    """The user, or one of the user's roles."""
    grant: Grant
    is_complete: bool
    """Whether this right alone gives all of the revoked access."""


def remaining(users: Mapping[str, User], user: str, revoked: Grant | str) -> Iterator[Remaining]:
    """Yield the rights that overlap with a revoked right, or with the rights of a revoked role.

    ``users`` has only the users that the caller may see. The node that listed them may not know of
    the revocation yet, so the revoked right or role is skipped.
    """
    if user not in users:
        return
    if isinstance(revoked, Grant):
        lost: tuple[Grant, ...] = (revoked,)
    else:
        lost = users[revoked].grants if revoked in users else ()
    # A role does not pass on its own roles.
    for holder in (user, *(role for role in users[user].roles if role != revoked)):
        for grant in users[holder].grants if holder in users else ():
            if (holder, grant) != (user, revoked) and any(_overlaps(grant, each) for each in lost):
                yield Remaining(holder, grant, all(_includes(grant, each) for each in lost))


def _includes(grant: Grant, lost: Grant) -> bool:
    return _is_as_strong(grant, lost) and _scope(lost).startswith(_scope(grant))


def _overlaps(grant: Grant, lost: Grant) -> bool:
    is_narrower = _is_as_strong(grant, lost) and _scope(grant).startswith(_scope(lost))
    return is_narrower or _includes(grant, lost)


def _is_as_strong(grant: Grant, lost: Grant) -> bool:
    return RIGHTS.index(grant.right) >= RIGHTS.index(lost.right)


def _scope(grant: Grant) -> bytes:
    return scope_of(grant.bucket, grant.prefix, everything=grant.bucket is None)

"""Users and their rights, in the form that `Store.admin` returns."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client import users as wire
from dynamo_py.wire.client.buckets import TYPE_END
from dynamo_py.wire.keys import SEPARATOR, bucket_prefix, key_bytes
from dynamo_py.wire.rights import ROLE

log = get_logger("dynamo_py.client.users")


class _Scope(StrEnum):
    WHOLE_BUCKET = ""

    def __repr__(self) -> str:
        return "''"


WHOLE_BUCKET: Final[str] = _Scope.WHOLE_BUCKET
"""The prefix of a right on a whole bucket. It equals ``""``, but is a different object, so that
`scope_of` can warn of an empty variable, but not of the ``prefix`` of a `Grant`."""


class Grant(msgspec.Struct, frozen=True):
    """A right that has been granted to a user."""

    right: str
    """``read``, ``write`` or ``admin``. ``write`` includes ``read``, and ``admin`` includes
    both."""
    bucket: str | None = None
    """The bucket to which the right applies, or None for everything. A name that ends in ``/``
    stands for all buckets of that type."""
    prefix: str = WHOLE_BUCKET
    """The right applies only to keys that start with this prefix."""


class User(msgspec.Struct, frozen=True):
    """A user or a role. A role is a user whose rights are given to other users."""

    name: str
    has_password: bool
    tokens: tuple[str, ...]
    """The ids of the user's access tokens."""
    roles: tuple[str, ...]
    grants: tuple[Grant, ...]
    """The rights granted directly to this user, excluding rights that come from roles."""


def scope_of(bucket: str | None, prefix: str | bytes, *, everything: bool) -> bytes:
    """Return the routing key prefix to which a right applies.

    Raises `InvalidRequest` unless the arguments specify either a bucket or everything.
    """
    if not prefix and prefix is not WHOLE_BUCKET:
        # This cannot be an error, because "" is the argument's default in older releases.
        log.warning("an empty prefix stands for the whole bucket: omit it if you mean that")
    is_both_or_neither = everything == (bucket is not None)
    if is_both_or_neither or (prefix and everything):
        raise InvalidRequest("say what the right is for: everything, or a bucket and a prefix")
    if bucket is None:
        return b""
    # A name such as ``strong/`` stands for all buckets of that type. Its scope omits the separator
    # that ends a bucket's name, so that it matches all longer names.
    start = bucket_prefix(bucket)
    if not bucket.endswith(TYPE_END):
        return start + key_bytes(prefix)
    if prefix:
        raise InvalidRequest(f"{bucket} stands for all buckets of a type: it has no prefix")
    return start.removesuffix(SEPARATOR)


def has_wildcard(bucket: str | None, prefix: str | bytes) -> bool:
    """Return whether a scope looks like a pattern. A right treats ``*`` as a plain character."""
    return "*" in (bucket or "") or key_bytes(prefix).endswith(b"*")


def user_from(found: wire.User) -> User:
    """Convert a user from the wire format."""
    grants = [each for each in found.grants if each.right != ROLE]
    roles = [each.scope.decode(errors="replace") for each in found.grants if each.right == ROLE]
    return User(
        found.name,
        found.has_password,
        tuple(found.tokens),
        tuple(roles),
        tuple(_grant(each) for each in grants),
    )


def _grant(found: wire.Grant) -> Grant:
    bucket, _, prefix = found.scope.partition(SEPARATOR)
    name = bucket.decode(errors="replace") if bucket else None
    return Grant(found.right, name, prefix.decode(errors="surrogateescape") or WHOLE_BUCKET)

"""Backing up and restoring users and keys.

A backup reads keys with `Scan`. The messages here export users with the hashes of their
credentials, and restore users and keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from dynamo_py.causality import Sibling
from dynamo_py.causality.siblings import EXPIRY_FIELD, last_expire, stamp_in
from dynamo_py.wire.messages import (
    RECENT_NODE,
    AboutKeys,
    Counter,
    Delivery,
    Failure,
    Message,
    Name,
    NodeId,
    Request,
    Span,
    message,
    request,
    unless,
)
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN_ALL, Scopes, write_of


class AccessOutcome(NamedTuple):
    """The result of restoring one user, credential or right that the cluster did not have."""

    user: str
    """The name of the user."""
    kind: str
    """The kind of the restored entry, as in `AccessEntry.kind`."""
    scope: bytes
    """The scope of the restored entry, as in `AccessEntry.scope`."""
    reason: str = ""
    """The reason why the entry was skipped, or empty if it was added."""
    is_failure: bool = False
    """True if the entry was skipped because it is invalid or exceeds a limit. False if it was
    added, or skipped on purpose."""


@message(37, since=2, fields_before=(1, 1, 1))
class Access(Message, frozen=True):
    """The reply to `GetAccess`, `RestoreAccess` and `RestoreUsers`."""

    entries: list[AccessEntry]
    """The users, credentials and rights that are currently in effect.
    The protocol between nodes defines `AccessEntry`."""
    outcomes: list[AccessOutcome] = []
    """The results of a restore. If a user was skipped, the user's credentials and rights were
    skipped too, and are not listed separately."""


@request(36, changes_state=False, needs=ADMIN_ALL, since=2)
class GetAccess(Request[Access], frozen=True):
    """Request all users, their rights and the hashes of their credentials."""


@request(38, changes_state=True, needs=ADMIN_ALL, since=2)
class RestoreAccess(Request[Access], frozen=True):
    """Restore users like `RestoreUsers`, but without saying which backup they come from.

    Send `RestoreUsers` instead. When a node below level 3 handles this message, it also restores
    users and rights that have been removed from the cluster.
    """

    entries: list[AccessEntry]
    """The users, credentials and rights to restore, as returned by `GetAccess`."""


@request(143, changes_state=unless("is_trial"), needs=ADMIN_ALL, since=3, delivery=RECENT_NODE)
class RestoreUsers(Request[Access], frozen=True):
    """Restore users, credentials and rights from a backup.

    Entries that this cluster has ever removed are skipped, and existing entries are not changed.
    The request is atomic, and is safe to retry.
    """

    entries: list[AccessEntry]
    """The users, credentials and rights to restore, as returned by `GetAccess`."""
    cluster_id: Name | None
    """The id of the cluster that was backed up, in hexadecimal, or None if it is unknown."""
    began_ms: Span
    """The time when the backup started, in milliseconds since 1970."""
    ended_ms: Span
    """The time when the backup finished. The users were read between ``began_ms`` and this time."""
    is_trial: bool = False
    """Whether this is a dry run, which returns the results without changing anything."""


class SavedValue(NamedTuple):
    """One value of a key in a backup."""

    value: bytes
    """The value itself."""
    expires_ms: Counter
    """The expiry time in milliseconds since 1970, or 0 if the value never expires."""
    fields: dict[str, bytes]
    """The named fields that are stored with the value, such as its content type. If ``expire`` has
    set the expiry time, the field ``:expiry`` records when it was called. Nodes of level 3 ignore
    that field."""


def saved_value(sibling: Sibling) -> SavedValue:
    """Return a sibling's value, expiry time and fields, without the metadata of its write."""
    return SavedValue(sibling.value or b"", sibling.expires_ms, sibling.value_fields)


def without_saved_stamp(value: SavedValue) -> SavedValue:
    """Return ``value`` without its expiry stamp, for a comparison with `saved_value`."""
    return value._replace(fields={k: v for k, v in value.fields.items() if k != EXPIRY_FIELD})


def last_saved_expire(values: Iterable[SavedValue]) -> int:
    """Return the timestamp of the latest `expire` that ``values`` record, or 0 if there is none."""
    return last_expire(stamp_in(each.fields) for each in values)


class SavedKey(NamedTuple):
    """A key in a backup, with all of its values."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    timestamp: Counter
    """The hybrid timestamp of the key's newest value. It is stored with the restored values, so
    that a later restore can determine which data is newer."""
    write_id: NodeId
    """A 16-byte id for the write, as in `Put`. Keep the id when you retry, and use a new id if you
    want to restore the key again."""
    values: list[SavedValue]
    """The key's values (siblings), oldest first."""


RESTORED = 0
"""The saved values have been written to the key."""
SAME = 1
"""The key already had the saved values."""
YOUNGER = 2
"""The key has newer data than the backup, and was left unchanged."""
EXPIRED = 3
"""All of the saved values have expired since the backup was taken."""
OLDER = 4
"""In a dry run: the key has older data than the backup, which a restore would replace."""
ABSENT = 5
"""In a dry run: the key has no value, so a restore would create it."""


@message(118, since=2, fields_before=(3, 3, 3, 3))
class RestoredMany(Message, frozen=True):
    """The reply to `RestoreMany`. Each key succeeds or fails independently of the others."""

    outcomes: list[Counter | None]
    """One result per key, in request order, or None if the key failed. 0: restored. 1: it already
    had the saved values. 2: it has newer data, and was left unchanged. 3: the saved values have
    expired. A dry run can also return 4 (the key has older data) and 5 (the key has no value)."""
    failures: list[Failure]
    """One error for each None in ``outcomes``, in the same order."""
    now: Counter
    """The node's current time, as a hybrid timestamp."""
    has_transactions: bool = False
    """Whether the cluster has ever run a transaction. If so, restoring only some keys may bring
    back only a part of a transaction."""


@request(
    39,
    changes_state=unless("is_trial"),
    needs=write_of("keys"),
    about_keys=AboutKeys("bulk", writes=True),
    since=2,
    fields_before=(4, 4, 4),
    delivery=Delivery("first_key", "arbiter"),
)
class RestoreMany(Request[RestoredMany], frozen=True):
    """Restore up to 128 keys from a backup.

    Each key is restored atomically, with all of its siblings. The receiving node must be a primary
    of every key. A restored value counts as a new write, so an earlier delete does not hide it.
    """

    saved: list[SavedKey]
    """The keys to restore, with their values."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    since: Counter = 0
    """Selects which existing keys are left unchanged. With 0, the backup is merged, and a key stays
    unchanged if it has newer data than the backup. Any other value is a hybrid timestamp, and a key
    stays unchanged only if it was written after that time. All other keys are then overwritten,
    even if they already have the saved values, and get a timestamp later than ``since``."""
    is_trial: bool = False
    """Whether this is a dry run, which returns the result for each key without writing it."""
    is_once: bool = False
    """Whether the client guarantees that it uses each write id for only one write. If so, the node
    skips a key whose record shows that it has had a write with this id. A delayed attempt then
    cannot undo a later delete."""

    @property
    def keys(self) -> Scopes:
        """The routing keys that this request writes."""
        return tuple(each.key for each in self.saved)

    @property
    def first_key(self) -> bytes | None:
        """The key that the client uses to choose a node, or None if there are no keys."""
        return self.saved[0].key if self.saved else None

    @property
    def upload_bytes(self) -> int:
        """The total size of the values, which counts towards the node's upload quota."""
        return sum(len(value.value) for each in self.saved for value in each.values)

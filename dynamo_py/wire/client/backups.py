"""What backups need beside `Scan`: users with the hashes of their credentials, and whole keys."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.causality import Sibling, SiblingWithFields
from dynamo_py.wire.messages import (
    AboutKeys,
    Counter,
    Failure,
    Message,
    Name,
    NodeId,
    Request,
    Span,
    message,
    request,
)
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN_ALL, Scopes, write_of


class AccessOutcome(NamedTuple):
    """The outcome of restoring a user, credential or right that the cluster does not have."""

    user: str
    kind: str
    """As in `AccessEntry`."""
    scope: bytes
    """As in `AccessEntry`."""
    reason: str = ""
    """Why it is left out; empty if it is added."""
    is_failure: bool = False
    """Whether it is left out because it is invalid or exceeds a limit, and not on purpose."""


@message(37, since=2, fields_before=(1, 1, 1))
class Access(Message, frozen=True):
    """The answer to `GetAccess`, `RestoreAccess` and `RestoreUsers`."""

    entries: list[AccessEntry]
    """Users, credentials and rights that are given now."""
    outcomes: list[AccessOutcome] = []
    """The result of a restore. The outcome of a user who is left out also covers the user's
    credentials and rights."""


@request(36, needs=ADMIN_ALL, since=2)
class GetAccess(Request[Access], frozen=True):
    """Ask for all users, rights, and hashes of credentials."""


@request(38, needs=ADMIN_ALL, since=2)
class RestoreAccess(Request[Access], frozen=True):
    """Like `RestoreUsers`, for a backup of unknown origin.

    Do not send it: nodes below level 3 also add the entries that were withdrawn.
    """

    entries: list[AccessEntry]


@request(143, needs=ADMIN_ALL, since=3)
class RestoreUsers(Request[Access], frozen=True):
    """Add the users, credentials and rights of a backup that this cluster has never withdrawn.

    Existing entries are not changed. The request is atomic, and may be repeated.
    """

    entries: list[AccessEntry]
    cluster_id: Name | None
    """The id of the cluster that was backed up, in hexadecimal; None if it is unknown."""
    began_ms: Span
    """When the backup was started, in milliseconds since 1970."""
    ended_ms: Span
    """When it was finished. Its users were read at some time in between."""
    is_trial: bool = False
    """Whether to return the outcomes without changing anything."""


class SavedValue(NamedTuple):
    """A value as it was."""

    value: bytes
    expires_ms: Counter
    """When it expires, in milliseconds since 1970; 0: never."""
    fields: dict[str, bytes]
    """Its named fields."""


def saved_value(sibling: Sibling) -> SavedValue:
    """Return the value of a sibling, without the details of its write."""
    fields = dict(sibling.fields) if isinstance(sibling, SiblingWithFields) else {}
    return SavedValue(sibling.value or b"", sibling.expires_ms, fields)


class SavedKey(NamedTuple):
    """A key as it was."""

    key: bytes
    timestamp: Counter
    """The hybrid timestamp of its youngest value. The restored values remember it, and later
    restores compare with it."""
    write_id: NodeId
    """As in `Put`: the same in each attempt to restore the key, and another one in each restoration
    that is wanted."""
    values: list[SavedValue]
    """Its siblings, oldest first."""


RESTORED = 0
"""The key is as it was saved, since it has been written now."""
SAME = 1
"""It was so already."""
YOUNGER = 2
"""What the key has now was written later, and stays."""
EXPIRED = 3
"""All its values have expired since they were saved."""
OLDER = 4
"""In a trial: the key has something older, which would be replaced."""
ABSENT = 5
"""In a trial: the key has no value, and would get some."""


@message(118, since=2)
class RestoredMany(Message, frozen=True):
    """The answer to `RestoreMany`. Some keys may be restored, and others not."""

    outcomes: list[Counter | None]
    """For each key 0: it was written; 1: it was as saved already; 2: it has something younger,
    which stays; 3: what was saved has expired. In a trial 4: it has something older; 5: it has
    nothing. None for a failure."""
    failures: list[Failure]
    """The failures, in the same order."""
    now: Counter
    """The node's hybrid timestamp."""


@request(
    39,
    needs=write_of("keys"),
    about_keys=AboutKeys("bulk", writes=True),
    since=2,
    fields_before=(4, 4, 4),
)
class RestoreMany(Request[RestoredMany], frozen=True):
    """Make keys what they were: each with all its siblings, or not at all.

    The node must be a primary of each of them. A restored value is a new write: no earlier delete
    hides it.
    """

    saved: list[SavedKey]
    ring: int
    """As in `Put`."""
    since: Counter = 0
    """Where it is given, what was written later than the values were is replaced as well, unless it
    is younger than this hybrid timestamp. Then every key is written, at a later time."""
    is_trial: bool = False
    """Whether only to say what would become of each key."""
    is_once: bool = False
    """Whether the client uses each write id for one write only. A key that knows the id is then not
    written again, so a delayed attempt cannot undo a later delete."""

    @property
    def keys(self) -> Scopes:
        """The keys that it writes to."""
        return tuple(each.key for each in self.saved)

    @property
    def first_key(self) -> bytes | None:
        """The key by which the client chooses a node, or None if there are no keys."""
        return self.saved[0].key if self.saved else None

    @property
    def upload_bytes(self) -> int:
        """The total size of the values, which counts towards the node's upload quota."""
        return sum(len(value.value) for each in self.saved for value in each.values)

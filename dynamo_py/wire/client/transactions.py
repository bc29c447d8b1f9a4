"""Transactions."""

from __future__ import annotations

from typing import Final

import msgspec

from dynamo_py.wire.messages import (
    AboutKeys,
    Counter,
    Delivery,
    Done,
    NodeId,
    Request,
    Span,
    message,
    request,
)
from dynamo_py.wire.rights import WRITE, Need, Scopes

KEYS_MAX: Final = 64
"""Maximum number of keys that one transaction reads or writes."""
NAMES_BYTES_MAX: Final = 128 * 1024
"""Maximum total size of a transaction's routing keys."""
VALUES_BYTES_MAX: Final = 1024 * 1024
"""Maximum total size of a transaction's new values and their named fields."""


class CommitPart(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A transaction's condition for one key, and its write to that key."""

    key: bytes
    """The routing key, which must be in a strong bucket."""
    context: bytes | None
    """The context of the transaction's read. If it is empty, the key must have no value. If it is
    None, the key may have any state."""
    writes: bool = False
    """Whether to write ``value``. Otherwise, the transaction only checks ``context``."""
    value: bytes | None = None
    """The new value, or None to delete the key."""
    ttl_ms: Span = 0
    """As in `Put`."""
    expires_ms: Counter | None = None
    """As in `Put`."""
    expiry_seen: Counter | None = None
    """As in `Put`."""
    fields: dict[str, bytes] = {}
    """Named fields to store with the value, such as its content type."""

    @property
    def size_bytes(self) -> int:
        """The size that counts towards `VALUES_BYTES_MAX`."""
        fields_bytes = sum(len(name.encode()) + len(each) for name, each in self.fields.items())
        return len(self.value or b"") + fields_bytes


@request(
    230,
    changes_state=True,
    needs=Need(WRITE, "written_keys", reads="keys"),
    about_keys=AboutKeys("bulk", writes=True, is_aged=True),
    nodes_ask=True,
    since=4,
    delivery=Delivery(
        "first_key",
        "arbiter",
        has_rounds=True,
        skips_old_nodes=True,
        if_unknown="transactions need release 0.5",
    ),
)
class Commit(Request[Done], frozen=True):
    """Apply writes to several strong keys atomically, if all contexts match.

    Each key is described by one `CommitPart`. Send the request to the first primary of the first
    part's key, and retry it like a `Put`.

    If a key has changed since it was read, the request fails with `ConditionFailed`, and the fact
    ``part`` is that key's index in ``parts``. If another transaction has locked the key, the
    failure also has the fact ``is_held``, and the same parts may succeed later.

    From level 6 on, the reply to a successful commit can also be `DoneDegraded`.
    """

    parts: list[CommitPart]
    """One part for each key, at most 64. If the transaction writes any key, the first part must be
    a write, because the write to that key decides whether the whole transaction commits."""
    write_id: NodeId
    """A write id, as in a `Put` to a strong bucket. The id may belong to a *lane*, a numbered
    series of one client's writes (see "Write ids"). Each key remembers only the last write of a
    lane, so no other write of that lane may be in flight for any of these keys."""
    attempt: Counter
    """As in `Put`."""
    ring: int
    """The `Ring.digest` that the client used to choose this node, or 0 if it used no ring."""
    age_ms: Span = 0
    """As in `Put`."""

    @property
    def keys(self) -> Scopes:
        """All routing keys."""
        return tuple(part.key for part in self.parts)

    @property
    def written_keys(self) -> Scopes:
        """The routing keys that are written."""
        return tuple(part.key for part in self.parts if part.writes)

    @property
    def first_key(self) -> bytes | None:
        """The first key (the anchor), which the client uses to choose a node."""
        return self.parts[0].key if self.parts else None

    @property
    def upload_bytes(self) -> int:
        """The total size of the new values and their named fields."""
        return sum(part.size_bytes for part in self.parts)


@message(245, since=6)
class DoneDegraded(Done, frozen=True):
    """The reply to a `Commit` whose writes may be on only one of two machines.

    The transaction has committed, but the loss of that machine's disk can undo it. A receiver of an
    earlier level gets `Done` instead.
    """


def in_commit_order(parts: list[CommitPart]) -> list[CommitPart]:
    """Sort ``parts`` so that the anchor is the smallest written key.

    Transactions over the same keys then share their anchor, and never hold each other's anchor.
    """
    return sorted(parts, key=lambda part: (not part.writes, part.key))

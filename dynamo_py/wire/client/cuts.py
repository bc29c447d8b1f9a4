"""Consistent cuts.

A *cut* is a consistent snapshot of some keys: if it contains a write, it also contains the writes
that preceded that write. Pass its id to `Scan` or `ReadChanges` to read the snapshot while clients
continue to write.
"""

from __future__ import annotations

from typing import Final

from dynamo_py.wire.messages import Counter, Delivery, Done, Message, Request, message, request
from dynamo_py.wire.rights import ANY_USER, read_of

LEASE_S: Final = 60.0
"""How long a node keeps a cut after it was taken or last renewed."""
PREFIXES_MAX: Final = 1024
"""Maximum number of prefixes in one cut."""
OUTSIDE_HOME: Final = (
    "strong buckets that are read outside their home region, or while it moves, may have half of a"
    " transaction; connect to the home region"
)
"""The reason why a state that may split a transaction is not a cut."""


@message(166, since=3, fields_before=(2, 2, 2, 2))
class TakenCut(Message, frozen=True):
    """The reply to `TakeCut`."""

    cut: bytes
    """The id of the cut."""
    time_ms: Counter
    """The cluster's time at the cut, in milliseconds since 1970."""
    is_outside_home: bool = False
    """Whether the cut reads strong keys from replicas outside their home region. These replicas are
    updated asynchronously, so the cut may contain only some writes of a transaction."""
    has_transactions: bool = False
    """Whether the cluster has ever run a transaction, or an unreachable home may have."""


@request(165, changes_state=True, needs=read_of("prefixes"), since=3, fields_before=(1, 1, 1, 1))
class TakeCut(Request[TakenCut], frozen=True):
    """Take a cut, which the nodes keep for one minute.

    It fails with ``QuorumNotMet`` if a partition has no majority of in-sync replicas, and with
    ``Overloaded`` if there are too many cuts.
    """

    prefixes: tuple[bytes, ...]
    """Between 1 and 1,024 prefixes of the routing keys that the cut covers."""
    may_split_transactions: bool = False
    """Whether to accept a cut that may contain only some writes of a transaction. That is the case
    if `TakenCut` would have both ``is_outside_home`` and ``has_transactions``. Without this field,
    the request then fails with `WrongState`."""


@request(
    254,
    changes_state=True,
    needs=read_of("prefixes"),
    nodes_ask=True,
    since=5,
    delivery=Delivery(
        "meeting_partition",
        "fast arbiter",
        has_rounds=True,
        shares_cuts=True,
        uses_quota=True,
        if_unknown="snapshots need release 0.6",
    ),
)
class OpenSnapshot(Request[TakenCut], frozen=True):
    """Like `TakeCut`, but for a program that needs one exact state.

    A `Scan` with the returned id may read any range repeatedly, and fails with ``SnapshotLost``
    instead of returning current records. Concurrent requests to one node share a cut, but each gets
    its own id to renew and release. The request fails with ``WrongState`` if it covers strong keys
    outside their home region.

    In a ``last_write_wins`` bucket, skip the keys in `ScanPage.deleted_last` yourself.
    """

    prefixes: tuple[bytes, ...]
    """Between 1 and 1,024 prefixes of the routing keys that the snapshot covers."""
    may_forward: bool = False
    """Whether the node should pass the request on to the first primary of partition 0 that is up.
    Clients ask that node directly, in order to share cuts. It has no effect after a login."""

    @property
    def meeting_partition(self) -> int:
        """The partition at whose arbiter concurrent snapshots meet, to share a cut."""
        return 0


@request(167, changes_state=True, needs=ANY_USER, since=3)
class RenewCut(Request[Done], frozen=True):
    """Keep a cut for one minute from now.

    The request has no effect if the nodes have already discarded the cut, or if it belongs to
    another user.
    """

    cut: bytes
    """The id of the cut."""


@request(168, changes_state=True, needs=ANY_USER, since=3, delivery=Delivery(shares_cuts=True))
class ReleaseCut(Request[Done], frozen=True):
    """Discard a cut. The request has no effect if the cut belongs to another user, or is gone."""

    cut: bytes
    """The id of the cut."""

"""The history of a run: the clients' writes and reads, and the final values of each key.

In a register workload, each put writes a unique value, which also serves as the name of the write.
Any value that a read returns therefore identifies the write that stored it. Deletes have names too,
but no values.

A history must contain every write that was sent. A write that got no reply has the outcome
`Outcome.UNKNOWN`. Names are never reused. Times are in virtual seconds, on one clock for all
clients.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from dynamo_py.cluster.maps.regions import DEFAULT_NAME


class Outcome(Enum):
    """The result of a write, as far as its client knows."""

    ACKNOWLEDGED = "acknowledged"
    UNKNOWN = "unknown"
    """The write may have taken effect, or may do so later."""
    NOT_APPLIED = "not applied"
    """The write has not taken effect, and never will."""


@dataclass(frozen=True, slots=True)
class RecordedWrite:
    """One put or delete by a client, including all of its retries."""

    key: str
    write: str
    """The unique name of the write. For a put, this is also the value."""
    is_delete: bool
    saw: frozenset[str]
    """The names of the writes that this write's context was issued for.

    These are the writes whose values a get returned, or the client's own previous write if the
    context came from its reply. The context also covers, transitively, all writes that they saw.
    The set is empty for a write without a context.
    """
    client: str
    began_s: float
    ended_s: float
    outcome: Outcome
    degraded: bool
    """Whether too few primaries acknowledged the write to guarantee that later reads see it."""
    is_forced: bool = False
    """Whether the write unconditionally replaces the key's value. This applies only to strong
    buckets. In other buckets, a write replaces only the values that its context covers."""
    found: frozenset[str] | None = None
    """The key's actual value, if a strong bucket rejected the write because its context did not
    match that value."""
    region: str = DEFAULT_NAME
    """The region of the client."""
    is_everywhere: bool = False
    """Whether the write used ``w="everywhere"``."""

    def is_promised_in(self, region: str) -> bool:
        """Return whether later reads in ``region`` must see this write, unless degraded."""
        is_complete = self.outcome is Outcome.ACKNOWLEDGED and not self.degraded
        return is_complete and (self.is_everywhere or self.region == region)


@dataclass(frozen=True, slots=True)
class RecordedRead:
    """One read of a key that received a reply."""

    key: str
    client: str
    found: frozenset[str]
    """The returned values: usually one, several if there are siblings, and none if the key is
    missing or deleted."""
    began_s: float
    ended_s: float
    degraded: bool
    """Whether the reply warned that it may be missing acknowledged writes."""
    is_listed: bool = False
    """Whether the key was read by a scan or a find instead of a get."""
    region: str = DEFAULT_NAME
    """The region of the client."""


@dataclass(slots=True)
class History:
    """All writes and reads of a run, in any order, and the final values of each key.

    A key that is missing from ``final`` has no value.
    """

    writes: list[RecordedWrite] = field(default_factory=list)
    reads: list[RecordedRead] = field(default_factory=list)
    final: dict[str, frozenset[str]] = field(default_factory=dict)

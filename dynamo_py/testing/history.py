"""The history of a run: what clients wrote and read, and what each key holds in the end.

In a register workload each put has a value of its own, which is also the name of the write. So a
value that is found names the write that it comes from. Deletes have names too, which are no values.

A history must contain every write that was sent; those without an answer have the outcome unknown.
No name is used twice. Times are virtual seconds, the same for all clients.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class Outcome(Enum):
    """What a client knows of its write."""

    ACKNOWLEDGED = "acknowledged"
    UNKNOWN = "unknown"
    """The write may have taken effect, or may do so later."""
    NOT_APPLIED = "not applied"
    """The write has not taken effect, and never will."""


@dataclass(frozen=True, slots=True)
class RecordedWrite:
    """One put or delete of one client, from its first attempt to its last."""

    key: str
    write: str
    """The name of the write, and the value of a put."""
    is_delete: bool
    saw: frozenset[str]
    """The writes that its context was given for: by a get that found their values, or by the reply
    to the client's own write. Empty without a context. What those writes saw is covered too.
    """
    client: str
    began_s: float
    ended_s: float
    outcome: Outcome
    degraded: bool
    """Whether fewer primaries acknowledged it than later reads rely on."""
    is_forced: bool = False
    """Whether it takes the place of whatever is there. Only in strong buckets: in others a write
    replaces what it saw, and nothing else."""
    found: frozenset[str] | None = None
    """What was there instead of what it saw, if a strong bucket has refused it for that."""


@dataclass(frozen=True, slots=True)
class RecordedRead:
    """One get that was answered."""

    key: str
    client: str
    found: frozenset[str]
    """The values: usually one, several siblings, or none for a missing or deleted key."""
    began_s: float
    ended_s: float
    degraded: bool
    """Whether the answer says that it may lack acknowledged writes."""


@dataclass(slots=True)
class History:
    """All writes and reads of a run, in any order, and the values of each key in the end.

    A key that is missing in ``final`` has no value.
    """

    writes: list[RecordedWrite] = field(default_factory=list)
    reads: list[RecordedRead] = field(default_factory=list)
    final: dict[str, frozenset[str]] = field(default_factory=dict)

"""The kinds of reasons. Their values are sent over the wire, so they never change."""

from __future__ import annotations

from enum import StrEnum, auto


class Kind(StrEnum):
    """The values of `Reason.kind`."""

    STAGED = auto()
    """A change of a member waits for a commit."""
    TOKENS_BLOCKED = auto()
    """A member cannot give some of its tokens away."""
    REPLICAS_CHANGING = auto()
    """A change of the number of replicas is not finished."""
    TOMBSTONES_BLOCKED = auto()
    """Some tombstones are due, but cannot be purged."""
    ALL_PURGING_BLOCKED = auto()
    """A member is down, and may have records of any partition."""
    REMOVAL_UNSETTLED = auto()
    """Members that are down have not confirmed the removal of a member."""
    NOT_ADMITTED = auto()
    """Members that are down have not admitted a member to its new partitions."""
    OTHER = auto()
    """A line that is only shown to people."""


class PairProblem(StrEnum):
    """The values of `PairSync.problem_kind`."""

    NONE = ""
    NOT_COMPARED = auto()
    KEYS_DIFFERED = auto()
    BOOTSTRAPPING = auto()
    OTHER = auto()

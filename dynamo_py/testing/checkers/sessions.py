"""Checks that `expire` never undoes a delete, and that an acknowledged `expire` is not lost."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(slots=True)
class SessionHistory:
    """The operations on a key that was written exactly once, and its final state."""

    key: str
    is_degraded: bool
    """Whether the write was degraded, so that a later read may have missed it."""
    is_extended: bool = False
    """Whether a call of `expire` that outlasts the run has returned True."""
    has_delete: bool = False
    """Whether a delete has started, whatever its outcome."""
    is_deleted: bool = False
    """Whether a delete was acknowledged whose read cannot have missed the write."""
    exists_finally: bool = False
    region: str = ""
    """The region in which the key was written."""


def check_sessions(name: str, sessions: Iterable[SessionHistory]) -> list[str]:
    """Return a violation for each deleted session that exists, and each extended one that does not.

    ``name`` is the name of the workload.
    """
    lines = []
    for each in sessions:
        if each.is_deleted and each.exists_finally:
            lines.append(f"{name}: {each.key} has come back after its delete")
        if each.is_extended and not (each.has_delete or each.exists_finally):
            lines.append(f"{name}: {each.key} has expired although it was extended")
    return sorted(lines)

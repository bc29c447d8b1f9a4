"""The work that one page of a scan or an index query causes."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True)
class PageWork:
    """Counts the keys that are read for one reply, including its restarts and nested scans."""

    are_others_waiting: Callable[[], bool]
    """Returns whether other pages wait for their turn. If so, an empty page ends early."""
    rows: int = 0
    tombstones: int = 0
    """The number of ``rows`` that were skipped because they are deleted or have expired."""
    deleted: int = 0
    """The number of keys that the page has deleted."""
    queued_s: float = 0.0
    """How long the page has waited for its turn."""


PAGE_WORK: ContextVar[PageWork] = ContextVar("page_work")
"""The work of the client's request that the current task executes."""


def current_work() -> PageWork:
    """Return the work of the current request, or a new object if no client has asked."""
    return PAGE_WORK.get(None) or PageWork(lambda: False)

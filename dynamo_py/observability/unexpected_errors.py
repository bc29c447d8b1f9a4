"""Errors that nobody foresaw, met while a node handles a message: bugs of this program.

The node survives them. If it ended, its client would send the same request to the next node, and
one request would end them all.

What such an error interrupts stays half done:

- The disk is in order, since a crash may follow each submission to the store anyway.
- What is derived from the store in memory may be wrong. The node goes on as after a failed commit:
  it derives that again, issues no dot twice, and begins the collection of tombstones again.
- Some parts of the node may not have heard of a new placement, and a primary might vote without its
  data. So an error in such a change ends the node. It finds the placement on its disk when it
  starts.

Errors of the committer and of background loops end the node as well: nothing else does their work.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.errors import NodeUnavailable, without_frames
from dynamo_py.observability.log import get_logger

log = get_logger(__name__)

OnUnexpected = Callable[[Exception], None]
"""Called with an unexpected error, whose request has ended. What it raises ends the node."""


def raise_again(error: Exception) -> None:
    """An `OnUnexpected` for programs that are no nodes: the error leaves as it is."""
    raise error


def refusal() -> NodeUnavailable:
    """The answer to a request that has met such an error."""
    return NodeUnavailable("this node has met an unexpected error, which its log shows")


class UnexpectedErrors:
    """Logs and counts the unexpected errors of a node, and has it recover."""

    def __init__(self, recover: Callable[[], bool]) -> None:
        """``recover`` returns whether the node may go on."""
        self._recover = recover
        self._count = 0
        self.are_fatal = False
        """Whether each one ends the node, so that a simulation finds it."""

    def note(self, error: Exception) -> None:
        """Log and count ``error``, and have the node recover. This is an `OnUnexpected`."""
        if self.are_fatal:
            raise error
        self._count += 1
        log.error("unexpected error", error=error, reason=f"{type(error).__name__}: {error}")
        if not self._recover():
            raise error
        without_frames(error)

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {"unexpected_errors_total": self._count}

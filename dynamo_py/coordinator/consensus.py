"""The interface through which the coordinator passes strong keys to `dynamo_py.strong`.

As for any other key, the coordinator validates the request, applies its bucket's properties and
forwards it to the right primary. Consensus replaces only the counting of R and W replies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple, Protocol

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.batch import OnOutcome
from dynamo_py.replica.writes import Write
from dynamo_py.wire.messages import Message


class StrongRequest(NamedTuple):
    """A client's get or put of a key in a strong bucket."""

    partition: int
    key: bytes
    write: Write | None
    """The write to apply, or None for a get."""
    answer: OnOutcome


class Consensus(Protocol):
    """Runs the consensus protocol for the strong keys that this node coordinates."""

    def can_begin(self, view: ClusterView, partition: int) -> bool:
        """Return whether requests for ``partition`` can start without waiting."""
        ...

    def begin(self, view: ClusterView, requests: Iterable[StrongRequest], *, wait_s: float) -> None:
        """Start ``requests``. Each is answered within ``wait_s`` seconds, possibly in this call.

        An answer may be a `dynamo_py.coordinator.retries.Retry`.
        """
        ...

    async def carry_out(
        self, request: StrongRequest, *, deadline: float, unable: Collection[bytes]
    ) -> Message:
        """Run one request, and return its reply or raise its error.

        ``request.answer`` is not called. ``unable`` lists the primaries earlier in the preference
        list that have declined to coordinate the request.
        """
        ...

"""The interfaces through which the coordinator passes strong keys to `dynamo_py.requests.strong`.

The planner validates a strong request and applies its bucket's properties, as for any other key. A
request that this node can decide immediately goes to `Consensus`, as part of a batch. Any other
request goes to `StrongRouting`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.batch import OnOutcome
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.values import Get, Put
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

        An answer may be a `dynamo_py.requests.coordinator.retries.Retry`.
        """
        ...


class StrongRouting(Protocol):
    """Runs the strong requests that have to be forwarded, to wait, or to be restarted."""

    async def carry_out(
        self,
        message: Get | Put,
        *,
        deadline: float,
        is_forwarded: bool = False,
        was_started: bool = False,
        is_local: bool = False,
    ) -> Message:
        """Have the key's coordinator decide ``message``, and return its reply or raise its error.

        `Coordinator.carry_out` describes the other arguments.
        """
        ...

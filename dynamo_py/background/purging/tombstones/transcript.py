"""The requests of one batch and their answers, exactly as they were sent and received.

The rounds condense each answer into a decision. The transcript keeps the messages themselves, so
that `safety` can check the decision without relying on the code that made it.
"""

from __future__ import annotations

from itertools import count
from typing import Any, NamedTuple

from dynamo_py.wire.peer.tombstones import (
    BarrierPassed,
    BatchBarrier,
    BatchRequest,
    ConfirmBatch,
    Confirmed,
    InspectBatch,
    Inspection,
)

Positions = dict[tuple[int, bytes], int]
"""The index of each partition and key in an inspection, by which the answers refer to it."""


class Exchange[RequestT, AnswerT](NamedTuple):
    """A request to one node, and its answer. The times are values of `Transcript.now`."""

    request: RequestT
    answer: AnswerT
    sent_at: int
    answered_at: int
    partitions: list[int]
    positions: Positions
    """Empty unless this is an inspection. Inspections of the same keys share one object."""


class NodeAnswers(NamedTuple):
    """One node's answers to the first three rounds."""

    inspection: Exchange[InspectBatch, Inspection]
    barrier: Exchange[BatchBarrier, BarrierPassed]
    confirmation: Exchange[ConfirmBatch, Confirmed]


class Transcript:
    """The answered requests of one batch."""

    def __init__(self) -> None:
        self._steps = count()
        self._exchanges: dict[tuple[type, bytes], list[Exchange[Any, Any]]] = {}
        """The exchanges by the type of the answer and the node. A split batch has several."""
        self._positions: dict[tuple[object, ...], Positions] = {}
        """The positions for each list of inspected keys. Many nodes get the same list."""

    def now(self) -> int:
        """Return a number that is higher at each call, and so orders the events of the batch."""
        return next(self._steps)

    def add(self, node: bytes, request: BatchRequest, answer: object, sent_at: int) -> None:
        """Record an answer that has just arrived. Errors and the last round are left out."""
        positions: Positions = {}
        if isinstance(request, InspectBatch) and isinstance(answer, Inspection):
            partitions = [each.partition for each in request.partitions]
            positions = self._positions_in(request)
        elif isinstance(request, BatchBarrier) and isinstance(answer, BarrierPassed):
            partitions = request.partitions
        elif isinstance(request, ConfirmBatch) and isinstance(answer, Confirmed):
            partitions = [partition for partition, _ in request.partitions]
        else:
            return
        exchange = Exchange(request, answer, sent_at, self.now(), partitions, positions)
        self._exchanges.setdefault((type(answer), node), []).append(exchange)

    def _positions_in(self, request: InspectBatch) -> Positions:
        keys = tuple((each.partition, *each.keys) for each in request.partitions)
        if keys not in self._positions:
            self._positions[keys] = {key: index for index, key in enumerate(request.addresses())}
        return self._positions[keys]

    def answers_of(self, node: bytes, partitions: frozenset[int]) -> NodeAnswers | None:
        """Return the node's answers that cover all ``partitions``, or None if one is missing."""
        inspection = self._latest(Inspection, node, partitions)
        barrier = self._latest(BarrierPassed, node, partitions)
        confirmation = self._latest(Confirmed, node, partitions)
        if inspection is None or barrier is None or confirmation is None:
            return None
        return NodeAnswers(inspection, barrier, confirmation)

    def _latest(
        self, answer: type, node: bytes, partitions: frozenset[int]
    ) -> Exchange[Any, Any] | None:
        exchanges = self._exchanges.get((answer, node), [])
        for exchange in exchanges[::-1]:
            if partitions.issubset(exchange.partitions):
                return exchange
        return None

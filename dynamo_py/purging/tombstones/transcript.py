"""The requests of one batch and their answers, exactly as they were sent and received.

The rounds condense each answer into a decision. The transcript keeps the messages themselves, so
that `safety` can check the decision without relying on the code that made it.
"""

from __future__ import annotations

from itertools import count
from typing import Any, Generic, NamedTuple, TypeVar

from dynamo_py.wire.peer.tombstones import (
    BarrierPassed,
    BatchBarrier,
    BatchRequest,
    ConfirmBatch,
    Confirmed,
    InspectBatch,
    Inspection,
)

RequestT = TypeVar("RequestT")
AnswerT = TypeVar("AnswerT")


class Exchange(NamedTuple, Generic[RequestT, AnswerT]):
    """A request to one node, and its answer. The times are values of `Transcript.now`."""

    request: RequestT
    answer: AnswerT
    sent_at: int
    answered_at: int


class NodeAnswers(NamedTuple):
    """One node's answers to the first three rounds, for one partition."""

    inspection: Exchange[InspectBatch, Inspection]
    barrier: Exchange[BatchBarrier, BarrierPassed]
    confirmation: Exchange[ConfirmBatch, Confirmed]
    positions: dict[tuple[int, bytes], int]
    """The index of each partition and key in the inspection, by which the answers refer to it."""


class Transcript:
    """The answered requests of one batch."""

    def __init__(self) -> None:
        self._steps = count()
        self._exchanges: dict[tuple[type, bytes, int], Exchange[Any, Any]] = {}
        """The exchanges by the type of the answer, the node, and each partition of the request."""
        self._positions: dict[bytes, dict[tuple[int, bytes], int]] = {}

    def now(self) -> int:
        """Return a number that is higher at each call, and so orders the events of the batch."""
        return next(self._steps)

    def add(self, node: bytes, request: BatchRequest, answer: object, sent_at: int) -> None:
        """Record an answer that has just arrived. Errors and the last round are left out."""
        if isinstance(request, InspectBatch) and isinstance(answer, Inspection):
            partitions = [each.partition for each in request.partitions]
            self._positions[node] = {key: index for index, key in enumerate(request.addresses())}
        elif isinstance(request, BatchBarrier) and isinstance(answer, BarrierPassed):
            partitions = request.partitions
        elif isinstance(request, ConfirmBatch) and isinstance(answer, Confirmed):
            partitions = [partition for partition, _ in request.partitions]
        else:
            return
        exchange = Exchange(request, answer, sent_at, self.now())
        for partition in partitions:
            self._exchanges[type(answer), node, partition] = exchange

    def answers_of(self, node: bytes, partition: int) -> NodeAnswers | None:
        """Return the node's answers about a partition, or None unless it has given all three."""
        try:
            return NodeAnswers(
                self._exchanges[Inspection, node, partition],
                self._exchanges[BarrierPassed, node, partition],
                self._exchanges[Confirmed, node, partition],
                self._positions[node],
            )
        except KeyError:
            return None

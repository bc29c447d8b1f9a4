"""Takes a batch of several partitions through a series of rounds.

In each round, a node gets one request for all the partitions in which it takes part. A partition
enters the next round only when all its participants have answered. A node that fails therefore
stops only its own partitions. If a node is slow, the batch splits: the other partitions go ahead,
and the slow node's partitions follow when it has answered.

`dynamo_py.background.purging.tombstones.rounds` defines the requests, and evaluates the answers.

A *part* is the keys of one partition in a batch. Its *rows* are the records that are still
eligible.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import trio

from dynamo_py.background.peer_calls import checked_reply
from dynamo_py.background.purging.participants import participants
from dynamo_py.background.purging.scheduling.batches import Candidates
from dynamo_py.background.purging.tombstones.transcript import Transcript
from dynamo_py.causality import Record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.wire.levels import LEVEL_WITH_SHARED_ROUNDS
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.tombstones import BarrierPassed, BatchRequest, CollectRow, KeyState

PATIENCE_S = 1.0
"""Time after half of the nodes have answered a round, from which the other nodes count as slow."""
SLOW_S = 120.0
"""Time for which a node is remembered as slow."""


class BatchPart(msgspec.Struct, eq=False):
    """The keys of one partition in a batch, and their progress."""

    partition: int
    candidates: Candidates
    nodes: frozenset[bytes]
    """The nodes that must answer the next round."""
    states: dict[bytes, dict[bytes, KeyState]] = {}
    """The results of the inspection, by key and then by node."""
    rows: dict[bytes, CollectRow] = {}
    """The records that are still eligible for collection after the rounds so far, by key."""
    records: dict[bytes, Record] = {}
    """The collector's own record of each row that is trimmed, or belongs to a strong bucket."""
    retry_floor: int = 0
    """The retry floor that the participants must store before the receipts of strong writes in
    ``rows`` are removed. See `dynamo_py.requests.strong.floor`."""
    is_confirmed: bool = False
    collected: set[bytes] = set()
    blocked_by: dict[bytes, str] = {}
    """The obstacle for each key that has left the batch, if it is known."""
    failures: list[str] = []
    """The reasons why a round has failed for the whole partition. Each names a node."""


class PurgeRound(NamedTuple):
    """The definition of one round."""

    request: Callable[[bytes, list[BatchPart]], BatchRequest]
    """Builds the request to a node for its parts."""
    answer: type[Message]
    on_answer: Callable[[bytes, list[BatchPart], Any], None]
    wait_s: float
    on_passed: Callable[[BatchPart], None] | None = None
    """Called for each part whose nodes have all answered without a failure."""
    before: Callable[[list[BatchPart]], None] | None = None
    """Called with the parts before the first request of the round is sent."""


class _RoundReplies:
    """The replies to one round, as they arrive."""

    def __init__(self, count: int) -> None:
        self._count = self._missing = count
        self._new: dict[bytes, Message | DynamoError] = {}
        self._waiting = trio.CancelScope()

    def add(self, node: bytes, reply: Message | DynamoError) -> None:
        self._new[node] = reply
        self._missing -= 1
        if not self._missing:
            self._waiting.cancel()
        # Once half of the nodes have answered, the others get only `PATIENCE_S` more.
        elif 2 * self._missing <= self._count and self._waiting.deadline == math.inf:
            self._waiting.deadline = trio.current_time() + PATIENCE_S

    async def take(self) -> dict[bytes, Message | DynamoError]:
        """Return the new replies, once all have arrived or the remaining nodes count as slow."""
        with self._waiting:  # `add` cancels this scope, or gives it a deadline.
            await trio.sleep_forever()
        new = self._new
        self._new = {}
        self._waiting = trio.CancelScope()
        return new


class RoundRunner:
    """Sends the rounds of one collector, and remembers which nodes were slow to answer."""

    def __init__(self, peers: PeerAsking) -> None:
        self._peers = peers
        self._slow_until_s: dict[bytes, float] = {}

    def is_slow(self, view: ClusterView, partition: int) -> bool:
        """Return whether the partition needs a slow node that other partitions may not need."""
        now_s = trio.current_time()
        slow = {node: until_s for node, until_s in self._slow_until_s.items() if until_s > now_s}
        self._slow_until_s = slow
        if not slow:
            return False
        nodes = participants(view, partition)
        # If all members take part, other partitions are likely to need the slow node too.
        return len(nodes) < len(view.nodes) and not nodes.isdisjoint(slow)

    async def run(
        self,
        view: ClusterView,
        parts: list[BatchPart],
        rounds: Sequence[PurgeRound],
        transcript: Transcript,
    ) -> None:
        """Take ``parts`` through ``rounds``. The results are in the parts."""
        current, *later = rounds
        if current.before is not None:
            current.before(parts)
        awaited = _parts_by_node(parts)
        replies = _RoundReplies(len(awaited))
        for node in sorted(awaited):
            request = current.request(node, awaited[node])
            on_reply = partial(_on_reply, transcript, replies, node, request, transcript.now())
            self._send(view, node, request, current.wait_s, on_reply)
        async with trio.open_nursery() as nursery:
            while awaited:
                for node, reply in sorted((await replies.take()).items()):
                    _evaluate(view, current, node, awaited.pop(node), reply)
                # Any node that is still awaited is slow, and its parts stay behind.
                self._slow_until_s |= dict.fromkeys(awaited, trio.current_time() + SLOW_S)
                answered = [part for part in parts if part.nodes.isdisjoint(awaited)]
                parts = [part for part in parts if not part.nodes.isdisjoint(awaited)]
                going_on = _finish_round(current, answered)
                if not (later and going_on):
                    continue
                if awaited:
                    # These parts go ahead, while this task waits for the slow nodes.
                    nursery.start_soon(self.run, view, going_on, later, transcript)
                else:
                    await self.run(view, going_on, later, transcript)

    def _send(
        self, view: ClusterView, node: bytes, request: BatchRequest, wait_s: float, reply: OnReply
    ) -> None:
        """Send a request. An older release gets it in the form for a single partition."""

        def on_older_reply(answer: Message | DynamoError) -> None:
            # An older release answers a passed barrier with `Done`.
            reply(BarrierPassed([]) if isinstance(answer, Done) else answer)

        # Neighbourhoods lock older releases out, and need `ConfirmBatch.processes` to arrive.
        has_neighbourhoods = view.members.has_neighbourhoods
        if has_neighbourhoods or view.nodes[node].is_known_to_support(LEVEL_WITH_SHARED_ROUNDS):
            self._peers.ask(view, node, request, wait_s=wait_s, on_reply=reply)
        elif len(request.partitions) == 1:
            self._peers.ask(view, node, request.unbatched(), wait_s=wait_s, on_reply=on_older_reply)
        else:
            # The node supported shared rounds when this batch was formed.
            reply(WrongState("has just returned to an older release"))


def _parts_by_node(parts: list[BatchPart]) -> dict[bytes, list[BatchPart]]:
    found: dict[bytes, list[BatchPart]] = {}
    for part in parts:
        for node in part.nodes:
            found.setdefault(node, []).append(part)
    return found


def _on_reply(
    transcript: Transcript,
    replies: _RoundReplies,
    node: bytes,
    request: BatchRequest,
    sent_at: int,
    reply: Message | DynamoError,
) -> None:
    transcript.add(node, request, reply, sent_at)
    replies.add(node, reply)


def _finish_round(current: PurgeRound, answered: list[BatchPart]) -> list[BatchPart]:
    """Return the parts that have passed the round, and still have records to collect."""
    passed = [part for part in answered if not part.failures]
    if current.on_passed is not None:
        for part in passed:
            current.on_passed(part)
    return [part for part in passed if part.rows]


def _evaluate(
    view: ClusterView,
    current: PurgeRound,
    node: bytes,
    parts: list[BatchPart],
    reply: Message | DynamoError,
) -> None:
    """Note a node's reply in its ``parts``. An error fails all of them."""
    answer = checked_reply(reply, current.answer)
    if isinstance(answer, DynamoError):
        for part in parts:
            part.failures.append(f"{view.name_of(node)}: {answer.message}")
    else:
        current.on_answer(node, parts, answer)

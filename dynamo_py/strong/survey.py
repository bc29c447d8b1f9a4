"""Searches a region for proposals that a partition's coordinator does not know.

The promises of all primaries do not reveal every proposal. A former primary keeps its proposals
until it has cleaned up, and a future primary inherits proposals during a transfer. Either node may
become a primary later, when the primaries have lost those proposals with a disk. A get that stored
nothing would then be contradicted.

A *survey* takes two steps, and changes nothing on any node:

1. Every member that is not a primary reports its proposals.
2. Every primary reports its proposals again, because it may have inherited some since its promise,
   from a node that has then deleted its own or been removed.

It succeeds if the coordinator has each of these proposals, or a newer record of its key.

A failed survey is repeated. The repetition starts with the nodes that caused the failure, so a
lasting fault costs one message per try instead of one per member.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import DynamoError
from dynamo_py.strong.proposals import Proposals
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import AskPromise, Promised

ANSWER_S = 5.0
"""Timeout for a member's reply."""


class Survey:
    """One search for unknown proposals in one partition."""

    def __init__(
        self,
        proposals: Proposals,
        peers: Peers,
        view: ClusterView,
        partition: int,
        on_end: Callable[[frozenset[bytes]], None],
    ) -> None:
        """``on_end`` receives the nodes that failed the survey, which is none on success.

        It may be called before `start` returns.
        """
        self._proposals = proposals
        self._peers = peers
        self._view = view
        self._partition = partition
        self._on_end = on_end
        self._primaries = frozenset(view.route(partition).primaries)
        self._awaited: set[bytes] = set()
        self._failed: set[bytes] = set()

    def start(self, failed_before: frozenset[bytes]) -> None:
        """Ask the members. Call it only after all primaries have promised.

        ``failed_before`` is the result of the previous survey under this ballot.
        """
        others = self._view.local_nodes.keys() - self._primaries
        if down := others - self._view.up:
            self._on_end(frozenset(down))
            return
        ask_others = partial(self._ask, others, then=self._ask_primaries)
        self._ask(failed_before.intersection(self._view.local_nodes), then=ask_others)

    def _ask_primaries(self) -> None:
        self._ask(self._primaries - {self._view.me}, then=self._end)

    def _end(self) -> None:
        self._on_end(frozenset(self._failed))

    def _ask(self, nodes: Collection[bytes], *, then: Callable[[], None]) -> None:
        if not nodes:
            then()
            return
        view, self._awaited = self._view, set(nodes)
        asked = AskPromise(self._partition, view.placement.digest(self._partition), 0, view.me)
        for node in sorted(nodes):
            on_reply = partial(self._on_reply, node, then)
            self._peers.ask(view, node, asked, wait_s=ANSWER_S, on_reply=on_reply)

    def _on_reply(
        self, node: bytes, then: Callable[[], None], reply: Message | DynamoError
    ) -> None:
        if not (isinstance(reply, Promised) and self._knows_all_in(reply)):
            self._failed.add(node)
        self._awaited.remove(node)
        if self._awaited:
            return
        if self._failed:
            self._end()
        else:
            then()

    def _knows_all_in(self, reply: Promised) -> bool:
        newest = partial(self._proposals.newest, self._partition)
        return reply.next_start is None and all(
            number_of(record) <= number_of(newest(key)) for key, record in reply.proposals
        )

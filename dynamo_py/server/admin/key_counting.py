"""Handles requests to count the keys in buckets, by forwarding each page to one replica."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.wire.client.buckets import CountKeys, KeyCounts

COUNT_S = 2.0
"""How long a replica may take to count one page. It does that as low-priority background work."""


class KeyCounting:
    """Handles `CountKeys` by asking the partition's primaries, nearest first."""

    def __init__(
        self, view: Callable[[], ClusterView], peers: Peers, *, wall_ms: Callable[[], int]
    ) -> None:
        self._view = view
        self._peers = peers
        self._wall_ms = wall_ms

    async def count(self, asked: CountKeys) -> KeyCounts:
        """Return the key counts from the first primary that is up and in sync.

        If there is no such primary and a request to a primary failed, raise that error. If none
        failed, return an empty reply whose ``complete`` is false.
        """
        view = self._view()
        view.check_open()
        if asked.partition >= view.ring.partitions:
            raise InvalidRequest(f"there is no partition {asked.partition}")
        asked = msgspec.structs.replace(asked, now_ms=self._wall_ms())
        failure: DynamoError | None = None
        for node in view.route(asked.partition).nearest_first:
            if not view.is_up(node):
                continue
            try:
                counted = await ask(self._peers, view, node, asked, wait_s=COUNT_S)
            except DynamoError as error:
                failure = error
                continue
            if counted.complete:
                return counted
        if failure is not None:
            raise failure
        return KeyCounts([], None, complete=False)

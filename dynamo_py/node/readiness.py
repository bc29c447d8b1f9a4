"""Decides whether a node that has started has caught up, so that the next node may be stopped.

A readiness probe has two effects. It lets a rollout continue, and it decides whether clients reach
the node. A node must therefore be unready while it lacks data, but no event in the cluster may make
all nodes unready. These rules follow:

1. A node that has started without a replica in sync, because it is new or has lost its disk, waits
   for all its replicas. It stores that, so that a restart does not end the wait. Any other node
   waits only for the replicas that have lost records. It does not wait for a rebalancing, which
   goes on at all nodes, and also after all have restarted.
2. Once all its replicas have been in sync, a node never waits again. A join or a removal makes
   most nodes bootstrap at the same time.
3. A node does not wait for a member that is *gone*, which means down for `GONE_S`. It first copies
   the other members, and waits again if that member returns. A node that reaches no quorum cannot
   tell who is gone, and keeps waiting.
4. A node without any replica in sync always waits, because it can serve nothing from its own data.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.node.parts import MemberParts
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore

GONE_S = 30.0
"""How long a member must be down before a node stops waiting for it. This outlasts a restart, and
the moment after a node's own start in which it has not yet heard from all members."""

_KEY = b"first-copy-1"
"""The key of a row that exists from a start without a replica in sync until all are in sync."""


def reaches_quorum(view: ClusterView) -> bool:
    """Return whether a majority of this node's region is up, or all members with replicas are."""
    return view.units.is_majority(view.up) or view.up.issuperset(view.ring.nodes)


class FirstCopy:
    """Tracks the data that one node has to copy after its start."""

    def __init__(
        self, member: MemberParts, store: RowStore, monotonic: Callable[[], float]
    ) -> None:
        """Construct this before the first bootstrap starts."""
        self._view = member.view
        self._replicas = replicas = member.in_sync_replicas
        self._monotonic = monotonic
        self._store = store
        self._began_empty = load_state(store, _KEY, lambda row: True, missing=False, damaged=True)
        if not self._began_empty and len(replicas.incomplete()) == len(replicas.held()):
            self._began_empty = True
            self._store_row(b"\x01")
        self._has_caught_up = False
        self._down_since_s: dict[bytes, float] = {}
        replicas.on_in_sync.subscribe(lambda partition: self._note_if_caught_up())
        replicas.on_dropped.subscribe(lambda partition: self._note_if_caught_up())
        member.membership.observe(self._on_view)

    def _on_view(self, view: ClusterView) -> None:
        self._note_if_caught_up()
        if not self._has_caught_up:
            before, now_s = self._down_since_s, self._monotonic()
            down = view.nodes.keys() - view.up
            self._down_since_s = {node: before.get(node, now_s) for node in down}

    def _note_if_caught_up(self) -> None:
        if self._has_caught_up or not (in_sync := self._replicas.voting()):
            return
        # Ask the placement, because the replicas that it adds are registered one by one.
        view = self._view()
        self._has_caught_up = view.placement.partitions_of(view.me) <= in_sync
        if self._has_caught_up and self._began_empty:
            self._store_row(None)

    def _store_row(self, value: bytes | None) -> None:
        # A failed write changes only how long the next process waits.
        with suppress(DynamoError):
            self._store.submit((RowChange(Space.META, 0, _KEY, value),), ignore)

    def why_behind(self) -> str:
        """Return a one-line reason why this node has not caught up, or "" if it has."""
        if self._has_caught_up:
            return ""
        replicas = self._replicas
        gone = self._gone() if replicas.voting() else set()
        lacking = [
            partition
            for partition in replicas.incomplete()
            if self._began_empty or not replicas.has_kept_writes(partition)
        ]
        if all(self._is_blocked(partition, gone) for partition in lacking):
            return ""
        return f"this node is still copying {len(lacking)} of its {len(replicas.held())} replicas"

    def _gone(self) -> set[bytes]:
        if not reaches_quorum(self._view()):
            return set()
        latest_s = self._monotonic() - GONE_S
        return {node for node, since_s in self._down_since_s.items() if since_s <= latest_s}

    def _is_blocked(self, partition: int, gone: set[bytes]) -> bool:
        """Return whether a replica's bootstrap cannot continue without the members ``gone``."""
        sources = self._replicas.sources(partition)
        # The end of a bootstrap or of a quarantine may also need an answer from the primaries.
        if len(sources) == 1 or partition in self._replicas.quarantined:
            primaries = self._view().preference_list(partition).primaries
            return not gone.isdisjoint((*sources, *primaries))
        return gone.issuperset(sources)

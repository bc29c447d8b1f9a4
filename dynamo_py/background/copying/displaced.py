"""Remembers the former primaries that may not know that they have been displaced.

A node stays in sync if it is a primary both before and after the changes that it learns of. If it
was unreachable while the partition had other primaries, it may lack their writes, and cannot tell.
The other nodes therefore keep track of it:

1. A node that sees a primary lose its place records that primary on disk as *displaced*. A giver
   does so for its successor too, because all other nodes may have skipped that placement.
   If the giver is silent, removed or has lost its data, a bootstrap records all members that do not
   confirm the placement (`DisplacedPrimaries.unaware_members`).
2. A node that copies a partition shares these records with its source (`ShareDisplaced`). Before
   it ends a bootstrap, it also shares them with the other primaries.
3. A record ends when the displaced node confirms the current placement, or is removed. That
   normally takes one round trip.
4. If the displaced node becomes a primary again before that, the replicas with the record bootstrap
   (`dynamo_py.background.recovery.sources.after_return`), so that each has the writes that it has
   missed.

docs/design/recovery.md has the argument.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.history import ASKED_NODES_MAX, PRIMARIES_MIN, until_silent
from dynamo_py.background.copying.remote_puller import is_remote
from dynamo_py.background.peer_calls import ANSWER_S, send, wait_reply
from dynamo_py.cluster.view import Placement
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import OnCommit, RowStore
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES
from dynamo_py.wire.peer.transfers import Displaced, DisplacedFrom, ShareDisplaced

RETRY_S = 0.02
"""First pause before displaced nodes are asked again. It doubles up to `RETRY_S_MAX`."""
RETRY_S_MAX = 1.0
PROMPT_S = 0.25
"""Timeout for a confirmation while a partition has no majority. A slower node is only recorded."""

_KEY = b"displaced-1"
_SUCCESSORS_KEY = b"successors-1"
_decoder = msgspec.msgpack.Decoder(dict[int, frozenset[bytes]])


class DisplacedPrimaries:
    """For each partition, the former primaries that may still consider themselves in sync."""

    def __init__(self, context: BackgroundContext, store: RowStore) -> None:
        self._context = context
        self._view = context.view
        self._store = store
        self._nodes = self._load()
        none: dict[int, frozenset[bytes]] = {}
        successors = load_state(store, _SUCCESSORS_KEY, _decoder.decode, missing=none, damaged=None)
        self._successors = successors or {}
        """The nodes that have replaced this node, until they confirm their own displacement."""
        self._stored = self._rows()
        self.has_lost_successors = successors is None
        """Whether this node has found its list of successors damaged when it started."""
        if successors is None:  # Make the next `_save` replace the damaged row.
            del self._stored[_SUCCESSORS_KEY]
        self._work = Signal()
        # This node may have stored a change of the table, and crashed before it acted on it.
        for partition, nodes in self._successors.items():
            if displaced := self._displaced_among(partition, nodes):
                self._nodes[partition] = self.of(partition) | displaced

    def of(self, partition: int) -> frozenset[bytes]:
        """Return the displaced primaries of ``partition``."""
        return self._nodes.get(partition, frozenset())

    def returned(self, partition: int) -> frozenset[bytes]:
        """Return the displaced nodes that are primaries again, until `on_placement` ends them."""
        nodes = self.of(partition)
        return nodes and frozenset(filter(self._may_vote, nodes & self._primaries(partition)))

    # --- recording ------------------------------------------------------------------------------

    def on_placement(self, before: Placement) -> None:
        """Record the primaries that a change displaces. Call this after the replicas follow it."""
        view = self._view()
        own = before.partitions_of(view.me) | view.placement.partitions_of(view.me)
        for partition in own | self._nodes.keys():
            was = before.preference_list(partition)
            if was is not view.placement.preference_list(partition):
                self._add(partition, was.primaries)
        for partition, nodes in self._successors.items():
            is_displaced = not nodes <= self._primaries(partition)
            # A change of other partitions may arrive before the handover takes effect.
            if is_displaced and before.digest(partition) != view.placement.digest(partition):
                self._add(partition, nodes)
        left = {at: frozenset(filter(self._may_vote, of)) for at, of in self._successors.items()}
        self._successors = {at: nodes for at, nodes in left.items() if nodes}
        self._save()
        self._work.set()

    def on_handover(self, after: Placement, partitions: Collection[int]) -> None:
        """Remember the successors that may count under ``after``, before it is stored."""
        for partition in partitions:
            new = frozenset(after.preference_list(partition).primaries) - self._primaries(partition)
            earlier = filter(self._may_vote, self._successors.get(partition, ()))
            self._successors[partition] = new.union(earlier)
        self._save()

    def add(self, former: Mapping[int, Iterable[bytes]]) -> None:
        """Record these nodes of each partition as displaced, except for its current primaries."""
        for partition, nodes in former.items():
            self._add(partition, nodes)
        self._save()

    def _add(self, partition: int, nodes: Iterable[bytes]) -> None:
        self._set(partition, self.of(partition).union(nodes))

    def _set(self, partition: int, nodes: frozenset[bytes]) -> None:
        if kept := self._displaced_among(partition, nodes):
            if not kept <= self.of(partition):
                self._work.set()
            self._nodes[partition] = kept
        else:
            self._nodes.pop(partition, None)

    def _displaced_among(self, partition: int, nodes: Collection[bytes]) -> frozenset[bytes]:
        if not nodes or len(primaries := self._primaries(partition)) < PRIMARIES_MIN:
            return frozenset()
        return frozenset(filter(self._may_vote, set(nodes) - primaries - {self._view().me}))

    def _primaries(self, partition: int) -> set[bytes]:
        return set(self._view().placement.preference_list(partition).primaries)

    def _may_vote(self, node: bytes) -> bool:
        return not self._view().members.is_removed(node)

    def _load(self) -> dict[int, frozenset[bytes]]:
        none: dict[int, frozenset[bytes]] = {}
        stored = load_state(self._store, _KEY, _decoder.decode, missing=none, damaged=None)
        if stored is not None:
            return stored
        # A damaged row may have named any member that is no primary.
        view = self._view()
        own = view.placement.partitions_of(view.me)
        return {partition: self._displaced_among(partition, view.local_nodes) for partition in own}

    def _rows(self) -> dict[bytes, dict[int, frozenset[bytes]]]:
        return {_KEY: dict(self._nodes), _SUCCESSORS_KEY: dict(self._successors)}

    def _save(self, on_durable: OnCommit | None = None) -> None:
        """Store any change. Like the ownership table, it applies even if the store rejects it."""
        rows = self._rows()
        if rows == self._stored and on_durable is None:
            return
        keys = [key for key in rows if key == _KEY or rows[key] != self._stored.get(key)]
        changes = [RowChange(Space.META, 0, key, _encode(rows[key])) for key in keys]
        try:
            self._store.submit(changes, on_durable or ignore, durable=on_durable is not None)
            self._stored = rows
        except DynamoError:
            (on_durable or ignore)(None)

    # --- sharing --------------------------------------------------------------------------------

    def answer(self, request: ShareDisplaced, reply: OnReply) -> None:
        """Merge the sender's records, and reply with this node's."""
        placement = self._view().placement
        found: list[list[bytes] | None] = []
        for partition, digest, nodes in request.partitions:
            is_current = partition < placement.partitions and placement.digest(partition) == digest
            is_merged = is_current and self._merge(partition, nodes)
            found.append(sorted(self.of(partition)) if is_merged else None)
        if any(each.nodes for each in request.partitions):
            # If this node is the displaced one, the commit also covers the end of its replica.
            self._save(lambda _: reply(Displaced(found)))
        else:
            reply(Displaced(found))

    def _merge(self, partition: int, nodes: Collection[bytes]) -> bool:
        """Add another node's records, and return False if that has to be repeated later."""
        if not nodes:
            return True
        if not self._primaries(partition).isdisjoint(nodes):
            return False  # The placement has changed since the request.
        new = self._displaced_among(partition, nodes) - self.of(partition)
        if new and self._context.replica.mirror.is_replaced(partition):
            return False  # This node's successor may already have copied the records.
        self._add(partition, new)
        return True

    def share(
        self, node: bytes, told: Mapping[int, Collection[bytes]], *, wait_s: float = ANSWER_S
    ) -> Callable[[], Awaitable[Collection[int]]]:
        """Send the records ``told`` to ``node``, and return a function that awaits its records.

        That function returns the partitions whose records both nodes have merged, or raises
        `DynamoError`. A node of another region or an older release is not asked.
        """
        view = self._view()
        reply = None
        is_older = view.name_of(node) in view.members_last_seen_below(LEVEL_WITH_HISTORIES)
        if not is_older and not is_remote(view, node):
            asked = [DisplacedFrom(at, view.placement.digest(at), sorted(told[at])) for at in told]
            reply = send(self._context.peers, view, node, ShareDisplaced(asked), wait_s=wait_s)

        async def finish() -> Collection[int]:
            if reply is None:
                return told
            pairs = zip(told, (await wait_reply(reply, Displaced)).nodes, strict=False)
            merged = {at for at, nodes in pairs if nodes is not None and self._merge(at, nodes)}
            self._save()
            return merged

        return finish

    async def tell_primaries(self, partitions: Iterable[int]) -> set[int]:
        """Share any records with the other primaries. Return the partitions where that failed."""
        view = self._view()
        untold: dict[bytes, set[int]] = {}
        for partition in filter(self.of, partitions):
            for node in filter(self._may_vote, self._primaries(partition) - {view.me}):
                untold.setdefault(node, set()).add(partition)

        async def tell(node: bytes) -> None:
            with suppress(DynamoError):
                told = {partition: self.of(partition) for partition in sorted(untold[node])}
                untold[node].difference_update(await self.share(node, told)())

        if untold:
            await for_each(sorted(untold.keys() & view.up), tell, at_once=ASKED_NODES_MAX)
        return set().union(*untold.values())

    # --- ending records -------------------------------------------------------------------------

    async def run(self) -> None:
        """Ask the displaced nodes until they have confirmed the placement, until cancelled."""
        pause_s = RETRY_S
        while True:
            await self._ask_all()
            with trio.move_on_after(pause_s if self._nodes else float("inf")) as pause:
                await self._work.wait()
            pause_s = min(2 * pause_s, RETRY_S_MAX) if pause.cancelled_caught else RETRY_S

    async def unaware_members(self, partitions: Collection[int]) -> dict[int, set[bytes]]:
        """Return each partition's non-primaries that do not confirm its placement promptly."""
        view = self._view()
        asked = {at: self._displaced_among(at, view.local_nodes) for at in partitions}
        confirmed = await self._confirming(asked, PROMPT_S * self._context.slowdown())
        return {at: set(asked[at] - confirmed[at]) for at in partitions}

    async def _confirming(
        self, asked: Mapping[int, frozenset[bytes]], wait_s: float
    ) -> dict[int, set[bytes]]:
        """Return each partition's ``asked`` nodes that confirm its current placement."""
        wanted: dict[bytes, dict[int, list[bytes]]] = {}
        for partition, nodes in sorted(asked.items()):
            for node in nodes & self._view().up:
                wanted.setdefault(node, {})[partition] = [node]
        confirmed: dict[int, set[bytes]] = {partition: set() for partition in asked}

        async def ask_node(node: bytes) -> None:
            with suppress(DynamoError):
                async with until_silent(self._context, node):
                    aware = await self.share(node, wanted[node], wait_s=wait_s)()
                for partition in aware:
                    confirmed[partition].add(node)

        await for_each(sorted(wanted), ask_node, at_once=ASKED_NODES_MAX)
        return confirmed

    async def _ask_all(self) -> None:
        view = self._view()
        confirmed = await self._confirming(self._nodes, ANSWER_S)
        for partition, aware in confirmed.items():
            if self._view().placement.digest(partition) == view.placement.digest(partition):
                self._set(partition, self.of(partition) - aware)
                self._forget_successors(partition, aware)
        self._save()

    def _forget_successors(self, partition: int, aware: set[bytes]) -> None:
        if self._context.replica.mirror.is_replaced(partition):
            return  # One of these nodes may be about to replace this node again.
        if left := self._successors.pop(partition, frozenset()) - aware:
            self._successors[partition] = left


def _encode(nodes: Mapping[int, frozenset[bytes]]) -> bytes | None:
    return msgspec.msgpack.encode({at: sorted(nodes[at]) for at in nodes}) if nodes else None

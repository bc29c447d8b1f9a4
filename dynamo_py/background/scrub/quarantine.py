"""Keeps the empty successor of a damaged store from hiding that writes are missing.

A node that cannot run on its store has to set it aside before it can ask the other nodes. If two
nodes did so and then bootstrapped from each other, they would form a quorum without the writes that
only they had. So a node that starts beside such a store *quarantines* each partition
that is not in sync. It stores writes and exchanges records as usual, but neither its own bootstrap
nor another node's bootstrap from it can finish.

A partition is released when the other replicas have every write (`other_replicas`), or when an
operator accepts the loss by removing the damaged files. A marker beside those files repeats the
quarantine at each start, until all partitions have been released.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.scrub.damage import KnownDamage
from dynamo_py.background.scrub.other_replicas import OtherReplicas, ask_others
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.voting import InSyncReplicas

CHECK_S = 1.0
"""Interval at which the other primaries are asked while a partition is quarantined."""

log = get_logger("dynamo_py.scrub.quarantine")


def salvage_advice(kept: str) -> str:
    """Return the steps that bring back the records of the store ``kept``, which was set aside."""
    salvage = command("salvage", f"DATA_DIR/{kept}", "NEW_DIR")
    return f"stop the node, run {salvage}, and start it on NEW_DIR"


class Quarantine:
    """Maintains `InSyncReplicas.quarantined`. Create it before the node answers other nodes."""

    def __init__(
        self,
        context: BackgroundContext,
        storage: NodeStorage,
        damage: KnownDamage,
        replicas: InSyncReplicas,
        offload: Offload,
    ) -> None:
        self._context = context
        self._storage = storage
        self._damage = damage
        self._replicas = replicas
        self._offload = offload
        in_sync = set(replicas.held()).difference(replicas.incomplete())
        if storage.unchecked_store():
            replicas.quarantined.update(set(range(context.view().ring.partitions)) - in_sync)

    async def run(self, started: trio.Event, on_release: Callable[[], None]) -> None:
        """Release partitions, from the event ``started`` on, until none is left."""
        await started.wait()
        while count := len(self._replicas.quarantined):
            with suppress(DynamoError):
                await self._release()
            if len(self._replicas.quarantined) < count:
                on_release()
            if self._replicas.quarantined:
                await trio.sleep(CHECK_S)
        self._damage.quarantine_advice = ""
        with suppress(DynamoError):  # The next start then checks again.
            await self._offload(self._storage.mark_checked)

    async def _release(self) -> None:
        """Release the partitions whose writes the other replicas have, and update the advice."""
        quarantined = self._replicas.quarantined
        kept = await self._offload(self._storage.unchecked_store)
        if not kept:  # An operator has accepted the loss by removing the damaged files.
            quarantined.clear()
        others = await ask_others(self._context, quarantined)
        quarantined.difference_update([p for p in quarantined if others.have_every_write(p)])
        advice = self._advice(others, kept)
        if advice and advice != self._damage.quarantine_advice:
            log.warning("the damaged store cannot be replaced yet", reason=advice)
        self._damage.quarantine_advice = advice

    def _advice(self, others: OtherReplicas, kept: str) -> str:
        """Return the reason for the quarantine, preferring one that needs an operator.

        ``kept`` is the name of the damaged store that was set aside.
        """
        replicas = self._replicas
        pending = ""
        for partition in sorted(replicas.quarantined):
            if not (replicas.is_held(partition) or others.is_waiting(partition)):
                continue
            pending = others.why_pending(partition)
            if not pending:
                return (
                    f"{others.why_stuck(partition)}. On one node at a time, {salvage_advice(kept)}."
                    f" To continue without its data, move {kept}* elsewhere"
                )
        return pending

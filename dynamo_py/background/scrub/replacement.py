"""Decides when a node replaces its whole store, because writing rows cannot repair its damage.

    _is_lasting    A page is malformed, or the damage has outlasted its remedy.
    _check_others  At least two other replicas of each partition have its writes (`other_replicas`).
                   Any further replica is damaged too, or waits for this node.
    _hand_over     Push the readable records to them, and wait until the hints are delivered.
    _withdraw      Stop counting towards quorums, and check the others again. Then reject writes,
                   and hand over those that arrived during the first handover.

The node then stops, sets its store aside (`dynamo_py.storage.node_storage`), and recovers like a
node that has lost its disk. In particular, it takes over the other primaries' Paxos promises
before it votes again.

Two nodes with a common partition never both pass `_withdraw`, because each stops being in sync
before it asks the other. `_assert_may_set_aside` checks the safety conditions S1 and S2 of
docs/design/recovery.md once more at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.background.scrub.other_replicas import OtherReplicas, ask_others
from dynamo_py.background.scrub.readable_records import push_readable
from dynamo_py.background.scrub.scrubber import Scrubber
from dynamo_py.errors import DynamoError, StorageError, WrongState
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import DamagedStore, DiskSpace, Space
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.replica.voting import InSyncReplicas

OTHERS_MIN = 2
"""Minimum number of other replicas that each partition must have."""
CHECK_S = 2.0
"""Interval at which the node looks for lasting damage, and for changed addresses of its peers."""
REMEDY_S = 10.0
"""Minimum time that a remedy gets before its damage counts as lasting."""
REMEDY_BYTES_PER_S = 200_000
"""A remedy also gets the time to process the whole store at this rate."""
START_S_MAX = 30.0
"""Time after which the damage is assumed to block the start, if the other replicas are in sync."""

log = get_logger("dynamo_py.scrub.replacement")


class StoreReplacement:
    """Waits until this node's store must be replaced, and the other nodes can spare it."""

    def __init__(
        self,
        context: BackgroundContext,
        storage: NodeStorage,
        store: Committer,
        trees: Trees,
        scrubber: Scrubber,
        in_sync_replicas: InSyncReplicas,
        anti_entropy: AntiEntropy,
        has_proposals: Callable[[int], bool],
        offload: Offload,
    ) -> None:
        self._storage = storage
        self._store = store
        self._offload = offload
        self._scrubber = scrubber
        self._damage = scrubber.damage
        self._replicas = in_sync_replicas
        self._context = context
        self._anti_entropy = anti_entropy
        self._trees = trees
        self._view = context.view
        self._has_proposals = has_proposals
        self.reason = ""
        """The damage because of which the store must now be set aside, or ""."""

    async def wait_due(self) -> None:
        """Return when the node must stop, so that its store can be set aside."""
        while True:
            view = self._view()
            # Partition 0 stands for all partitions here, and this node counts as one primary.
            has_others = len(view.route(0).primaries) > OTHERS_MIN
            self._damage.is_replaceable = has_others
            if not has_others:
                # Forget the peers' addresses. With them, a start that finds the store damaged would
                # replace it, although too few other replicas exist.
                await self._keep_peers([])
            elif view.peer_addresses:
                await self._keep_peers(sorted(view.peer_addresses.values()))
            try:
                if has_others and self._damage.parts and await self._prepare():
                    return
                self._damage.obstacle = ""
            except DynamoError as error:
                if error.message != self._damage.obstacle:
                    log.warning("the damaged store cannot be replaced yet", reason=error.message)
                self._damage.obstacle = error.message
            await trio.sleep(CHECK_S)

    async def _keep_peers(self, addresses: list[str]) -> None:
        """Store changed addresses in a thread, so that a hung disk does not silence the node."""
        if tuple(addresses) != self._storage.peers:
            with suppress(StorageError):  # `_check_disk` reports this if it matters.
                await self._offload(partial(self._storage.keep_peers, addresses))

    async def _prepare(self) -> bool:
        """Run all steps. Return False if the damage has gone, and raise an obstacle as an error."""
        await self._check_others()  # A remedy has not failed as long as it lacks its sources.
        if not await self._is_lasting():
            return False
        reason = self._damage.descriptions()[0]
        self._check_disk()
        await self._wait_started()
        await self._hand_over()
        others = await self._withdraw()
        self._assert_may_set_aside(others)
        self.reason = reason
        return True

    def _assert_may_set_aside(self, others: OtherReplicas) -> None:
        """Check the last replies themselves, without the code that has evaluated them."""
        assert not self._replicas.voting(), "S1: a store that is set aside counts in no quorum"
        assert self._store.disk.is_frozen, "S1: a store that is set aside accepts no writes"
        complete = {node: set(states.complete) for node, states in others.states.items()}
        for partition in others.partitions:
            primaries = set(others.view.route(partition).primaries) - {others.view.me}
            having = [node for node in primaries if partition in complete.get(node, ())]
            assert len(having) >= OTHERS_MIN, (
                f"S2: a store is set aside only if two other replicas have partition {partition}"
            )

    async def _is_lasting(self) -> bool:
        """Return whether the damage cannot be repaired, or is still there after its remedy."""
        if self._damage.is_malformed:
            return True
        before = set(self._damage.parts)
        await trio.sleep(REMEDY_S + self._store.stats().bytes / REMEDY_BYTES_PER_S)
        await self._scrubber.scrub_again()
        return not before.isdisjoint(self._damage.parts)

    def _check_disk(self) -> None:
        """Raise `WrongState` if this node's disk does not allow it to set its store aside."""
        if kept := self._storage.kept_store():
            raise WrongState(f"it has done so before; to allow it again, delete {kept}*")
        if self._store.engine.disk_space(self._store.stats().bytes) is not DiskSpace.ALL:
            raise WrongState("its disk has no room for a second store")
        if not self._storage.peers:
            raise WrongState("it could not store the addresses of the other nodes")

    def _partitions(self) -> list[int]:
        """Return the partitions of which this node may have data."""
        return list(filter(self._may_hold, range(self._view().ring.partitions)))

    def _may_hold(self, partition: int) -> bool:
        """Return whether this node may have data of the partition. Damage counts as data."""
        if self._replicas.is_held(partition) or self._has_proposals(partition):
            return True
        try:
            page = self._store.scan(Space.RECORDS, partition, b"", 1)
        except DamagedStore:
            return True
        return bool(page.rows or page.damaged_keys or page.next_start)

    async def _check_others(self) -> OtherReplicas:
        """Raise `WrongState` unless the others can spare this store. Name a lasting cause first."""
        partitions = self._partitions()
        others = await ask_others(self._context, partitions)
        pending = ""
        for partition in partitions:
            if len(others.primaries(partition)) < OTHERS_MIN:
                raise WrongState(f"partition {partition} has too few other replicas")
            is_enough = len(others.complete(partition)) >= OTHERS_MIN
            if reason := others.why_pending(partition):
                pending = pending or reason
            elif not (is_enough and others.have_every_write(partition)):
                raise WrongState(
                    f"{others.why_stuck(partition)}. If that lasts, stop this node, run"
                    " `dyn-cli salvage DATA_DIR NEW_DIR`, and start it on NEW_DIR"
                )
        if pending:
            raise WrongState(pending)
        return others

    async def _wait_started(self) -> None:
        with trio.move_on_after(START_S_MAX):
            while self._replicas.is_suspended and self._is_writable():  # noqa: ASYNC110 - no event
                await trio.sleep(CHECK_S)

    async def _hand_over(self) -> None:
        """Save the writes that only this node has, such as those with W = 1."""
        view = self._view()
        # This node has not been able to rule out a rollback, so its records must not spread.
        if self._replicas.is_suspended:
            return
        # Wait until all hints are gone. A store that takes no writes, or has damaged hints, cannot
        # remove the delivered ones, so it is then enough that their targets are up.
        can_remove_hints = self._is_writable() and not self._has_damaged_hints()
        for target in self._context.replica.hints.targets():
            if can_remove_hints or not view.is_up(target):
                raise WrongState(f"it still has hints for {view.name_of(target)}")
        others = await self._check_others()
        for partition in self._partitions():
            for node in others.complete(partition):
                if not await self._push_by_tree(partition, node):
                    await push_readable(self._context, self._store, partition, node)

    async def _push_by_tree(self, partition: int, node: bytes) -> bool:
        """Push the records that differ. Return False if damage may have hidden some of them."""
        try:
            pushed = await self._anti_entropy.exchange(partition, node, is_fetching=False)
        except DamagedStore:
            return False
        if pushed.failed:
            raise WrongState(f"{self._view().name_of(node)} does not accept its records")
        # A tree ends at a malformed page, and an exchange reads nothing if the tree is empty.
        has_records = self._trees.size(partition)[0] > 0
        return has_records and (Space.RECORDS, partition) not in self._damage.parts

    def _is_writable(self) -> bool:
        return not isinstance(self._store.refusal, DamagedStore)

    def _has_damaged_hints(self) -> bool:
        return any(part.space == Space.HINTS for part in self._damage.parts)

    async def _withdraw(self) -> OtherReplicas:
        """Leave all quorums, and hand over the last writes. Return the others' final replies."""
        self._damage.distrust_all(is_distrusted=True)
        try:
            await self._check_others()
            self._store.disk.freeze("the node is about to replace its damaged store")
            await self._hand_over()
            return await self._check_others()
        except BaseException:
            self._store.disk.unfreeze()
            self._damage.distrust_all(is_distrusted=False)
            raise

"""Gives away the tokens that this node owns and another member should own.

Only a token's present owner does that, in these steps:

    `CopyPartition`   to each node that will be a primary, until it has copied the partition
    `WriteMirror`     from here on no write is acknowledged that those nodes lack
    `ConfirmCopy`     to the same nodes: compare once more, and confirm that nothing is missing
    new table entry   written to this node's disk, then announced to all members

A new owner can make a third node a primary as well, so the nodes that need a copy are found by
comparing the preference lists before and after. A copy may vote immediately only if it replaces
this node's copy (`dynamo_py.cluster.changes.majorities`). Otherwise it gets its vote later
(`Bootstrap`).

Tokens that are copied at about the same time are transferred in one batch, because each new ring
makes all nodes recompute their placement at the same moment, which clients notice. A batch that
fails is retried in halves. While nothing is stored, tokens are transferred at once.

Nothing but the new entry is stored: after a restart the transfer goes on with the copies that
exist. docs/design/ownership-transfer.md says why each step is safe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import trio

from dynamo_py import ring
from dynamo_py.cluster.changes.majorities import is_replacement
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.ownership_transfer.target_ring import TargetRing
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.net.links.link import OnReply
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.voting import VotingCopies
from dynamo_py.runtime.lifetimes import for_each, in_parallel
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.replicas import ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyPartition

COPYING_TOKENS_MAX = 4
"""Tokens whose partitions are copied at the same time."""
REPEAT_S = 0.1
"""Pause before a receiver that has not finished is asked again; it answers when it has."""
KEEP_ALIVE_S = 3.0
"""How often `CopyPartition` is repeated for a finished copy whose token waits for other copies.

Well below `receiver.KEEP_S`, after which the receiver would give the copy up.
"""
BATCH_TOKENS_MAX = 16
"""As soon as this many tokens are copied, they are transferred by one change of the ring."""
BATCH_WAIT_S = 4.0
"""How long a copied token waits for others to join its batch; below `receiver.KEEP_S`."""
CONFIRMATIONS_MAX = 4
"""Copies that are confirmed at the same time: each costs this node a comparison too."""
MIRRORED_S = 2.0
"""How long a receiver may take to store a mirrored write; a coordinator turns to other nodes
sooner."""
CONFIRM_S = 5.0
"""How long a receiver may take to confirm a copy. Writes wait for it meanwhile."""
TRANSFER_PERMITS = 10
"""Permits of background work that a transfer counts for: all nodes store and apply a new ring."""
RETRY_S = 0.5
"""Pause before tokens that could not be transferred are tried again."""
CHECK_S = 10.0
"""How often the target is checked without a change of the cluster: `TargetRing` may renew it."""

log = get_logger(__name__)


class _Copied(NamedTuple):
    """A token that can be transferred, since every node that needs a copy has one."""

    new_owner: bytes
    copies: frozenset[tuple[int, bytes]]
    """The partitions that were copied for it, each with the node that has the copy."""


class TransferSender:
    """The loop that transfers this node's tokens to the members that should own them."""

    def __init__(
        self,
        membership: Membership,
        target_ring: TargetRing,
        anti_entropy: AntiEntropy,
        voting_copies: VotingCopies,
        *,
        is_empty: Callable[[], bool],
        on_replaced: Callable[[int], None],
    ) -> None:
        """``is_empty`` returns whether this node has no record, hint or promise to hand over.

        ``on_replaced`` is called with each partition of which another node has become a primary in
        this node's place, with everything that this node stores of it.
        """
        self._membership = membership
        self._target_ring = target_ring
        self._peers = anti_entropy.peers
        self._tree_builder = anti_entropy.tree_builder
        self._throttle = anti_entropy.throttle
        self._voting_copies = voting_copies
        self._mirror = anti_entropy.replica.mirror
        self._is_empty = is_empty
        self._on_replaced = on_replaced
        self._transfer_lock = trio.Lock()
        self._copied: dict[int, _Copied] = {}
        self._blocked: dict[int, str] = {}
        self.tokens_left = 0
        """Tokens that this node has still to give away."""
        self._checked_state: tuple[int, int] | None = None
        """The digests of the cluster state at the last look at the target."""

    @property
    def _state(self) -> ClusterState:
        return self._membership.state

    @property
    def is_settled(self) -> bool:
        """Whether this node has nothing to give away in the present state of the cluster."""
        return not self.tokens_left and self._checked_state == self._state_digests()

    def blocked(self) -> dict[int, str]:
        """Why tokens could not be transferred in the last round, by token."""
        return dict(self._blocked)

    def _state_digests(self) -> tuple[int, int]:
        return self._state.table.digest, self._state.members.digest

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run a round at each change of the cluster, until cancelled."""
        while True:
            changed = self._membership.changed  # Taken first, so that no change is missed.
            await self.run_round()
            with trio.move_on_after(RETRY_S if self.tokens_left else CHECK_S):
                await changed.wait()

    async def run_round(self) -> None:
        """Try once to transfer every token of this node that another member should own."""
        digests = self._state_digests()
        target = await self._target_ring.owners()
        self._checked_state = None if target is None else digests
        tokens = [] if target is None else self._tokens_to_transfer(target)
        self.tokens_left = len(tokens)
        self._blocked = {token: why for token, why in self._blocked.items() if token in tokens}
        if not tokens or target is None:
            return
        if self._is_empty() and not self._voting_copies.incomplete():
            me = self._membership.view.me
            table = self._state.table
            await self._store([table.transferred(token, me, target[token]) for token in tokens])
            return
        self._copied.clear()
        all_copied = trio.Event()
        jobs = iter(
            (self._copy_tokens(tokens, target, all_copied), self._transfer_until(all_copied))
        )
        await in_parallel(lambda: next(jobs), 2)

    def _tokens_to_transfer(self, target: Sequence[bytes]) -> list[int]:
        me = self._membership.view.me
        owners = self._state.table.owners
        return [t for t, owner in enumerate(owners) if owner == me and target[t] != me]

    def _note_blocked(self, token: int, error: DynamoError) -> None:
        if self._blocked.get(token) != error.message:
            log.debug("token not transferred yet", token=token, reason=error.message)
        self._blocked[token] = error.message

    # --- copying --------------------------------------------------------------------------------

    async def _copy_tokens(
        self, tokens: Sequence[int], target: Sequence[bytes], all_copied: trio.Event
    ) -> None:
        """Have the partitions of all tokens copied, a few tokens at a time; set ``all_copied``."""
        members = self._state.members

        async def copy(token: int) -> None:
            if self._state.members is not members:
                return  # The target is another one now: the next round uses it.
            await self._copy_token(token, target[token])
            if len(self._copied) >= BATCH_TOKENS_MAX:
                await self._transfer_copied()

        await for_each(tokens, copy, at_once=COPYING_TOKENS_MAX)
        all_copied.set()

    async def _copy_token(self, token: int, new_owner: bytes) -> None:
        """Have everything copied that the token's transfer needs, or note what blocks it."""
        try:
            copies = await self._copy_partitions(self._membership.view, token, new_owner)
        except DynamoError as error:
            self._note_blocked(token, error)
        else:
            self._copied[token] = _Copied(new_owner, frozenset(copies))

    async def _copy_partitions(
        self, view: ClusterView, token: int, new_owner: bytes
    ) -> list[tuple[int, bytes]]:
        """Wait until each new primary has a copy, which may lack the latest writes; return them."""
        state = self._state
        if state.table.entries[token].owner != view.me:
            raise NodeUnavailable("another member has taken the token over")
        after = state.placement_with([state.table.transferred(token, view.me, new_owner)])
        copies = _new_primaries(state.placement.changes_to(after))
        missing = set(copies)
        all_copied = trio.Event()

        async def copy(needed: tuple[int, bytes]) -> None:
            await self._copy_partition(*needed)
            missing.discard(needed)
            if not missing:
                all_copied.set()
            while missing:
                # Without further requests the receiver would give its copy up.
                with trio.move_on_after(KEEP_ALIVE_S):
                    await all_copied.wait()
                    return
                await self._copy_partition(*needed)

        await for_each(copies, copy, at_once=len(copies))
        return copies

    async def _copy_partition(self, partition: int, receiver: bytes) -> None:
        """Ask ``receiver`` to copy the partition until it has."""
        while True:
            view = self._membership.view
            if self._voting_copies.sources(partition):
                raise NodeUnavailable("its own copy is not complete yet")
            if view.is_primary(partition, receiver):
                return  # Another token was transferred meanwhile, and this copy with it.
            if not view.is_up(receiver):
                raise NodeUnavailable(f"{view.name_of(receiver)} is down")
            await self._tree_builder.wait_built(partition)
            keys, size = self._tree_builder.trees.size(partition)
            placement_digest = view.placement.digest(partition)
            request = CopyPartition(partition, placement_digest, view.me, keys, size)
            progress = await ask(self._peers, view, receiver, request)
            if progress.is_copied:
                return
            if progress.problem:
                raise NodeUnavailable(f"{view.name_of(receiver)}: {progress.problem}")
            await trio.sleep(REPEAT_S)

    # --- changing the owner ---------------------------------------------------------------------

    async def _transfer_until(self, all_copied: trio.Event) -> None:
        """Transfer the tokens copied so far every `BATCH_WAIT_S`, and the rest at the end."""
        while not all_copied.is_set():
            with trio.move_on_after(BATCH_WAIT_S):
                await all_copied.wait()
            await self._transfer_copied()

    async def _transfer_copied(self) -> None:
        """Transfer all copied tokens in one batch, or else in halves of it, and so on."""
        async with self._transfer_lock:
            copied, self._copied = self._copied, {}
            batches = [list(copied.items())] if copied else []
            while batches:
                batch = batches.pop()
                if not await self._try_transfer(dict(batch)) and len(batch) > 1:
                    half = len(batch) // 2
                    batches += [batch[half:], batch[:half]]

    async def _try_transfer(self, batch: Mapping[int, _Copied]) -> bool:
        """Transfer these tokens and return True, or note what blocks them and return False."""
        try:
            await self._transfer(batch)
        except DynamoError as error:
            for token in batch:
                self._note_blocked(token, error)
            return False
        for token in batch:
            self._blocked.pop(token, None)
        for _ in range(TRANSFER_PERMITS):  # A failed transfer costs none: no ring has changed.
            await self._throttle.permit()
        return True

    async def _transfer(self, batch: Mapping[int, _Copied]) -> None:
        """Have every copy confirmed, and change the owners; raises if that is not possible now."""
        state, view = self._state, self._membership.view
        entries = [
            state.table.transferred(token, view.me, copied.new_owner)
            for token, copied in batch.items()
            if state.table.entries[token].owner == view.me
        ]
        if not entries:
            return
        after = state.placement_with(entries)
        changes = state.placement.changes_to(after)
        copies = frozenset(pair for copied in batch.values() for pair in copied.copies)
        if not copies.issuperset(_new_primaries(changes)):
            raise NodeUnavailable("the ring has changed: a new primary has no copy yet")
        requests = [
            (receiver, _confirm_request(view, change.partition, after))
            for change in changes
            for receiver in change.gainers
        ]
        receivers = {change.partition: change.gainers for change in changes}
        with self._mirror.session(receivers, self._send_mirrored) as session:
            await self._confirm_copies(view, requests)
            if session.is_broken:
                raise NodeUnavailable("a receiver has not stored a mirrored write")
            if any(
                state.placement.digest(request.partition) != request.placement_digest
                for _, request in requests
            ):
                raise NodeUnavailable("the ring is changing")
            if any(self._voting_copies.sources(request.partition) for _, request in requests):
                raise NodeUnavailable("its own copy is not complete yet")
            session.is_committing = True
            await self._store(entries)
        for _, request in requests:
            if request.next_placement:
                self._give_up_vote(view, request)

    def _give_up_vote(self, before: ClusterView, request: ConfirmCopy) -> None:
        """Act on the fact that a successor has inherited this node's vote in a partition."""
        view, partition = self._membership.view, request.partition
        if view.placement.digest(partition) == request.next_placement:
            self._on_replaced(partition)
        elif view.is_primary(partition, view.me):
            # Another change arrived while the entries were being stored, and keeps this node among
            # the primaries. Its vote must not count twice, so it bootstraps like a new primary.
            holders = {*before.route(partition).primaries, *view.route(partition).primaries}
            self._voting_copies.hold(partition, holders - {view.me})

    def _send_mirrored(
        self, receiver: bytes, partition: int, key: bytes, record: bytes, on_reply: OnReply
    ) -> None:
        view = self._membership.view
        put = ReplicaPut(partition, key, view.placement.digest(partition), record)
        self._peers.ask(view, receiver, ReplicaPuts([put]), wait_s=MIRRORED_S, on_reply=on_reply)

    async def _confirm_copies(
        self, view: ClusterView, requests: Sequence[tuple[bytes, ConfirmCopy]]
    ) -> None:
        """Wait until every receiver has confirmed its copy; raises the first error."""

        async def confirm(asked: tuple[bytes, ConfirmCopy]) -> None:
            await ask(self._peers, view, *asked, wait_s=CONFIRM_S)

        await for_each(requests, confirm, at_once=CONFIRMATIONS_MAX)

    async def _store(self, entries: Sequence[TableEntry]) -> None:
        """Write the new table entries to disk, and announce them."""
        await self._state.decide(entries)
        self.tokens_left -= len(entries)
        log.info("tokens transferred", count=len(entries), left=self.tokens_left)


def _confirm_request(view: ClusterView, partition: int, after: Placement) -> ConfirmCopy:
    """The request to a new primary, whose copy may vote immediately if it replaces this node's."""
    old, new = view.preference_list(partition), after.preference_list(partition)
    inherits_vote = is_replacement(old.primaries, new.primaries, view.me)
    next_placement = after.digest(partition) if inherits_vote else 0
    return ConfirmCopy(partition, view.placement.digest(partition), view.me, next_placement)


def _new_primaries(changes: Iterable[ring.Change]) -> list[tuple[int, bytes]]:
    """Each partition with each node that becomes a primary of it."""
    return [(change.partition, node) for change in changes for node in change.gainers]

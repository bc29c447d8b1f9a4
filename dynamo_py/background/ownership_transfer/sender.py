"""The sending side of an ownership transfer: gives away tokens that another member should own.

Only a token's current owner may give it away. It takes these steps:

1. Send `CopyPartition` to each future primary, until that node has copied the partition.
2. Start the `WriteMirror`. From now on, a write is acknowledged only if those nodes have it too.
3. Send `ConfirmCopy` to the same nodes. They compare once more, and confirm that nothing is
   missing.
4. Write the new ownership table entry to this node's disk, then announce it to all members.

A change of owner can also make a third node a primary. The nodes that need the data are therefore
found by comparing the preference lists before and after the change. A new replica is in sync
immediately only if it replaces this node's replica (`dynamo_py.cluster.changes.majorities`).
Otherwise it has to bootstrap first (`Bootstrap`). While a member is down, the owners take `turns`
for steps 2 to 4.

Tokens whose copies finish at about the same time are transferred in one batch, because each new
ring makes all nodes recompute their placement at the same moment, which clients notice. A failed
batch is split in half and retried. If this node stores no data, its tokens are transferred
immediately, unless a member is down. Tokens that change all partitions at once are never split
(`joint_moves`).

The new table entry is the only state that is stored. After a restart, the transfer resumes with the
data that has already been copied. docs/design/ownership-transfer.md explains why each step is safe.

A *copy* in this module is one partition on one future primary, its *receiver*. A *round* is one
attempt to transfer all tokens that should move.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

import trio

from dynamo_py import ring
from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.ownership_transfer.joint_moves import joint_moves
from dynamo_py.background.ownership_transfer.receiver import CONFIRMATIONS_MAX as RECEIVED_MAX
from dynamo_py.background.ownership_transfer.target_ring import TargetRing
from dynamo_py.background.ownership_transfer.turns import REPLY_S, Moves, OwnerTurns, needs_turns
from dynamo_py.background.ownership_transfer.widths import widening
from dynamo_py.background.peer_calls import ANSWER_S, ask, checked_reply, send
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.cluster.changes.majorities import is_replacement
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each, in_parallel
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_IDLE_GIVERS, LEVEL_WITH_MANY_PARTITIONS
from dynamo_py.wire.peer.membership import AskProgress, TableEntry
from dynamo_py.wire.peer.replicas import ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.transfers import (
    AskGiverIdle,
    ConfirmCopy,
    CopyPartition,
    CopyProgress,
    GiverIdle,
)
from dynamo_py.wire.reasons import sentences

COPYING_TOKENS_MAX = 4
"""Maximum number of tokens whose partitions are copied concurrently."""
REPEAT_S = 0.1
"""Pause before repeating `CopyPartition` to a receiver that has not finished. The receiver holds
its reply for a while, and sends it as soon as it finishes."""
KEEP_ALIVE_S = 3.0
"""Interval at which `CopyPartition` is repeated for a finished copy, while its token is waiting for
other copies.

This must be well below `receiver.KEEP_S`, after which the receiver would abandon its copy.
"""
BATCH_TOKENS_MAX = 16
"""As soon as this many tokens have been copied, they are transferred in one change of the ring."""
BATCH_SHARE = 1 / 256
"""A batch may also have this share of all tokens, because a large ring costs more to change."""
COPYING_PARTITIONS_MAX = 8
"""Maximum number of open `CopyPartition` requests to one receiver, for a joint move."""
EMPTY_WAIT_S = 10.0
"""How long a node without data waits for another replica to get in sync, so that it can give its
tokens away without a transfer."""
BATCH_WAIT_S = 4.0
"""How long a copied token waits for more tokens to join its batch. Must be below
`receiver.KEEP_S`."""
CONFIRMATIONS_MAX = 4
"""Maximum number of copies confirmed concurrently. Each also costs this node a comparison."""
MIRRORED_S = 2.0
"""Timeout for a receiver to store a mirrored write. The write's coordinator falls back to other
nodes before this time is up."""
CONFIRM_S = 5.0
"""Timeout for a receiver to confirm its copy. Writes wait for the receiver during this time."""
CONFIRMED_S = 7.0
"""While a member is down, a batch is split if a receiver has confirmed its last copy longer ago
than this. The receiver would otherwise drop its confirmations after `receiver.KEEP_S`."""
TRANSFER_PERMITS = 10
"""Number of throttle permits that one transfer costs. It is more than one because every node has to
store and apply the new ring."""
RETRY_S = 0.5
"""Pause before retrying the tokens that could not be transferred."""
CHECK_S = 10.0
"""Interval at which the target owners are checked even if the cluster has not changed, because
`TargetRing` may recompute them."""

log = get_logger("dynamo_py.ownership_transfer.sender")


class _Copied(NamedTuple):
    """A token that is ready for transfer, because all future primaries have copied its data."""

    new_owner: bytes
    copies: frozenset[tuple[int, bytes]]
    """The (partition, receiver) pairs that were copied for this token."""


class Obstacle(NamedTuple):
    """The reason why a token could not be transferred."""

    text: str
    down: tuple[str, ...] = ()
    """The names of the members that are down and cause the obstacle."""


class _BlockedError(NodeUnavailable):
    """Carries an `Obstacle` to the code that records it."""

    def __init__(self, obstacle: Obstacle) -> None:
        super().__init__(obstacle.text)
        self.down = obstacle.down


class TransferSender:
    """The background loop that transfers this node's tokens to the members that should own them."""

    def __init__(
        self,
        context: BackgroundContext,
        membership: Membership,
        target_ring: TargetRing,
        tree_builder: TreeBuilder,
        in_sync_replicas: InSyncReplicas,
        *,
        is_empty: Callable[[], bool],
        check_may_move: Callable[[], None],
        on_replaced: Callable[[int, bytes], None],
    ) -> None:
        """``is_empty`` returns whether this node has nothing that needs a transfer.

        ``check_may_move`` raises a `DynamoError` if this node's data must not get new primaries.
        ``on_replaced`` is called with a partition and the node that has replaced this node as its
        primary, and has received all of this node's data for it.
        """
        self._membership = membership
        self._target_ring = target_ring
        self._peers = context.peers
        self._tree_builder = tree_builder
        self._throttle = context.throttle
        self._in_sync_replicas = in_sync_replicas
        self._mirror = context.replica.mirror
        self._is_empty = is_empty
        self.check_may_move = check_may_move
        self._on_replaced = on_replaced
        self._transfer_lock = trio.Lock()
        self._turns = OwnerTurns(membership, self._peers)
        self._copied: dict[int, _Copied] = {}
        self._blocked: dict[int, Obstacle] = {}
        self._unavailable: dict[bytes, Obstacle] = {}
        """The receivers that were down or have not answered in this round, with the reasons."""
        self.tokens_left = 0
        """Number of tokens that this node still has to give away."""
        self._has_moves = False
        """Whether the latest round had tokens to give away that no schedule held back."""
        self.is_planning = False
        """Whether this node is waiting for a new target, so that `tokens_left` may be outdated."""
        self._checked_state: tuple[int, int] | None = None
        """Digests of the ownership table and the members when the target was last checked."""

    @property
    def _state(self) -> ClusterState:
        return self._membership.state

    @property
    def is_settled(self) -> bool:
        """Whether this node has no tokens to give away in the cluster's current state."""
        return not self.tokens_left and self._checked_state == self._state_digests()

    @property
    def is_ring_settled(self) -> bool:
        """Whether all tokens of the region have their target owners, as far as this node knows."""
        return self._target_ring.latest() == self._state.table.owners

    @property
    def _is_idle(self) -> bool:
        """Whether this node has no token to give away now, in the cluster's current state."""
        return not self._has_moves and self._checked_state == self._state_digests()

    def report_idle(self, request: AskGiverIdle) -> GiverIdle:
        """Tell a node that waits for this node's tokens whether it waits in vain."""
        is_same_state = self._state_digests() == (request.table_digest, request.members_digest)
        is_copying = self._has_moves and not self._blocked
        return GiverIdle(is_same_state and self._is_idle, is_same_state and is_copying)

    def blocked(self) -> dict[int, Obstacle]:
        """Return, for each token that the last round could not transfer, the reason."""
        return dict(self._blocked)

    def _state_digests(self) -> tuple[int, int]:
        return self._state.table.digest, self._state.members.digest

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run a round of transfers whenever the cluster changes, until cancelled."""
        while True:
            changed = self._membership.changed  # Get the event first, so that no change is missed.
            await self.run_round()
            pause_s = RETRY_S if self.tokens_left else CHECK_S
            if self._is_idle:
                if await self._waits_in_vain():
                    self._target_ring.discard()
                    continue
                # All waiting nodes should ask at about the same time, before the ring changes.
                pause_s = min(pause_s, max(REPEAT_S, self._target_ring.ask_in_s()))
            with trio.move_on_after(pause_s):
                await changed.wait()

    async def _waits_in_vain(self) -> bool:
        """Return whether all nodes that should move next are idle, if it is time to ask them.

        A node that is still copying would finish its moves, which a new target may have to undo.
        """
        view, digests = self._membership.view, self._state_digests()
        givers = self._target_ring.awaited_givers()
        for giver in givers:
            seen = view.nodes.get(giver)
            if seen is None or not seen.is_known_to_support(LEVEL_WITH_IDLE_GIVERS):
                return False
            try:
                reply = await ask(self._peers, view, giver, AskGiverIdle(*digests), wait_s=REPLY_S)
            except DynamoError:
                return False
            if reply.is_copying:
                self._target_ring.keep_waiting()
            if not reply.is_idle:
                return False
        return bool(givers) and self._state_digests() == digests

    async def run_round(self) -> None:
        """Try once to transfer every token of this node that another member should own."""
        digests = self._state_digests()
        self.is_planning = True
        target = await self._target_ring.owners()
        # The target is None if the cluster has changed while it was being computed.
        self.is_planning = target is None
        self._checked_state = None if target is None else digests
        tokens = [] if target is None else self._tokens_to_transfer(target)
        self.tokens_left = len(tokens)
        self._has_moves = bool(tokens)
        self._blocked = {token: self._blocked[token] for token in tokens if token in self._blocked}
        if not tokens or target is None or self._target_ring.is_provisional:
            return
        try:
            self.check_may_move()
        except DynamoError as error:
            for token in tokens:
                self._record_blocked(token, error)
            return
        if self._needs_no_transfer():
            me = self._membership.view.me
            table = self._state.table
            await self._store([table.transferred(token, me, target[token]) for token in tokens])
            return
        # That shortcut is worth waiting for if many tokens move, or all nodes of a machine do.
        is_large = len(tokens) > BATCH_TOKENS_MAX or bool(self._state.members.machines)
        if is_large and await self._wait_in_sync_if_empty():
            await self.run_round()  # The target may have changed meanwhile.
            return
        await self._move({token: target[token] for token in tokens})

    def _needs_no_transfer(self) -> bool:
        """Return whether this node has no data and expects none, so it can just change owners."""
        # While a token's owner is down, the moves must take turns.
        is_free = self._is_empty() and not needs_turns(self._membership.view)
        return is_free and not self._in_sync_replicas.incomplete()

    async def _move(self, moves: dict[int, bytes]) -> None:
        """Make the ``moves`` that need not wait. A move is a token and its new owner."""
        scheduled = self._target_ring.scheduled_moves()
        if scheduled is not None:
            self._has_moves = bool(scheduled)
            await self._move_jointly(scheduled, [scheduled] if scheduled else [])
            return
        view = self._membership.view
        # A receiver that is down must not hold up the others.
        live = {token: node for token, node in moves.items() if view.is_up(node)}
        tokens = await self._move_jointly(moves, joint_moves(view.ring, view.me, live))
        self._copied.clear()
        self._unavailable.clear()
        all_copied = trio.Event()
        jobs = iter(  # Two tasks run concurrently: one copies tokens, and one transfers them.
            (self._copy_tokens(tokens, moves, all_copied), self._transfer_until(all_copied))
        )
        await in_parallel(lambda: next(jobs), 2)

    async def _wait_in_sync_if_empty(self) -> bool:
        """Return True if this node has no data, and its replicas have got in sync in time."""
        earlier = 0
        with trio.CancelScope() as waiting:
            while not needs_turns(self._membership.view) and self._is_empty():
                incomplete = len(self._in_sync_replicas.incomplete())
                if not incomplete:
                    return True
                if incomplete != earlier:
                    earlier = incomplete
                    waiting.deadline = trio.current_time() + EMPTY_WAIT_S
                await trio.sleep(REPEAT_S / 4)
        return False

    async def _move_jointly(
        self, moves: dict[int, bytes], groups: list[dict[int, bytes]]
    ) -> list[int]:
        """Move one of ``groups``, whose tokens must change their owner together.

        ``moves`` maps each token to its new owner. Return the tokens that this round should still
        move in ordinary batches, which are none if the ring has changed.
        """
        state = self._state
        me = self._membership.view.me
        placement = state.placement
        left = set(moves)
        if any(placement.ring.owners[token] != me for token in moves):
            return []  # Another member has taken a token over.
        for group in groups:
            left -= group.keys()
            entries = [state.table.transferred(token, me, node) for token, node in group.items()]
            changes = placement.changes_to(state.placement_with(entries))
            copies = frozenset(_needed_copies(changes, me))
            try:
                await self._copy_all(self._by_receiver(sorted(copies)))
                batch = {token: _Copied(node, copies) for token, node in group.items()}
                await self._try_transfer(batch, can_split=False)
            except DynamoError as error:
                for token in group:
                    self._record_blocked(token, error)
            if state.placement is not placement:
                return []  # The next round starts from the new ring.
        return sorted(left)

    def _by_receiver(self, copies: Sequence[tuple[int, bytes]]) -> list[tuple[list[int], bytes]]:
        """Group the (partition, receiver) pairs by receiver, for `_copy_all`.

        `_copy_all` repeats only one request per group to keep the copies alive. An earlier release
        abandons each copy for which no request is repeated, so each then gets its own group.
        """
        if self._membership.view.members_that_may_lack(LEVEL_WITH_MANY_PARTITIONS):
            return [([partition], receiver) for partition, receiver in copies]
        grouped: dict[bytes, list[int]] = {}
        for partition, receiver in copies:
            grouped.setdefault(receiver, []).append(partition)
        return [(partitions, receiver) for receiver, partitions in grouped.items()]

    def _tokens_to_transfer(self, target: Sequence[bytes]) -> list[int]:
        me = self._membership.view.me
        return [token for token in self._state.placement.ring.tokens_of(me) if target[token] != me]

    def _record_blocked(self, token: int, error: DynamoError) -> None:
        obstacle = Obstacle(error.message, error.down if isinstance(error, _BlockedError) else ())
        if self._blocked.get(token) != obstacle:
            log.debug("token not transferred yet", token=token, reason=error.message)
        self._blocked[token] = obstacle

    # --- copying --------------------------------------------------------------------------------

    async def _copy_tokens(
        self, tokens: Sequence[int], moves: Mapping[int, bytes], all_copied: trio.Event
    ) -> None:
        """Have the tokens' partitions copied, a few tokens at a time, then set ``all_copied``."""
        members = self._state.members
        # Each token has the number of its partition. Small partitions raise the limits.
        factor = self._widening(tokens)
        batch_tokens_max = max(BATCH_TOKENS_MAX * factor, BATCH_SHARE * self._state.partitions)

        async def copy(token: int) -> None:
            # Computing a move takes time, and a token may fail or finish without any waiting.
            await trio.lowlevel.checkpoint()
            if self._state.members is not members or self._target_ring.is_off_course():
                return  # The target owners have changed. Leave the token to the next round.
            if self._needs_no_transfer():
                return  # The next round gives all tokens away at once.
            await self._copy_token(token, moves[token])
            if len(self._copied) >= batch_tokens_max:
                await self._transfer_copied()

        await for_each(tokens, copy, at_once=COPYING_TOKENS_MAX * factor)
        all_copied.set()

    def _widening(self, partitions: Iterable[int]) -> int:
        """Return the factor by which the limits may be exceeded for these partitions.

        Small partitions of a large ring are handled more at a time. The factor is the lowest of all
        these partitions, and is 1 for a partition whose size is not known yet.
        """
        trees, count = self._tree_builder.trees, self._state.partitions
        factors = (
            widening(count, *trees.size(at)) if trees.is_built(at) else 1 for at in partitions
        )
        return min(factors, default=1)

    async def _copy_token(self, token: int, new_owner: bytes) -> None:
        """Have all partitions copied that the token's transfer needs, or record why that failed."""
        try:
            copies = await self._copy_partitions(self._membership.view, token, new_owner)
        except DynamoError as error:
            self._record_blocked(token, error)
        else:
            self._copied[token] = _Copied(new_owner, frozenset(copies))

    async def _copy_partitions(
        self, view: ClusterView, token: int, new_owner: bytes
    ) -> list[tuple[int, bytes]]:
        """Wait until each future primary has copied the data, except perhaps the latest writes.

        Return the (partition, receiver) pairs.
        """
        state = self._state
        if state.table.entries[token].owner != view.me:
            raise NodeUnavailable("another member has taken the token over")
        if new_owner in self._unavailable and not view.is_primary(token, new_owner):
            # The new owner has already been unavailable in this round, so this attempt would fail
            # too. Skip it, because computing a move takes time in proportion to the ring's size.
            # A new owner that is already a primary of the token's partition may need no copy.
            raise _BlockedError(self._unavailable[new_owner])
        changes = state.placement.changes_of_move(token, new_owner)
        _check_keeps_majorities(view, state.placement, changes)
        copies = _needed_copies(changes, view.me)
        await self._copy_all([([partition], receiver) for partition, receiver in copies])
        return copies

    async def _copy_all(self, copies: Sequence[tuple[list[int], bytes]]) -> None:
        """Wait until each list of partitions has been copied by its receiver.

        A receiver that finishes early is asked again for one of its partitions until all receivers
        have finished.
        """
        missing = len(copies)
        all_copied = trio.Event()

        async def copy(needed: tuple[list[int], bytes]) -> None:
            nonlocal missing
            partitions, receiver = needed
            copy_one = partial(self._copy_partition, receiver=receiver)
            await copy_one(partitions[0])
            if rest := partitions[1:]:
                await for_each(rest, copy_one, at_once=COPYING_PARTITIONS_MAX)
            missing -= 1
            if not missing:
                all_copied.set()
            while missing:
                # Keep asking, because otherwise the receiver would abandon its copies.
                with trio.move_on_after(KEEP_ALIVE_S):
                    await all_copied.wait()
                    return
                await copy_one(partitions[0])

        await for_each(copies, copy, at_once=len(copies))

    async def _copy_partition(self, partition: int, receiver: bytes) -> None:
        """Ask ``receiver`` to copy the partition, and repeat the request until it has finished."""
        while True:
            view = self._membership.view
            # A replica that still has sources is bootstrapping, and may lack records.
            if self._in_sync_replicas.sources(partition):
                raise NodeUnavailable("its own copy is not complete yet")
            if view.is_primary(partition, receiver):
                return  # The transfer of another token has already moved this partition there.
            if not view.is_up(receiver):
                name = view.name_of(receiver)
                self._unavailable[receiver] = Obstacle(sentences.member_down(name), (name,))
                raise _BlockedError(self._unavailable[receiver])
            await self._tree_builder.wait_built(partition)
            keys, size = self._tree_builder.trees.size(partition)
            placement_digest = view.placement.digest(partition)
            request = CopyPartition(partition, placement_digest, view.me, keys, size)
            try:
                reply = await send(self._peers, view, receiver, request, wait_s=ANSWER_S).wait()
            except NodeUnavailable as error:
                self._unavailable[receiver] = Obstacle(error.message)
                raise
            progress = checked_reply(reply, CopyProgress)
            if isinstance(progress, DynamoError):
                raise progress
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
        """Transfer all copied tokens in one batch. Split each batch that fails, and retry."""
        async with self._transfer_lock:
            copied, self._copied = self._copied, {}
            batches = [list(copied.items())] if copied else []
            while batches and not self._needs_no_transfer():
                batch = batches.pop()
                try:
                    is_transferred = await self._try_transfer(dict(batch), can_split=len(batch) > 1)
                # This node has not got its turn, so keep all remaining batches for later.
                except DynamoError as error:
                    for token, each in chain(batch, *batches):
                        self._record_blocked(token, error)
                        self._copied[token] = each
                    return
                if not is_transferred and len(batch) > 1:
                    half = len(batch) // 2
                    batches += [batch[half:], batch[:half]]

    async def _try_transfer(self, batch: Mapping[int, _Copied], *, can_split: bool) -> bool:
        """Transfer these tokens and return True, or record what blocks them and return False.

        Raises `DynamoError` if this node does not get its turn.
        """
        async with self._turns.hold() as moves:
            try:
                await self._transfer(batch, moves, can_split=can_split)
            except DynamoError as error:
                for token in batch:
                    self._record_blocked(token, error)
                return False
        for token in batch:
            self._blocked.pop(token, None)
        # A failed transfer costs no permits, because the ring did not change.
        for _ in range(TRANSFER_PERMITS):
            await self._throttle.permit()
        return True

    async def _transfer(
        self, batch: Mapping[int, _Copied], moves: Moves, *, can_split: bool
    ) -> None:
        """Have every copy confirmed, then change the owners. Raise if that is not possible now."""
        state, view = self._state, self._membership.view
        entries = [
            state.table.transferred(token, view.me, copied.new_owner)
            for token, copied in batch.items()
            if state.table.entries[token].owner == view.me
        ]
        if not entries or self._target_ring.is_off_course():
            return
        after = state.placement_with(entries)
        changes = state.placement.changes_to(after)
        _check_keeps_majorities(view, state.placement, changes)
        # Only a cluster with other regions needs this check.
        if view.remote:
            await self._check_keeps_votes(view, [each.partition for each in changes], after)
        # All tokens of a joint move share one large set of copies, which is read only once.
        distinct_sets = {each.copies for each in batch.values()}
        copies = {pair for pairs in distinct_sets for pair in pairs}
        if not copies.issuperset(_needed_copies(changes, view.me)):
            raise NodeUnavailable("the ring has changed: a new primary has no copy yet")
        receivers = {change.partition: _receivers(change, view.me) for change in changes}
        requests = [
            (receiver, _confirm_request(view, partition, after))
            for partition, nodes in receivers.items()
            for receiver in nodes
        ]
        with self._mirror.session(receivers, self._send_mirrored) as session:
            # A request has a `next_placement` only if its receiver replaces this node.
            session.replaced = {asked.partition for _, asked in requests if asked.next_placement}
            idle_s = await self._confirm_copies(view, requests)
            # A receiver may soon drop its confirmations. Failing makes the caller split the batch,
            # so that each half is confirmed sooner.
            if idle_s > CONFIRMED_S and can_split and needs_turns(view):
                raise NodeUnavailable("confirming the copies has taken too long")
            if session.is_broken:
                raise NodeUnavailable("a receiver has not stored a mirrored write")
            self._check_still_valid([request for _, request in requests])
            # From now on, a write that a receiver misses fails, instead of breaking the session.
            session.is_committing = True
            await self._store(entries)
        moves.add(entries, (receiver for receiver, _ in requests))
        for receiver, request in requests:
            if request.next_placement:
                self._give_up_vote(view, request, receiver)

    def _check_still_valid(self, confirmed: Sequence[ConfirmCopy]) -> None:
        """Raise if the ring or this node's replicas have changed during the confirmations."""
        placement = self._state.placement
        has_moved = any(placement.digest(it.partition) != it.placement_digest for it in confirmed)
        if has_moved or self._target_ring.is_off_course():
            raise NodeUnavailable("the ring is changing")
        if any(self._in_sync_replicas.sources(each.partition) for each in confirmed):
            raise NodeUnavailable("its own copy is not complete yet")
        self.check_may_move()  # The copying may have revealed damage.

    async def _check_keeps_votes(
        self, view: ClusterView, partitions: Sequence[int], after: Placement
    ) -> None:
        """Raise `NodeUnavailable` if a partition would come to rely on a primary without a vote.

        A primary has no vote while it is down or bootstrapping. The partition could then appear to
        have lost its majority, and would wait for another region
        (`dynamo_py.background.recovery.refill`).
        """
        # For each remaining primary, its partitions that will have fewer primaries than before.
        remaining: dict[bytes, set[int]] = {}
        for partition in partitions:
            was = view.preference_list(partition).primaries
            now = after.preference_list(partition).primaries
            down = [node for node in now if not view.is_up(node)]
            # A primary that leaves takes its vote along, unless a successor inherits it.
            if down and set(was) - set(now) and not is_replacement(was, now, view.me):
                raise _primary_is_down(view.name_of(down[0]))
            if len(now) < len(was):
                for node in now:
                    remaining.setdefault(node, set()).add(partition)
        for node, shrinking in remaining.items():
            progress = await ask(self._peers, view, node, AskProgress(view.me))
            if shrinking.intersection(progress.filling):  # These replicas are bootstrapping.
                raise NodeUnavailable(f"{view.name_of(node)} is not in sync yet")
        if remaining and self._state.placement is not view.placement:
            raise NodeUnavailable("the ring is changing")

    def _give_up_vote(self, before: ClusterView, request: ConfirmCopy, successor: bytes) -> None:
        """Handle a finished transfer in which a successor took this node's place in the quorums."""
        view, partition = self._membership.view, request.partition
        # The ring is now exactly the one for which the successor was confirmed.
        if view.placement.digest(partition) == request.next_placement:
            self._on_replaced(partition, successor)
        elif view.is_primary(partition, view.me):
            # Another change arrived while the entries were being stored, and it keeps this node
            # among the primaries. This node and its successor must not both count as the same
            # replica, so this node bootstraps like a new primary.
            holders = {*before.route(partition).primaries, *view.route(partition).primaries}
            self._in_sync_replicas.hold(partition, holders - {view.me})

    def _send_mirrored(
        self, receiver: bytes, partition: int, key: bytes, record: bytes, on_reply: OnReply
    ) -> None:
        view = self._membership.view
        put = ReplicaPut(partition, key, view.placement.digest(partition), record)
        self._peers.ask(view, receiver, ReplicaPuts([put]), wait_s=MIRRORED_S, on_reply=on_reply)

    async def _confirm_copies(
        self, view: ClusterView, requests: Sequence[tuple[bytes, ConfirmCopy]]
    ) -> float:
        """Wait until every receiver has confirmed its copy. Raises the first error that occurs.

        Return the longest time that has passed since a receiver's last confirmation.
        """
        confirmed_s: dict[bytes, float] = {}

        async def confirm(asked: tuple[bytes, ConfirmCopy]) -> None:
            receiver, request = asked
            # This node does not vote meanwhile, so it must not wait for a dead receiver.
            async with while_up(lambda: self._membership.view, receiver):
                await ask(self._peers, view, receiver, request, wait_s=CONFIRM_S)
            confirmed_s[receiver] = trio.current_time()

        factor = self._widening(request.partition for _, request in requests)
        # All nodes may be confirming copies at the same receiver, so this node takes only half of
        # its share of that receiver's limit.
        at_once = min(CONFIRMATIONS_MAX * factor, RECEIVED_MAX // (2 * len(view.ring.nodes)))
        await for_each(requests, confirm, at_once=max(CONFIRMATIONS_MAX, at_once))
        return max((trio.current_time() - at_s for at_s in confirmed_s.values()), default=0.0)

    async def _store(self, entries: Sequence[TableEntry]) -> None:
        """Write the new table entries to disk, and announce them."""
        await self._state.decide(entries)
        self.tokens_left -= len(entries)
        log.info("tokens transferred", count=len(entries), left=self.tokens_left)


def _check_keeps_majorities(
    view: ClusterView, before: Placement, changes: Iterable[ring.Change]
) -> None:
    """Raise `NodeUnavailable` if a partition would lose a vote while one of its primaries is down.

    A new primary that does not replace this node has to bootstrap from all others. With N = 3, the
    partition would have no majority in sync until the missing primary returns. The missing primary
    itself may lose its place, provided that a majority of the primaries stays.
    """
    for change in changes:
        was = before.preference_list(change.partition).primaries
        now = [node for node in (*was, *change.gainers) if node not in change.losers]
        down = [node for node in was if not view.is_up(node)]
        swaps_primaries = bool(change.gainers and change.losers)
        if not down or not swaps_primaries or is_replacement(was, now, view.me):
            continue
        keeps_dead_primary = not set(down).isdisjoint(now)
        keeps_majority = len(was) - len(change.losers) >= majority(len(was))
        if keeps_dead_primary or not keeps_majority:
            raise _primary_is_down(view.name_of(down[0]))


def _primary_is_down(name: str) -> NodeUnavailable:
    text = f"{sentences.member_down(name)}: bring it back"
    return _BlockedError(Obstacle(text, (name,)))


def _confirm_request(view: ClusterView, partition: int, after: Placement) -> ConfirmCopy:
    """Build the `ConfirmCopy` request for a future primary.

    If that primary replaces this node, the request allows it to be in sync immediately.
    """
    old, new = view.preference_list(partition), after.preference_list(partition)
    inherits_vote = is_replacement(old.primaries, new.primaries, view.me)
    next_placement = after.digest(partition) if inherits_vote else 0
    return ConfirmCopy(partition, view.placement.digest(partition), view.me, next_placement)


def _needed_copies(changes: Iterable[ring.Change], giver: bytes) -> list[tuple[int, bytes]]:
    """Return a (partition, receiver) pair for each receiver of each change."""
    return [(change.partition, node) for change in changes for node in _receivers(change, giver)]


def _receivers(change: ring.Change, giver: bytes) -> tuple[bytes, ...]:
    """Return the new primaries, except for ``giver``, which cannot copy or mirror to itself.

    The giver can become a primary if the number of primaries grows by several. It then bootstraps.
    """
    return tuple(node for node in change.gainers if node != giver)

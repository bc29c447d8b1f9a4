"""Handles requests to change the membership, and to preview the data a change would move or lose.

Before a change, the node asks all members for their status, and rejects the change if it could lose
data (see `dynamo_py.cluster.changes.staging`). After a change is committed, the nodes transfer
tokens automatically (see `dynamo_py.maintenance.ownership_transfer`).

After a start, a node serves requests only once a majority of the members has answered it. If most
members are permanently lost, that cannot happen until they are removed. A forced removal is
therefore allowed without a majority, once the node has waited `ALONE_AFTER_S` for one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain

import trio

from dynamo_py import ring
from dynamo_py.cluster.changes import staging as changes
from dynamo_py.cluster.changes.loss import loss_without
from dynamo_py.cluster.changes.planning import ClusterLayout, plan_of
from dynamo_py.cluster.changes.staging import MemberStatus, StateRequest
from dynamo_py.cluster.maps.members import LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import Offload
from dynamo_py.server.admin.all_members import ask_members, silent_among, stats_of_all
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.server.peers.replica_requests import not_serving_yet
from dynamo_py.wire.client.members import (
    JOIN,
    LEAVE,
    REMOVE,
    REPLACE,
    Changed,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    GetLoss,
    GetPlan,
    Loss,
    Plan,
)
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD
from dynamo_py.wire.peer.membership import MemberEntry
from dynamo_py.wire.peer.transfers import GetSizes

ALONE_AFTER_S = 3.0
"""How long after its start a node waits for the other members before it accepts a forced removal
without a majority."""
SIZES_S = 2.0
"""How long to wait for the sizes of all partitions."""
SIZES_RETRY_S = 0.2
"""Delay before asking the nodes again for partition sizes that they are still computing."""

_STATE_OF = {JOIN: MEMBER, LEAVE: LEAVING, REMOVE: REMOVED, REPLACE: REMOVED}

log = get_logger(__name__)


class MemberRequests:
    """Handles membership changes and their previews on one node."""

    def __init__(
        self,
        membership: Membership,
        peers: Peers,
        offload: Offload,
        *,
        monotonic: Callable[[], float],
        is_serving: Callable[[], bool],
    ) -> None:
        """``is_serving`` returns whether a majority of the members has answered since the start."""
        self._monotonic = monotonic
        self._is_serving = is_serving
        self._started_s = monotonic()
        self._membership = membership
        self._peers = peers
        self._offload = offload
        self._lock = trio.Lock()
        self.handlers: ClientHandlers = {
            GetPlan: self.plan,
            GetLoss: self.loss,
            **dict.fromkeys((ChangeMember, CommitChanges, ClearChanges), self.change),
        }

    async def loss(self, asked: GetLoss) -> Loss:
        """Estimate the data that could be lost if the named members were removed."""
        return loss_without(self._membership.view, asked.nodes)

    async def change(self, message: ChangeMember | CommitChanges | ClearChanges) -> Changed:
        """Apply, stage, commit or clear membership changes. Raises `WrongState` on rejection."""
        if not self._is_serving():
            self._refuse_unless_forced_removal(message)
        # Serialize changes, because only one of two changes with the same version would survive.
        async with self._lock:
            match message:
                case ChangeMember():
                    return await self._change(message)
                case CommitChanges():
                    return await self._commit(message)
                case ClearChanges():
                    return await self._decide(changes.clear(self._membership.state.members))

    def _refuse_unless_forced_removal(
        self, message: ChangeMember | CommitChanges | ClearChanges
    ) -> None:
        """Reject a change on a node that is not serving yet, with one exception.

        A forced removal is allowed if a majority is still unreachable after `ALONE_AFTER_S`.
        """
        if self._monotonic() - self._started_s < ALONE_AFTER_S or self._is_majority_up():
            raise not_serving_yet(self._membership.view)
        if not _is_forced_removal(message):
            raise WrongState(
                "most members do not answer: start them. Only if their disks are lost, remove them"
                " with --force"
            )
        members = self._membership.state.members
        if isinstance(message, ChangeMember) and message.other and not members.named(message.other):
            raise WrongState(
                f"{message.other} is no member, and none can join while most do not answer: remove"
                f" {message.node} with --force, then start {message.other}"
            )

    def _is_majority_up(self) -> bool:
        view = self._membership.view
        return 2 * sum(view.is_up(node) for node in view.nodes) > len(view.nodes)

    # --- changes ------------------------------------------------------------------------------

    async def _change(self, asked: ChangeMember) -> Changed:
        change = _change_of(asked)
        members = self._membership.state.members
        # Joining an existing member is not an error, because a node started without `--stage` joins
        # automatically. Neither is removing a removed node, because the operator may have missed
        # the first reply.
        is_gone = change.state == REMOVED and members.named(change.node) is None
        may_be_done = asked.attempt or asked.kind == JOIN or is_gone
        if may_be_done and changes.is_done(members, change, is_staged=asked.is_staged):
            return self._changed([])
        if change.state == MEMBER and members.named(change.node) is None:
            raise self._unknown_joiner(change.node)
        entries = changes.stage(members, change)
        if asked.is_staged:
            after = changes.after_commit(members.merged(entries))
        else:
            entries = changes.commit(entries)
            after = members.merged(entries)
        await self._refuse_unsafe(
            members, after, is_forced=asked.force, is_commit=not asked.is_staged
        )
        return await self._decide(entries)

    async def _commit(self, asked: CommitChanges) -> Changed:
        members = self._membership.state.members
        entries = changes.commit(members.present)
        if not entries and not asked.attempt:
            raise WrongState("nothing is staged: join, leave, remove and replace take --stage")
        await self._refuse_unsafe(members, members.merged(entries), is_forced=asked.force)
        return await self._decide(entries)

    async def _decide(self, entries: list[MemberEntry]) -> Changed:
        state = self._membership.state
        if not entries:
            return self._changed([])
        before = state.members
        await state.decide(members=entries)
        done = changes.differences(before, state.members)
        log.info("members changed", done="; ".join(done))
        view = self._membership.view
        others = [seen.node for seen in view.others_up]
        # Wait until the other members have the change, because the next request may go to them.
        await ask_members(self._peers, view, others, state.message())
        return self._changed(done)

    def _changed(self, done: list[str]) -> Changed:
        return Changed(done, changes.staged_changes(self._membership.state.members))

    def _unknown_joiner(self, name: str) -> WrongState:
        view = self._membership.view
        return WrongState(
            f"cluster {view.cluster!r} has no node {name!r} that waits to join: start it, with"
            f" `dyn-cli node run --name {name} --data DIRECTORY --seed"
            f" {view.address_of(view.me)} --stage`"
        )

    async def _refuse_unsafe(
        self, before: MemberMap, after: MemberMap, *, is_forced: bool, is_commit: bool = True
    ) -> None:
        changes.refuse_no_holders(after)
        if not self._is_majority_up():
            changes.refuse_survivors(before, after, self._membership.view.is_up)
        if not is_forced:
            changes.refuse_unsafe(
                before,
                after,
                replicas=self._membership.state.replicas,
                status=await self._status(),
                is_commit=is_commit,
            )
        if self._membership.state.members is not before:
            raise WrongState("the members have changed just now: check them, and try again")

    async def _status(self) -> dict[bytes, MemberStatus]:
        view = self._membership.view
        stats = await stats_of_all(self._peers, view)
        return {
            node: MemberStatus(view.is_up(node), None if found is None else found.incomplete)
            for node, found in stats.items()
        }

    # --- the plan -----------------------------------------------------------------------------

    async def plan(self, asked: GetPlan) -> Plan:
        """Return the data transfers that the staged changes would cause.

        If nothing is staged, return the transfers that are still outstanding.
        """
        state = self._membership.state
        members, owners, replicas = state.members, state.table.owners, state.replicas
        after = changes.after_commit(members)
        sizes, silent = await self._sizes() if asked.is_sized else ({}, [])
        target = await self._target(owners, after)
        # The cluster starts to spread replicas over zones as soon as that changes the placement.
        can_spread = not self._membership.view.names_below(LEVEL_WITH_ZONE_SPREAD)
        return plan_of(
            ClusterLayout(members, owners, replicas),
            ClusterLayout(after.merged((), spreads_over_zones=can_spread), target, replicas),
            sizes,
            staged=changes.staged_changes(members),
            problem=await self._problem(members, after),
            silent=silent,
        )

    async def _target(self, owners: tuple[bytes, ...], members: MemberMap) -> tuple[bytes, ...]:
        claimants = changes.claimants(members)
        if not any(claimant.weight for claimant in claimants.values()):
            return owners
        present = changes.owners_for_claim(owners, members)
        # Use a thread, because the claim can take several tenths of a second if few layouts are
        # valid.
        claim = partial(ring.claim, present, claimants, self._membership.state.replicas)
        return tuple(await self._offload(claim))

    async def _problem(self, members: MemberMap, after: MemberMap) -> str:
        try:
            await self._refuse_unsafe(members, after, is_forced=after is members)
        except WrongState as error:
            return error.message
        return ""

    async def _sizes(self) -> tuple[dict[int, int], list[str]]:
        """Return the replica size of each partition in bytes, and the members that did not
        reply."""
        sizes: dict[int, int] = {}
        silent: list[str] = []
        with trio.move_on_after(SIZES_S):
            while True:
                view = self._membership.view
                found = await ask_members(self._peers, view, view.up, GetSizes())
                silent = silent_among(view, found)
                for each in chain.from_iterable(answer.sizes for answer in found.values()):
                    sizes[each.partition] = max(sizes.get(each.partition, 0), each.bytes)
                if len(sizes) == view.ring.partitions:
                    break
                await trio.sleep(SIZES_RETRY_S)
        return sizes, silent


def _is_forced_removal(message: ChangeMember | CommitChanges | ClearChanges) -> bool:
    if isinstance(message, ChangeMember):
        return message.force and message.kind in (REMOVE, REPLACE)
    return isinstance(message, CommitChanges) and message.force


def _change_of(asked: ChangeMember) -> StateRequest:
    if asked.kind not in _STATE_OF:
        raise InvalidRequest(f"{asked.kind!r} is no change of a member: use {', '.join(_STATE_OF)}")
    if bool(asked.other) != (asked.kind == REPLACE):
        raise InvalidRequest(
            "to replace a node, and for nothing else, name one that takes its place"
        )
    return StateRequest(_STATE_OF[asked.kind], asked.node, asked.other)

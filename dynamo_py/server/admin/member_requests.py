"""Handles requests to change the membership, and to preview the data a change would move or lose.

Before a change, the node asks all members for their status, and rejects the change if it could lose
data (see `dynamo_py.cluster.changes.staging`). After a change is committed, the nodes transfer
tokens automatically (see `dynamo_py.background.ownership_transfer`).

All checks apply to the region of the changed member, whichever node receives the request. Requests
to change a region's number of replicas are handled here too, because each kind of change limits the
other.

After a start, a node serves requests only once a majority of the members has answered it. If most
members are permanently lost, that cannot happen until they are removed. A forced removal is
therefore allowed without a majority, once the node has waited `ALONE_AFTER_S` for one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain

import trio
from msgspec.structs import replace

from dynamo_py.cluster.changes import lost_machines, machines
from dynamo_py.cluster.changes import staging as changes
from dynamo_py.cluster.changes.loss import HALF_APPLIED_WARNING, loss_without, may_tear_transactions
from dynamo_py.cluster.changes.planning import ClaimRules, ClusterLayout, combined, plan_of
from dynamo_py.cluster.changes.replica_count import check_target, is_changing, obstacles
from dynamo_py.cluster.changes.staging import MemberStatus, StateRequest
from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest, WrongState, after_earlier_step
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.server.admin.all_members import ask_members
from dynamo_py.server.admin.removal_risks import replicas_at_risk
from dynamo_py.server.diagnosis.words import listed
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.server.peers.replica_requests import not_serving_yet
from dynamo_py.wire.client.cluster import Reason
from dynamo_py.wire.client.members import (
    JOIN,
    LEAVE,
    REMOVE,
    REPLACE,
    Changed,
    ChangeMachine,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    GetLoss,
    GetPlan,
    Loss,
    Plan,
    ReplicaSpace,
    ReplicasPlan,
    SetReplicas,
)
from dynamo_py.wire.client.settings import GetConfig
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD
from dynamo_py.wire.peer.membership import GetNodeFacts, GetTable, MemberEntry, NodeFacts, Table
from dynamo_py.wire.peer.transfers import GetSizes
from dynamo_py.wire.reasons import sentences
from dynamo_py.wire.reasons.advice import needs_force, with_keyword
from dynamo_py.wire.region_entries import RegionEntry, VersionedCount

ALONE_AFTER_S = 3.0
"""How long after its start a node waits for the other members before it accepts a forced removal
without a majority."""
NEW_MACHINE_S = 3.0
"""How long a replacement waits for nodes of the new machine that are still starting."""
NEW_MACHINE_POLL_S = 0.25
SIZES_S = 2.0
"""How long to wait for the sizes of all partitions."""
SIZES_RETRY_S = 0.2
"""Delay before asking the nodes again for partition sizes that they are still computing."""

_Change = ChangeMember | ChangeMachine | CommitChanges | ClearChanges
_STATE_OF = {JOIN: MEMBER, LEAVE: LEAVING, REMOVE: REMOVED, REPLACE: REMOVED}

log = get_logger("dynamo_py.server.admin.member_requests")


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
        processes: int,
    ) -> None:
        """``is_serving`` returns whether a majority of the members has answered since the start.

        ``processes`` is this node's setting of that name.
        """
        self._processes = processes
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
            SetReplicas: self.set_replicas,
            **dict.fromkeys((ChangeMember, ChangeMachine), self.change),
            **dict.fromkeys((CommitChanges, ClearChanges), self.change),
        }

    async def loss(self, asked: GetLoss) -> Loss:
        """Estimate the data that could be lost if the named members were removed."""
        return loss_without(self._membership.view, asked.nodes)

    async def change(self, message: _Change) -> Changed:
        """Apply, stage, commit or clear membership changes. Raises `WrongState` on rejection."""
        if not self._is_serving():
            self._refuse_unless_forced_removal(message)
        # Serialize changes, because only one of two changes with the same version would survive.
        async with self._lock:
            match message:
                case ChangeMember():
                    return await self._change(message)
                case ChangeMachine():
                    return await self._change_machine(message)
                case CommitChanges():
                    return await self._commit(message)
                case ClearChanges():
                    return await self._decide(changes.clear(self._membership.state.members))

    def _refuse_unless_forced_removal(self, message: _Change) -> None:
        """Reject a change on a node that is not serving yet, with one exception.

        A forced removal is allowed if the node still waits for members that are down after
        `ALONE_AFTER_S`. With neighbourhoods, it may need more of them than a majority.
        """
        view = self._membership.view
        # Sponsors are the neighbours that must vouch for a starting node. A member that is down may
        # be one of them, even if a majority is up.
        may_lack_sponsors = view.members.has_neighbourhoods and view.local_nodes.keys() - view.up
        is_stuck = not self._is_majority_up(view.region) or (
            may_lack_sponsors and _is_forced_removal(message)
        )
        if self._monotonic() - self._started_s < ALONE_AFTER_S or not is_stuck:
            raise not_serving_yet(view)
        if not _is_forced_removal(message):
            raise needs_force(
                "most members do not answer: start them. Only if their disks are lost, remove them"
                " with --force"
            )
        members = self._membership.state.members
        # `other` is the node that is to replace the removed node.
        if isinstance(message, ChangeMember) and message.other and not members.named(message.other):
            raise needs_force(
                f"{message.other} is no member, and none can join while most do not answer: remove"
                f" {message.node} with --force, then start {message.other}"
            )

    def _is_majority_up(self, region: str) -> bool:
        view = self._membership.view
        return view.units_in(region).is_majority(view.up)

    # --- the number of replicas ---------------------------------------------------------------

    async def set_replicas(self, asked: SetReplicas) -> ReplicasPlan:
        """Set a region's target N, unless this is a dry run, and return the disk space needed."""
        if not self._is_serving():
            raise not_serving_yet(self._membership.view)
        async with self._lock:
            await self._fetch_states()
            view = self._membership.view
            region = _region_named(view, asked.region)
            check_target(view, region, asked.replicas, is_forced=asked.force)
            stats = await self._stats(region.id)
            is_change = asked.replicas != region.target.replicas and not asked.is_dry_run
            if is_change:
                target = VersionedCount(region.target.version + 1, asked.replicas)
                await self._membership.state.decide(regions=[region._replace(target=target)])
                log.info("target number of replicas set", region=region.name, target=asked.replicas)
                await self._announce(self._membership.state.message())
        try:
            plan = await self._plan_in(view, region.id, view.members, asked.replicas, is_sized=True)
        except DynamoError as error:
            raise (after_earlier_step(error) if is_change else error) from None
        waits = []  # The reasons why the change of N cannot proceed yet.
        if is_changing(region):  # An earlier request has already started a change.
            waits = list(obstacles(view, region, stats))
        elif asked.replicas != region.current.replicas:  # A new change needs every node.
            nodes = view.nodes_in(region.id).values()
            waits = sorted(f"{seen.name} is down" for seen in nodes if seen.node not in stats)
        space = [ReplicaSpace(node.name, node.bytes, node.bytes_after) for node in plan.nodes]
        return ReplicasPlan(region.name, region.current.replicas, asked.replicas, space, waits)

    async def _fetch_states(self) -> None:
        """Learn of the quorums that the operator has just set through another local node."""
        view = self._membership.view
        sources = [n.node for n in self._membership.state_sources() if n.region == view.region]
        tables = await ask_members(self._peers, view, sources, GetTable())
        for table in tables.values():
            # The sender's certificate is not checked here, so do not take over its users.
            self._membership.receive_table(table, is_authenticated=False)

    # --- changes ------------------------------------------------------------------------------

    async def _change(self, asked: ChangeMember) -> Changed:
        """Stage one change of a member, or apply it immediately. A repeated request succeeds."""
        change = _change_of(asked)
        members = self._membership.state.members
        # Joining an existing member is not an error, because a node started without `--stage` joins
        # automatically. Neither is removing a removed node, because the operator may have missed
        # the first reply.
        is_gone = change.state == REMOVED and members.named(change.node) is None
        may_be_done = asked.attempt or asked.kind == JOIN or is_gone  # `attempt` > 0 is a retry.
        if may_be_done and changes.is_done(members, change, is_staged=asked.is_staged):
            return self._changed([])
        if change.state == MEMBER and members.named(change.node) is None:
            raise self._unknown_joiner(change.node)
        return await self._stage_or_apply(asked, members, changes.stage(members, change))

    async def _change_machine(self, asked: ChangeMachine) -> Changed:
        """Stage or apply one change of all nodes of a machine. A repeated request succeeds."""
        if asked.kind not in (LEAVE, REMOVE, REPLACE):
            raise InvalidRequest(f"a machine's change is leave, remove or replace: {asked.kind!r}")
        if bool(asked.other) != (asked.kind == REPLACE):
            raise InvalidRequest("replace needs a second machine, and the other changes take none")
        if asked.kind == REPLACE and not asked.force:
            await self._wait_for_new_machine(asked)
        members = self._membership.state.members
        if asked.kind == REPLACE:
            entries = machines.stage_replacement(members, asked.machine, asked.other)
        else:
            entries = machines.stage_departure(members, asked.machine, _STATE_OF[asked.kind])
        if not entries:
            return self._changed([])
        return await self._stage_or_apply(asked, members, entries)

    async def _wait_for_new_machine(self, asked: ChangeMachine) -> None:
        """Raise `WrongState` unless all processes of the new machine are running soon.

        Otherwise, the first nodes to start would get the data of the whole machine.
        """
        deadline_s = trio.current_time() + NEW_MACHINE_S
        while reason := await self._why_not_ready(asked):
            if trio.current_time() >= deadline_s:
                raise WrongState(
                    f"machine {asked.other} is not ready: {reason}; try again when all its nodes"
                    " are up"
                )
            await trio.sleep(NEW_MACHINE_POLL_S)

    async def _why_not_ready(self, asked: ChangeMachine) -> str:
        """Return the reason why the new machine cannot join as a whole, or "" if it can."""
        view = self._membership.view
        entries = machines.stage_replacement(view.members, asked.machine, asked.other)
        joiners = [entry for entry in entries if entry.staged == MEMBER]
        if not joiners:
            return ""
        processes = await self._processes_of({entry.node for entry in joiners})
        if silent := [entry.name for entry in joiners if entry.node not in processes]:
            return f"no answer from {listed(silent)}"
        expected = max(processes.values())
        in_region = view.members.in_region(joiners[0].region).present
        count = sum(changes.machine_of(e) == changes.machine_of(joiners[0]) for e in in_region)
        return f"the cluster knows only {count} of its {expected} nodes" if count < expected else ""

    async def _processes_of(self, nodes: set[bytes]) -> dict[bytes, int]:
        """Return the setting ``processes`` of each of these nodes that answers."""
        view = self._membership.view
        configs = await ask_members(self._peers, view, nodes - {view.me}, GetConfig(""))
        found = {view.me: self._processes} if view.me in nodes else {}
        for node, config in configs.items():
            settings = {row.name: row.value for row in config.settings}
            found[node] = int(settings.get("processes", 1))
        return found

    async def _stage_or_apply(
        self, asked: ChangeMember | ChangeMachine, members: MemberMap, entries: list[MemberEntry]
    ) -> Changed:
        """Check and store the staged ``entries``, and commit them unless ``asked`` only stages."""
        if asked.is_staged:
            # Check the members as they would be once all staged changes are committed.
            after = changes.after_commit(members.merged(entries))
        else:
            entries = changes.commit(entries)
            after = members.merged(entries)
        await self._refuse_unsafe(
            members, after, is_forced=asked.force, is_commit=not asked.is_staged
        )
        return await self._decide(entries)

    async def _commit(self, asked: CommitChanges) -> Changed:
        """Commit all staged changes, unless they are unsafe."""
        members = self._membership.state.members
        entries = changes.commit(members.present)
        # On a retry, nothing may be staged because the first attempt has committed it.
        if not entries and not asked.attempt:
            error = WrongState("nothing is staged: join, leave, remove and replace take --stage")
            raise with_keyword(error, "staged=True")
        await self._refuse_unsafe(members, members.merged(entries), is_forced=asked.force)
        return await self._decide(entries)

    async def _decide(self, entries: list[MemberEntry]) -> Changed:
        """Store and announce changed member entries, and return a description with any warnings."""
        state = self._membership.state
        if not entries:
            return self._changed([])
        removed = [entry.node for entry in entries if entry.state == REMOVED]
        # A removal can lose some of a transaction's writes, and keep the others.
        may_half_apply = may_tear_transactions(self._membership.view, removed)
        before = state.members
        purge_warnings = _purge_warnings(self._membership.view, removed)
        after = before.merged(entries)
        regions = lost_machines.region_entries(self._membership.view, after)
        release_warnings = lost_machines.warnings(self._membership.view, after)
        await state.decide(members=entries, regions=regions)
        done = changes.differences(before, state.members)
        if may_half_apply:
            done.append(sentences.other(HALF_APPLIED_WARNING))
        done += map(sentences.other, (*purge_warnings, *release_warnings))
        log.info("members changed", done="; ".join(each.text for each in done))
        # A large cluster gets only the changed entries instead of the whole state.
        is_partial = self._membership.is_large and not regions
        await self._announce(state.member_message(entries) if is_partial else state.message())
        return self._changed(done)

    async def _announce(self, news: Table) -> None:
        """Wait until the other members have the change, because the next request may go to them."""
        view = self._membership.view
        others = [seen.node for seen in view.others_up]
        await ask_members(self._peers, view, others, news)

    def _changed(self, done: list[Reason]) -> Changed:
        staged = changes.staged_changes(self._membership.state.members)
        return Changed([each.text for each in done], staged, done)

    def _unknown_joiner(self, name: str) -> WrongState:
        view = self._membership.view
        seed = view.address_of(view.me)
        return WrongState(
            f"cluster {view.cluster!r} has no node {name!r} that waits to join: start it, with"
            f" {command('node run', name=name, data='DIRECTORY', seed=seed, stage=True)}"
        )

    async def _refuse_unsafe(
        self, before: MemberMap, after: MemberMap, *, is_forced: bool, is_commit: bool = True
    ) -> None:
        """Raise `WrongState` if changing the members from ``before`` to ``after`` is unsafe.

        ``is_forced`` skips only the checks for possible data loss in `changes.refuse_unsafe`.
        ``is_commit`` is false if the change is only being staged.
        """
        view = self._membership.view
        for region in changes.changed_regions(before, after):
            entry = before.regions[region]
            region_before = before.in_region(region)
            region_after = after.in_region(region)
            changes.refuse_no_holders(region_after, entry.name if view.remote else "")
            if region != view.region and not view.is_reachable(region):
                # Its nodes may be serving, and may be removing their other members right now.
                raise WrongState(
                    f"region {entry.name} is unreachable: connect to one of its nodes, or use"
                    f" {command('region remove', entry.name, force=True)} if the whole region is"
                    " lost"
                )
            if not self._is_majority_up(region):
                # With most members down, those that are up may have the last replicas. They cannot
                # be removed, even by force.
                changes.refuse_survivors(region_before, region_after, view.is_up)
            if not is_forced:
                changes.refuse_unsafe(
                    region_before,
                    region_after,
                    replicas=entry.current.replicas,
                    target_replicas=entry.target.replicas,
                    machines_left=view.placement_in(region).ring.machines_left,
                    status=await self._status(region, after),
                    is_commit=is_commit,
                )
        # The checks have waited for other nodes, and are valid only for the same members.
        if self._membership.state.members.entries != before.entries:
            raise WrongState("the members have changed just now: check them, and try again")

    async def _stats(self, region: str) -> dict[bytes, NodeFacts]:
        view = self._membership.view
        nodes = filter(view.is_up, view.nodes_in(region))
        return await ask_members(self._peers, view, nodes, GetNodeFacts())

    async def _status(self, region: str, after: MemberMap) -> dict[bytes, MemberStatus]:
        """Return whether each member of a region is up, and how many of its replicas are at risk.

        That number is None if it is unknown. ``after`` has the members after the planned change.
        """
        view = self._membership.view
        nodes = view.nodes_in(region)
        placement = view.placement_in(region)
        removed = list(filter(after.is_removed, nodes))
        is_large = self._membership.is_large
        # In a large cluster, the members are asked for their stats only before a removal.
        stats = await self._stats(region) if removed or not is_large else {}
        incomplete = {node: facts.incomplete for node, facts in stats.items()}
        if removed:
            incomplete = await replicas_at_risk(self._peers, view, placement, incomplete, removed)
        if is_large:
            # In a large cluster, some member is always down. Treat it as in sync unless a removed
            # member holds one of its partitions. The holders include former primaries, from which
            # the member that is down may still have to bootstrap.
            for node in nodes.keys() - view.up:
                if all(view.holders(p).isdisjoint(removed) for p in placement.partitions_of(node)):
                    incomplete[node] = 0
        return {
            node: MemberStatus(
                view.is_up(node),
                incomplete.get(node),
                placement.partitions_of(node) if removed else frozenset(),
            )
            for node in nodes
        }

    # --- the plan -----------------------------------------------------------------------------

    async def plan(self, asked: GetPlan) -> Plan:
        """Return the data transfers that the staged changes would cause.

        If nothing is staged, return the transfers that are still outstanding in any region.
        """
        view = self._membership.view
        members = view.members
        after = changes.after_commit(view.members)
        after = after.merged((), regions=lost_machines.region_entries(view, after))
        staged = changes.changed_regions(members, after)
        plans = {
            each.id: await self._plan_in(
                view, each.id, after, each.target.replicas, is_sized=asked.is_sized
            )
            for each in members.regions.present
            if each.id in staged or not staged
        }
        # Leave out the regions with nothing to do. If that is all of them, show this region.
        affected = [plan for plan in plans.values() if staged or plan.moves or plan.copies]
        return replace(
            combined(affected or [plans[view.region]]),
            staged=changes.staged_changes(members),
            problem=await self._problem(members, after),
        )

    async def _plan_in(
        self, view: ClusterView, region: str, after: MemberMap, replicas: int, *, is_sized: bool
    ) -> Plan:
        """Return the plan for changing one region to the members ``after`` and this N."""
        now = view.placement_in(region).ring
        after = after.in_region(region)
        sizes: dict[int, int] = {}
        silent: list[str] = []
        if is_sized:
            sizes, silent = await self._sizes(region)
        target = await self._target(now.owners, after, replicas)
        # The cluster starts to spread replicas over zones as soon as that changes the placement.
        can_spread = not view.members_that_may_lack(LEVEL_WITH_ZONE_SPREAD)
        return plan_of(
            ClusterLayout(view.members.in_region(region), now.owners, now.replicas),
            ClusterLayout(after.merged((), spreads_over_zones=can_spread), target, replicas),
            sizes,
            staged=(),
            problem="",
            silent=silent,
        )

    async def _target(
        self, owners: tuple[bytes, ...], members: MemberMap, replicas: int
    ) -> tuple[bytes, ...]:
        """Return the token owners that the claim algorithm would choose for these ``members``."""
        rules = ClaimRules.of(self._membership.view)
        return await self._offload(partial(rules.target, owners, members, replicas))

    async def _problem(self, members: MemberMap, after: MemberMap) -> str:
        """Return the reason why a commit would be rejected now, or "" if it would succeed."""
        try:
            # `after is members` means that nothing is staged, so no data loss has to be ruled out.
            await self._refuse_unsafe(members, after, is_forced=after is members)
        except WrongState as error:
            return error.message
        return ""

    async def _sizes(self, region: str) -> tuple[dict[int, int], list[str]]:
        """Return the replica size of each partition in bytes, and the members that did not
        reply."""
        sizes: dict[int, int] = {}
        silent: list[str] = []
        with trio.move_on_after(SIZES_S):
            while True:
                view = self._membership.view
                nodes = view.nodes_in(region)
                found = await ask_members(self._peers, view, filter(view.is_up, nodes), GetSizes())
                silent = sorted(seen.name for seen in nodes.values() if seen.node not in found)
                for each in chain.from_iterable(answer.sizes for answer in found.values()):
                    # Several replicas report each partition. Take the largest.
                    sizes[each.partition] = max(sizes.get(each.partition, 0), each.bytes)
                # A node omits the sizes that it is still computing, so ask until all are known.
                if len(sizes) == view.ring.partitions or not found:
                    break
                await trio.sleep(SIZES_RETRY_S)
        return sizes, silent


def _purge_warnings(view: ClusterView, removed: list[bytes]) -> list[str]:
    """Warn if members are down that have to confirm a removal before purging can continue."""
    if not view.members.has_neighbourhoods:
        return []
    # Removing a node that was only staged to join needs no warning.
    was_member = any(n in view.nodes and view.nodes[n].membership != JOINING for n in removed)
    down = sorted(map(view.name_of, view.nodes.keys() - view.up - set(removed)))
    if not (was_member and down):
        return []
    return [
        "warning: purging waits in the partitions of the removed nodes until every member has"
        f" confirmed the removal: bring back {listed(down)}"
    ]


def _region_named(view: ClusterView, name: str) -> RegionEntry:
    if name:
        return view.regions.require(name)
    if view.remote:
        text = f"the cluster has the regions {view.regions.names}: choose one with --region"
        raise with_keyword(InvalidRequest(text), "region=")
    return view.regions[view.region]


def _is_forced_removal(message: _Change) -> bool:
    if isinstance(message, ChangeMember | ChangeMachine):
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

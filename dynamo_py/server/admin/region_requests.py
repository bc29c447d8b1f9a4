"""Handles the requests that add and remove regions.

`dynamo_py.background.regions.lifecycle` finishes these changes.

The *home* is the region that decides strong buckets and locks. ``regions.deciding`` is the current
home, and ``regions.next_home`` is the home after any pending move. Each change returns lines for
the operator, and no lines if there was nothing to do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

import trio

from dynamo_py.background.regions.home.majorities import why_no_majorities
from dynamo_py.cluster.changes.loss import HALF_APPLIED_WARNING
from dynamo_py.cluster.changes.planning import ClaimRules
from dynamo_py.cluster.joining.joining import member_entry
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.maps.regions import ACTIVE, FILLING, LEAVING, REMOVED
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import REPLICAS_MAX
from dynamo_py.errors import DynamoError, InvalidRequest, WrongState, with_cause
from dynamo_py.net.links.links import Links
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.strong.lock_embargo import TTL_S_MIN
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.server.admin.all_members import ask_members
from dynamo_py.server.admin.region_list import list_other_regions, list_regions, waiting_nodes
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.server.peers.replica_requests import not_serving_yet
from dynamo_py.wire.client.members import Changed
from dynamo_py.wire.client.regions import (
    AddRegion,
    GetOtherRegions,
    GetRegions,
    RemoveRegion,
    SetHome,
)
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS
from dynamo_py.wire.peer.membership import Join, TableEntry
from dynamo_py.wire.peer.regions import GetRegionReport
from dynamo_py.wire.reasons import sentences
from dynamo_py.wire.reasons.advice import needs_force
from dynamo_py.wire.reasons.kinds import Cause
from dynamo_py.wire.region_entries import HomeState, RegionEntry

DIAL_S = 3.0
"""Timeout for the test connection to each node of a new region."""

log = get_logger("dynamo_py.server.admin.region_requests")


class RegionRequests:
    """Handles the requests about regions on one node."""

    def __init__(
        self,
        membership: Membership,
        links: Links,
        peers: PeerAsking,
        offload: Offload,
        *,
        is_serving: Callable[[], bool],
    ) -> None:
        self._membership = membership
        self._links = links
        self._peers = peers
        self._offload = offload
        self._is_serving = is_serving
        self._lock = trio.Lock()
        self.handlers: ClientHandlers = {
            GetRegions: lambda asked: list_regions(peers, membership.view, asked),
            GetOtherRegions: lambda asked: list_other_regions(peers, membership.view),
            **dict.fromkeys((AddRegion, RemoveRegion, SetHome), self._change),
        }

    async def _change(self, asked: AddRegion | RemoveRegion | SetHome) -> Changed:
        if not self._is_serving():
            raise not_serving_yet(self._membership.view)
        async with self._lock:
            match asked:
                case AddRegion():
                    done = await self._add(asked)
                case RemoveRegion():
                    done = await self._remove(asked)
                case SetHome():
                    done = await self._set_home(asked)
        if done:
            log.info("regions changed", done="; ".join(done))
            view = self._membership.view
            # Wait until the other members have the change, because the next request may go to them.
            others = [seen.node for seen in view.others_up]
            await ask_members(self._peers, view, others, self._membership.state.message())
        return Changed(done, [], [sentences.other(line) for line in done])

    async def _set_home(self, asked: SetHome) -> list[str]:
        """Start to move the home to the named region."""
        view = self._membership.view
        regions = view.regions
        entry = view.regions.require(asked.name)
        if entry.id == regions.next_home:
            return []
        if entry.state != ACTIVE:
            raise WrongState(
                f"region {entry.name} is {entry.state}, and only an active region can be the home"
            )
        # Naming the current home cancels a pending move, which must be possible during an outage.
        if entry.id != regions.deciding and (why := why_no_majorities(view)):
            raise WrongState(
                f"the home cannot move, because {why}: start them, or run `dyn-cli region remove"
                " --force` if that region is lost"
            )
        # Only record the wish, under a new term. The nodes carry out the move in the background.
        wanted = HomeState(wanted=regions.home_state.next_term(entry.id))
        await self._membership.state.decide(regions=regions.with_home(wanted))
        verb = "stays" if entry.id == regions.deciding else "is becoming"
        return [f"region {entry.name} {verb} the home of strong buckets"]

    async def _add(self, asked: AddRegion) -> list[str]:
        """Add a region whose first members are the nodes that are already waiting for it."""
        state = self._membership.state
        view = self._membership.view
        if existing := view.regions.named(asked.name):
            _check_repeated(existing, asked)
            return []
        view.require_support(LEVEL_WITH_REGIONS, "regions", if_unknown="reject")
        replicas = asked.replicas or view.regions[view.region].target.replicas
        _check_replicas(view, replicas)
        reports = await ask_members(self._peers, view, view.up, GetRegionReport())
        joins = _founders(view, waiting_nodes(view, reports.values()), asked.name, replicas)
        await self._check_reachable(joins)
        entry = view.regions.new_entry(asked.name, replicas)
        members = [member_entry(view.members, join, entry.id) for join in joins]
        # Give all tokens to one node, and let the claim algorithm spread them over all of them.
        start = (joins[0].node,) * state.partitions
        rules = ClaimRules.of(view)
        owners = await self._offload(partial(rules.target, start, MemberMap(members), replicas))
        # The members must not have changed during the waits above. Nor may any partition still need
        # to move in order to spread its replicas over zones.
        if state.members is not view.members or state.placement.unspread_partitions:
            text = "the members are changing: run `dyn-cli cluster wait`, and try again"
            raise with_cause(WrongState(text), Cause.MEMBERS_CHANGING)
        # All regions must use the same rule for spreading replicas over zones. The check above has
        # shown that switching to the newer rule now moves no replica.
        await state.spread_over_zones()
        # The new region's ownership table starts with term 0 and version 1 for every token.
        tokens = [TableEntry(token, 0, 1, owner) for token, owner in enumerate(owners)]
        await state.decide(tokens, members, regions=[entry], region=entry.id)
        for join in joins:
            self._membership.remember(join.node, join.peer_address)
        return [f"region {entry.name} is added with {_names(joins)}, and is being filled"]

    async def _check_reachable(self, joins: Sequence[Join]) -> None:
        """Raise `WrongState` unless this node can connect to each of the waiting nodes.

        An unreachable region would block tombstone collection and writes with ``w="everywhere"``.
        """
        problems = {join.node: "no answer" for join in joins}

        async def dial(join: Join) -> None:
            try:
                await self._links.check_reachable(join.peer_address)
                del problems[join.node]
            except DynamoError as error:
                problems[join.node] = error.message

        with trio.move_on_after(DIAL_S):
            await for_each(joins, dial, at_once=len(joins))
        if failed := [join for join in joins if join.node in problems]:
            view = self._membership.view
            first = failed[0]
            raise WrongState(
                f"{view.name_of(view.me)} cannot connect to {_names(failed)} ({first.peer_address}:"
                f" {problems[first.node]}): check --peer-advertise, firewalls and certificates"
            )

    async def _remove(self, asked: RemoveRegion) -> list[str]:
        """Start to remove a region once the others have its data, or immediately with ``force``."""
        state = self._membership.state
        view = self._membership.view
        name = asked.name
        regions = view.regions
        if regions.uses_of(name) and not regions.named(name):  # It has already been removed.
            return []
        entry = regions.require(name)
        others = [each for each in regions.present if each is not entry]
        # If no active region would remain, the regions that are leaving have to stay.
        reopened = _reopened(others) if asked.force else []
        if not (reopened or any(regions.is_open(each.id) for each in others)):
            raise WrongState(f"{name} is the last region that has all data, and cannot be removed")
        if asked.force:
            return await self._remove_by_force(view, entry, reopened)
        if entry.id == regions.home:
            raise needs_force(
                f"{name} is the home region of strong buckets: move the home with `dyn-cli region"
                " home` first, or use --force if the region is lost"
            )
        if entry.id in (regions.next_home, *regions.possible_homes):
            raise needs_force(
                f"{name} takes part in a move of the home region: run `dyn-cli cluster wait --for"
                " regions` first, or use --force if the region is lost"
            )
        if entry.state == LEAVING:  # The removal has already started.
            return []
        nodes = view.nodes_in(entry.id).values()
        if down := sorted(seen.name for seen in nodes if seen.node not in view.up):
            raise needs_force(
                f"region {name} cannot hand its data over without {', '.join(down)}: start them, or"
                " use --force to give up the writes that no other region has"
            )
        if why := why_no_majorities(view):
            raise needs_force(
                f"region {name} cannot hand its data over, because {why}: start them, or remove"
                " that region with --force if it is lost"
            )
        await state.decide(
            # A region that was still being filled lacks data, so its removal cannot be cancelled.
            regions=[entry._replace(state=LEAVING, is_partial=entry.state == FILLING)]
        )
        return [f"region {name} rejects clients, and leaves once the other regions have its data"]

    async def _remove_by_force(
        self, view: ClusterView, entry: RegionEntry, reopened: list[RegionEntry]
    ) -> list[str]:
        """Remove a lost region without its data. ``reopened`` are leaving regions that now stay."""
        if entry.id == view.region:
            raise needs_force(
                f"this node belongs to {entry.name}, and --force is for a lost region: connect to a"
                " node of a region that stays"
            )
        await self._membership.state.decide(regions=[entry._replace(state=REMOVED), *reopened])
        done = [f"region {entry.name} is removed; writes that reached no other region are lost"]
        done += [f"region {each.name} stays, and serves clients again" for each in reopened]
        if entry.id in view.regions.possible_homes:
            regions = self._membership.view.regions
            done.append(
                f"warning: {entry.name} was the home of strong buckets, and its last changes may be"
                f" gone; {regions[regions.next_home].name} takes over, and grants each lock only"
                f" after its ttl, or at least {TTL_S_MIN:.0f} s; keep the nodes of {entry.name}"
                " stopped"
            )
            if view.members.has_transactions:
                done.append(HALF_APPLIED_WARNING)
        return done


def _reopened(remaining: list[RegionEntry]) -> list[RegionEntry]:
    """Return the entries that cancel the pending removals, if no region would be active."""
    if any(each.state == ACTIVE for each in remaining):
        return []
    leaving = [each for each in remaining if each.state == LEAVING and not each.is_partial]
    # In a merge, ``leaving`` would win over ``active``, unless `reopened` is higher.
    return [each._replace(state=ACTIVE, reopened=each.reopened + 1) for each in leaving]


def _check_repeated(entry: RegionEntry, asked: AddRegion) -> None:
    """Raise `WrongState` unless the existing region is the result that ``asked`` would have."""
    if entry.state == LEAVING:
        raise WrongState(f"region {entry.name} is being removed: add it again after it has left")
    if asked.replicas not in (0, entry.target.replicas):  # 0 means that no N was given.
        raise WrongState(
            f"region {entry.name} already exists, with {entry.target.replicas} replicas: change"
            f" that with {command('cluster replicas', asked.replicas, region=entry.name)}"
        )


def _check_replicas(view: ClusterView, replicas: int) -> None:
    """Raise an error unless a new region with this N suits the quorums of all buckets."""
    if replicas > REPLICAS_MAX:
        raise InvalidRequest(f"replicas: a number from 1 to {REPLICAS_MAX}, not {replicas}")
    view.buckets.check_replicas(replicas)
    if replicas > view.ring.replicas:
        view.buckets.check_overlap(view.ring.replicas, replicas)


def _founders(
    view: ClusterView, waiting: dict[str, list[Join]], name: str, replicas: int
) -> list[Join]:
    """Return the first members of a new region. Raises `WrongState` if they are not suitable."""
    joins = waiting.get(name, [])
    holders = [join for join in joins if join.weight]  # A node of weight 0 stores no replicas.
    if len(holders) < replicas:
        others = "".join(
            f"; {_names(its)} asked for {other!r}"
            for other, its in waiting.items()
            if other != name
        )
        error = WrongState(
            f"region {name} needs at least {replicas} nodes for {replicas} replicas, but has"
            f" {_names(holders) or 'none'}{others}: start more with"
            f" {command('node run', region=name, seed=view.address_of(view.me))}"
        )
        raise with_cause(error, Cause.TOO_FEW_NODES)
    names = Counter([*(join.name for join in joins), *(n.name for n in view.nodes.values())])
    if taken := sorted({join.name for join in joins if names[join.name] > 1}):
        raise WrongState(f"node names must be unique across regions: rename {', '.join(taken)}")
    return joins


def _names(joins: Sequence[Join]) -> str:
    return ", ".join(join.name for join in joins)

"""Both sides of joining a cluster: a new node asks its seeds, and a member admits or rejects it.

- A new node becomes a member immediately, and is assigned tokens.
- A new node with ``--stage`` waits without tokens until an operator commits the change.
- A node with the name and address of a member that is down is taken to be that member, after the
  loss of its disk. It gets its former id back, and its replicas bootstrap from the other nodes
  before they count towards reads.
- A new node of an unknown region waits until an operator adds that region (`waiting_nodes`).
- A node whose settings name the wrong machine waits until they are corrected (`machine_check`).
- A removed node that uses its old id is rejected permanently.

If a lost data directory turns up again, it is treated as an outdated version of that node's
directory, like a restored backup (see `dynamo_py.background.recovery`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import trio
from msgspec.structs import replace

from dynamo_py.cluster.joining.joiner_address import with_resolved_address
from dynamo_py.cluster.joining.machine_check import check_machine
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.joining.waiting_nodes import WAITING_MAX, WaitingNodes, region_to_join
from dynamo_py.cluster.maps.members import JOINING, MEMBER, REMOVED, MemberMap
from dynamo_py.cluster.maps.regions import FILLING
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView, NodeView
from dynamo_py.errors import (
    DynamoError,
    NodeUnavailable,
    ProtocolError,
    WrongState,
    stated_cause,
    with_cause,
)
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.environment import LookUp
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.levels import (
    LEVEL_WITH_INHERITED_LEVELS,
    LEVEL_WITH_MACHINES,
    LEVEL_WITH_REGIONS,
    common_level,
    release_of,
)
from dynamo_py.wire.messages import Message, Welcome
from dynamo_py.wire.peer.membership import Join, MemberEntry, Readmission, Table
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause

ANSWER_S = 10.0
"""Timeout for a seed's reply to a join request."""
RETRY_S = 0.2
"""Delay before all seeds are tried again."""

log = get_logger("dynamo_py.cluster.joining.joining")


class Admissions:
    """Handles join requests from other nodes, one at a time."""

    def __init__(
        self,
        membership: Membership,
        waiting_nodes: WaitingNodes,
        *,
        look_up: LookUp,
        is_serving: Callable[[], bool],
        on_admitted: Callable[[Link, Join], None],
        on_unexpected: OnUnexpected,
    ) -> None:
        """``is_serving`` returns whether this node's data directory is known to be up to date.

        ``on_admitted`` is called for each admitted node that is new or has lost its disk.
        """
        self._membership = membership
        self._waiting_nodes = waiting_nodes
        self._look_up = look_up
        self._on_admitted = on_admitted
        self._on_unexpected = on_unexpected
        self._is_serving = is_serving
        self._lock = trio.Lock()
        self._refusals: dict[bytes, str] = {}
        """The last reason that was logged for each node that has to keep asking."""

    async def answer(self, link: Link, frame: Frame, join: Join) -> None:
        """Admit the node that sent ``join``, or reply with the reason for rejecting it."""
        try:
            join = await with_resolved_address(join, self._membership.view, self._look_up)
            # The lock prevents two concurrent requests from being admitted with the same name.
            async with self._lock:
                state, view = self._membership.state, self._membership.view
                is_new = state.members.get(join.node) is None
                if is_new and join.region and not state.members.regions.named(join.region):
                    # The node's region does not exist yet. List it as waiting while its link stays
                    # open.
                    self._waiting_nodes.add(join, lambda: link.lost is None)
                admitted = await admit(state, view, join, is_serving=self._is_serving())
            # A `Table` admits the node under its own id, whereas a `Readmission` gives it its
            # former id.
            if isinstance(admitted, Table):
                # Remember the address now, because the node could lose its disk before gossip has
                # spread the address.
                self._membership.remember(join.node, join.peer_address)
            self._refusals.pop(join.node, None)
            # A new region's first nodes are already members, but this is their first admission.
            if self._is_founder_of_region(join) or is_new:
                self._on_admitted(link, join)
            log.info(
                "node admitted",
                node=join.name,
                address=join.peer_address,
                waits_for_commit=join.is_staged,
            )
            reply: Message = admitted
            if link.level >= LEVEL_WITH_INHERITED_LEVELS:
                reply = _with_levels(admitted, join, self._membership.view)
        except DynamoError as error:
            self._log_refusal(join, error)
            reply = to_message(error)
        except Exception as error:
            link.fail(frame, refusal())
            self._on_unexpected(error)
            return
        link.reply(frame, reply)

    def _is_founder_of_region(self, join: Join) -> bool:
        """Return whether `region add` has made the sender a member before it could join.

        This also removes the sender from the waiting nodes. A region is `FILLING` while it is new
        and still copies the data.
        """
        entry = self._membership.state.members.regions.named(join.region)
        was_waiting = self._waiting_nodes.discard(join.node)
        return was_waiting or (entry is not None and entry.state == FILLING)

    def _log_refusal(self, join: Join, error: DynamoError) -> None:
        """Log why a node was rejected, unless its previous attempt failed for the same reason."""
        if self._refusals.pop(join.node, None) != error.message:
            log.warning("node refused", node=join.name, reason=error.message)
        # Only a node that will ask again is remembered. If there are too many, drop the oldest.
        if error.retryable:
            self._refusals[join.node] = error.message
        if len(self._refusals) > WAITING_MAX:
            del self._refusals[next(iter(self._refusals))]


async def ask_to_join(
    links: Links,
    seeds: Seeds,
    request: Callable[[], Awaitable[Join]],
    *,
    on_wait: Callable[[Mapping[str, str]], None],
    on_region_wait: Callable[[], None],
    is_own: Callable[[str], bool],
    is_founder: Callable[[], Awaitable[bool]] | None = None,
) -> Readmission | None:
    """Ask the seeds in turn until one admits this node. Return the node's id and the cluster state.

    - ``request`` builds the join request. It is called only once a seed is connected, because the
      handshake may reveal this node's own address. It may raise `NodeUnavailable` to wait.
    - ``on_wait`` is called whenever there is a new reason to wait, with all reasons by seed. An
      empty key holds a reason that concerns all seeds.
    - ``on_region_wait`` is also called if a seed has no region for this node.
    - ``is_own`` returns whether a seed is this node itself.
    - ``is_founder`` is called if no seed has a cluster. If it returns True, this node must found
      the cluster, and this function returns None.

    If a seed rejects this node permanently, raises the seed's error, such as `WrongState`.
    """
    while True:
        await seeds.refresh()
        reasons = dict(seeds.reasons)
        if reasons:
            on_wait(reasons)
        for seed in seeds.addresses:
            if is_own(seed):
                continue
            try:
                return await _ask_seed(links, seed, request)
            except DynamoError as error:
                if is_own(seed):  # The handshake has just revealed that this seed is this node.
                    continue
                if not isinstance(error, NodeUnavailable):
                    raise
                reasons[seed] = error.message
                on_wait(reasons)
                if has_cause(error, Cause.REGION_UNDECIDED):
                    on_region_wait()
        try:
            if is_founder is not None and await is_founder():
                return None
        except NodeUnavailable as error:
            on_wait(reasons | {"": error.message})
        if is_founder is None and not reasons:
            on_wait({"": "every seed is this node's own address"})
        await trio.sleep(RETRY_S)


async def _ask_seed(links: Links, seed: str, request: Callable[[], Awaitable[Join]]) -> Readmission:
    """Ask one seed to admit this node. Raises `NodeUnavailable` if a retry may succeed."""
    try:
        await links.wait_connected(seed)
        join = await request()
        reply = await links.ask(seed, join, wait_s=ANSWER_S)
    except DynamoError as error:
        # If the seed has rejected the handshake, that error says more than the missing link.
        refusal = links.refusal(seed)
        if refusal is not None:
            raise refusal from error
        if not error.retryable:
            raise
        raise with_cause(NodeUnavailable(error.message), *stated_cause(error)) from error
    if isinstance(reply, Table):
        reply = Readmission(join.node, reply)  # This node keeps the id that it sent.
    if not isinstance(reply, Readmission):
        raise ProtocolError(f"{seed} answered a join with a {type(reply).__name__}")
    # A seed without a node certificate must not supply users and rights, because it could make
    # anyone an admin. `Membership.receive_table` has the same rule.
    if links.is_unauthenticated(seed):
        reply = replace(reply, table=replace(reply.table, access=[]))
    return reply


async def admit(
    state: ClusterState, view: ClusterView, join: Join, *, is_serving: bool
) -> Table | Readmission:
    """Make the node that sent ``join`` a member, and return its initial cluster state.

    Raises `NodeRemoved` if the node was removed, `WrongState` if another member has its name, and
    `NodeUnavailable` if it should retry.

    While ``is_serving`` is False, this node may not know all members yet, so it admits no new
    nodes. It still readmits a member that has lost its disk, because it may need a reply from that
    member before it can start serving.
    """
    known = state.members.get(join.node)
    if known is not None:
        # The node is already a member, for example because it has missed an earlier reply.
        if known.state == REMOVED:
            raise removed_error(state.cluster, known.name)
        _check_same_region(state, known.node, join)
        return state.message()
    named = [entry for entry in state.members.present if entry.name == join.name]
    if named:
        # If several members have this name, choose the member with the same address (see
        # `dynamo_py.cluster.changes.duplicate_names`).
        member = max(named, key=lambda each: view.address_of(each.node) == join.peer_address)
        _check_is_returning_member(view, member.node, join)
        _check_same_region(state, member.node, join)
        return Readmission(member.node, state.message())
    if not is_serving:
        raise NodeUnavailable("this node has just started: ask again", outcome="not_applied")
    if join.machine:
        _check_levels(state, view)
    entry = member_entry(state.members, join, region_to_join(state.members.regions, join))
    check_machine(state.members, join, entry)
    if join.is_staged:
        entry = entry._replace(state=JOINING, staged=MEMBER)
    await state.decide(members=[entry])
    return state.message()


def _with_levels(admitted: Table | Readmission, join: Join, view: ClusterView) -> Readmission:
    """Add the levels of the members that are down. An unknown level would turn features off."""
    reply = Readmission(join.node, admitted) if isinstance(admitted, Table) else admitted
    down = view.nodes.keys() - view.up - {reply.node}
    return replace(reply, levels={n: at for n, at in view.last_levels.items() if n in down})


def member_entry(members: MemberMap, join: Join, region: str) -> MemberEntry:
    """Return the entry that makes a new node a member of the region with this id."""
    entry = MemberEntry(
        join.node, version=1, state=MEMBER, name=join.name, weight=join.weight, zone=join.zone
    )
    return entry._replace(
        machine=join.machine, region=region, joined_with_roster=members.has_neighbourhoods
    )


def _check_levels(state: ClusterState, view: ClusterView) -> None:
    """Raise `NodeUnavailable` if any member may be too old to place replicas by machine.

    Such a member would disagree with the others about the primaries. Once any member has a machine
    name, nodes of older releases are rejected in the handshake, so this check is no longer needed.
    """
    older = view.members_that_may_lack(LEVEL_WITH_MACHINES)
    if not older or state.members.machines:
        return
    if view.members_last_seen_below(LEVEL_WITH_MACHINES):
        raise _needs_upgrade(f"{', '.join(older)}, or start it if it is down")
    raise NodeUnavailable(
        f"the release of {', '.join(older)} is not known yet: start it if it is down",
        outcome="not_applied",
    )


def refuse_older_seed(welcome: Welcome) -> None:
    """Raise `NodeUnavailable` if the seed that replied is too old to understand `Join.machine`."""
    if common_level(welcome.challenge) < LEVEL_WITH_MACHINES:
        raise _needs_upgrade(welcome.name)


def refuse_seed_without_regions(welcome: Welcome) -> None:
    """Raise `NodeUnavailable` if the seed would ignore `Join.region` and admit this node."""
    if common_level(welcome.challenge) < LEVEL_WITH_REGIONS:
        release = release_of(LEVEL_WITH_REGIONS)
        text = f"regions need release {release} on every node: upgrade {welcome.name}"
        raise NodeUnavailable(text, outcome="not_applied")


def _needs_upgrade(nodes: str) -> NodeUnavailable:
    return NodeUnavailable(
        f"several nodes on one machine need release {release_of(LEVEL_WITH_MACHINES)} on every node"
        f" of the cluster: upgrade {nodes}",
        outcome="not_applied",
    )


def _check_same_region(state: ClusterState, member: bytes, join: Join) -> None:
    """Raise `WrongState` if ``join`` asks for a region other than the region of ``member``."""
    entry = state.members.get(member)
    assert entry is not None
    region = state.members.regions[entry.region].name
    if join.region not in ("", region):
        raise WrongState(
            f"node {entry.name!r} is a member of region {region}, and cannot move to {join.region}:"
            f" start it with --region {quoted(region)}, or with another name and an empty"
            " directory"
        )


def _advice_for_taken_name(member: NodeView, join: Join) -> str:
    """Explain the clash if `processes` has derived the name, which no operator has then typed."""
    machines = {member.machine or member.name, join.machine or join.name}
    first = join.name.rpartition("-")[0]
    if machines == {first, join.name}:
        return (
            f"machine {first} names its additional nodes {first}-2, {first}-3 and so on, so it"
            f" clashes with machine {join.name}; give the newer machine another `name` and an"
            " empty data directory (the systemd unit takes the name from the host name)"
        )
    return (
        "if that one has lost its directory, start it at this address again; else choose"
        " another name"
    )


def _check_is_returning_member(view: ClusterView, member: bytes, join: Join) -> None:
    """Raise an error unless ``join`` comes from ``member`` itself, after the loss of its disk."""
    address = view.address_of(member)
    if address and address != join.peer_address:
        raise WrongState(
            f"cluster {view.cluster!r} has a node of the name {join.name!r} already, at {address}:"
            f" {_advice_for_taken_name(view.nodes[member], join)}"
        )
    if view.is_up(member):
        # The member's crash may not have been detected yet, so the node should retry. If the member
        # really is up, every retry fails here.
        reason = "it is believed to be up still"
    elif not address:
        reason = "its address is not known here"
    else:
        # The member is down, and the node has its address.
        return
    raise NodeUnavailable(
        f"node {join.name!r} is a member already, and {reason}", outcome="not_applied"
    )

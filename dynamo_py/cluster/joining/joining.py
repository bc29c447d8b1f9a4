"""How a node gets into a cluster: the new node asks its seeds, and a member answers.

    new node                       becomes a member at once, and gets tokens
    new node, with ``--stage``     waits without tokens until an operator commits the change
    name and address of a member   it is that member and has lost its disk: it gets its former id,
    that is down                   and refills its copies from the others before they vote
    removed node, by its old id    is refused for good

Should a lost directory turn up again, it counts as an old copy of that node's, as a restored backup
does (`dynamo_py.maintenance.recovery`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import trio
from msgspec.structs import replace

from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.maps.members import JOINING, MEMBER, REMOVED
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError, WrongState
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.levels import LEVEL_WITH_MACHINES, common_level, release_of
from dynamo_py.wire.messages import Message, Welcome
from dynamo_py.wire.peer.membership import Join, MemberEntry, Readmission, Table

ANSWER_S = 10.0
"""How long a seed may take to answer."""
RETRY_S = 0.2
"""Pause before all seeds are asked again."""

log = get_logger(__name__)


class Admissions:
    """Answers nodes that ask to join, one at a time."""

    def __init__(
        self,
        membership: Membership,
        *,
        is_serving: Callable[[], bool],
        on_admitted: Callable[[Link, Join], None],
        on_unexpected: OnUnexpected,
    ) -> None:
        """``is_serving`` returns whether this node's directory is known to be up to date.

        ``on_admitted`` is called with each node that was no member before, or has lost its disk.
        """
        self._membership = membership
        self._on_admitted = on_admitted
        self._on_unexpected = on_unexpected
        self._is_serving = is_serving
        self._lock = trio.Lock()

    async def answer(self, link: Link, frame: Frame, join: Join) -> None:
        """Let a node in, or answer with the reason why not."""
        try:
            # One at a time, so that two nodes that ask at once do not get the same name.
            async with self._lock:
                state, view = self._membership.state, self._membership.view
                is_new = state.members.get(join.node) is None
                reply: Message = await admit(state, view, join, is_serving=self._is_serving())
            if isinstance(reply, Table):
                # It may lose its disk before gossip has spread its address.
                self._membership.remember(join.node, join.peer_address)
            if is_new:
                self._on_admitted(link, join)
            log.info(
                "node admitted",
                node=join.name,
                address=join.peer_address,
                waits_for_commit=join.is_staged,
            )
        except DynamoError as error:
            log.warning("node refused", node=join.name, reason=error.message)
            reply = to_message(error)
        except Exception as error:
            link.fail(frame, refusal())
            self._on_unexpected(error)
            return
        link.reply(frame, reply)


async def ask_to_join(
    links: Links,
    seeds: Seeds,
    request: Callable[[], Join],
    *,
    on_wait: Callable[[Mapping[str, str]], None],
    is_own: Callable[[str], bool] = lambda seed: False,
    is_founder: Callable[[], Awaitable[bool]] | None = None,
) -> Readmission | None:
    """Ask the seeds in turn until one lets this node in; return the node's id and the state.

    ``request`` is called once a seed is connected: that may show this node its own address.
    ``on_wait`` is called with the reasons why it has to wait, by seed, whenever one is added; the
    empty seed stands for all of them together. Seeds for which ``is_own`` is true are this node
    itself. ``is_founder`` is called when no seed has a cluster: once it returns True, this node is
    to found it, and None is returned. Raises `WrongState`, or another error with which a seed
    refuses this node.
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
                if is_own(seed):  # The handshake has shown it.
                    continue
                if not isinstance(error, NodeUnavailable):
                    raise
                reasons[seed] = error.message
                on_wait(reasons)
        try:
            if is_founder is not None and await is_founder():
                return None
        except NodeUnavailable as error:
            on_wait(reasons | {"": error.message})
        if is_founder is None and not reasons:
            on_wait({"": "every seed is this node's own address"})
        await trio.sleep(RETRY_S)


async def _ask_seed(links: Links, seed: str, request: Callable[[], Join]) -> Readmission:
    """Ask one seed; raises `NodeUnavailable` if it may let this node in later."""
    try:
        await links.wait_connected(seed)
        join = request()
        reply = await links.ask(seed, join, wait_s=ANSWER_S)
    except DynamoError as error:
        refusal = links.refusal(seed)
        if refusal is not None:
            raise refusal from error
        if not error.retryable:
            raise
        raise NodeUnavailable(error.message) from error
    if isinstance(reply, Table):
        reply = Readmission(join.node, reply)
    if not isinstance(reply, Readmission):
        raise ProtocolError(f"{seed} answered a join with a {type(reply).__name__}")
    if links.is_unauthenticated(seed):  # As in `Membership.receive_table`.
        reply = replace(reply, table=replace(reply.table, access=[]))
    return reply


async def admit(
    state: ClusterState, view: ClusterView, join: Join, *, is_serving: bool = True
) -> Table | Readmission:
    """Make the node that sent ``join`` a member, and return the state that it starts with.

    Raises `NodeRemoved` if it was removed, `WrongState` if another member has its name, and
    `NodeUnavailable` if it should ask again. While this node is not ``is_serving`` it may know too
    few members, and lets nobody new in. A lost member is let back in even then, since this node may
    need that one's answer to start serving.
    """
    known = state.members.get(join.node)
    if known is not None:
        if known.state == REMOVED:
            raise removed_error(state.cluster, known.name)
        return state.message()
    named = [entry.node for entry in state.members.present if entry.name == join.name]
    if named:
        # Of several with this name (`dynamo_py.cluster.changes.namesakes`) it is the one at its
        # address.
        member = max(named, key=lambda node: view.address_of(node) == join.peer_address)
        _check_returned(view, member, join)
        return Readmission(member, state.message())
    if not is_serving:
        raise NodeUnavailable("this node has just started: ask again", outcome="not_applied")
    if join.machine:
        _check_levels(state, view)
    entry = MemberEntry(
        join.node, 1, MEMBER, join.name, join.weight, join.zone, machine=join.machine
    )
    if join.is_staged:
        entry = entry._replace(state=JOINING, staged=MEMBER)
    await state.decide(members=[entry])
    return state.message()


def _check_levels(state: ClusterState, view: ClusterView) -> None:
    """Raise `NodeUnavailable` while some member may not place replicas by machines.

    That member would disagree with the others on who the primaries are. Once a member has named its
    machine, nodes of older releases are refused, and there is nothing left to check.
    """
    older = sorted(n.name for n in view.nodes.values() if n.level < LEVEL_WITH_MACHINES)
    if older and not state.members.machines:
        raise _needs_upgrade(f"{', '.join(older)}, or start it if it is down")


def refuse_older_seed(welcome: Welcome) -> None:
    """Raise `NodeUnavailable` if the node that has answered would not read `Join.machine`."""
    if common_level(welcome.challenge) < LEVEL_WITH_MACHINES:
        raise _needs_upgrade(welcome.name)


def _needs_upgrade(nodes: str) -> NodeUnavailable:
    return NodeUnavailable(
        f"several nodes on one machine need release {release_of(LEVEL_WITH_MACHINES)} on every node"
        f" of the cluster: upgrade {nodes}",
        outcome="not_applied",
    )


def _check_returned(view: ClusterView, member: bytes, join: Join) -> None:
    """Raise unless ``join`` comes from ``member``, which has lost its disk."""
    address = view.address_of(member)
    if address and address != join.peer_address:
        raise WrongState(
            f"cluster {view.cluster!r} has a node of the name {join.name!r} already, at {address}:"
            " if that one has lost its directory, start it at this address again; else choose"
            " another name"
        )
    if view.is_up(member):
        # Its crash may not have been noticed yet. If it is there after all, this stays so.
        reason = "it is believed to be up still"
    elif not address:
        reason = "its address is not known here"
    else:
        return
    raise NodeUnavailable(
        f"node {join.name!r} is a member already, and {reason}", outcome="not_applied"
    )

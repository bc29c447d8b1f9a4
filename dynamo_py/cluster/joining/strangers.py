"""Detects that a machine was rolled back to a time when it was the cluster's only machine.

Such a machine passes its rollback check, because its nodes know only each other. Its only evidence
is a *stranger*: a member of the cluster that its directories do not list. But a stranger may also
be a node that has just joined through a sister. So a node that knows no other machine takes these
steps:

1. It rejects all links with the stranger, so that they exchange no records. The stranger retries.
2. It fetches the cluster state of each sister. A member stores a join before it replies, so one of
   them normally knows the stranger, or the member that has admitted it. That ends the matter. If a
   sister does not answer, the stranger's next call repeats this step.
3. If no sister knows the stranger, the directories are older than its join, and the node stops
   (`second_cluster`).

A member that has since been removed cannot be asked in step 2, and may have admitted the stranger.
After any removal, step 3 therefore needs more evidence: the stranger must have recorded more
progress of this node than its store has made. Otherwise, the node accepts the stranger.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from dynamo_py.cluster.membership import FETCH_S, Membership
from dynamo_py.cluster.view import NodeView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.levels import Terms
from dynamo_py.wire.peer.membership import GetTable, Table

SEEDS_S = 1.0
"""Maximum time for which a starting node waits to hear from its seeds."""

log = get_logger("dynamo_py.cluster.joining.strangers")


class Call(NamedTuple):
    """The `Hello` of a stranger."""

    node: bytes
    name: str
    terms: Terms


class Strangers:
    """Decides whether a stranger is a new member, or shows that this node was rolled back."""

    def __init__(self, membership: Membership, links: Links, progress: Callable[[], int]) -> None:
        """``progress`` returns the number of batches that this node's store has committed."""
        self._membership = membership
        self._links = links
        self._progress = progress
        self._call: Call | None = None
        """The latest call. Earlier strangers will call again."""
        self._called = Signal()
        self._are_accepted = False
        """Whether a removed member may have admitted them, and no evidence says otherwise."""
        self._silent: list[str] = []
        """The sisters that were last logged as not answering."""

    @property
    def knows_one_machine(self) -> bool:
        """Whether all members that this node knows, except removed ones, are on one machine."""
        members = self._membership.view.members.present
        return len({(each.region, each.machine or each.name) for each in members}) == 1

    def must_reject(self, node: bytes) -> bool:
        """Return whether this node must not have a link with ``node``, which has its cluster id."""
        members = self._membership.view.members
        # A node that has never had a peer also rejects a copy of itself.
        is_stranger = members.get(node) is None or len(members.entries) == 1
        return is_stranger and not self._are_accepted and self.knows_one_machine

    def on_call(self, call: Call) -> None:
        """Have `wait_for_evidence` examine the call of a rejected stranger."""
        self._call = call
        self._called.set()

    async def wait_for_evidence(self) -> Call:
        """Examine the calls, and return the first that shows a rollback of this machine."""
        while True:
            await self._called.wait()
            call = self._call
            assert call is not None
            if not await self._ask_sisters(call) or not self.must_reject(call.node):
                continue
            view, terms = self._membership.view, call.terms
            # A call to a mere address, such as a seed, says nothing about this node. A sender
            # without terms, such as release 0.1, names neither its process nor a member.
            if terms.process and terms.member != view.name_of(view.me):
                continue
            if not view.members.removed or max(terms.progress, terms.watermark) > self._progress():
                return call
            self._are_accepted = True

    async def _ask_sisters(self, call: Call) -> bool:
        """Merge the states of the other members. Return whether they have all answered."""
        answered: set[bytes] = set()

        async def ask(sister: NodeView) -> None:
            address = sister.peer_address
            with suppress(DynamoError):
                reply = await self._links.ask(address, GetTable(), wait_s=FETCH_S, node=sister.node)
                if isinstance(reply, Table):
                    is_authenticated = not self._links.is_unauthenticated(address)
                    self._membership.receive_table(reply, is_authenticated=is_authenticated)
                    answered.add(sister.node)

        await fan_out(ask, self.sisters())
        # The replies may have added sisters, which have not been asked yet.
        silent = [each.name for each in self.sisters() if each.node not in answered]
        if silent and silent != self._silent and self.must_reject(call.node):
            self._silent = silent
            log.warning("unknown member rejected until nodes answer", node=call.name, nodes=silent)
        return not silent

    def sisters(self) -> list[NodeView]:
        """Return the other members. They are this node's sisters if it `knows_one_machine`."""
        view = self._membership.view
        return [each for each in view.nodes.values() if each.node != view.me]

    async def hear_from_seeds(
        self, seeds: Sequence[str], found_at: Callable[[str], bytes | None]
    ) -> None:
        """Give a stranger at one of ``seeds`` the time to stop this node before it serves clients.

        ``found_at`` returns the node of this cluster that has answered at an address, or None.
        """

        async def hear_from(seed: str) -> None:
            await self._links.wait_first([seed], SEEDS_S)
            # A member that is called calls back immediately.
            while (node := found_at(seed)) and self.must_reject(node):
                await self._membership.changed.wait()

        if seeds and self.knows_one_machine:
            with trio.move_on_after(SEEDS_S):
                await fan_out(hear_from, seeds)

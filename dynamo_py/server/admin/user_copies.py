"""Stores a change of users or rights on other machines before the change is acknowledged.

The change is already on this node's disk and in force here. Its entries go to every member that is
up, and each member confirms them once they are on its own disk.
"""

from __future__ import annotations

from contextlib import suppress

import trio
from msgspec.structs import replace

from dynamo_py.cluster.maps.members import JOINING
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import NodeView
from dynamo_py.errors import DynamoError, PermissionDenied, QuorumNotMet
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.levels import LEVEL_WITH_ORDERED_CHANGES
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import AccessEntry, SaveUsers

SAVE_S = 2.0
"""Maximum time to wait for the first confirmation from another machine."""
OTHERS_S = 1.0
"""Maximum time to wait for the remaining members."""
URGENT_S = 0.25
"""Replaces `OTHERS_S` if users revoke their own credential. They must get the reply before their
connection is closed, which happens after half a second."""


class UserCopies:
    """Sends the changes of users that this node has made to the other members."""

    def __init__(self, membership: Membership, links: Links) -> None:
        self._membership = membership
        self._links = links

    async def spread(
        self, entries: list[AccessEntry], timeout_s: float, *, is_urgent: bool
    ) -> bool:
        """Wait until another machine has ``entries`` on disk, if the cluster has such a machine.

        Return False if any member is down or silent. ``is_urgent`` selects `URGENT_S`.

        Without ``entries``, send all users, because the request may be the retry of a change that
        no other machine has yet. Raises `QuorumNotMet` if no other machine confirms in time.
        """
        view, state = self._membership.view, self._membership.state
        if view.is_single_node:
            return True
        if not entries:
            entries = state.access.whole
            await state.save()  # Entries from other nodes are applied before they are stored.
        machine = view.nodes[view.me].machine_id if view.me in view.nodes else ""
        apart = {
            node: seen
            for node, seen in view.nodes.items()
            if node != view.me and not (machine and seen.machine_id == machine)
        }
        # A spare machine that is switched off must not make changes fail.
        is_safe = all(seen.membership == JOINING for seen in apart.values())
        others_s = URGENT_S if is_urgent else OTHERS_S
        others_until_s = trio.current_time() + min(others_s, timeout_s / 2)
        unconfirmed = view.nodes.keys() - {view.me}

        async def save_on(member: NodeView) -> None:
            nonlocal is_safe
            with suppress(DynamoError):
                await self._save_on(member, entries)
                unconfirmed.discard(member.node)
                if member.node in apart:
                    is_safe, waiting.deadline = True, others_until_s

        with trio.move_on_after(min(others_s if is_safe else SAVE_S, timeout_s / 2)) as waiting:
            await fan_out(save_on, view.others_up)
        if not is_safe:
            name = view.name_of(view.me)
            are_down = view.up.isdisjoint(apart)
            raise QuorumNotMet(
                f"the change is in force on {name}, but no other machine has stored it: it spreads"
                f" when they return, unless {name} loses its disk first, so check"
                " `dyn-cli security user list` then",
                required=2,
                acked=(name,),
                down=tuple(sorted(seen.name for seen in apart.values())) if are_down else (),
            )
        return not unconfirmed

    async def _save_on(self, member: NodeView, entries: list[AccessEntry]) -> None:
        asked: Message = SaveUsers(entries)
        link = self._links.link_to(member.peer_address)
        is_older = link is not None and link.level < LEVEL_WITH_ORDERED_CHANGES
        if is_older or member.is_known_to_lack(LEVEL_WITH_ORDERED_CHANGES):
            # An earlier release replies when it has started to write the entries.
            asked = replace(self._membership.state.member_message(()), access=entries)
        await self._links.ask(member.peer_address, asked, wait_s=SAVE_S, node=member.node)
        if self._links.is_unauthenticated(member.peer_address):
            raise PermissionDenied(f"{member.name} has no certificate, so it ignores users")


async def save_users(
    membership: Membership, link: Link, frame: Frame, asked: SaveUsers, *, is_authenticated: bool
) -> None:
    """Merge the entries that another member has sent, and reply once they are on disk."""
    try:
        if not is_authenticated:
            raise PermissionDenied("users are taken only from nodes with a certificate")
        membership.state.merge((), (), access=asked.entries)
        await membership.state.save()
    except DynamoError as error:
        link.reply(frame, to_message(error))
    else:
        link.reply(frame, Done())

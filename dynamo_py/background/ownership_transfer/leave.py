"""Ends a leaving node's membership when it no longer holds any token, replica or hint.

1. An operator runs `dyn-cli cluster leave`, which sets the node's state to `LEAVING`.
2. The node transfers its tokens to other members (sender.py).
3. It hands over its replicas, change logs and hints (`Cleanup`, `FormerLogs`, `HintDelivery`).
4. It stops accepting hints, stores the state `REMOVED`, which is final, and tells another member.
5. Its process exits.

Step 4 waits for that member's reply, because the other members cannot ask this node after it has
exited. If no member can be reached, the node still exits after `ANNOUNCE_S` (see
`dynamo_py.cluster.joining.removal`), and the members keep listing it as leaving.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.cluster.maps.members import LEAVING, REMOVED
from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.hints import Hints

CHECK_S = 0.2
"""Interval at which a leaving node checks whether it is empty, and retries a failed
announcement."""

log = get_logger("dynamo_py.ownership_transfer.leave")


class Departure:
    """The background loop that removes this node from the cluster once it is leaving and empty."""

    def __init__(
        self,
        membership: Membership,
        links: Links,
        hints: Hints,
        *,
        is_empty: Callable[[], bool],
        is_needed: Callable[[], Awaitable[bool]],
        on_left: Callable[[], None],
    ) -> None:
        """``is_empty`` returns whether this node has no record, hint, log or promise to hand over.

        ``is_needed`` returns whether a new primary may still need to hear that from this node.
        ``on_left`` is called when this node has left the cluster and another member knows that it
        has left.
        """
        self._membership = membership
        self._links = links
        self._hints = hints
        self._is_empty = is_empty
        self._is_needed = is_needed
        self._on_left = on_left

    async def run(self) -> None:
        """Wait until this node is leaving and holds no data, then end its membership."""
        while True:
            changed = self._membership.changed
            is_released = await self._is_released()
            if self._is_in_state(LEAVING):
                if is_released and self._holds_nothing():
                    await self._leave()
                with trio.move_on_after(CHECK_S):
                    await changed.wait()
            elif self._is_in_state(REMOVED):
                await trio.sleep_forever()  # The process is about to exit.
            else:
                await changed.wait()

    async def _is_released(self) -> bool:
        return self._is_in_state(LEAVING) and self._holds_nothing() and not await self._is_needed()

    def _is_in_state(self, state: str) -> bool:
        entry = self._membership.state.members.get(self._membership.view.me)
        return entry is not None and entry.state == state

    def _holds_nothing(self) -> bool:
        me = self._membership.view.me
        return me not in self._membership.state.table.owners and self._is_empty()

    async def _leave(self) -> None:
        """Stop accepting hints, store this node's removal, and announce it (step 4)."""
        state = self._membership.state
        me = self._membership.view.me
        assert not state.placement.partitions_of(me), "a primary stays in the cluster"
        # A coordinator with an older ring still uses this node as a fallback. A hint that arrived
        # from now on would count towards W, but this node might exit before delivering it.
        self._hints.is_closed = True
        try:
            await state.decide(members=[state.removal_of(me)])
        except DynamoError:
            self._hints.is_closed = False  # This node is still a member, and may remain one.
            raise
        while not await self._announce():  # noqa: ASYNC110 - the other members have to change
            await trio.sleep(CHECK_S)
        self._on_left()

    async def _announce(self) -> bool:
        """Tell another member that this node has left.

        Return True if a member has acknowledged the message, or if there is no other member.
        """
        view = self._membership.view
        for seen in view.others_up:
            try:
                await self._links.ask(
                    seen.peer_address, self._membership.state.message(), wait_s=ANSWER_S
                )
            except DynamoError as error:
                log.debug("leaving not announced", node=seen.name, reason=error.message)
            else:
                return True
        return not any(node != view.me for node in view.nodes)

"""Asks the other nodes about a starting node, until their answers can rule out a rollback.

1. In a cluster with neighbourhoods, ask the sponsors and the receivers of this node's reports. If
   enough of them are running, and none knows of a rollback, skip the other steps.
2. Ask all members of this region, and wait for a majority.
3. Wait briefly for the remaining members.
4. Wait briefly for the other regions, if only they may know of a purge.
5. In a cluster with neighbourhoods, wait for enough sponsors and for one regular gossip partner.

Any answer may reveal a rollback, after which a majority may have to send its ownership tables too.
So the node waits for a majority again after steps 4 and 5.

This module only waits. `rollback_rules` makes each decision, from the facts of that moment.

The *sponsors* are the nodes that know of the purges in this node's partitions. The *receivers* are
the nodes to which this node sends its progress reports, which normally are its *regular* gossip
partners.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from dynamo_py.background.recovery import rollback_rules as rules
from dynamo_py.background.recovery.member_answers import MemberAnswers
from dynamo_py.background.recovery.remote_check import RemoteCheck
from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.membership import Membership
from dynamo_py.runtime.observability.log import get_logger

SHORT_WAIT_S = 3.0
"""Maximum time to wait for members whose answers are useful, but not required."""
REMOTE_S = 3.0
"""Maximum time to wait for the other regions."""
SPONSORS_RETRY_S = 1.0
"""Pause before the sponsors are asked again."""

log = get_logger("dynamo_py.recovery.rollback_inquiry")


class RollbackInquiry:
    """Fills a `MemberAnswers` with enough answers for a verdict."""

    def __init__(
        self, answers: MemberAnswers, membership: Membership, remote_check: RemoteCheck
    ) -> None:
        self._answers = answers
        self._facts = answers.facts
        self._membership = membership
        self._remote_check = remote_check

    async def run(self) -> None:
        """Return when enough nodes have answered. There is no timeout. Raises `StorageError`."""
        if not rules.needs_all_watermarks(self._facts()) and await self._try_few_nodes():
            return
        await self._wait_for_majority()
        await self._wait_briefly_for_minority()
        if rules.should_ask_regions(self._facts()):
            await self._wait_briefly_for_regions()
        await self._wait_for_majority()
        if self._facts().has_neighbourhoods:  # A member's reply may have brought that news.
            await self._wait_for_sponsors()
            await self._wait_for_majority()

    async def _try_few_nodes(self) -> bool:
        """Ask only sponsors and the receivers of reports. Return whether that is enough."""
        while not rules.is_majority_up(self._facts()):
            await self._membership.changed.wait()
        if rules.is_new_node(self._facts()):
            sponsors = await self._wait_for_sponsors()
            if rules.are_sponsors_enough(self._facts(), sponsors):
                return True
        has_asked_receivers = await self._ask_receivers()
        sponsors = await self._answers.ask_sponsors()
        return rules.are_sponsors_and_partners_enough(
            self._facts(), sponsors, has_asked_receivers=has_asked_receivers
        )

    async def _ask_receivers(self) -> bool:
        """Ask the receivers of this node's reports. Return False if some of them are unknown."""
        membership = self._membership
        await self._wait_briefly_for(membership.report_receivers)
        others = rules.other_receivers(
            self._facts(), membership.report_receivers(), membership.regular_partners()
        )
        if others is None:
            return False
        await self._wait_briefly_for(lambda: others & membership.view.local_up)
        return True

    async def _wait_for_majority(self) -> None:
        while not rules.has_majority_answered(self._facts()):
            await self._answers.ask()

    async def _wait_briefly_for_minority(self) -> None:
        with trio.move_on_after(SHORT_WAIT_S):
            while rules.should_wait_for_minority(self._facts()):
                await self._answers.ask()

    async def _wait_briefly_for(self, nodes: Callable[[], Collection[bytes]]) -> None:
        """Ask the members that ``nodes`` returns. It is a function because they may change."""
        with trio.move_on_after(SHORT_WAIT_S):
            while expected := rules.expected_to_answer(self._facts(), nodes()):
                await self._answers.ask(only=expected)

    async def _wait_briefly_for_regions(self) -> bool:
        """Return whether other regions have reported this node's watermark within `REMOTE_S`."""
        if self._facts().has_other_regions:
            with trio.move_on_after(REMOTE_S):
                self._answers.add_watermark(await self._remote_check.wait_for_watermark())
                return True
        return False

    async def _wait_for_sponsors(self) -> SponsorsAnswer:
        """Wait until enough sponsors and a regular partner have answered. Return the last poll."""
        membership = self._membership
        logged_down: list[str] = []
        while True:
            sponsors = await self._answers.ask_sponsors()
            awaited = set(rules.awaited_partners(self._facts(), membership.regular_partners()))
            have_regions_answered = False
            if rules.can_regions_replace(sponsors):
                have_regions_answered = await self._wait_briefly_for_regions()
            awaited |= rules.awaited_sponsors(sponsors, have_regions_answered=have_regions_answered)
            if not awaited:
                return sponsors

            down = sorted(map(membership.view.name_of, awaited - membership.view.up))
            if down and down != logged_down:
                logged_down = down
                log.warning("too few nodes are up to rule out a rollback", nodes=down)
            await trio.sleep(SPONSORS_RETRY_S)
            self._answers.forget_unconnected()
            await self._wait_briefly_for(lambda: membership.regular_partners() & membership.view.up)

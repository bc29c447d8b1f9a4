"""Enters the partitions that this node needs, and withdraws from the others.

Entering (N3) takes four steps:

1. Add the partitions to this node's listing.
2. Exchange rosters with sponsors, and store their watermarks and retry floor.
3. Wait for running work, which may have read records while no purge waited for it.
4. Store the admission, and start accepting the partitions' records.

Withdrawing (N4) takes three:

1. Give up the admission to each partition that is empty.
2. Store that, together with the deletions that have emptied the partitions.
3. Remove the partitions from the listing.

One task does both, so the listing never shrinks while sponsors are being asked.

A node's *listing* names the partitions of which it may have records, and the *roster* is the table
of all listings. A node may store a partition's records only while it is *admitted* to it, and is
then a *sponsor* for other nodes that enter it. A `Mask` is a set of partitions, with one bit for
each. Numbers such as N3 refer to docs/design/neighbourhoods.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.background.purging.neighbourhoods import safety, tally
from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.background.purging.neighbourhoods.polls import SponsorPoll, SponsorPolls
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.roster.masks import Mask, partitions_in
from dynamo_py.storage.replica.roster.stored import StoredRoster

GATHER_S = 0.05
"""Delay before a change of the listing, so that it covers several events."""
RETRY_S = 0.5
"""Pause before sponsors are asked again."""
WITHDRAW_S = 2.0
"""Delay before each attempt to withdraw."""
NEEDED_S = 10.0
"""Minimum time for which this node stays in a partition that it was asked to store."""
STEP_PARTITIONS = 128
"""Number of partitions that are checked for records between two trio checkpoints."""

log = get_logger("dynamo_py.purging.neighbourhoods.admissions")


class PartitionAdmissions:
    """The background loop that changes this node's listing and admissions."""

    def __init__(
        self,
        stored: StoredRoster,
        polls: SponsorPolls,
        in_flight: InFlight,
        data: LocalData,
        view: Callable[[], ClusterView],
        near: Callable[[], Mask],
    ) -> None:
        """``near`` returns the partitions whose neighbour this node is, or is about to become."""
        self._stored = stored
        self._gate = stored.gate
        self._polls = polls
        self._in_flight = in_flight
        self._data = data
        self._view = view
        self._near = near
        self._needed: Mask = 0
        """The partitions that this node was recently asked to store, whatever the ring says."""
        self._needed_until_s = -math.inf
        self._relisted_after = -1
        """The value of `StoredRoster.forfeits` when this process last added to its listing."""
        self.entering: Mask = 0
        """The partitions that this node wants, and to which it is not admitted yet."""
        self.awaited: list[bytes] = []
        """The silent nodes that keep this node from entering a partition."""
        self._work = Signal()
        self._gate.on_needed.subscribe(self._on_needed)
        stored.on_change.subscribe(self.notify)

    def notify(self) -> None:
        """Check whether this node needs other partitions now."""
        self._work.set()

    def _on_needed(self, partitions: Mask) -> None:
        self._needed_until_s = trio.current_time() + NEEDED_S
        if partitions & ~self._needed:
            self._needed |= partitions
            self._work.set()

    def _wanted(self) -> Mask:
        if trio.current_time() > self._needed_until_s:
            self._needed = 0
        return self._near() | self._needed

    async def run(self) -> None:
        """Enter and withdraw from partitions as the ring changes, until cancelled.

        Raises `DynamoError` if the store fails.
        """
        withdraw_at_s = math.inf
        if not self._stored.has_listing:
            await self._write_first_listing()
        while True:
            self.entering = self._wanted() & ~self._gate.admitted
            self.awaited = []
            if self.entering:
                await self._enter(self.entering)
                self.entering &= ~self._gate.admitted
            if trio.current_time() >= withdraw_at_s:
                withdraw_at_s = math.inf
                await self._withdraw(self._stored.listed & ~self._wanted())
            # Try to withdraw later, while a listed partition is not a neighbouring one.
            if self._stored.listed & ~self._near():
                withdraw_at_s = min(withdraw_at_s, trio.current_time() + WITHDRAW_S)
            if not self.entering:
                with trio.move_on_at(withdraw_at_s):
                    await self._work.wait()
            await trio.sleep(RETRY_S if self.entering else GATHER_S)

    @property
    def is_blank(self) -> bool:
        """Whether this node has no listing, no admission and no data."""
        stored = self._stored
        return not (self._gate.admitted or stored.has_listing or self._data.may_hold(stored.listed))

    async def _write_first_listing(self) -> None:
        """List all partitions, or only the wanted ones if this node can withdraw immediately."""
        stored = self._stored
        # This counts how often the node has given up all admissions. See `_enter`.
        forfeits = stored.forfeits
        everything = stored.roster.everything
        # If any member lists fewer than all partitions, withdrawals have started. The first member
        # that withdrew has checked N8, so this node need not.
        has_shrunk = any(stored.roster.partitions_of(n) != everything for n in self._view().nodes)
        if has_shrunk and self.is_blank:
            unwanted = everything & ~self._wanted()
            safety.assert_has_no_data(self._data, unwanted & stored.listed, were_read=False)
            await stored.relist(removed=unwanted, withdrawn_at=self._data.progress())
        else:
            await stored.relist()
        self._relisted_after = forfeits

    # --- entering ---------------------------------------------------------------------------------

    async def _enter(self, partitions: Mask) -> None:
        """Try once to enter ``partitions``. Those without enough sponsors remain for a retry."""
        stored = self._stored
        forfeits = stored.forfeits
        # Write a new listing if it lacks a partition. Also do so after a start, or after all
        # admissions were given up (`forfeits`), because a new version supersedes any withdrawal
        # that this node has forgotten.
        if partitions & ~stored.listed or self._relisted_after != forfeits:
            await stored.relist(added=partitions | self._data.may_hold(stored.roster.everything))
            self._relisted_after = forfeits
        poll = await self._poll_sponsors(partitions)
        decision = tally.for_entering(self._polls.facts(poll, self._view().nodes))
        self.awaited = decision.awaited
        if sponsored := decision.sponsored:
            await self._polls.inherit(poll)
            await self._finish_running_work(sponsored)
            await self._finish_running_work(sponsored)  # That work may have started other work.
            await stored.admit(sponsored, forfeits)
            log.debug("neighbourhoods entered", partitions=sponsored.bit_count())

    async def _poll_sponsors(self, partitions: Mask) -> SponsorPoll:
        """Ask the sponsors in this region, then in all regions, and finally every member."""
        view = self._view()
        poll = SponsorPoll(partitions, view.region)
        await self._polls.ask_listed(poll, view.local_nodes)
        await self._polls.ask_listed(poll, view.nodes)
        others = view.nodes.keys() - {view.me}
        decision = tally.for_entering(self._polls.facts(poll, view.nodes))
        if decision.needs_every_member and others <= view.up:
            await self._polls.ask(poll, sorted(others - poll.asked))
        return poll

    async def _finish_running_work(self, partitions: Mask) -> None:
        finished = trio.Event()
        self._in_flight.when_finished(frozenset(partitions_in(partitions)), finished.set)
        await finished.wait()

    # --- withdrawing ------------------------------------------------------------------------------

    def may_withdraw(self) -> bool:
        """Return whether this node may withdraw from its empty partitions."""
        # Each member from before the switch to neighbourhoods must have written a listing, which
        # shows that it knows of the switch. If this node were rolled back, a member that does not
        # know of it would let this node store any partition again.
        view = self._view()
        old_members = (node for node in view.members.old_members if node in view.nodes)
        return all(map(self._stored.roster.has_listed, old_members)) and self._data.may_withdraw()

    async def _withdraw(self, unwanted: Mask) -> None:
        """Withdraw from the ``unwanted`` partitions that are empty, in the module's three steps."""
        if not (unwanted and self.may_withdraw()):
            return
        data = self._data
        # This number changes if a commit fails.
        boot = data.boot()
        empty = await self._give_up_empty(unwanted)
        if not empty:
            return
        emptied_at = data.progress()
        await data.flush()
        await self._stored.save_admissions()
        if data.boot() != boot or not self.may_withdraw():
            return  # A failed commit or new damage may have brought records back.
        # The listing carries the store's count of commits, so that a directory from before the
        # withdrawal is later recognized as an old copy.
        withdrawn_at = data.progress()
        safety.assert_deletions_are_stored(
            data, boot=boot, emptied_at=emptied_at, withdrawn_at=withdrawn_at
        )
        safety.assert_old_members_have_listed(self._view(), self._stored)
        await self._stored.relist(removed=empty, withdrawn_at=withdrawn_at)
        log.debug("neighbourhoods left", partitions=empty.bit_count())

    async def _give_up_empty(self, unwanted: Mask) -> Mask:
        """Give up the admission to the ``unwanted`` partitions that are empty, and return them."""
        # Only these partitions have to be read. The others are known to be empty.
        to_read = self._data.may_hold(unwanted)
        empty = unwanted & ~to_read
        self._give_up(empty, were_read=False)
        for count, partition in enumerate(partitions_in(to_read), start=1):
            if count % STEP_PARTITIONS == 0:
                await trio.lowlevel.checkpoint()
            if not self._data.holds(partition):
                self._give_up(1 << partition, were_read=True)
                empty |= 1 << partition
        return empty

    def _give_up(self, partitions: Mask, *, were_read: bool) -> None:
        safety.assert_has_no_data(self._data, partitions, were_read=were_read)
        self._gate.close(partitions)

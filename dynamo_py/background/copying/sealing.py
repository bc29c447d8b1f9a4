"""Seals this node's ballots, so that gets need not write while a node is down.

A node that does not answer may hold a proposal of an earlier ballot, which must not surface after a
get. A *seal* makes all proposals below one ballot void, in the whole partition. Some of them may
have been chosen, so the coordinator first turns every chosen record into a regular record on all
*voters*, which are the primaries that have promised:

1. Wait until the proposals that the coordinator has adopted are decided.
2. Exchange records with the other voters, until each has the records of all.
3. Have every voter sync its disk, and confirm that it has neither restarted nor lost its promise.
4. Store the seal on this node, and then on the other voters.

Any failure ends the attempt, and gets keep writing until a later attempt succeeds.
docs/design/strong-buckets.md explains why this is safe.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.causality.codec import number_of
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.proposer import Proposer
from dynamo_py.requests.strong.terms import BallotTerms
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import KeyRange
from dynamo_py.wire.peer.ballots import SEAL_BEGIN, SEAL_STORE, SEAL_SYNC, SealBallot

EXCHANGES_MAX = 8
"""Maximum number of partitions whose records are exchanged concurrently."""
DECIDED_PAUSES_S = (0.01, 0.1, 0.4, 1.0, 1.0, 1.0, 2.0)
"""Pauses between the checks of step 1. Their sum exceeds the time to resolve leftover proposals."""

log = get_logger("dynamo_py.copying.sealing")


class BallotSealer:
    """The background loop that seals the ballots for which `BallotTerms` wants a seal."""

    def __init__(
        self,
        context: BackgroundContext,
        anti_entropy: AntiEntropy,
        proposals: Proposals,
        terms: BallotTerms,
    ) -> None:
        self._peers = context.peers
        self._view = context.view
        self._replica = context.replica
        self._anti_entropy = anti_entropy
        self._proposals = proposals
        self._terms = terms
        self._exchanges = trio.CapacityLimiter(EXCHANGES_MAX)

    async def run(self) -> None:
        """Seal ballots until cancelled. Each ballot has at most one attempt at a time."""
        async with trio.open_nursery() as nursery:
            while True:
                partition, proposer = await self._terms.next_to_seal()
                nursery.start_soon(self._attempt, partition, proposer)

    async def _attempt(self, partition: int, proposer: Proposer) -> None:
        try:
            await self._seal(partition, proposer)
        except DynamoError as error:
            log.debug("ballot not sealed", partition=partition, reason=error.message)
        finally:
            self._terms.on_sealing_ended(partition, proposer)

    async def _seal(self, partition: int, proposer: Proposer) -> None:
        view, refusals = self._view(), proposer.refusals
        voters = sorted(proposer.promised_by & view.up)
        others = [node for node in voters if node != view.me]
        is_one_disk = view.route(partition).machines.is_one_disk(voters)
        if view.me not in voters or len(voters) < proposer.needed or is_one_disk:
            raise NodeUnavailable("too few primaries have promised")

        async def take_step(step: int, nodes: Collection[bytes]) -> None:
            async def ask_voter(node: bytes) -> None:
                # A voter that had to promise again may have brought further proposals.
                if proposer.is_over or proposer.refusals != refusals:
                    raise NodeUnavailable("a promise was lost")
                asked = SealBallot(partition, proposer.placement_digest, proposer.name, step)
                await ask(self._peers, self._view(), node, asked)

            await for_each(nodes, ask_voter, at_once=len(nodes))

        await self._wait_decided(partition)
        async with self._exchanges:
            await take_step(SEAL_BEGIN, voters)
            # After the first pass, this node and the last voter have all records.
            for node in (*others, *others[:-1]):
                if (await self._anti_entropy.exchange(partition, node)).failed:
                    raise NodeUnavailable("some records could not be copied")
        await take_step(SEAL_SYNC, voters)
        # If another voter stores the seal and loses its disk, it recovers the seal from this node.
        await take_step(SEAL_STORE, [view.me])
        await take_step(SEAL_STORE, others)
        proposer.on_sealed()

    async def _wait_decided(self, partition: int) -> None:
        """Wait until each present proposal has a regular record that is at least as new.

        That includes the proposals of this ballot, each of which may have replaced a chosen one.
        """
        pending = self._proposals.among(KeyRange(), partition)
        pauses_s = list(DECIDED_PAUSES_S)
        for key, proposal in pending:
            while number_of(self._replica.record_or_none(partition, key)) < proposal.number:
                if not pauses_s:
                    raise NodeUnavailable("a proposal is still undecided")
                await trio.sleep(pauses_s.pop(0))

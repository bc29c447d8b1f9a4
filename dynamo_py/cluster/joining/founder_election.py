"""Elects the node that founds the cluster, if all nodes are started with the same seeds.

The seeds can list each node, or be a single host name that resolves to all nodes (see
`dynamo_py.cluster.joining.seeds`).

The nodes at the seed addresses are the voters. Each of them keeps proposing itself until a founder
is elected, or until one of them has a cluster that the others can join:

1. The proposer asks the voters to promise to ignore earlier ballots.
2. Once ``expect`` voters have promised, the proposer asks them to vote for a founder. It proposes
   the founder from the most recent earlier vote, or itself if there is no earlier vote.
3. A node that receives ``expect`` votes is elected, and founds the cluster.

This is single-value Paxos (Lamport 2001, "Paxos Made Simple"). ``expect`` is more than half of the
nodes, so any two elections share a voter and have the same result. Votes are written to disk before
they are sent, so that a crash cannot change them.

The nodes of a new region may have a majority among their seeds, although the other seeds have a
cluster. A node with a region name therefore proposes a founder only if every seed has answered.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence

import msgspec
import trio

from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.state import save_row
from dynamo_py.errors import DynamoError, NodeUnavailable, WrongState
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.trio_link import Link
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.peer.membership import ElectFounder, FounderVote

VOTE_S = 2.0
"""Timeout for a node's vote, which includes writing the vote to disk."""
PAUSE_S = 0.5
"""Maximum delay after a failed ballot. The delay is random, so that one proposer eventually
wins."""
DISCOVERY_S = 60.0
"""How long to wait for a host name that is shared by all nodes to resolve to each of them."""
_KEY = b"founder_vote"
_CONCURRENT_BALLOTS = "several nodes want to found the cluster at once"


class Voter:
    """Stores this node's vote for a founder, and replies to other nodes until it has a cluster."""

    def __init__(self, store: RowStore, node: bytes, name: str) -> None:
        self.node = node
        self._store = store
        self._name = name
        self._lock = trio.Lock()

    def handle(self, nursery: trio.Nursery, link: Link, frame: Frame) -> None:
        """Reply to a request for a vote. Reject other requests, because there is no cluster yet."""
        message = decode_body(frame.number, frame.body)
        if isinstance(message, ElectFounder):
            nursery.start_soon(self._answer, link, frame, message)
        else:
            link.fail(
                frame,
                NodeUnavailable(
                    f"node {self._name} has no cluster yet. If it is waiting to join one, its"
                    " log says why. Only to found a new cluster, start one node without a seed, or"
                    " all of them with the same seeds and --expect",
                    outcome="not_applied",
                ),
            )

    async def _answer(self, link: Link, frame: Frame, message: ElectFounder) -> None:
        try:
            link.reply(frame, await self.vote(message))
        except DynamoError as error:
            link.fail(frame, error)

    async def vote(self, asked: ElectFounder) -> FounderVote:
        """Promise or vote as ``asked``, unless an earlier promise forbids it.

        Return this node's resulting vote, once it is on disk.
        """
        async with self._lock:
            row = self._store.get(Space.META, 0, _KEY)
            before = FounderVote(self.node) if row is None else _decoder.decode(row)
            after = vote_after(before, asked)
            if after != before:
                await save_row(self._store, _KEY, msgspec.msgpack.encode(after))
            return after


_decoder = msgspec.msgpack.Decoder(FounderVote)


def vote_after(vote: FounderVote, asked: ElectFounder) -> FounderVote:
    """Return a voter's new state, given its previous state ``vote`` and the request ``asked``.

    This is the rule of a Paxos acceptor. A ballot is a pair (round, proposer).
    """
    if (asked.round, asked.proposer) < (vote.promised_round, vote.promised_to):
        return vote  # The voter has promised to ignore this ballot.
    vote = msgspec.structs.replace(vote, promised_round=asked.round, promised_to=asked.proposer)
    if not asked.founder:
        return vote  # The request asks only for a promise.
    return msgspec.structs.replace(
        vote, accepted_round=asked.round, accepted_from=asked.proposer, founder=asked.founder
    )


def elected_by(votes: Sequence[FounderVote], needed: int) -> bytes:
    """Return the founder with ``needed`` votes in a single ballot, or empty bytes if there is
    none."""
    ballots = Counter((v.accepted_round, v.accepted_from, v.founder) for v in votes if v.founder)
    for (_, _, founder), count in ballots.items():
        if count >= needed:
            return founder
    return b""


class FounderElection:
    """Runs Paxos ballots among the nodes at the seed addresses to elect the cluster's founder."""

    def __init__(
        self,
        voter: Voter,
        links: Links,
        seeds: Seeds,
        expect: int,
        *,
        is_own: Callable[[str], bool],
        random_: random.Random,
        region: str = "",
    ) -> None:
        """``is_own`` returns whether an address belongs to this node. ``region`` is its setting."""
        self._region = region
        self._failures: dict[str, DynamoError] = {}
        """The error of each seed that did not vote in the last round."""
        self._voter = voter
        self._links = links
        self._seeds = seeds
        self._expect = expect
        self._is_own = is_own
        self._random = random_
        self._round = 0
        self._missing_since_s: dict[bytes, float] = {}
        """For each elected founder, the time at which it was first found to be missing."""

    async def is_founder(self) -> bool:
        """Run one ballot, and return True if this node is elected.

        Raises `NodeUnavailable` if too few nodes vote, or if another node is elected.
        """
        addresses = self._seeds.addresses
        if not any(map(self._is_own, addresses)):
            raise _undecided("no seed has led to this node itself yet, so that it can only join")
        if len(addresses) >= 2 * self._expect:
            raise _undecided(
                f"the seeds stand for {len(addresses)} nodes, and --expect {self._expect:d} is not"
                " more than half of them"
            )
        try:
            founder = await self._ballot(addresses)
        except DynamoError as error:
            failure = error
        else:
            if founder != self._voter.node:
                raise _undecided(f"node {founder.hex()} is elected to found the cluster")
            return True
        # Back off for a random time, because concurrent ballots block each other.
        await trio.sleep(PAUSE_S * self._random.random())
        raise failure

    async def _ballot(self, addresses: Sequence[str]) -> bytes:
        """Run one ballot, and return the elected founder. Raises `NodeUnavailable` if it fails.

        A founder that was elected earlier is replaced only if it has lost its disk, and with it its
        id. That is the case if all nodes have voted, and none of them has that id.
        """
        me = self._voter.node
        # Phase 1: ask for promises.
        self._round += 1
        ballot = (self._round, me)
        votes = await self._ask(addresses, ElectFounder(*ballot))
        # Make the next ballot higher than any that a voter has promised.
        self._round = max(self._round, *(vote.promised_round for vote in votes))
        self._check_no_cluster()
        voters = {vote.voter for vote in votes}
        elected = elected_by(votes, self._expect)  # Empty if no node has been elected yet.
        have_all_voted = len(votes) == len(addresses) and self._are_all_nodes(elected, voters)
        # Accept an earlier result even if this ballot has been superseded. Otherwise a busy
        # proposer could keep the founder waiting.
        elected_may_exist = elected in voters or (elected and not have_all_voted)
        if elected_may_exist:
            return elected
        promises = [v for v in votes if (v.promised_round, v.promised_to) == ballot]
        needed = self._expect
        if len(votes) < needed:
            raise _undecided(f"{len(votes)} of the {needed} expected nodes are there to found it")
        if len(promises) < needed:
            raise _undecided(_CONCURRENT_BALLOTS)
        # Phase 2: ask for votes for the founder of the most recent earlier vote, or for this node.
        latest = max(promises, key=lambda vote: (vote.accepted_round, vote.accepted_from))
        founder = latest.founder or me
        if have_all_voted and founder not in voters:
            # The chosen founder has lost its disk. Replacing it takes the votes of all nodes.
            founder = me
            needed = len(votes)
        votes = await self._ask(addresses, ElectFounder(*ballot, founder))
        accepted = [v for v in votes if (v.accepted_round, v.accepted_from) == ballot]
        if len(accepted) < needed:
            raise _undecided(_CONCURRENT_BALLOTS)
        return founder

    def _check_no_cluster(self) -> None:
        """Raise `NodeUnavailable` if a seed has a cluster, or may have one in another region."""
        # A node that already has a cluster rejects a request for a vote with `WrongState`.
        for seed, error in sorted(self._failures.items()):
            if isinstance(error, WrongState):
                raise _undecided(f"{seed} has a cluster, so this node can only join it")
        # A seed is silent if it has not voted, or if its name could not be resolved.
        if self._region and (silent := sorted({*self._failures, *self._seeds.reasons})):
            raise _undecided(
                "a node with --region founds a cluster only if all seeds answer, because one of"
                f" them may have a cluster: no answer from {', '.join(silent)}"
            )

    def _are_all_nodes(self, elected: bytes, voters: Collection[bytes]) -> bool:
        """Return whether ``voters`` are all the nodes, so that a missing founder must be lost.

        A shared host name may not resolve to all nodes yet. In that case, allow `DISCOVERY_S` for
        the elected founder to appear.
        """
        if not self._seeds.are_shared:
            return True
        # A shared name may have more nodes. Assume otherwise only to replace a missing founder.
        if not elected or elected in voters:
            return False
        now_s = trio.current_time()
        return now_s >= self._missing_since_s.setdefault(elected, now_s) + DISCOVERY_S

    async def _ask(self, addresses: Sequence[str], message: ElectFounder) -> list[FounderVote]:
        """Send ``message`` to all voters, including this node. Return one vote per responder."""
        # This node votes first, so that after a crash it cannot reuse the ballot for a different
        # founder.
        votes = {self._voter.node: await self._voter.vote(message)}
        self._failures = {}

        async def ask(seed: str) -> None:
            try:
                reply = await self._links.ask(seed, message, wait_s=VOTE_S)
            except DynamoError as error:
                self._failures[seed] = error
                return  # The node is down, or already has a cluster that this node will join.
            if isinstance(reply, FounderVote):
                votes[reply.voter] = reply

        async with trio.open_nursery() as nursery:
            for seed in addresses:
                if not self._is_own(seed):
                    nursery.start_soon(ask, seed)
        return list(votes.values())


def _undecided(reason: str) -> NodeUnavailable:
    return NodeUnavailable(reason, outcome="not_applied")

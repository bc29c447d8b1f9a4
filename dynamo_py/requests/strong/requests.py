"""Answers the Paxos messages that other coordinators send to this node's acceptors.

`dynamo_py.server.peers.replica_requests` has already checked the placement digest of each request.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from dynamo_py.errors import NodeUnavailable, StorageError
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.strong.ballots import Promise, ballot_of, tag_in, tag_of
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.wire.bitmaps import bitmap_of, encode_bitmap, members_of
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.ballots import (
    SEAL_BEGIN,
    SEAL_STORE,
    ArcPromises,
    AskPromise,
    Ballots,
    Chosen,
    GetBallots,
    OtherBallot,
    Promised,
    SealBallot,
)
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaPut

NO_COORDINATOR = bytes(16)
"""The owner of a promise that only raises fencing tokens."""


class AcceptorRequests:
    """Handles other nodes' requests to this node's Paxos acceptors."""

    def __init__(
        self,
        proposals: Proposals,
        *,
        is_voting: Callable[[int], bool],
        holders_digest: Callable[[], int],
        monotonic: Callable[[], float],
    ) -> None:
        """``is_voting`` returns whether this node's replica of a partition is in sync."""
        self.proposals = proposals
        self._is_voting = is_voting
        self._holders_digest = holders_digest
        self._monotonic = monotonic
        self._heard_s: dict[int, float] = {}
        """The time of each coordinator's last request, by the coordinator's tag (`tag_of`)."""
        self._sealing: dict[int, int] = {}
        """For each partition, the last ballot whose sealing has begun since this node's start."""
        self.on_older_coordinator: Subscribers[[AskPromise, OnReply]] = Subscribers()
        """Gets the requests whose sender would ignore a seal. It calls `promise` later."""
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = {
            AskPromise: self._on_asked,
            Chosen: self._choose,
            SealBallot: self._seal,
        }

    def silent_for_s(self, node: bytes) -> float:
        """Return the seconds since ``node`` last sent this node a request as a coordinator."""
        return self._monotonic() - self._heard_s.get(tag_of(node), -math.inf)

    def keep_coordinators(self, nodes: Iterable[bytes]) -> None:
        """Discard the times of the last requests of all coordinators except ``nodes``."""
        tags = set(map(tag_of, nodes))
        self._heard_s = {tag: heard_s for tag, heard_s in self._heard_s.items() if tag in tags}

    def _on_asked(self, asked: AskPromise, reply: OnReply) -> None:
        partition, proposals = asked.partition, self.proposals
        starts_term = asked.ballot and not asked.start and asked.node != NO_COORDINATOR
        is_seal_ignored = starts_term and not asked.knows_seals and proposals.seal_of(partition)
        if is_seal_ignored and self._is_voting(partition) and not proposals.is_fenced:
            self.on_older_coordinator(asked, reply)
        else:
            self.promise(asked, reply)

    def promise(self, asked: AskPromise, reply: OnReply) -> None:
        """Promise a ballot, and reply with a page of this node's proposals (Paxos phase 1b)."""
        partition, proposals = asked.partition, self.proposals
        # Read the page before the commit. The page omits the proposals that have become regular
        # records. Those records must be in the commit that precedes the reply, because a crash
        # would otherwise turn them back into proposals that the coordinator has never seen.
        page = proposals.page(partition, asked.start)
        was_voting = self._is_voting(partition)
        # Only a survey, which asks with ballot 0, needs the digest of the members and the roster.
        digest = 0 if asked.ballot else self._holders_digest()
        # A node outside the home region (`is_fenced`) reports whether it has dropped all proposals.
        is_cleared = proposals.is_fenced and not proposals.undecided()

        def answer(error: StorageError | None) -> None:
            ballot = proposals.promised(partition).ballot
            # The reply counts only if the replica was in sync both before and after the commit.
            is_voting = was_voting and self._is_voting(partition)
            floor, home, seal = proposals.floor.value, proposals.home, proposals.seal_of(partition)
            promised = Promised(ballot, is_voting, *page, floor, home, digest, is_cleared, seal)
            reply(error or promised)

        # A request for a further page, or a survey (ballot 0), asks for no promise.
        if asked.start or not asked.ballot:
            proposals.flush(answer)
            return
        self._heard_s[tag_of(asked.node)] = self._monotonic()
        promise = Promise(asked.ballot, asked.node)
        if proposals.is_given_away(partition):
            reply(NodeUnavailable("another node is replacing this one"))
        elif proposals.is_fenced:
            # This region is not the home. Promise nothing, and tell the sender where the home is.
            reply(Promised(0, False, [], None, home=proposals.home))
        elif not (asked.is_established or was_voting):
            # The promise would not count now, and could not be repeated once this replica is in
            # sync.
            reply(Promised(proposals.promised(partition).ballot, False, [], None))
        elif not proposals.promise(partition, promise, answer, is_established=asked.is_established):
            reply(OtherBallot(proposals.promised(partition).ballot))

    def _seal(self, asked: SealBallot, reply: OnReply) -> None:
        """Take one step of `dynamo_py.background.copying.sealing`."""
        partition, proposals = asked.partition, self.proposals

        def refusal() -> NodeUnavailable | None:
            has_vote = self._is_voting(partition) and proposals.accepts(partition, asked.ballot)
            if has_vote and self._sealing.get(partition) == asked.ballot:
                return None
            return NodeUnavailable("this replica has restarted, or does not vote under that ballot")

        def answer(error: StorageError | None) -> None:
            reply(error or refusal() or Done())

        if asked.step == SEAL_BEGIN:
            self._sealing[partition] = asked.ballot
        if asked.step == SEAL_BEGIN or refusal():
            answer(None)
            return
        if asked.step == SEAL_STORE:
            # If this commit fails, so does the next one.
            proposals.adopt_seal(partition, ballot_of(asked.ballot), ignore)
        proposals.sync(answer)

    def promise_all(
        self, partitions: int, ballot: int, voting: Callable[[], int], reply: OnReply
    ) -> None:
        """Answer `AskPromises` for a bitmap of partitions. ``voting`` returns those in sync.

        The request raises fencing tokens, so no coordinator owns these promises. With ``ballot`` 0,
        nothing is promised. The reply has the highest promised ballot, and the partitions that do
        not count because they are not in sync or their promise was not stored.
        """
        proposals = self.proposals
        promise = Promise(ballot, NO_COORDINATOR)
        was_voting = voting()
        unpromised = set(members_of(partitions)) if ballot else set()

        def on_commit(partition: int, error: StorageError | None) -> None:
            if error is None:
                unpromised.remove(partition)

        for partition in sorted(unpromised):
            # A node promises nothing outside the home region, or while it hands its replica over.
            if not (proposals.is_fenced or proposals.is_given_away(partition)):
                on_stored = partial(on_commit, partition)
                if not proposals.promise(partition, promise, on_stored, is_established=True):
                    unpromised.remove(partition)  # It has a higher promise.

        def answer(error: StorageError | None) -> None:
            not_in_sync = partitions & ~(was_voting & voting())
            lacking = encode_bitmap(not_in_sync | bitmap_of(unpromised))
            highest = proposals.highest_ballot(partitions)
            reply(error or ArcPromises(highest, lacking, proposals.home))

        proposals.flush(answer)

    def ballots(self, asked: GetBallots, is_current: Callable[[int, int], bool]) -> Ballots:
        """Return the promised ballot of each requested partition.

        The entry is None if ``is_current`` rejects the partition's placement digest.
        """
        promised = self.proposals.promised
        ballots = [
            promised(partition).ballot if is_current(partition, digest) else None
            for partition, digest in asked.asked
        ]
        return Ballots(ballots, self.proposals.floor.value, self.proposals.home)

    def _choose(self, chosen: Chosen, reply: OnReply) -> None:
        self.proposals.choose(chosen.records)
        reply(Done())

    def accept(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> OtherBallot | None:
        """Accept the proposals and return None, or reject them and return an `OtherBallot` reply.

        If they are accepted, ``on_commit`` is called when their commit has finished.
        """
        refusal = self.refusal_of(puts)
        if refusal is not None:
            return refusal
        if self.proposals.accept(puts, on_commit):
            return None
        # A key has a newer record here, whose ballot may be higher than this node's promise.
        for put in puts:
            self.proposals.adopt_ballot_of_record(put.partition, put.key)
        return OtherBallot(self.proposals.promised(puts[0].partition).ballot)

    def refusal_of(self, requests: Sequence[ReplicaGet | ReplicaPut]) -> OtherBallot | None:
        """Return a rejection unless all reads and proposals use the promised ballot."""
        # A request's `ballot` also identifies its coordinator, so note that this node is active.
        self._heard_s[tag_in(requests[0].ballot)] = self._monotonic()
        for each in requests:
            if each.ballot and not self.proposals.accepts(each.partition, each.ballot):
                return OtherBallot(self.proposals.promised(each.partition).ballot)
        return None

    def _check(self) -> None:
        self.proposals._check()
        assert all(heard_s <= self._monotonic() for heard_s in self._heard_s.values())

"""The ballots under which this node coordinates strong buckets.

A node coordinates the strong keys of a partition once a majority of its primaries has promised a
ballot to it. It keeps that as long as no other node asks for a higher one. So a change takes one
round, and no leader has to be elected after a failure: the next primary asks for promises.
(`dynamo_py.replica.proposals`)

What the others had accepted, perhaps without a majority, comes with their promises, and counts as
accepted here. A primary that does not answer may have accepted more. Until it has promised too,
nothing older than the ballot may be read without proposing it again: `Ballot.is_complete`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.peers import Peers, PlacementChanged
from dynamo_py.coordinator.quorum import Needs, because_of, majority, missing_nodes
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    ProtocolError,
    QuorumNotMet,
    StorageError,
)
from dynamo_py.net.signal import AwaitedReply
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.proposals import Promise, Proposals
from dynamo_py.storage.pending import copied
from dynamo_py.wire.peer.ballots import AskPromise, OtherBallot, Promised
from dynamo_py.wire.peer.replicas import OtherPlacement

PROMISE_S = 1.0
"""How long a primary may take to promise a ballot."""
SILENT_S = 0.05
"""How long the others are waited for once a majority has promised."""
COMPLETE_S = 1.0
"""How often promises are asked for again while a primary that is up has given none."""
PAUSE_S = 0.02
"""How long a node waits at most that was refused a ballot, since another one coordinates; twice as
long each time."""
GIVEN_S = 0.01
"""How often this node looks whether a partition is still being given away."""


@dataclass(frozen=True, slots=True)
class Ballot:
    """A ballot that a majority of a partition's primaries has promised to this node."""

    name: int
    """`Promise.name`."""
    placement_digest: int
    promised_by: frozenset[str]
    """The primaries, by name, that had complete copies when they promised it, and whose proposals
    are known here. Others may promise it later, and accept under it, but what they hold does not
    count for a read."""
    primaries_count: int
    coordinator: str
    """The name of this node."""
    began_s: float

    @property
    def is_complete(self) -> bool:
        """Whether all primaries have promised it."""
        return len(self.promised_by) == self.primaries_count

    def is_read_by(self, nodes: Collection[str]) -> bool:
        """Whether the copies of ``nodes`` hold all that was chosen and is no proposal here.

        Until the others hear that a record was chosen, only the coordinator has it as a copy. If
        that is damaged, a new ballot has to fetch their proposals.
        """
        if self.coordinator in self.promised_by:
            return self.coordinator in nodes and self.promised_by.issuperset(nodes)
        others = set(nodes) - {self.coordinator}  # Its copy is being filled, and does not count.
        return others <= self.promised_by and len(others) >= majority(self.primaries_count)


class HeldBallots:
    """The ballots of one node."""

    def __init__(
        self,
        proposals: Proposals,
        peers: Peers,
        view: Callable[[], ClusterView],
        *,
        is_voting: Callable[[int], bool],
        monotonic: Callable[[], float],
        random_: random.Random,
    ) -> None:
        """``is_voting`` says whether this node's copy of a partition may vote."""
        self._proposals = proposals
        self._peers = peers
        self._view = view
        self._is_voting = is_voting
        self._monotonic = monotonic
        self._random = random_
        self._held: dict[int, Ballot] = {}
        self._asking: dict[int, trio.Lock] = {}

    def held(self, view: ClusterView, partition: int) -> Ballot | None:
        """The ballot of ``partition`` that this node holds, as far as it knows."""
        ballot = self._held.get(partition)
        if (
            ballot is None
            or ballot.placement_digest != view.route(partition).placement_digest
            or not self._proposals.accepts(partition, ballot.name)
            or self._may_complete(view, partition, ballot)
        ):
            return None
        return ballot

    def forget(self, partition: int | None = None) -> None:
        """Ask for a new ballot, or for all anew: what this node has accepted may be lost."""
        self._held = {p: each for p, each in self._held.items() if partition not in (None, p)}

    async def hold(self, partition: int, *, deadline: float, refused: Ballot | None) -> Ballot:
        """The ballot that this node holds, after asking for one if it holds none.

        ``refused`` is one that did not do. Raises `QuorumNotMet` without a majority.
        """
        lock = self._asking.setdefault(partition, trio.Lock())
        async with lock:
            ballot = self.held(self._view(), partition)
            if ballot not in (None, refused):
                return ballot
            pause_s = PAUSE_S
            while True:
                while self._proposals.is_given_away(partition):
                    self._check_time(deadline)
                    await trio.sleep(GIVEN_S)
                ballot = await self._ask_all(self._view(), partition, deadline)
                if ballot is not None:
                    self._held[partition] = ballot
                    return ballot
                self._check_time(deadline)
                await trio.sleep(self._random.uniform(0, pause_s))
                pause_s *= 2

    def _check_time(self, deadline: float) -> None:
        if self._monotonic() >= deadline:
            raise DeadlineExceeded(
                "another node has begun to coordinate this key: try again", outcome="not_applied"
            )

    def _may_complete(self, view: ClusterView, partition: int, ballot: Ballot) -> bool:
        """Whether to ask again, since a primary that had not promised is up."""
        return (
            not ballot.is_complete
            and self._monotonic() - ballot.began_s > COMPLETE_S
            and any(
                view.is_up(node) and view.name_of(node) not in ballot.promised_by
                for node in view.route(partition).primaries
            )
        )

    async def _ask_all(self, view: ClusterView, partition: int, deadline: float) -> Ballot | None:
        """Ask all primaries to promise a new ballot; None if one has promised a higher one."""
        primaries = view.route(partition).primaries
        if view.me not in primaries:
            raise PlacementChanged
        refusal = self._proposals.refusal
        if refusal is not None and view.me != primaries[-1]:
            raise copied(refusal, is_applied=False)  # Another one can do more than answer gets.
        asking = _Asking(self, view, partition, self._proposals.promised(partition).ballot + 1)
        # This node first. Should another one lose its disk, it is filled again from this one too.
        await asking.promise_here()
        if self._is_voting(partition):
            asking.voters.add(view.me)
        wait_s = min(PROMISE_S, max(0.0, deadline - self._monotonic()))
        async with trio.open_nursery() as nursery:
            for node in primaries:
                if node != view.me:
                    nursery.start_soon(asking.ask, node, wait_s)
            needed = majority(len(primaries))
            while len(asking.answered) < len(primaries) - 1 and not asking.is_refused:
                changed, is_promised = asking.changed, len(asking.voters) >= needed
                with trio.move_on_after(SILENT_S if is_promised else wait_s) as waiting:
                    await changed.wait()
                if waiting.cancelled_caught:
                    break
            nursery.cancel_scope.cancel()
        if asking.is_refused:
            return None
        if len(asking.voters) < needed:
            # None where enough are up: one is still being filled, and clients ask again.
            down = missing_nodes(view, partition, Needs(needed, needed))
            raise QuorumNotMet(
                f"{len(asking.voters)} of the {needed} primaries needed decide on this key"
                f"{because_of(down)}: try again once a majority of them is up",
                required=needed,
                acked=tuple(view.name_of(node) for node in asking.voters),
                down=down,
                outcome="not_applied",
            )
        digest = view.route(partition).placement_digest
        names, me = frozenset(map(view.name_of, asking.voters)), view.name_of(view.me)
        return Ballot(asking.promise.name, digest, names, len(primaries), me, self._monotonic())


class _Asking:
    """One round of questions for promises."""

    def __init__(
        self, ballots: HeldBallots, view: ClusterView, partition: int, ballot: int
    ) -> None:
        self._proposals = ballots._proposals
        self._peers = ballots._peers
        self._view = view
        self._partition = partition
        self.promise = Promise(ballot, view.me)
        self.voters: set[bytes] = set()
        """Those that have promised, and whose copies may vote."""
        self.answered: set[bytes] = set()
        self.is_refused = False
        self.changed = trio.Event()

    async def promise_here(self) -> None:
        commits = Commits()
        on_commit = commits.add()
        self.is_refused = not self._proposals.promise(self._partition, self.promise, on_commit)
        assert not self.is_refused, "nothing was awaited since the highest ballot was read"
        await commits.wait()

    async def ask(self, node: bytes, wait_s: float) -> None:
        """Ask ``node``, and take over what it has accepted."""
        try:
            is_voting = await self._ask(node, wait_s)
        except DynamoError:
            pass
        else:
            if is_voting:
                self.voters.add(node)
        self.answered.add(node)
        self._notify()

    async def _ask(self, node: bytes, wait_s: float) -> bool:
        digest = self._view.route(self._partition).placement_digest
        start: bytes | None = b""
        is_voting = True
        while start is not None:
            reply = AwaitedReply()
            asked = AskPromise(self._partition, digest, *self.promise, start)
            self._peers.ask(self._view, node, asked, wait_s=wait_s, on_reply=reply)
            promised = await reply.wait()
            if isinstance(promised, OtherBallot):
                self.is_refused = True
                self._proposals.adopt(self._partition, promised.ballot, (), _ignore)
                return False
            if isinstance(promised, OtherPlacement):
                raise PlacementChanged
            if not isinstance(promised, Promised):
                raise ProtocolError(f"a promise was answered by a {type(promised).__name__}")
            commits = Commits()
            self._proposals.adopt(
                self._partition, promised.ballot, promised.proposals, commits.add()
            )
            await commits.wait()
            is_voting &= promised.complete
            start = promised.next_start
        return is_voting

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


def _ignore(error: StorageError | None) -> None:
    """A ballot that is forgotten is heard of again."""

"""The Paxos proposer: the state of one coordinator's ballot for one partition. Does no I/O.

The coordinator is also an acceptor. Each promise arrives together with the sender's proposals. The
coordinator adds them to its own proposals, and then calls `Proposer.on_promise`. From then on, a
chosen record is always in one of two places: among the coordinator's proposals, or among the
regular records of any majority that has promised.

`Proposer.plan` selects one of these routes for each request:

    READ                a get reads the records of a majority
    PROPOSE             the key was last written under this ballot, so its newest record is local
    COMPARE, PROPOSE    the key is new to this ballot, so the records of a majority are read first

Only replicas that are in sync may vote. The caller must not report replies from other replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import Enum, auto

from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.strong.ballots import COUNT_BITS, Promise, ballot_of

COUNT_MAX = (1 << COUNT_BITS) - (1 << 20)
"""Highest counter value under one ballot. It leaves a margin for the batch that reaches it."""


class PlannedStep(Enum):
    """The next step of a get or put."""

    READ = auto()
    """Read the records of a majority, and reply with the newest record."""
    COMPARE = auto()
    """Read the records of a majority, store the newest record, and plan again."""
    PROPOSE = auto()
    """Apply the request to the newest record, and propose the result."""
    OUTBID = auto()
    """Ask for a higher ballot, because this ballot cannot issue a high enough record number."""


class Proposer:
    """The state of one ballot, from the first request for a promise until it is given up."""

    def __init__(
        self,
        promise: Promise,
        primaries: Collection[bytes],
        *,
        placement_digest: int,
        first_count: int,
    ) -> None:
        """The ballot is valid for one placement. Its counter starts at ``first_count`` + 1."""
        self.placement_digest = placement_digest
        self.ballot = promise.ballot
        self.name = promise.name
        self.primaries = frozenset(primaries)
        self.needed = majority(len(primaries))
        self.promised_by = frozenset[bytes]()
        """The primaries that have promised, and whose proposals the coordinator has adopted."""
        self.is_established = False
        """Whether a majority has ever promised this ballot."""
        self.is_surveyed = False
        """Whether the other members of the region have been found without unknown proposals."""
        self.is_cleared = False
        """Whether the survey has also shown that no other region holds a proposal."""
        self.is_sealed = False
        """Whether a majority has stored that all proposals of lower ballots are void."""
        self.refusals = 0
        """Number of times that a primary has had to give its promise again."""
        self.is_over = False
        """Whether the ballot has been given up. This cannot be undone."""
        self._first = self._last = (promise.ballot << COUNT_BITS) + first_count
        self.purged_at = self._first
        """The last number that had been issued when this node last removed a record."""
        self._last_max = (promise.ballot << COUNT_BITS) + COUNT_MAX

    # --- phase 1 --------------------------------------------------------------------------------

    def on_promise(self, node: bytes) -> None:
        """Record a promise from ``node``, whose proposals the caller has already adopted.

        A promise may arrive late, or more than once.
        """
        self.promised_by |= {node}
        self.is_established |= len(self.promised_by) >= self.needed

    def on_refusal(self, node: bytes) -> None:
        """Record that ``node`` rejected a read or a proposal, and has to promise again."""
        self.refusals += node in self.promised_by
        self.promised_by -= {node}

    def on_survey(self, *, covers_all_regions: bool) -> None:
        """Record that no member of the region holds a proposal that the coordinator lacks."""
        self.is_surveyed, self.is_cleared = True, covers_all_regions

    def on_sealed(self) -> None:
        """Record that a majority has stored the seal of this ballot."""
        self.is_sealed = True

    def give_up(self) -> None:
        """Give up the ballot, so that no more requests start under it."""
        self.is_over = True

    @property
    def has_majority(self) -> bool:
        """Whether the ballot is active and a majority has promised, so that requests can start."""
        return not self.is_over and len(self.promised_by) >= self.needed

    @property
    def is_complete(self) -> bool:
        """Whether all primaries have promised, so that no primary holds an unknown proposal."""
        return len(self.promised_by) == len(self.primaries)

    @property
    def knows_all(self) -> bool:
        """Whether no node, primary or not, holds an unknown proposal."""
        return self.is_complete and self.is_surveyed

    @property
    def excludes_hidden(self) -> bool:
        """Whether every proposal of an earlier ballot is known or void."""
        return self.is_sealed or self.knows_all

    # --- phase 2 --------------------------------------------------------------------------------

    def plan(
        self, newest: int, *, is_get: bool, is_undecided: bool, is_compared: bool
    ) -> PlannedStep:
        """Return the next step for a key whose newest local record has the number ``newest``.

        ``is_undecided`` means that the key has a proposal that is not known to be chosen.
        ``is_compared`` means that the request has already taken the step `PlannedStep.COMPARE`
        under this ballot.
        """
        # A higher ballot is needed if this ballot has run out of numbers, or if the record has a
        # higher number than this ballot has issued. Such a record can survive a forced removal or a
        # downgrade, in which its promise was lost.
        if newest > self._last or self._last >= self._last_max:
            return PlannedStep.OUTBID
        is_own = self.has_issued(newest)
        # A get may simply read if no unknown proposal can win over the record later: either this
        # ballot wrote the record, or all proposals are known or void. Otherwise, the get proposes
        # the current record again, which makes any such proposal obsolete.
        if is_get and not is_undecided and (is_own or self.excludes_hidden):
            return PlannedStep.READ
        return PlannedStep.PROPOSE if is_own or is_compared else PlannedStep.COMPARE

    def has_issued(self, number: int) -> bool:
        """Return whether ``number`` was issued under this ballot."""
        return self._first < number <= self._last

    def issue(self) -> int:
        """Return a new record number that is higher than all numbers issued before."""
        self._last += 1
        return self._last

    def on_purged(self) -> None:
        """Record that this node has removed a record of the partition."""
        self.purged_at = self._last

    def read_votes(self) -> Votes:
        """Return a new vote tally for a read that starts now.

        Only the primaries that have already promised may vote. A later promise could bring a
        proposal that `plan` has not seen.
        """
        return Votes(self.promised_by, self.needed)

    def accept_votes(self, machines: ReplicaMachines) -> Votes:
        """Return a new vote tally for a proposal, in which every primary may vote.

        One machine may have a majority of the primaries, but its disk alone must not hold a write.
        """
        is_one_disk = machines.is_one_disk if machines.has_sister_primaries else None
        return Votes(self.primaries, self.needed, is_one_disk)

    def _check(self) -> None:
        assert 2 * self.needed > len(self.primaries), "any two majorities overlap"
        assert self.promised_by <= self.primaries, "only primaries promise"
        assert self.is_established or len(self.promised_by) < self.needed
        assert self.is_established or self._last == self._first, "no number without a majority"
        assert self._first <= self._last, "numbers rise"
        assert ballot_of(self._first) == ballot_of(self._last) == self.ballot, "counter overflow"


class Votes:
    """Counts the votes for one read or one proposal."""

    def __init__(
        self,
        voters: Iterable[bytes],
        needed: int,
        is_one_disk: Callable[[Iterable[bytes]], bool] | None = None,
    ) -> None:
        """Votes for which ``is_one_disk`` returns True count as a single vote."""
        self.needed = needed
        self._is_one_disk = is_one_disk
        self.open = set(voters)
        """The voters that may still agree."""
        self.agreed: list[bytes] = []

    def agree(self, node: bytes) -> None:
        """Count a vote from ``node``, if it is a voter and has not voted yet."""
        if node in self.open:
            self.open.remove(node)
            self.agreed.append(node)

    def fail(self, node: bytes) -> None:
        """Record that ``node`` will not agree."""
        self.open.discard(node)

    @property
    def count(self) -> int:
        """The number of votes that count so far."""
        return 1 if self._is_one_disk and self._is_one_disk(self.agreed) else len(self.agreed)

    @property
    def is_won(self) -> bool:
        """Whether a majority has agreed."""
        return len(self.agreed) >= self.needed and self.count >= self.needed

    @property
    def is_lost(self) -> bool:
        """Whether too few voters are left for a majority."""
        if self._is_one_disk and self._is_one_disk((*self.agreed, *self.open)):
            return True
        return len(self.agreed) + len(self.open) < self.needed

    def _check(self) -> None:
        assert len(set(self.agreed)) == len(self.agreed), "a node votes once"
        assert self.open.isdisjoint(self.agreed), "a node that has agreed cannot vote again"

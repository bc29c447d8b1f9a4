"""The proposer of Paxos: one ballot of one coordinator, for one partition. Pure.

The coordinator is also an acceptor. It adds the proposals that come with each promise to its own,
and then calls `Proposer.on_promise`. From then on a chosen record is always found in one of two
places: among the coordinator's proposals, or among the copies of any majority that has promised.

A request takes one of these routes, which `Proposer.plan` selects:

    READ                a get reads the copies of a majority
    PROPOSE             the key was last written under this ballot, so its newest record is here
    COMPARE, PROPOSE    the key is new to this ballot: read the copies of a majority first

Only replicas that are in sync have a vote. The caller does not report the others.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import Enum, auto

from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.strong.ballots import COUNT_BITS, Promise

COUNT_MAX = (1 << COUNT_BITS) - (1 << 20)
"""Highest count under one ballot, with room for the batch that reaches it."""


class PlannedStep(Enum):
    """The next step of a get or put."""

    READ = auto()
    """Read the copies of a majority, and answer with the newest."""
    COMPARE = auto()
    """Read the copies of a majority, store the newest, and plan again."""
    PROPOSE = auto()
    """Apply the request to the newest record, and propose the result."""
    OUTBID = auto()
    """Give up the ballot and ask for a higher one: this one cannot issue a high enough number."""


class Proposer:
    """One ballot, from the first request for a promise until it is given up."""

    def __init__(
        self,
        promise: Promise,
        primaries: Collection[bytes],
        *,
        placement_digest: int,
        first_count: int,
    ) -> None:
        """A ballot is valid for one placement. Its numbers count up from ``first_count`` + 1."""
        self.placement_digest = placement_digest
        self.ballot = promise.ballot
        self.name = promise.name
        self.primaries = frozenset(primaries)
        self.needed = majority(len(primaries))
        self.promised_by = frozenset[bytes]()
        """The primaries that have promised, and whose proposals the coordinator has adopted."""
        self.is_established = False
        """Whether a majority has promised at some time."""
        self.is_over = False
        """Whether the ballot was given up. That is final."""
        self._first = self._last = (promise.ballot << COUNT_BITS) + first_count
        self._last_max = (promise.ballot << COUNT_BITS) + COUNT_MAX

    # --- phase 1 --------------------------------------------------------------------------------

    def on_promise(self, node: bytes) -> None:
        """``node`` has promised, and its proposals are adopted. It may come late, or again."""
        self.promised_by |= {node}
        self.is_established |= len(self.promised_by) >= self.needed

    def on_refusal(self, node: bytes) -> None:
        """``node`` has refused a read or a proposal, so it has to be asked for a promise again."""
        self.promised_by -= {node}

    def give_up(self) -> None:
        """Start nothing more under this ballot."""
        self.is_over = True

    @property
    def has_majority(self) -> bool:
        """Whether requests can start."""
        return not self.is_over and len(self.promised_by) >= self.needed

    @property
    def is_complete(self) -> bool:
        """Whether all primaries have promised, so that none has an unknown proposal."""
        return len(self.promised_by) == len(self.primaries)

    # --- phase 2 --------------------------------------------------------------------------------

    def plan(
        self, newest: int, *, is_get: bool, is_undecided: bool, is_compared: bool
    ) -> PlannedStep:
        """Return the next step for a key whose newest record here has the number ``newest``.

        ``is_undecided`` says that this record is a proposal. ``is_compared`` says that the request
        has taken the step `PlannedStep.COMPARE` under this ballot.
        """
        # Records outlive promises after a forced removal or a downgrade.
        if newest > self._last or self._last >= self._last_max:
            return PlannedStep.OUTBID
        is_own = self.has_issued(newest)
        # A silent primary may hold a proposal that would surface after the get. Proposing the
        # present record under this ballot makes that proposal obsolete.
        if is_get and not is_undecided and (is_own or self.is_complete):
            return PlannedStep.READ
        return PlannedStep.PROPOSE if is_own or is_compared else PlannedStep.COMPARE

    def has_issued(self, number: int) -> bool:
        """Return whether ``number`` was issued under this ballot."""
        return self._first < number <= self._last

    def issue(self) -> int:
        """Return a number that is higher than all earlier ones."""
        self._last += 1
        return self._last

    def read_votes(self) -> Votes:
        """Return the tally for a read that starts now.

        A later promise does not count. It may bring a proposal that `plan` has not seen.
        """
        return Votes(self.promised_by, self.needed)

    def accept_votes(self) -> Votes:
        """Return the tally for a proposal. Every primary that accepts it counts."""
        return Votes(self.primaries, self.needed)


class Votes:
    """The tally of one read or proposal."""

    def __init__(self, voters: Iterable[bytes], needed: int) -> None:
        self.needed = needed
        self.open = set(voters)
        """The voters that may still agree."""
        self.agreed: list[bytes] = []

    def agree(self, node: bytes) -> None:
        """Count ``node`` if it is a voter that has not voted yet."""
        if node in self.open:
            self.open.remove(node)
            self.agreed.append(node)

    def fail(self, node: bytes) -> None:
        """``node`` is not going to agree."""
        self.open.discard(node)

    @property
    def is_won(self) -> bool:
        """Whether a majority has agreed."""
        return len(self.agreed) >= self.needed

    @property
    def is_lost(self) -> bool:
        """Whether too few voters are left for a majority."""
        return len(self.agreed) + len(self.open) < self.needed

"""The acceptor of Paxos: what one replica has promised and accepted for one partition. Pure.

Each decision returns an `AcceptorUpdate` and changes nothing. The caller hands the update to its
disk, calls `Acceptor.apply`, and answers only after the commit.

Invariants:

- The promised ballot never decreases.
- The newest number of a key, in its proposal or its copy, never decreases.
- A key has at most one proposal, and only while its copy is older.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from dynamo_py.strong.ballots import Promise, Proposal

CopyNumber = Callable[[bytes], int]
"""Returns the number of this replica's copy of a key; 0 if it has none."""


class AcceptorUpdate(NamedTuple):
    """A change of an acceptor's state, to be stored in one commit."""

    promise: Promise | None
    """The new promise; None if it stays."""
    proposals: Mapping[bytes, Proposal]
    """New proposals, by key."""


class Acceptor:
    """The promise and the proposals of one partition."""

    def __init__(self, copy_number: CopyNumber) -> None:
        self._copy_number = copy_number
        self.promise = Promise()
        self.proposals: dict[bytes, Proposal] = {}
        """Accepted records that may or may not have been chosen, by key."""

    def grant(self, promise: Promise, *, is_established: bool) -> AcceptorUpdate | None:
        """Promise a ballot (phase 1b); return None to refuse.

        A ballot is promised only once, even to the same node, because that node may have lost its
        disk and would issue the same numbers again. The exception is a ballot that
        ``is_established``: a majority has promised it already, so no other proposer can win it.
        """
        lowest = self.promise.ballot if is_established else self.promise.ballot + 1
        return AcceptorUpdate(promise, {}) if promise.ballot >= lowest else None

    def accepts(self, name: int) -> bool:
        """Return whether the promise ``name`` is the current one, for proposals and for reads.

        A higher ballot is refused too. Its proposer has to ask for a promise first, because it must
        learn what was accepted here.
        """
        return self.promise.name == name

    def accept(self, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate | None:
        """Accept proposals (phase 2b); return None if one is older than what its key has here.

        The caller has checked their ballot with `accepts`.
        """
        accepted: dict[bytes, Proposal] = {}
        for key, proposal in proposals:
            newest = accepted[key].number if key in accepted else self.newest_number(key)
            if proposal.number < newest:
                return None
            if proposal.number > newest:
                accepted[key] = proposal
        return AcceptorUpdate(None, accepted)

    def adopt(self, ballot: int, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate:
        """Take over what another replica has promised and accepted, as far as that is newer."""
        newer = {key: each for key, each in proposals if each.number > self.newest_number(key)}
        return AcceptorUpdate(Promise(ballot) if ballot > self.promise.ballot else None, newer)

    def inherit(self, ballot: int, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate:
        """As `adopt`, while this replica bootstraps. Its promise may have to be asked for again.

        The holder of the promise has not seen the new proposals, and would miss them in its reads.
        And if the other replica knows the same ballot, this one may have promised it to another
        proposer before it lost its disk, so it must not count as a promise to itself now.
        """
        newer = self.adopt(ballot, proposals).proposals
        is_outdated = bool(newer) or ballot >= self.promise.ballot
        promise = Promise(max(ballot, self.promise.ballot)) if is_outdated else self.promise
        return AcceptorUpdate(None if promise == self.promise else promise, newer)

    def apply(self, update: AcceptorUpdate) -> None:
        """Make an update take effect."""
        if update.promise is not None:
            self.promise = update.promise
        self.proposals.update(update.proposals)

    def chosen(self, key: bytes, number: int) -> Proposal | None:
        """Return the proposal that becomes the key's copy, now that ``number`` was chosen."""
        proposal = self.proposals.get(key)
        return proposal if proposal is not None and proposal.number == number else None

    def on_copy(self, key: bytes, number: int) -> bool:
        """Drop the key's proposal if its new copy is at least as new; return whether it was."""
        proposal = self.proposals.get(key)
        if proposal is None or number < proposal.number:
            return False
        del self.proposals[key]
        return True

    def newest_number(self, key: bytes) -> int:
        """Return the number of the key's proposal, or otherwise of its copy; 0 without either."""
        proposal = self.proposals.get(key)
        return self._copy_number(key) if proposal is None else proposal.number

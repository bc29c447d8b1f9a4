"""The Paxos acceptor: the promise and the accepted proposals of one replica of one partition.

This module does no I/O. Each decision returns an `AcceptorUpdate` and changes nothing. The caller
submits the update to its store, calls `Acceptor.apply`, and replies only after the commit.

A key can have a *proposal*, which is accepted but possibly not chosen, and a *regular record*,
which readers see. The invariants are:

- The promised ballot never decreases.
- A key's newest record number, from its proposal or its regular record, never decreases. Scans,
  cuts and feeds rely on that, so even a void proposal stays until a newer record replaces it.
- The promised ballot is not below the seal.
- A key has at most one proposal, and only while its regular record is older than the proposal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from dynamo_py.causality.codec import number_of
from dynamo_py.requests.strong.ballots import Promise, Proposal, ballot_of

CopyNumber = Callable[[bytes], int]
"""A function that returns the number of a key's regular record on this replica, or 0 if none."""


class AcceptorUpdate(NamedTuple):
    """A change to an acceptor's state, which must be stored in a single commit."""

    promise: Promise | None
    """The new promise, or None if the promise does not change."""
    proposals: Mapping[bytes, Proposal]
    """New proposals, by key."""
    seal: int = 0
    """The new seal, or 0 if the seal does not change."""


class Acceptor:
    """The Paxos acceptor state of one partition: its promise and its accepted proposals."""

    def __init__(self, copy_number: CopyNumber) -> None:
        self._copy_number = copy_number
        self.promise = Promise()
        self.proposals: dict[bytes, Proposal] = {}
        """Accepted records that may or may not have been chosen, by key."""
        self.seal = 0
        """The ballot below which all proposals are void (`background.copying.sealing`)."""

    def grant(self, promise: Promise, *, is_established: bool) -> AcceptorUpdate | None:
        """Promise a ballot (Paxos phase 1b). Return None to reject the request.

        A ballot is promised only once, even to the same node, because that node may have lost its
        disk and would then issue the same record numbers again. The exception is
        ``is_established``, which means that a majority has already promised the ballot, so no other
        proposer can win it.
        """
        lowest = self.promise.ballot if is_established else self.promise.ballot + 1
        return AcceptorUpdate(promise, {}) if promise.ballot >= lowest else None

    def accepts(self, name: int) -> bool:
        """Return whether ``name`` identifies the current promise, as proposals and reads require.

        A higher ballot is rejected too. Its proposer has to ask for a promise first, because it
        must learn which proposals this acceptor has accepted.
        """
        return self.promise.name == name

    def accept(self, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate | None:
        """Accept proposals (Paxos phase 2b). Return None to reject them all.

        They are rejected if any proposal is older than its key's newest record here. The caller
        must already have checked their ballot with `accepts`.
        """
        accepted: dict[bytes, Proposal] = {}
        for key, proposal in proposals:
            newest = accepted[key].number if key in accepted else self.newest_number(key)
            if proposal.number < newest:
                return None
            # An equal number means that the acceptor has this record already.
            if proposal.number > newest:
                accepted[key] = proposal
        return AcceptorUpdate(None, accepted)

    def adopt(self, ballot: int, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate:
        """Take over another replica's ballot and proposals, if newer than the local state."""
        newer = {key: each for key, each in proposals if self.is_news(key, each.number)}
        return AcceptorUpdate(Promise(ballot) if ballot > self.promise.ballot else None, newer)

    def is_news(self, key: bytes, number: int) -> bool:
        """Return whether a proposal is newer than the key's local state."""
        return number > self.newest_number(key)

    def adopt_seal(self, seal: int) -> AcceptorUpdate:
        """Raise the seal. The promise rises with it, so that no new proposal can be void."""
        return self.adopt(seal, ())._replace(seal=max(seal, self.seal))

    def valid_proposal(self, key: bytes) -> Proposal | None:
        """Return the key's proposal, unless it is void. No record may be built on a void one."""
        proposal = self.proposals.get(key)
        return None if proposal is None or ballot_of(proposal.number) < self.seal else proposal

    def inherit(self, ballot: int, proposals: Iterable[tuple[bytes, Proposal]]) -> AcceptorUpdate:
        """Like `adopt`, but for a bootstrapping replica, which may have to revoke its own promise.

        The holder of a revoked promise has to ask for it again. There are two reasons to revoke it:

        - New proposals have arrived. The holder has not seen them, and would miss them in its
          reads.
        - The other replica knows the same ballot. This replica may have promised that ballot to a
          different proposer before it lost its disk, so its current promise must not count.
        """
        newer = self.adopt(ballot, proposals).proposals
        is_outdated = bool(newer) or ballot >= self.promise.ballot
        # A promise without a node accepts nothing, so this revokes the current promise.
        promise = Promise(max(ballot, self.promise.ballot)) if is_outdated else self.promise
        return AcceptorUpdate(None if promise == self.promise else promise, newer)

    def apply(self, update: AcceptorUpdate) -> None:
        """Apply ``update`` to the state in memory."""
        if update.promise is not None:
            self.promise = update.promise
        self.proposals.update(update.proposals)
        if update.seal:
            self.seal = update.seal

    def chosen(self, key: bytes, number: int) -> Proposal | None:
        """Return the key's proposal if it has the chosen ``number``, and otherwise None."""
        proposal = self.proposals.get(key)
        return proposal if proposal is not None and proposal.number == number else None

    def on_copy(self, key: bytes, number: int) -> bool:
        """Drop the key's proposal and return True if its regular record has caught up with it.

        ``number`` is the number of the regular record that has just been stored.
        """
        proposal = self.proposals.get(key)
        if proposal is None or number < proposal.number:
            return False
        del self.proposals[key]
        return True

    def newest_number(self, key: bytes) -> int:
        """Return the number of the key's proposal, or failing that of its regular record, or 0."""
        proposal = self.proposals.get(key)
        return self._copy_number(key) if proposal is None else proposal.number

    def _check(self, copy_number: CopyNumber) -> None:
        """``copy_number`` must have no side effects, such as reporting a damaged record."""
        assert self.promise.ballot or not self.promise.node, "ballot 0 is never promised"
        for key, proposal in self.proposals.items():
            assert proposal.number == number_of(proposal.record), "the numbers agree"
            assert proposal.number > copy_number(key), "a proposal is newer than the regular record"

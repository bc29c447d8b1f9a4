"""Stores the Paxos acceptor state of all partitions, and turns chosen proposals into records.

Promises and proposals have their own rows in `Space.META`. A chosen proposal becomes the key's
*regular record*, which is stored like a record of any other bucket. Only regular records are
listed, indexed or spread by repair. A proposal's row is deleted once the key has a regular record
that is at least as new.

Names in this module call the regular record the key's *copy*. Of two records of a key, the one with
the higher *number* is newer (`dynamo_py.requests.strong.ballots`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from dynamo_py.causality import has_fields
from dynamo_py.causality.codec import number_of
from dynamo_py.causality.intents import TAG
from dynamo_py.errors import Damaged, DynamoError, StorageError
from dynamo_py.requests.strong.acceptor import Acceptor, AcceptorUpdate
from dynamo_py.requests.strong.ballots import Promise, Proposal, ballot_of
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.requests.strong.transactions.unfinished import UnfinishedKeys
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.storage.replica.replica import KeyAddress, Replica
from dynamo_py.storage.replica.store import PROPOSAL, OnCommit, RowStore
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX, ReplicaPut
from dynamo_py.wire.region_entries import HomeState

LOAD_ROWS = 500
"""Number of rows that are read from the store at a time."""

_BALLOT = b"ballot"  # This name is stored on disk, so it must not change.
_SEAL = b"ballot_seal"
"""The key of the row with the ballot below which all proposals are void."""
_HANDED_OVER = b"handed_over"
"""The key of the row with the promise that the primaries have taken over from this node."""
_NO_PROMISE = Promise()
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[int, bytes])


class _Acceptors(dict[int, Acceptor]):
    """The acceptors by partition. Each is created at its first use."""

    def __init__(self, copy_number: Callable[[int, bytes], int]) -> None:
        self._copy_number = copy_number

    def __missing__(self, partition: int) -> Acceptor:
        acceptor = self[partition] = Acceptor(partial(self._copy_number, partition))
        return acceptor


class Proposals:
    """The Paxos promises and proposals of one node. Use it only on the event loop's thread.

    If the store rejects a write, the method that attempted it raises the store's error and changes
    nothing.
    """

    def __init__(
        self,
        store: RowStore,
        replica: Replica,
        partitions: int,
        *,
        before_fields: Callable[[], None],
        on_accepted: Callable[[int, bytes], None],
    ) -> None:
        """``replica`` holds the regular records.

        See `Replica` for ``before_fields``. ``on_accepted`` is called with the partition and the
        key of each new proposal.
        """
        self._store = store
        self._replica = replica
        self._partitions = partitions
        self._before_fields = before_fields
        self._on_accepted = on_accepted
        self.floor = RetryFloor(store)
        self.home = HomeState()
        """The home region as this node knows it, which it reports together with its promises."""
        self.is_fenced = False
        """Whether this node takes no part in Paxos, because its region is not the open home."""
        self._acceptors = _Acceptors(self._copy_number)
        self._proposing: set[int] = set()
        """The partitions that may have proposals."""
        self._obsolete: list[RowChange] = []
        """Pending deletions of the rows of proposals that have become regular records. They are
        added to the next commit."""
        self._damaged_rows: dict[int, list[bytes]] = {}
        """The keys of each partition's rows that could not be loaded."""
        self._handed_over: dict[int, Promise] = {}
        self._overtaken: dict[KeyAddress, int] = {}
        """For each key with a proposal, the highest chosen number that the proposal has replaced.
        A key that is written continuously gets no regular record, so only this shows progress."""
        self.load()
        replica.on_strong.subscribe(self._on_copy)
        self.unfinished = UnfinishedKeys()
        replica.on_strong.subscribe(self.unfinished.on_record)

    def load(self) -> None:
        """Load all promises and proposals from the store. Call it again after a failed commit."""
        self._obsolete, self._damaged_rows, self._handed_over = [], {}, {}
        self._overtaken.clear()
        acceptors = _Acceptors(self._copy_number)
        for partition in self._store.occupied(Space.META, range(self._partitions)):
            acceptor = self._loaded(partition)
            if acceptor.proposals or acceptor.seal or acceptor.promise != _NO_PROMISE:
                acceptors[partition] = acceptor
                with suppress(Damaged):  # The promise is then handed over again.
                    row = self._store.get(Space.META, partition, _HANDED_OVER)
                    # The row counts only if no newer promise has been made since the handover.
                    if row == _encode(acceptor.promise):
                        self._handed_over[partition] = acceptor.promise
        self._acceptors, self._proposing = acceptors, set(acceptors)

    def _loaded(self, partition: int) -> Acceptor:
        """Load one partition's acceptor. A damaged row is lost, and is reported as damage."""
        acceptor = Acceptor(partial(self._copy_number, partition))
        try:
            row = self._store.get(Space.META, partition, _BALLOT)
            if row is not None:
                acceptor.promise = Promise(*_decoder.decode(row))
        except Damaged, msgspec.MsgspecError:
            self._report_damage(partition, [_BALLOT])
        may_have_seal = acceptor.promise.ballot or partition in self._damaged_rows
        try:
            if may_have_seal and (row := self._store.get(Space.META, partition, _SEAL)):
                acceptor.seal = msgspec.msgpack.decode(row, type=int)
        except Damaged, msgspec.MsgspecError:
            self._report_damage(partition, [_SEAL])
        # A proposal's row has the key `PROPOSAL` + routing key, so these rows are adjacent.
        start: bytes | None = PROPOSAL
        while start is not None:
            page = self._store.scan(Space.META, partition, start, LOAD_ROWS)
            if page.damaged_keys:
                self._report_damage(partition, page.damaged_keys)
            for row_key, record in page.rows:
                if not row_key.startswith(PROPOSAL):
                    return acceptor
                key, number = row_key[len(PROPOSAL) :], number_of(record)
                if acceptor.is_news(key, number):
                    acceptor.proposals[key] = Proposal(number, record)
                else:  # The key's regular record has caught up with this proposal.
                    self._obsolete.append(RowChange(Space.META, partition, row_key, None))
            start = page.next_start
        return acceptor

    def _report_damage(self, partition: int, row_keys: Iterable[bytes]) -> None:
        self._replica.report_damage(partition)
        self._damaged_rows.setdefault(partition, []).extend(row_keys)

    def damaged_partitions(self) -> list[int]:
        """Return the partitions whose promise or proposals `load` could not read."""
        return sorted(self._damaged_rows)

    def clear_damage(self, partition: int) -> None:
        """Delete the damaged rows of a replica that is in sync again, unless they were replaced."""
        for row_key in self._damaged_rows.pop(partition, ()):
            # A damaged row has been overwritten if there is a promise or a proposal for it again.
            if row_key == _BALLOT:
                is_unused = self.promised(partition) == Promise()
            elif row_key == _SEAL:
                is_unused = not self.seal_of(partition)
            else:
                # The key stays the same if the row is not a proposal. Such a row is kept.
                key = row_key.removeprefix(PROPOSAL)
                is_unused = key != row_key and not self.is_undecided(partition, key)
            if is_unused:
                self._obsolete.append(RowChange(Space.META, partition, row_key, None))

    def _copy_number(self, partition: int, key: bytes) -> int:
        return number_of(self._replica.record_or_none(partition, key))

    # --- reading --------------------------------------------------------------------------------

    def promised(self, partition: int) -> Promise:
        """Return the highest promise that this node has made for ``partition``."""
        acceptor = self._acceptors.get(partition)
        return _NO_PROMISE if acceptor is None else acceptor.promise

    def seal_of(self, partition: int) -> int:
        """Return the ballot below which the partition's proposals are known to be void, or 0."""
        acceptor = self._acceptors.get(partition)
        return 0 if acceptor is None else acceptor.seal

    def partitions_in_use(self) -> list[int]:
        """Return the partitions that may have a promise or a proposal."""
        return list(self._acceptors)

    def highest_ballot(self, partitions: int) -> int:
        """Return the highest ballot that this node has promised in a bitmap of partitions."""
        ballots = (
            acceptor.promise.ballot
            for partition, acceptor in self._acceptors.items()
            if acceptor.promise.ballot and (partitions >> partition) & 1
        )
        return max(ballots, default=0)

    def accepts(self, partition: int, name: int) -> bool:
        """Return whether this node accepts proposals and reads under the promise ``name``."""
        if self.is_fenced:
            return False
        return self._acceptors[partition].accepts(name) and not self.is_given_away(partition)

    def is_given_away(self, partition: int) -> bool:
        """Return whether this node is handing its vote over to a new primary.

        During the handover, this node makes no promises and accepts no proposals, because its
        successor would miss them. Any other new primary fetches them when it bootstraps.
        """
        return self._replica.mirror.is_replaced(partition)

    def is_undecided(self, partition: int, key: bytes) -> bool:
        """Return whether this node holds a proposal for the key that is not known to be chosen."""
        return key in self._acceptors[partition].proposals

    def covers(self, partition: int, key: bytes, record: bytes | None) -> bool:
        """Return whether the key has a valid proposal here that is as new as ``record``."""
        proposal = self._acceptors[partition].valid_proposal(key)
        return proposal is not None and proposal.number >= number_of(record)

    def holds_any(self, partition: int) -> bool:
        """Return whether this node holds a proposal for any key of ``partition``."""
        return partition in self._proposing and bool(self._acceptors[partition].proposals)

    def void_keys(self, partition: int) -> list[bytes]:
        """Return the keys of ``partition`` whose proposals this node knows to be void."""
        acceptor = self._acceptors[partition]
        return [key for key in acceptor.proposals if acceptor.valid_proposal(key) is None]

    def _with_proposals(self) -> list[int]:
        self._proposing = set(filter(self.holds_any, self._proposing))
        return sorted(self._proposing)

    def undecided(self) -> list[KeyAddress]:
        """Return the partition and the key of each proposal."""
        return [(at, key) for at in self._with_proposals() for key in self._acceptors[at].proposals]

    def among(self, keys: KeyRange, partition: int | None) -> list[tuple[bytes, Proposal]]:
        """Return the proposals for ``keys`` in one partition, or in all if given None."""
        partitions = self._with_proposals() if partition is None else (partition,)
        acceptors = [self._acceptors[each] for each in partitions if each in self._proposing]
        return [
            (key, proposal)
            for acceptor in acceptors
            for key, proposal in acceptor.proposals.items()
            if key in keys
        ]

    def page(self, partition: int, start: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return a page of proposed records after the key ``start``, and the next page's start."""
        found: list[tuple[bytes, bytes]] = []
        size_bytes = 0
        for key, proposal in sorted(self._acceptors[partition].proposals.items()):
            if key > start:
                if size_bytes >= BATCH_BYTES_MAX:
                    last_key, _ = found[-1]
                    return found, last_key
                found.append((key, proposal.record))
                size_bytes += len(proposal.record)
        return found, None

    def newest(self, partition: int, key: bytes) -> bytes | None:
        """Return the record of the key's valid proposal, or failing that its regular record."""
        proposal = self._acceptors[partition].valid_proposal(key)
        if proposal is None:
            return self._replica.record_or_none(partition, key)
        return proposal.record

    def chosen_number(self, partition: int, key: bytes) -> int:
        """Return the key's highest record number that this node knows to be chosen, or 0."""
        return max(self._copy_number(partition, key), self._overtaken.get((partition, key), 0))

    @property
    def refusal(self) -> StorageError | None:
        """The error with which the store rejects values if the disk is full or broken, or None."""
        return self._store.refusal

    # --- promising and accepting ----------------------------------------------------------------

    def promise(
        self, partition: int, promise: Promise, on_commit: OnCommit, *, is_established: bool
    ) -> bool:
        """Promise a ballot and store the promise. See `Acceptor.grant`.

        Return False if the ballot is rejected, in which case ``on_commit`` is not called.
        """
        update = self._acceptors[partition].grant(promise, is_established=is_established)
        if update is not None:
            self._store_updates([(partition, update)], on_commit)
        return update is not None

    def adopt(
        self,
        partition: int,
        ballot: int,
        records: Iterable[tuple[bytes, bytes]],
        on_commit: OnCommit,
    ) -> None:
        """Take over the ballot and the proposed records of another replica."""
        update = self._acceptors[partition].adopt(ballot, _numbered(records))
        self._store_updates([(partition, update)], on_commit)

    def adopt_seal(self, partition: int, seal: int, on_commit: OnCommit) -> None:
        """Store ``seal``, unless it is known already.

        In that case, ``on_commit`` is called immediately, although the seal may not be on disk yet.
        """
        if seal > self.seal_of(partition):
            update = self._acceptors[partition].adopt_seal(seal)
            self._store_updates([(partition, update)], on_commit)
        else:
            on_commit(None)

    def inherit(
        self,
        partition: int,
        ballot: int,
        records: Iterable[tuple[bytes, bytes]],
        on_commit: OnCommit,
    ) -> None:
        """Like `adopt`, but for a bootstrapping replica. See `Acceptor.inherit`."""
        if self.is_fenced and not self.home.claims:
            # Another region is the open home, and may already rely on this node having no
            # proposals. Take over only the ballot.
            records = ()
        # This node is becoming a primary again, and a later successor will need its promise.
        self.mark_handed_over(partition, _NO_PROMISE)
        update = self._acceptors[partition].inherit(ballot, _numbered(records))
        self._store_updates([(partition, update)], on_commit)

    def accept(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> bool:
        """Accept and store either all of the proposals or none. See `Acceptor.accept`.

        The caller must already have checked their ballots. Return False if they are rejected, in
        which case ``on_commit`` is not called.
        """
        by_partition: dict[int, list[tuple[bytes, Proposal]]] = {}
        for put in puts:
            proposal = Proposal(number_of(put.record), put.record)
            by_partition.setdefault(put.partition, []).append((put.key, proposal))
        updates = []
        for partition, proposals in by_partition.items():
            update = self._acceptors[partition].accept(proposals)
            if update is None:
                return False
            updates.append((partition, update))
        self._store_updates(updates, on_commit)
        return True

    def adopt_ballot_of_record(self, partition: int, key: bytes) -> None:
        """Raise the promise to the ballot of the key's newest record, if that ballot is higher.

        A record can survive while its promise is lost, after a forced removal of a member or after
        an ownership transfer under release 0.2.
        """
        ballot = ballot_of(self._acceptors[partition].newest_number(key))
        if ballot > self.promised(partition).ballot:
            # If the commit fails, the node calls `load`.
            self.adopt(partition, ballot, (), ignore)

    def _store_updates(
        self, updates: Sequence[tuple[int, AcceptorUpdate]], on_commit: OnCommit
    ) -> None:
        """Submit the rows of each partition's update in one commit, and apply it in memory."""
        rows = []
        for partition, (promise, proposals, seal) in updates:
            # Raise unless this node may store the records of the partition.
            if self._replica.gate.is_active:
                self._replica.gate.check((partition, key) for key in proposals)
            if promise is not None:
                rows.append(RowChange(Space.META, partition, _BALLOT, _encode(promise)))
            if seal:
                rows.append(RowChange(Space.META, partition, _SEAL, _encode(seal)))
            for key, proposal in proposals.items():
                # Older releases cannot read named fields or the entries of transactions. These two
                # calls come before such data is first stored.
                if has_fields(proposal.record):
                    self._before_fields()
                if TAG in proposal.record:
                    self._replica.allow_entries_of(proposal.record)
                rows.append(RowChange(Space.META, partition, PROPOSAL + key, proposal.record))
        self._submit(rows, on_commit)
        # Update the memory only after the store has taken the rows. If it rejects them, a retried
        # proposal must not look as if it were already on disk.
        for partition, update in updates:
            self._acceptors[partition].apply(update)
            for key in update.proposals:
                self._proposing.add(partition)
                self._on_accepted(partition, key)

    def _submit(self, changes: Sequence[RowChange], on_commit: OnCommit) -> None:
        self._store.submit([*self._obsolete, *changes], on_commit, durable=True)
        self._obsolete.clear()

    # --- decisions ------------------------------------------------------------------------------

    def choose(self, chosen: Iterable[tuple[int, bytes, int]]) -> None:
        """Store chosen proposals as regular records. Each item is (partition, key, number).

        There is no need to wait for a commit, because the proposals are already on disk. If the
        store rejects the records, they remain proposals and are decided again later.
        """
        puts = []
        for partition, key, number in chosen:
            # The items may come from another node, so ignore a partition that does not exist.
            is_known = partition < self._partitions
            proposal = self._acceptors[partition].chosen(key, number) if is_known else None
            if proposal is not None:
                copy = self._replica.record_or_none(partition, key)
                # With the digest of the old record as `base`, the replica replaces it without a
                # merge.
                base = 0 if copy is None else digest_of(key, copy)
                puts.append(ReplicaPut(partition, key, 0, proposal.record, base=base))
            elif is_known and self.is_undecided(partition, key):
                address = partition, key
                self._overtaken[address] = max(number, self._overtaken.get(address, 0))
        if puts:
            with suppress(DynamoError):
                self._replica.merge(puts, None)  # This calls `_on_copy`.

    def _on_copy(
        self, partition: int, key: bytes, before: bytes | None, after: bytes | None
    ) -> None:
        """Drop a key's proposal if its new regular record, ``after``, is at least as new."""
        acceptor = self._acceptors[partition]
        if key not in acceptor.proposals:
            return
        proposal, number = acceptor.proposals[key], number_of(after)
        if acceptor.on_copy(key, number):
            assert number >= proposal.number, "a proposal stays until its key's record is as new"
            if self._overtaken:
                self._overtaken.pop((partition, key), None)
            self._obsolete.append(RowChange(Space.META, partition, PROPOSAL + key, None))

    def flush(self, on_commit: OnCommit) -> None:
        """Call ``on_commit`` when all regular records that have replaced proposals are on disk."""
        try:
            # Commits finish in order, so an empty commit waits for all earlier changes.
            self._store.submit((), on_commit, durable=True)
        except StorageError:
            # A failed store has dropped its pending records, and can still be read.
            on_commit(None)

    def sync(self, on_commit: OnCommit) -> None:
        """Like `flush`, but raise if the store has failed."""
        self._submit([], on_commit)

    def tidy(self) -> None:
        """Delete the rows of obsolete proposals, if no other commit has deleted them yet."""
        if self._obsolete:
            # If the commit fails, the node calls `load`.
            self._submit([], ignore)

    def drop(self, partition: int) -> None:
        """Delete a partition's proposals and its seal. Keep its promise, which never decreases."""
        self.drop_keys(partition, list(self._acceptors[partition].proposals))
        if self.seal_of(partition):
            self._store.submit((RowChange(Space.META, partition, _SEAL, None),), ignore)
            self._acceptors[partition].seal = 0

    def drop_keys(self, partition: int, keys: Sequence[bytes]) -> None:
        """Delete any proposals for ``keys``."""
        if keys:
            rows = [RowChange(Space.META, partition, PROPOSAL + key, None) for key in keys]
            # If the commit fails, the node calls `load`.
            self._store.submit(rows, ignore)
            for key in keys:
                self._overtaken.pop((partition, key), None)
                self._acceptors[partition].proposals.pop(key, None)

    def is_handed_over(self, partition: int) -> bool:
        """Return whether this node has no promise that the partition's primaries may lack."""
        return self.promised(partition) == self._handed_over.get(partition, _NO_PROMISE)

    def mark_handed_over(self, partition: int, promise: Promise) -> None:
        """Record that the primaries have ``promise``, so that a restart need not ask them again."""
        if promise != self._handed_over.get(partition, _NO_PROMISE):
            row = RowChange(Space.META, partition, _HANDED_OVER, _encode(promise))
            # If the commit fails, the node calls `load`.
            self._store.submit((row,), ignore)
            self._handed_over[partition] = promise

    def _check(self) -> None:
        self.floor._check()
        self.unfinished._check()
        assert all(self.is_undecided(*address) for address in self._overtaken)
        for partition, promise in self._handed_over.items():
            assert promise.ballot <= self.promised(partition).ballot
        obsolete = {(row.partition, row.key) for row in self._obsolete}
        for partition, acceptor in self._acceptors.items():
            assert partition in self._proposing or not acceptor.proposals
            acceptor._check(partial(self._stored_number, partition))
            rows = {PROPOSAL + key: each.record for key, each in acceptor.proposals.items()}
            if acceptor.promise != Promise():
                rows[_BALLOT] = _encode(acceptor.promise)
            if acceptor.seal:
                rows[_SEAL] = _encode(acceptor.seal)
            for key, row in rows.items():
                assert (partition, key) not in obsolete, "a row in use is about to be deleted"
                with suppress(Damaged):
                    assert self._store.get(Space.META, partition, key) == row, "only in memory"

    def _stored_number(self, partition: int, key: bytes) -> int:
        """Like `_copy_number`, but report no damage, so that a check changes nothing."""
        try:
            return number_of(self._store.get(Space.RECORDS, partition, key))
        except Damaged:
            return 0


def _numbered(records: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, Proposal]]:
    return [(key, Proposal(number_of(record), record)) for key, record in records]

"""What this node has promised and accepted for strong buckets: the acceptor of Paxos.

A majority of a key's primaries decides each change of it. One of them coordinates, under a *ballot*
that a majority has promised for the whole partition:

    promise    to accept nothing in a partition any more under a lower ballot
    proposal   a record that was accepted, and perhaps not chosen. Each key has one at most
    copy       a record that was chosen, as in any other bucket. Only copies are read, spread by
               background work, or listed

Each record has a *number*, which rises from change to change: the ballot, and how many records were
proposed under it. Of two records of a key the one with the higher number replaces the other
(`dynamo_py.causality.Record.merge`).

Promises and proposals are rows of their own, and few: a proposal goes once a copy with its number,
or a higher one, is here. Knows nothing of other nodes: `dynamo_py.coordinator.ballots` asks for
promises, `dynamo_py.coordinator.strong` proposes.

Sources: Lamport 2001 (Paxos); Rystsov 2018 (CASPaxos, which decides on each key by itself).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    HybridClock,
    Minter,
    Record,
    VersionVector,
    decode_context,
    decode_outline,
    decode_record,
    encode_record,
)
from dynamo_py.causality.attempts import attempt_of
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.errors import (
    Damaged,
    DeadlineExceeded,
    DynamoError,
    StorageError,
    without_frames,
)
from dynamo_py.replica.data_types import amount_of
from dynamo_py.replica.hash_tree import digest_of
from dynamo_py.replica.replica import Place, Replica
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.replica.writes import RecordMaker, Write, Written
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX, ReplicaPut

SEQUENCE_BITS = 40
"""The lower bits of a number count the records under one ballot; the others are the ballot."""
LOAD_ROWS = 500

_BALLOT = b"ballot"  # Names on disk: they do not change.
PROPOSAL = b"proposal/"
"""Begins the keys of the rows of `Space.META` that hold proposals."""
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[int, bytes])


class Promise(NamedTuple):
    """The highest ballot that was promised for a partition, and to which node."""

    ballot: int = 0
    node: bytes = b""
    """Empty: this node has only heard of it."""

    @property
    def name(self) -> int:
        """What requests under the ballot carry: its number, and the beginning of the node's id.

        Two nodes may ask for the same number at once, and each may be promised it by some.
        """
        return (self.ballot << SEQUENCE_BITS) + int.from_bytes(self.node[:5], "big")


class Proposal(NamedTuple):
    """A record that was accepted, and its number."""

    number: int
    record: bytes


def ballot_of(number: int) -> int:
    """The ballot in the number of a record, or in the name of a promise."""
    return number >> SEQUENCE_BITS


def is_behind(promised: int, names: Iterable[int]) -> bool:
    """Whether a node that has ``promised`` a ballot lacks newer ones, given by `Promise.name`.

    It could not be reached when these were asked for, or cannot write to its disk. Else another
    node coordinates by now.
    """
    return all(promised < ballot_of(name) for name in names)


class _Numbers(Minter):
    """Issues the numbers of records, as dots that all belong to one actor."""

    def __init__(self) -> None:
        super().__init__(random.Random(0), remembered_min=0)
        self.ballot = 0
        self._sequence = 0

    @property
    def boot(self) -> int:
        """One actor changes all counters, sets and maps: its changes come one after the other."""
        return 1

    def mint(self, key: bytes, vector: VersionVector) -> Dot:
        self._sequence += 1
        return Dot(ORDERED, 0, (self.ballot << SEQUENCE_BITS) + self._sequence)


class Proposals:
    """The promises and proposals of one node. Belongs to the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        replica: Replica,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        before_fields: Callable[[], None] = lambda: None,
        on_accepted: Callable[[int, bytes], None] = lambda partition, key: None,
    ) -> None:
        """``replica`` holds the copies. ``before_fields`` is that of `Replica`.

        ``on_accepted`` is called with partition and key of each proposal.
        """
        self._store = store
        self._replica = replica
        self._wall_ms = wall_ms
        self._numbers = _Numbers()
        self._records = RecordMaker(
            self._numbers, clock, wall_ms=wall_ms, before_fields=before_fields
        )
        self._partitions = 0
        self._promises: dict[int, Promise] = {}
        self._proposals: dict[Place, Proposal] = {}
        self._on_accepted = on_accepted
        self._unneeded: list[RowChange] = []
        """Removes the rows of proposals that have become copies."""

    def open(self, partitions: int) -> None:
        """Read the rows of so many partitions."""
        self._partitions = partitions
        self.load()

    def load(self) -> None:
        """Read everything from the store, again where a commit has failed."""
        self._promises.clear()
        self._proposals.clear()
        self._unneeded.clear()
        for partition in range(self._partitions):
            self._load(partition)

    def _load(self, partition: int) -> None:
        """Read the rows of a partition. A damaged one is lost, like a damaged copy."""
        try:
            row = self._store.get(Space.META, partition, _BALLOT)
            if row is not None:
                self._promises[partition] = Promise(*_decoder.decode(row))
        except (Damaged, msgspec.MsgspecError):
            self._replica.report_damage(partition)
        start: bytes | None = PROPOSAL
        while start is not None:
            page = self._store.scan(Space.META, partition, start, LOAD_ROWS)
            for key, record in page.rows:
                if not key.startswith(PROPOSAL):
                    return
                place = partition, key[len(PROPOSAL) :]
                number = number_of(record)
                if number > self._number(*place):
                    self._proposals[place] = Proposal(number, record)
                else:  # It had become a copy, and its row was still to be removed.
                    self._unneeded.append(RowChange(Space.META, partition, key, None))
            if page.damaged_keys:
                self._replica.report_damage(partition)
            start = page.next_start

    # --- what is here ---------------------------------------------------------------------------

    def promised(self, partition: int) -> Promise:
        """The highest ballot that was promised for ``partition``."""
        return self._promises.get(partition, _NONE)

    def accepts(self, partition: int, ballot: int) -> bool:
        """Whether proposals under the promise named ``ballot`` are accepted here, and reads count.

        Its coordinator lacks what was accepted by a node that has not promised it. Not while
        another node takes this one's place: that would lack what was accepted meanwhile.
        """
        return self.promised(partition).name == ballot and not self.is_given_away(partition)

    def is_given_away(self, partition: int) -> bool:
        """Whether another node is taking this one's place among the primaries."""
        return self._replica.mirror.covers(partition)

    def is_undecided(self, partition: int, key: bytes) -> bool:
        """Whether a record of the key was accepted here that may or may not have been chosen."""
        return (partition, key) in self._proposals

    def holds_any(self, partition: int) -> bool:
        """Whether that is so for any key of ``partition``."""
        return any(place[0] == partition for place in self._proposals)

    def undecided(self) -> list[Place]:
        """The keys of which that is so."""
        return list(self._proposals)

    def among(self, keys: KeyRange) -> list[tuple[Place, Proposal]]:
        """The proposals of these keys, in any partition. O(proposals)."""
        return [each for each in self._proposals.items() if each[0][1] in keys]

    def page(self, partition: int, start: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """The proposals of keys after ``start``, and where the next page begins. O(proposals)."""
        found: list[tuple[bytes, bytes]] = []
        size_bytes = 0
        for place in sorted(self._proposals):
            if place[0] == partition and place[1] > start:
                if size_bytes >= BATCH_BYTES_MAX:
                    return found, found[-1][0]
                record = self._proposals[place].record
                found.append((place[1], record))
                size_bytes += len(record)
        return found, None

    def newest(self, partition: int, key: bytes) -> bytes | None:
        """The record with the highest number: the key's proposal or its copy."""
        copy = self._replica.copy_or_nothing(partition, key)
        proposal = self._proposals.get((partition, key))
        if proposal is None or (copy is not None and number_of(copy) >= proposal.number):
            return copy
        return proposal.record

    @property
    def refusal(self) -> StorageError | None:
        """Why this node stores no values, if so: its disk is full or broken."""
        return self._store.refusal

    # --- promises -------------------------------------------------------------------------------

    def promise(self, partition: int, promise: Promise, on_commit: OnCommit) -> bool:
        """Promise a ballot, which holds once it is committed; False if it is not the highest.

        Nor is one promised twice to the same node, which may have lost what it proposed under it.
        """
        if promise.ballot <= self.promised(partition).ballot:
            return False
        row = RowChange(Space.META, partition, _BALLOT, _encode(promise))
        self._store.submit((row,), on_commit, durable=True)
        self._promises[partition] = promise
        return True

    def adopt(
        self,
        partition: int,
        ballot: int,
        proposals: Iterable[tuple[bytes, bytes]],
        on_commit: OnCommit,
    ) -> None:
        """Take over what another replica has promised and accepted."""
        # To nobody: its coordinator has to ask again, since this node has heard of no proposal.
        promise = Promise(ballot)
        is_higher = ballot > self.promised(partition).ballot
        row = RowChange(Space.META, partition, _BALLOT, _encode(promise))
        accepted = {
            (partition, key): Proposal(number, record)
            for key, record in proposals
            if (number := number_of(record)) > self._number(partition, key)
        }
        self._accept(accepted, on_commit, (row,) if is_higher else ())
        if is_higher:
            self._promises[partition] = promise

    # --- proposals ------------------------------------------------------------------------------

    def write(
        self,
        writes: Sequence[tuple[int, bytes, Write]],
        on_commit: OnCommit,
        *,
        hinted_for: bytes | None = None,
    ) -> Sequence[Written | DynamoError | None]:
        """As `Replica.write`, for a coordinator that proposes the new records.

        None stands for a write that has to wait: its ballot is not the one that was promised here,
        or the key was not compared with a majority under it. A condition that fails is a proposal
        too, of what there is: only once that is chosen may anybody hear of it.
        """
        assert hinted_for is None, "nobody stands in for a primary"
        outcomes: list[Written | DynamoError | None] = []
        accepted: dict[Place, Proposal] = {}
        for partition, key, write in writes:
            try:
                earlier = accepted.get((partition, key))
                held = self.newest(partition, key) if earlier is None else earlier.record
                written = self._written(partition, key, held, write)
            except (DynamoError, MemoryError) as error:
                outcomes.append(without_frames(refusal_of(error)))
                continue
            outcomes.append(written)
            # What is here stays as it is: no copy would ever replace a proposal that equals it.
            if written is not None and written.encoded is not held:
                number = written.record.vector.number
                accepted[partition, key] = Proposal(number, written.encoded)
        if any(isinstance(outcome, Written) for outcome in outcomes):
            self._accept(accepted, on_commit)
        return outcomes

    def _written(
        self, partition: int, key: bytes, held: bytes | None, write: Write
    ) -> Written | None:
        if not self.accepts(partition, write.ballot):
            return None
        record = EMPTY if held is None else decode_outline(held)
        ballot = self._numbers.ballot = ballot_of(write.ballot)
        if not write.is_newest and ballot_of(record.vector.number) != ballot:
            return None
        if held is not None and write.context and not write.is_read:
            written = self._records.overwritten(key, held, record, write)
            if written is not None:
                return written
        sent = write.context
        seen = decode_context(sent) if isinstance(sent, bytes) else sent or NOTHING_SEEN
        if write.is_read or (
            not record.has_write(write.write_id) and self._is_refused(record, write, seen)
        ):
            refusal = "" if write.is_read else "the key has been written since it was read"
            written = self._unchanged(key, held, record, ballot)
            return replace(written, is_read=True, refusal=refusal)
        if record.has_write(write.write_id):
            return self._repeated(self._unchanged(key, held, record, ballot), write)
        later = None
        if seen.timestamp > record.timestamp():  # A write is later than its context, as elsewhere.
            later = replace(record.context(), timestamp=seen.timestamp)
        write = replace(write, context=later, is_last_alone=True, if_unchanged=False)
        return self._records.after(partition, key, held, write, None)

    def _repeated(self, unchanged: Written, write: Write) -> Written:
        """The outcome of a write that an earlier attempt has made.

        Its client has not seen what has replaced it since. So its context then names the write
        alone, and has no number: no put succeeds with it.
        """
        if unchanged.record.sibling_of(write.write_id) is not None:
            return unchanged
        if write.data_type:
            raise DeadlineExceeded(
                "this change was made by an earlier attempt, and others have changed the key"
                " since: read it to see what it holds"
            )
        return replace(unchanged, context=Context(seen=(attempt_of(0, write.write_id),)))

    def _unchanged(self, key: bytes, held: bytes | None, record: Record, ballot: int) -> Written:
        """What there is, as a proposal under ``ballot``: older ones cannot replace it any more."""
        if held is None or ballot_of(record.vector.number) != ballot:
            record = EMPTY if held is None else decode_record(held)
            dot = self._numbers.mint(key, record.vector)
            record = replace(record, vector=record.vector.with_dot(dot))
            held = encode_record(record)
        return Written(record, held, record.context(), 0, amount_of(record))

    def _is_refused(self, held: Record, write: Write, seen: Context) -> bool:
        """Whether the key was written since the client has read it.

        What it has read is known by the attempts that stored it. A client that has read nothing
        only stores where there is no value.
        """
        if write.is_last_alone or write.data_type:
            return False
        if not seen.seen:
            return bool(held.values(self._wall_ms()))
        return not held.siblings or any(each.attempt not in seen.seen for each in held.siblings)

    def accept(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> bool:
        """Accept what a coordinator proposes under the ballot that was promised to it.

        Returns False if something newer than one of them is here; nobody is told then when the
        others are committed.
        """
        accepted: dict[Place, Proposal] = {}
        is_newest = True
        for put in puts:
            place = put.partition, put.key
            held = max(self._number(*place), accepted.get(place, _NO_PROPOSAL).number)
            proposal = Proposal(number_of(put.record), put.record)
            is_newest &= held <= proposal.number
            if held < proposal.number:
                accepted[place] = proposal
        self._accept(accepted, on_commit if is_newest else _ignore)
        return is_newest

    def _accept(
        self, accepted: dict[Place, Proposal], on_commit: OnCommit, more: Iterable[RowChange] = ()
    ) -> None:
        """Store proposals, and ``more`` with them; none is here if the store refuses that.

        Else the same proposal, sent again, would be taken for one that is on disk.
        """
        rows = [_row(*place, proposal) for place, proposal in accepted.items()]
        self._submit([*more, *rows], on_commit)
        self._proposals |= accepted
        for place in accepted:
            self._on_accepted(*place)

    def _number(self, partition: int, key: bytes) -> int:
        """The number of the newest record; 0 if there is none."""
        proposal = self._proposals.get((partition, key), _NO_PROPOSAL)
        copy = self._replica.copy_or_nothing(partition, key)
        return proposal.number if copy is None else max(proposal.number, number_of(copy))

    # --- decisions ------------------------------------------------------------------------------

    def choose(self, chosen: Iterable[tuple[int, bytes, int]]) -> None:
        """These numbers were chosen, each given with its place: the proposals become copies.

        They are on disk as proposals: `tidy` commits the copies, if no later change does it. Where
        the store refuses the copies they stay proposals, and are decided on again.
        """
        puts = []
        for partition, key, number in chosen:
            proposal = self._proposals.get((partition, key), _NO_PROPOSAL)
            if proposal.number == number:
                copy = self._replica.copy_or_nothing(partition, key)
                base = 0 if copy is None else digest_of(key, copy)
                puts.append(ReplicaPut(partition, key, 0, proposal.record, base=base))
        if puts:
            with suppress(StorageError):
                self._replica.merge(puts, None)  # Which calls `note_copy`.

    def note_copy(self, partition: int, key: bytes, record: Record | None) -> None:
        """A copy has changed: a proposal that is no newer has nothing more to say."""
        proposal = self._proposals.get((partition, key))
        if proposal is not None and record and record.vector.number >= proposal.number:
            del self._proposals[partition, key]
            self._unneeded.append(RowChange(Space.META, partition, PROPOSAL + key, None))

    def tidy(self) -> None:
        """Remove the rows of proposals that have become copies, unless later ones have done it."""
        if self._unneeded:
            self._submit([], _ignore)

    def _submit(self, changes: Sequence[RowChange], on_commit: OnCommit) -> None:
        self._store.submit([*self._unneeded, *changes], on_commit, durable=True)
        self._unneeded.clear()

    def drop(self, partition: int) -> int:
        """Drop the proposals of a partition that others hold now; returns their number."""
        gone = [place for place in self._proposals if place[0] == partition]
        if gone:
            rows = [RowChange(Space.META, partition, PROPOSAL + key, None) for _, key in gone]
            self._store.submit(rows, _ignore)
            for place in gone:
                del self._proposals[place]
        return len(gone)

    def _check(self) -> None:
        assert all(
            proposal.number == number_of(proposal.record) for proposal in self._proposals.values()
        )


_NONE = Promise()
_NO_PROPOSAL = Proposal(0, b"")


class _Numbered(msgspec.Struct, array_like=True):
    """The beginning of a record: the rest is skipped."""

    vector: VersionVector


_numbered = msgspec.msgpack.Decoder(_Numbered)


def number_of(record: bytes) -> int:
    """The number of an encoded record."""
    return _numbered.decode(memoryview(record)[1:]).vector.number


def _row(partition: int, key: bytes, proposal: Proposal) -> RowChange:
    return RowChange(Space.META, partition, PROPOSAL + key, proposal.record)


def _ignore(error: StorageError | None) -> None:
    """The proposal's row is there until both are committed, and says the same."""

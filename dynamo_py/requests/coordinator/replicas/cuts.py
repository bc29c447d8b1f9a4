"""The rules for reading a consistent cut that scans and the change feed share. They are pure.

A *cut* is a set of snapshots, one on each node, from which a backup or a program reads. Unless the
cut was *settled* (`dynamo_py.requests.cuts.settling`), a snapshot also has the Paxos *proposals*
that were pending. Of two records of a strong key, the one with the higher `number_of` is newer.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from dynamo_py.causality.codec import number_of
from dynamo_py.causality.intents import has_pending_write
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.errors import UNREADABLE, InvalidRequest
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap, in_at_least
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.messages import Counter

NONCE_BYTES = 16
GUARDED = b"home"
"""The start of the nonce of a cut that covers strong keys in their home region."""
EXACT = b"exact"
"""The end of the nonce of a cut for programs' snapshots."""
_ID = struct.Struct(f">{NONCE_BYTES}sQQ")
_HANDLE_BYTES_MAX = 128 * 1024
_PRIMARIES_MAX = 255
_BAD_ID = "cut: pass the id that TakeCut or OpenSnapshot has returned"


class CutLost(Exception):
    """The cut cannot serve a page, so a backup has to read the current records instead."""


class CutId(NamedTuple):
    """The contents of a cut's id. With them, a node without a snapshot can coordinate reads."""

    nonce: bytes
    time_ms: int
    log_time: int
    """A time of the change logs. All changes after the cut are logged after this time."""

    @property
    def guards_transactions(self) -> bool:
        """Whether the cut promises whole transactions. A later move of the home changes nothing."""
        return self.nonce.startswith(GUARDED)

    @property
    def is_exact(self) -> bool:
        """Whether the cut serves programs' snapshots, and not a backup."""
        return self.nonce.endswith(EXACT)

    def encoded(self) -> bytes:
        """Return the id that messages carry."""
        return _ID.pack(*self)


def decode_cut_id(cut: bytes) -> CutId:
    """Return the contents of an id. Raises `InvalidRequest` if it is malformed."""
    if len(cut) != _ID.size:
        raise InvalidRequest(_BAD_ID)
    return CutId(*_ID.unpack(cut))


class SnapshotHandle(msgspec.Struct, frozen=True, array_like=True):
    """The id that one reader of an exact cut gets. Forging it grants no access to any key."""

    cut: bytes
    holder: Counter
    """The reader's index among those that share the cut."""
    primaries: Counter
    """The number of primaries that each partition had."""
    shortfalls: tuple[bytes, ...]
    """Bitmaps of the partitions that lack at least one snapshot, at least two, and so on."""

    def encoded(self) -> bytes:
        """Return the id that the client gets."""
        return msgspec.msgpack.encode(self)

    def snapshots_of(self, partition: int) -> int:
        """Return the number of nodes that have contributed a snapshot of the partition."""
        return self.primaries - sum(decode_bitmap(at) >> partition & 1 for at in self.shortfalls)

    def with_snapshots(self) -> Iterator[tuple[int, int]]:
        """Yield numbers of snapshots, each with a bitmap of the partitions that have that many."""
        for lacking, shortfall in enumerate((*self.shortfalls, b"")):
            yield self.primaries - lacking, ~decode_bitmap(shortfall)


def shortfalls_of(counted: Collection[int], primaries: int, partitions: int) -> tuple[bytes, ...]:
    """Return `SnapshotHandle.shortfalls`, given the bitmap of each node's snapshot."""
    everything = bitmap_of(range(partitions))
    lacking = (everything & ~in_at_least(count, counted) for count in range(primaries, 0, -1))
    return tuple(encode_bitmap(each) for each in lacking if each)


def decode_handle(cut: bytes) -> SnapshotHandle | None:
    """Decode an id from `OpenSnapshot`. Return None for the id of a backup's cut, or for no id."""
    if len(cut) <= _ID.size:
        return None
    if len(cut) <= _HANDLE_BYTES_MAX:
        with suppress(*UNREADABLE):
            handle = msgspec.msgpack.decode(cut, type=SnapshotHandle)
            if len(handle.shortfalls) < handle.primaries <= _PRIMARIES_MAX:
                return handle
    raise InvalidRequest(_BAD_ID)


def cut_id_in(cut: bytes) -> CutId:
    """Like `decode_cut_id`, but also accept an id from `OpenSnapshot`."""
    handle = decode_handle(cut)
    return decode_cut_id(handle.cut if handle else cut)


def check_released(cut: bytes, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
    """Raise `CutLost` if a transaction had yet to write one of the keys at the time of the cut.

    Its other keys may have their new values already. ``rows`` may have several records of a key.

    Only the newest record of each key is checked, and only if the cut promises whole transactions.
    """
    if not cut_id_in(cut).guards_transactions:
        return
    newest: dict[bytes, bytes] = {}
    for key, record in rows:
        if record and key.startswith(STRONG_KEYS):
            newest[key] = max(newest.get(key, record), record, key=number_of)
    if any(map(has_pending_write, newest.values())):
        raise CutLost


def proposal_in_cut(
    proposed: Iterable[bytes], newest: Mapping[bytes, bytes | None], machines: ReplicaMachines
) -> bytes | None:
    """Return the newest of a strong key's proposals that may have been acknowledged at a cut.

    ``newest`` has, for each node whose snapshot was read, its proposal or otherwise its record. An
    acknowledged write was accepted by a majority, which may include the primaries that were not
    read.
    """
    for record in sorted(proposed, key=number_of, reverse=True):
        # Every primary may have accepted the proposal, unless its snapshot has an older record.
        behind = {node for node, each in newest.items() if number_of(each) < number_of(record)}
        if can_choose(set(machines.primaries) - behind, machines):
            return record
    return None


def is_on_majority(
    proposal: bytes, newest: Mapping[bytes, bytes | None], machines: ReplicaMachines
) -> bool:
    """Return whether the snapshots that were read prove that a majority accepted ``proposal``."""
    voters = [node for node, each in newest.items() if number_of(each) >= number_of(proposal)]
    return can_choose(voters, machines)


def can_choose(voters: Collection[bytes], machines: ReplicaMachines) -> bool:
    """Return whether these primaries can choose a proposal. See `Proposer.accept_votes`."""
    return len(voters) >= majority(len(machines.primaries)) and not machines.is_one_disk(voters)

"""The rules for reading a consistent cut that scans and the change feed share. They are pure."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dynamo_py.causality.codec import number_of
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import InvalidRequest

NONCE_BYTES = 16
_ID = struct.Struct(f">{NONCE_BYTES}sQQ")


class CutLost(Exception):
    """Too few replicas hold the cut, so the page has to be read from the current records."""


class CutId(NamedTuple):
    """The contents of a cut's id. With them, a node without a snapshot can coordinate reads."""

    nonce: bytes
    time_ms: int
    log_time: int
    """A time of the change logs. All changes after the cut are logged after this time."""

    def encoded(self) -> bytes:
        """Return the id that messages carry."""
        return _ID.pack(*self)


def decode_cut_id(cut: bytes) -> CutId:
    """Return the contents of an id. Raises `InvalidRequest` if it is malformed."""
    if len(cut) != _ID.size:
        raise InvalidRequest("cut: pass the id that TakeCut has returned")
    return CutId(*_ID.unpack(cut))


def proposal_in_cut(
    proposed: Iterable[bytes], newest: Sequence[bytes | None], primaries: int
) -> bytes | None:
    """Return the newest of a strong key's proposals that may have been acknowledged at a cut.

    ``newest`` has, for each snapshot that was read, its proposal or otherwise its record. An
    acknowledged write was accepted by a majority, which may include the primaries that were not
    read.
    """
    for record in sorted(proposed, key=number_of, reverse=True):
        behind = sum(number_of(each) < number_of(record) for each in newest)
        if primaries - behind >= majority(primaries):
            return record
    return None


def is_on_majority(proposal: bytes, newest: Sequence[bytes | None], primaries: int) -> bool:
    """Return whether the snapshots that were read prove that a majority accepted ``proposal``."""
    return sum(number_of(each) >= number_of(proposal) for each in newest) >= majority(primaries)

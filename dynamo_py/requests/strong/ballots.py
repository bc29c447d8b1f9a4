"""Paxos ballots, and the numbers that order the records of a key. Does no I/O.

A record's *number* has the ballot under which the record was proposed in its upper bits, and a
counter in its lower bits. If two records of a key meet, the record with the higher number replaces
the other (`dynamo_py.causality.Record.merge`). Numbers increase across the whole partition, so they
also serve as the fencing tokens of locks.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dynamo_py.causality.codec import NUMBER_COUNT_BITS

COUNT_BITS: Final = NUMBER_COUNT_BITS
"""Number of bits for the counter in a record's number, and for the node's tag in `Promise.name`."""


class Promise(NamedTuple):
    """A ballot, and the node to which it was promised."""

    ballot: int = 0
    node: bytes = b""
    """The node's id, or empty if the acceptor has only heard of the ballot. In that case, it
    accepts nothing under this ballot."""

    @property
    def name(self) -> int:
        """The integer that identifies this promise in requests.

        It includes part of the node's id, because two nodes may ask for the same ballot
        concurrently.
        """
        return (self.ballot << COUNT_BITS) + tag_of(self.node)


class Proposal(NamedTuple):
    """An encoded record that an acceptor has accepted, and the record's number."""

    number: int
    record: bytes


def ballot_of(number: int) -> int:
    """Extract the ballot from a record's number or from a `Promise.name`."""
    return number >> COUNT_BITS


def tag_of(node: bytes) -> int:
    """Return a node's *tag*, which is the part of its id that is included in `Promise.name`."""
    return int.from_bytes(node[: COUNT_BITS // 8], "big")


def tag_in(name: int) -> int:
    """Extract the tag of the promise's holder from a `Promise.name`."""
    return name % (1 << COUNT_BITS)

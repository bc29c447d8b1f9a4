"""Ballots, and the numbers that order the records of a key. Pure.

A record's *number* consists of the ballot under which it was proposed, in the upper bits, and a
count. Of two records of a key, the one with the higher number replaces the other
(`dynamo_py.causality.Record.merge`). Numbers rise for the whole partition, so they also serve as
the fencing tokens of locks.
"""

from __future__ import annotations

from typing import Final, NamedTuple

COUNT_BITS: Final = 40
"""Width of the count in a record's number, and of the node's tag in a ballot's name."""


class Promise(NamedTuple):
    """A ballot, and the node to which it was promised."""

    ballot: int = 0
    node: bytes = b""
    """Empty if the acceptor has only heard of the ballot: then it accepts nothing under it."""

    @property
    def name(self) -> int:
        """Identifies the promise in requests. Two nodes may ask for one ballot concurrently."""
        return (self.ballot << COUNT_BITS) + tag_of(self.node)


class Proposal(NamedTuple):
    """An encoded record that was accepted, and its number."""

    number: int
    record: bytes


def ballot_of(number: int) -> int:
    """Return the ballot in a record's number, or in the name of a promise."""
    return number >> COUNT_BITS


def tag_of(node: bytes) -> int:
    """Return the part of a node's id that appears in the names of its ballots."""
    return int.from_bytes(node[: COUNT_BITS // 8], "big")


def tag_in(name: int) -> int:
    """Return the tag of the node to which the promise ``name`` was given."""
    return name % (1 << COUNT_BITS)

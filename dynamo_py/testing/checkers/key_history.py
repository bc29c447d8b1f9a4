"""The history of one key, and which writes supersede which.

The context of a write covers the writes that it was given for (`RecordedWrite.saw`), and everything
that those writes had covered. So a write that has taken effect supersedes all writes that can be
reached from it over ``saw``, whether those between were acknowledged or not. Only a write that was
not applied supersedes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite


@dataclass(frozen=True, slots=True)
class KeyHistory:
    """The writes and reads of one key."""

    key: str
    writes: dict[str, RecordedWrite]
    """By name."""
    reads: list[RecordedRead]
    final: frozenset[str]
    """The values that the key has in the end."""

    def superseded_by(self, names: Iterable[str]) -> dict[str, str]:
        """Returns each write that ``names`` supersede, with the first of them that does.

        O(writes + what they saw).
        """
        superseded: dict[str, str] = {}
        for name in names:
            pending = list(self._supersedes_directly(name))
            while pending:
                covered = pending.pop()
                if covered not in superseded:
                    superseded[covered] = name
                    pending += self._supersedes_directly(covered)
        return superseded

    def acknowledged(self, *, are_deletes: bool) -> list[RecordedWrite]:
        """The acknowledged deletes, or puts, in the order of the history."""
        return [
            write
            for write in self.writes.values()
            if write.outcome is Outcome.ACKNOWLEDGED and write.is_delete is are_deletes
        ]

    def deletes(self) -> list[RecordedWrite]:
        """All deletes, whatever their outcome."""
        return [write for write in self.writes.values() if write.is_delete]

    def _supersedes_directly(self, name: str) -> frozenset[str]:
        write = self.writes.get(name)
        if write is None or write.outcome is Outcome.NOT_APPLIED:
            return frozenset()
        return write.saw


def by_key(history: History) -> list[KeyHistory]:
    """The history of each key, sorted by key.

    Raises `ValueError` if two writes of a key have the same name.
    """
    histories = {
        key: KeyHistory(key, {}, [], history.final.get(key, frozenset()))
        for key in sorted(_keys(history))
    }
    for write in history.writes:
        writes = histories[write.key].writes
        if write.write in writes:
            raise ValueError(f"{write.key}: two writes are named {write.write}")
        writes[write.write] = write
    for read in history.reads:
        histories[read.key].reads.append(read)
    return list(histories.values())


def _keys(history: History) -> set[str]:
    keys = {write.key for write in history.writes}
    keys.update(read.key for read in history.reads)
    return keys.union(history.final)


def described(read: RecordedRead) -> str:
    """A read, as violations name it."""
    return f"the read of {read.client} from {read.began_s:.3f} to {read.ended_s:.3f} s"


def described_end(write: RecordedWrite) -> str:
    """The end of a write, as violations describe it."""
    if write.outcome is Outcome.ACKNOWLEDGED:
        return f"acknowledged at {write.ended_s:.3f} s"
    return "not applied" if write.outcome is Outcome.NOT_APPLIED else "its outcome unknown"


def why_impossible(history: KeyHistory, name: str, *, by_s: float) -> str | None:
    """Why the value ``name`` cannot be found at ``by_s``; None if it can."""
    write = history.writes.get(name)
    if write is None:
        return "which nobody wrote"
    if write.is_delete:
        return "which is a delete"
    if write.outcome is Outcome.NOT_APPLIED:
        return f"whose put by {write.client} was not applied"
    if write.began_s > by_s:
        return f"whose put by {write.client} began only at {write.began_s:.3f} s"
    return None

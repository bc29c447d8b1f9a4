"""The history of a single key, and the relation "supersedes" between its writes.

A write's context covers the writes that it was issued for (`RecordedWrite.saw`), and all writes
that those writes covered. A write that has taken effect therefore supersedes every write that is
reachable from it through ``saw``, whether or not the intermediate writes were acknowledged. The
only exception is a write that was not applied, which supersedes nothing.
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
    """The key's writes, by name."""
    reads: list[RecordedRead]
    final: frozenset[str]
    """The key's values at the end of the run."""

    def superseded_by(self, names: Iterable[str]) -> dict[str, str]:
        """Map each write that is superseded by a write in ``names`` to the first such name.

        The cost is O(writes + total size of their ``saw`` sets).

        For example, if b saw a, and c saw b, the result for ``["c"]`` is ``{"b": "c", "a": "c"}``.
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
        """Return the acknowledged deletes or the acknowledged puts, in the order of the history."""
        return [
            write
            for write in self.writes.values()
            if write.outcome is Outcome.ACKNOWLEDGED and write.is_delete is are_deletes
        ]

    def deletes(self) -> list[RecordedWrite]:
        """Return all deletes, regardless of their outcome."""
        return [write for write in self.writes.values() if write.is_delete]

    def _supersedes_directly(self, name: str) -> frozenset[str]:
        write = self.writes.get(name)
        if write is None or write.outcome is Outcome.NOT_APPLIED:
            return frozenset()
        return write.saw


def by_key(history: History) -> list[KeyHistory]:
    """Split ``history`` into one history per key, sorted by key.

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
    """Describe a read for use in a violation message."""
    return f"the read of {read.client} from {read.began_s:.3f} to {read.ended_s:.3f} s"


def described_end(write: RecordedWrite) -> str:
    """Describe the outcome of a write for use in a violation message."""
    if write.outcome is Outcome.ACKNOWLEDGED:
        return f"acknowledged at {write.ended_s:.3f} s"
    return "not applied" if write.outcome is Outcome.NOT_APPLIED else "its outcome unknown"


def why_impossible(history: KeyHistory, name: str, *, by_s: float) -> str | None:
    """Return the reason why the key cannot have the value ``name`` at the time ``by_s``, or None if
    it can."""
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

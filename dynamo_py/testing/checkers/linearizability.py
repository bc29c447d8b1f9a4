"""Strong keys are linearizable: all that clients saw of a key fits one order of its changes.

Each operation takes effect at one moment between its beginning and its end. A value names its
write, and a write names what it replaced, so at any time few states are possible, mostly one. The
checker goes through the history in time and keeps these. At the end of an operation only those are
left in which it has happened; if there is none, the history is wrong (Lowe 2017, "Testing for
linearizability").

A write of unknown outcome happens once or never. It may do so after its end, but not after a read
that began later and does not show it: what a read has settled stays as it is.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import NamedTuple

from dynamo_py.testing.checkers.key_history import (
    KeyHistory,
    by_key,
    described,
    described_end,
    why_impossible,
)
from dynamo_py.testing.history import History, Outcome, RecordedWrite

Names = frozenset[str]
"""What a key has: one value, or none. Several are siblings, which a strong key never has."""
NOTHING: Names = frozenset()


def check_linearizable(history: History) -> list[str]:
    """Finds keys whose history fits no order of changes, and the first operation that shows it.

    What a key has in the end counts if the history has it. O(operations), as long as few of them
    overlap.
    """
    return sorted(
        line
        for each in by_key(history)
        for line in _violations(each, is_ended=each.key in history.final)
    )


@dataclass(eq=False, slots=True)
class _Operation:
    """A read, or a write that may have happened."""

    text: str
    needs: Names | None
    """What must be there when it takes effect; None: anything."""
    leaves: Names | None
    """What is there afterwards; None: what was there before."""
    began_s: float
    ended_s: float
    is_certain: bool = True
    """Whether it has happened."""
    settles: frozenset[_Operation] = frozenset()
    """What never happens after it: writes of unknown outcome that had ended when it began."""


class _State(NamedTuple):
    """A state that the key may have, and which of the open operations are over."""

    value: Names
    over: frozenset[_Operation] = frozenset()

    def after(self, operation: _Operation) -> _State:
        value = self.value if operation.leaves is None else operation.leaves
        return _State(value, self.over | operation.settles | {operation})


@dataclass(slots=True)
class _Walk:
    """The states that are possible now, and the operations that may take effect now."""

    states: set[_State] = field(default_factory=lambda: {_State(NOTHING)})
    open: dict[_Operation, None] = field(default_factory=dict)

    def begin(self, operation: _Operation) -> None:
        if operation.leaves is None:
            given_up = (each for each in self.open if each.ended_s <= operation.began_s)
            operation.settles = frozenset(given_up)
        self.open[operation] = None

    def end(self, operation: _Operation) -> set[Names]:
        """Leaves the states in which ``operation`` has happened; returns all values until then."""
        seen, pending = set(self.states), list(self.states)
        self.states = set()
        while pending:
            state = pending.pop()
            if operation in state.over:
                self.states.add(state)
                continue
            further = {state.after(each) for each in self._possible(state)} - seen
            seen |= further
            pending += further
        self._forget(operation)
        return {state.value for state in seen}

    def _possible(self, state: _State) -> Iterable[_Operation]:
        possible = [
            each
            for each in self.open
            if each not in state.over and (each.needs is None or each.needs == state.value)
        ]
        # No value comes back, so what reads it may as well do so now. Only "nothing" comes back.
        reads = (each for each in possible if each.leaves is None and each.needs)
        first = next(reads, None)
        return possible if first is None else [first]

    def _forget(self, operation: _Operation) -> None:
        """Drops ``operation``, and writes of unknown outcome that are over in every state."""
        over = [each for each in self.open if all(each in state.over for state in self.states)]
        for each in over:
            if each is operation or not each.is_certain:
                del self.open[each]
        self.states = {_State(value, over.intersection(self.open)) for value, over in self.states}


def _violations(history: KeyHistory, *, is_ended: bool) -> Iterator[str]:
    for write in history.writes.values():
        # This includes a context that saw no value, which matches whenever there is no value.
        if write.found == _replaced(history, write) and (write.found or not write.is_delete):
            yield f"{history.key}: {_described(write)} was refused, and what it asked for was there"
    operations = [*_operations(history)]
    if is_ended:
        operations.append(_shown("in the end there is", history.final, math.inf, math.inf))
    walk = _Walk()
    for operation, has_ended in _in_time(operations):
        if not has_ended:
            walk.begin(operation)
        elif operation.is_certain:
            possible = walk.end(operation)
            if not walk.states:
                yield f"{history.key}: {operation.text}{_reason(history, operation, possible)}"
                return


def _in_time(operations: Iterable[_Operation]) -> Iterator[tuple[_Operation, bool]]:
    """Each operation when it begins, and when it has ended. What ends first comes first."""
    running: list[tuple[float, int, _Operation]] = []
    for number, operation in enumerate(sorted(operations, key=lambda each: each.began_s)):
        while running and running[0][0] <= operation.began_s:
            yield heappop(running)[2], True
        yield operation, False
        heappush(running, (operation.ended_s, number, operation))
    while running:
        yield heappop(running)[2], True


def _operations(history: KeyHistory) -> Iterator[_Operation]:
    shown = {name for read in history.reads for name in read.found} | history.final
    for read in history.reads:
        text = f"{described(read)} found"
        yield _shown(text, read.found, read.began_s, read.ended_s)
    for write in history.writes.values():
        shown |= write.saw | (write.found or NOTHING)
    for write in history.writes.values():
        if write.found is not None:
            text = f"{_described(write)}, was refused for"
            yield _shown(text, write.found, write.began_s, write.ended_s)
        # An earlier attempt of what was refused may have happened, and been replaced since. What
        # nobody has seen may as well never have happened.
        if write.outcome is Outcome.ACKNOWLEDGED or (
            write.outcome is Outcome.UNKNOWN and (write.is_delete or write.write in shown)
        ):
            yield _Operation(
                _described(write),
                needs=None if write.is_forced else _replaced(history, write),
                leaves=NOTHING if write.is_delete else frozenset({write.write}),
                began_s=write.began_s,
                ended_s=write.ended_s,
                is_certain=write.outcome is Outcome.ACKNOWLEDGED,
            )


def _shown(text: str, found: Names, began_s: float, ended_s: float) -> _Operation:
    return _Operation(f"{text} {_named(found)}", found, None, began_s, ended_s)


def _replaced(history: KeyHistory, write: RecordedWrite) -> Names:
    """What must be there for ``write``. The context of a delete stands for nothing."""
    deletes = (name for name in write.saw if name in history.writes)
    return write.saw - {name for name in deletes if history.writes[name].is_delete}


def _described(write: RecordedWrite) -> str:
    saw = "whatever was there" if write.is_forced else _named(write.saw)
    return f"{write.write} of {write.client}, in place of {saw} ({described_end(write)})"


def _reason(history: KeyHistory, operation: _Operation, possible: set[Names]) -> str:
    if operation.leaves is None:
        for name in sorted(operation.needs or ()):
            if reason := why_impossible(history, name, by_s=operation.ended_s):
                return f", {reason}"
    return f", and there can have been only {' or '.join(sorted(map(_named, possible)))}"


def _named(names: Names) -> str:
    return " beside ".join(sorted(names)) or "nothing"

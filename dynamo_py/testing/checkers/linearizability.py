"""Checks that strong keys are linearizable: one sequential order of a key's writes must explain
everything that the clients observed.

Each operation takes effect at a single moment between its start and its end. A value identifies its
write, and a write records the value that it replaced. So only a few states are possible at any
time, and usually just one. The checker walks through the history in time order and tracks the
possible states. When an operation ends, it keeps only the states in which that operation has taken
effect. If no state remains, the history is not linearizable (Lowe 2017, "Testing for
linearizability").

A write with an unknown outcome takes effect once or never. It may take effect after its call has
ended. But if a get starts after that call and does not show the write, the write must never take
effect. A scan or a find gives no such guarantee, because it may miss a proposal that only a
minority has accepted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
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
"""The values of a key: one or none. Several values would be siblings, which a strong key
never has."""
NOTHING: Names = frozenset()


def check_linearizable(history: History) -> list[str]:
    """Return violations for the keys whose history is not linearizable.

    A violation names the first operation that no order of writes can explain. A key's final value
    is checked too, if the history includes it. The cost is O(operations) as long as few operations
    overlap.
    """
    return sorted(
        line
        for each in by_key(history)
        for line in _violations(each, is_ended=each.key in history.final)
    )


@dataclass(eq=False, slots=True)
class _Operation:
    """A read, or a write that may have taken effect."""

    text: str
    expects: Names | None
    """The value that the key must have when the operation takes effect. None matches any value."""
    result: Names | None
    """The key's value after the operation, or None if the operation does not change it."""
    began_s: float
    ended_s: float
    is_certain: bool = True
    """Whether the operation is known to have taken effect."""
    is_listed: bool = False
    """Whether the operation is a scan or a find. Unlike a get, it leaves `settles` empty."""
    settles: frozenset[_Operation] = frozenset()
    """For a read, the writes with an unknown outcome that ended before it started. They cannot take
    effect after the read."""


class _State(NamedTuple):
    """A possible value of the key, and the open operations that can no longer take effect.

    An operation is in ``over`` if it has taken effect in this state, or if a read has ruled it out.
    """

    value: Names
    over: frozenset[_Operation] = frozenset()

    def after(self, operation: _Operation) -> _State:
        value = self.value if operation.result is None else operation.result
        return _State(value, self.over | operation.settles | {operation})


@dataclass(slots=True)
class _Walk:
    """The current position of the search: the key's possible states, and the open operations, which
    may take effect now."""

    states: set[_State] = field(default_factory=lambda: {_State(NOTHING)})
    open: dict[_Operation, None] = field(default_factory=dict)

    def begin(self, operation: _Operation) -> None:
        """Open ``operation``, so that it may take effect from now on.

        A read other than a scan or a find also records the writes that it decides: each of them
        takes effect before the read, or never.
        """
        is_read = operation.result is None
        settles_writes = is_read and not operation.is_listed
        if settles_writes:
            # An operation that has ended but is still open is a write with an unknown outcome.
            given_up = (each for each in self.open if each.ended_s <= operation.began_s)
            operation.settles = frozenset(given_up)
        self.open[operation] = None

    def end(self, operation: _Operation) -> set[Names]:
        """Keep only the states in which ``operation`` has taken effect.

        From each possible state, this tries the open operations in every order until ``operation``
        has taken effect. Returns the key's values in all visited states, for the error message.
        """
        seen, pending = set(self.states), list(self.states)
        self.states = set()
        while pending:
            state = pending.pop()
            if operation in state.over:
                self.states.add(state)
                continue
            successors = {state.after(each) for each in self._possible(state)} - seen
            seen |= successors
            pending += successors
        self._close(operation)
        return {state.value for state in seen}

    def _possible(self, state: _State) -> Iterable[_Operation]:
        """Return the open operations that the search must try as the next step from ``state``."""
        possible = [
            each
            for each in self.open
            if each not in state.over and (each.expects is None or each.expects == state.value)
        ]
        # Values are unique and never recur, so a read of the current value can be applied
        # immediately, without trying other orders. Only the empty state can recur.
        reads_of_value = (each for each in possible if each.result is None and each.expects)
        first = next(reads_of_value, None)
        return possible if first is None else [first]

    def _close(self, operation: _Operation) -> None:
        """Remove ``operation`` from the open operations, and from all states.

        Writes with an unknown outcome are removed too, once they can no longer take effect in any
        state.
        """
        # An operation with a known outcome stays open until its own end, even if it has already
        # taken effect in every state.
        over = [each for each in self.open if all(each in state.over for state in self.states)]
        for each in over:
            if each is operation or not each.is_certain:
                del self.open[each]
        self.states = {_State(value, over.intersection(self.open)) for value, over in self.states}


def _violations(history: KeyHistory, *, is_ended: bool) -> Iterator[str]:
    """Yield the writes that were wrongly rejected, and the first operation that no order explains.

    ``is_ended`` says whether the history includes the key's final value.
    """
    for write in history.writes.values():
        # ``found`` is the value that a rejected write met, and None for other writes. A write must
        # not be rejected if it met the value that it expected, which may be "no value". The
        # exception is a delete that found nothing to delete.
        found_expected_value = write.found == _replaced(history, write)
        had_nothing_to_delete = write.is_delete and not write.found
        if found_expected_value and not had_nothing_to_delete:
            yield f"{history.key}: {_described(write)} was refused, and what it asked for was there"
    operations = [*_operations(history)]
    if is_ended:
        operations.append(_observation("in the end there is", history.final, math.inf, math.inf))
    walk = _Walk()
    for operation, has_ended in _events_in_time_order(operations):
        if not has_ended:
            walk.begin(operation)
        # A write with an unknown outcome stays open after its end, because it may still take
        # effect.
        elif operation.is_certain:
            possible = walk.end(operation)
            if not walk.states:
                yield f"{history.key}: {operation.text}{_reason(history, operation, possible)}"
                return


class _Running(NamedTuple):
    """An entry in a heap of operations that is ordered by their end, and then by their start."""

    ended_s: float
    number: int
    operation: _Operation


def _events_in_time_order(operations: Iterable[_Operation]) -> Iterator[tuple[_Operation, bool]]:
    """Yield the start and the end of each operation in time order, as (operation, has_ended).

    If an end and a start have the same time, the end comes first.
    """
    running: list[_Running] = []
    for number, operation in enumerate(sorted(operations, key=lambda each: each.began_s)):
        while running and running[0].ended_s <= operation.began_s:
            yield heappop(running).operation, True
        yield operation, False
        heappush(running, _Running(operation.ended_s, number, operation))
    while running:
        yield heappop(running).operation, True


def _operations(history: KeyHistory) -> Iterator[_Operation]:
    """Yield the operations that a sequential order must explain.

    These are the key's reads, and the writes that may have had a visible effect. A rejected write
    also counts as a read of the value that it found.
    """
    for read in history.reads:
        text = f"{described(read)} found"
        observed = _observation(text, read.found, read.began_s, read.ended_s)
        yield replace(observed, is_listed=read.is_listed)

    shown = _shown_values(history)
    for write in history.writes.values():
        if write.found is not None:
            text = f"{_described(write)}, was refused for"
            yield _observation(text, write.found, write.began_s, write.ended_s)
        # A rejected write can have an unknown outcome too, because an earlier attempt may have
        # taken effect and then been overwritten. A put with an unknown outcome is omitted if no
        # client saw its value, because it can then be treated as never applied.
        is_certain = write.outcome is Outcome.ACKNOWLEDGED
        is_observable = write.is_delete or write.write in shown
        if is_certain or (write.outcome is Outcome.UNKNOWN and is_observable):
            yield _Operation(
                _described(write),
                expects=None if write.is_forced else _replaced(history, write),
                result=NOTHING if write.is_delete else frozenset({write.write}),
                began_s=write.began_s,
                ended_s=write.ended_s,
                is_certain=is_certain,
            )


def _shown_values(history: KeyHistory) -> set[str]:
    """Return the values that any client has seen, and the key's final values."""
    shown = {name for read in history.reads for name in read.found} | history.final
    for write in history.writes.values():
        shown |= write.saw | (write.found or NOTHING)
    return shown


def _observation(text: str, found: Names, began_s: float, ended_s: float) -> _Operation:
    """Return a read: an operation that expects the value ``found``, and changes nothing."""
    return _Operation(
        f"{text} {_named(found)}", expects=found, result=None, began_s=began_s, ended_s=ended_s
    )


def _replaced(history: KeyHistory, write: RecordedWrite) -> Names:
    """Return the value that ``write`` expects to replace.

    A context that came from a delete expects no value.
    """
    known = (name for name in write.saw if name in history.writes)
    deletes = {name for name in known if history.writes[name].is_delete}
    return write.saw - deletes


def _described(write: RecordedWrite) -> str:
    saw = "whatever was there" if write.is_forced else _named(write.saw)
    return f"{write.write} of {write.client}, in place of {saw} ({described_end(write)})"


def _reason(history: KeyHistory, operation: _Operation, possible: set[Names]) -> str:
    """Return the end of a violation's message, which says why ``operation`` is impossible.

    ``possible`` are the values that the key can have had during the operation.
    """
    # If a read returned a value that cannot exist at all, that is the more useful reason.
    if operation.result is None:
        for name in sorted(operation.expects or ()):
            if reason := why_impossible(history, name, by_s=operation.ended_s):
                return f", {reason}"
    return f", and there can have been only {' or '.join(sorted(map(_named, possible)))}"


def _named(names: Names) -> str:
    return " beside ".join(sorted(names)) or "nothing"

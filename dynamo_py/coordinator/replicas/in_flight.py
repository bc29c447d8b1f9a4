"""Work that this node has begun and not finished, and messages that others may not have read yet.

Before a tombstone is collected, nothing older than it may be on its way any more. So each piece of
work that may carry a record has a ticket from its beginning to its end. For each other node it is
known whether a record or a forwarded put that was sent to it may still lie unread: from the start
of this process, since an earlier one may have sent something, until the node has answered a `Flush`
that was sent after everything else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, Overloaded

WAITERS_MAX = 256
"""Barriers that may wait at the same time; one more is refused."""

_SILENCE = (NodeUnavailable, DeadlineExceeded)
"""Errors that may stand for silence."""


@dataclass(slots=True)
class _Waiter:
    tickets: set[int]
    on_finished: Callable[[], None]


class InFlight:
    """The tickets of work in flight, and the nodes with unread messages."""

    def __init__(self) -> None:
        self._open: dict[int, int | None] = {}
        self._next = 0
        self._waiters: list[_Waiter] = []
        self._last_unsure = 0
        self._unsure_since: dict[bytes, int] = {}
        self._read_all: dict[bytes, None] = {}

    # --- work ---------------------------------------------------------------------------------

    def register(self, partition: int | None) -> int:
        """A ticket for work on ``partition``, or on any (None). O(1): every request calls it."""
        ticket = self._next = self._next + 1
        self._open[ticket] = partition
        return ticket

    def end(self, ticket: int) -> None:
        """End a piece of work: what it sent was answered, or its receiver is noted as unsure."""
        del self._open[ticket]
        if self._waiters:
            self._pass_waiters(ticket)

    def _pass_waiters(self, ticket: int) -> None:
        for waiter in self._waiters:
            waiter.tickets.discard(ticket)
        finished = [waiter for waiter in self._waiters if not waiter.tickets]
        self._waiters = [waiter for waiter in self._waiters if waiter.tickets]
        for waiter in finished:
            waiter.on_finished()

    @contextmanager
    def work_on(self, partition: int) -> Iterator[None]:
        """Hold a ticket for ``partition`` while the body runs."""
        ticket = self.register(partition)
        try:
            yield
        finally:
            self.end(ticket)

    def when_finished(self, partition: int, on_finished: Callable[[], None]) -> None:
        """Call back once all work now in flight on ``partition`` has ended, perhaps at once.

        Raises `Overloaded` if too many barriers wait already.
        """
        tickets = {t for t, its in self._open.items() if its is None or its == partition}
        if not tickets:
            on_finished()
            return
        if len(self._waiters) >= WAITERS_MAX:
            raise Overloaded(f"{len(self._waiters)} barriers are waiting already")
        self._waiters.append(_Waiter(tickets, on_finished))

    # --- unread messages -----------------------------------------------------------------------

    def note_answer(self, node: bytes, answer: object) -> None:
        """Note the answer of ``node`` to a record or a put, or the error in its place.

        If that is silence, the message may lie unread there.
        """
        if isinstance(answer, _SILENCE) and answer.outcome == "unknown":
            self._last_unsure += 1
            self._unsure_since[node] = self._last_unsure
            self._read_all.pop(node, None)

    def may_have_unread(self, nodes: Iterable[bytes]) -> dict[bytes, int]:
        """Those of ``nodes`` that may have something unread, each with a number for `flushed`."""
        return {
            node: self._unsure_since.get(node, 0) for node in nodes if node not in self._read_all
        }

    def flushed(self, node: bytes, number: int) -> None:
        """Note that ``node`` answered a flush, sent after `may_have_unread` gave it ``number``."""
        if self._unsure_since.get(node, 0) == number:
            self._read_all[node] = None
            self._unsure_since.pop(node, None)

    def _check(self) -> None:
        assert all(waiter.tickets for waiter in self._waiters)
        assert all(ticket in self._open for waiter in self._waiters for ticket in waiter.tickets)
        assert not any(node in self._read_all for node in self._unsure_since)

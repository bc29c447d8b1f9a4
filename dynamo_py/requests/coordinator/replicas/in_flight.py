"""Tracks this node's unfinished work, and the messages that other nodes may not have read yet.

A tombstone may be purged only when no older record is still in transit. So each piece of work that
may carry a record holds a *ticket* from its start to its end.

This module also tracks, for each other node, whether a record or a forwarded put that was sent to
it may still be unread. This is assumed for all nodes when the process starts, because an earlier
process may have sent something. It ends when the node answers a `Flush` that was sent after all
those messages.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from weakref import WeakSet

from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, Overloaded

WAITERS_MAX = 256
"""Maximum number of tombstone collection barriers that may wait concurrently. More are rejected."""

_SILENCE = (NodeUnavailable, DeadlineExceeded)
"""The errors that can mean that the other node never answered."""


@dataclass(slots=True)
class _Waiter:
    tickets: set[int]
    on_finished: Callable[[], None]


class InFlight:
    """Tracks unfinished work with tickets, and the nodes that may have unread messages."""

    def __init__(self) -> None:
        self._open: dict[int, int | None] = {}
        """The partition of each ticket in use, or None if the work may concern any partition."""
        self._next = 0
        self._waiters: list[_Waiter] = []
        self._last_unsure = 0
        self._unsure_since: dict[bytes, int] = {}
        """For each node that has left a message unanswered, a serial number of the last such
        event."""
        self._read_all: dict[bytes, None] = {}
        """The nodes that are known to have read all messages. The dict serves as a set."""
        self._unfit_links: WeakSet[object] = WeakSet()
        """The main links whose bulk links may have unread messages."""

    # --- work ---------------------------------------------------------------------------------

    def register(self, partition: int | None) -> int:
        """Return a ticket for new work on ``partition``, or on any partition if it is None.

        This is O(1), because every request calls it.
        """
        ticket = self._next = self._next + 1
        self._open[ticket] = partition
        return ticket

    def end(self, ticket: int) -> None:
        """Release a ticket.

        Call this only when each message that the work sent has been answered, or has been reported
        to `record_reply` as unanswered.
        """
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
        """Hold a ticket for ``partition`` while the ``with`` block runs."""
        ticket = self.register(partition)
        try:
            yield
        finally:
            self.end(ticket)

    def when_finished(self, partitions: Container[int], on_finished: Callable[[], None]) -> None:
        """Call ``on_finished`` when all current work on ``partitions`` has finished.

        If there is no such work, it is called immediately. Raises `Overloaded` if too many barriers
        are already waiting.
        """
        tickets = {
            ticket
            for ticket, partition in self._open.items()
            if partition is None or partition in partitions
        }
        if not tickets:
            on_finished()
            return
        if len(self._waiters) >= WAITERS_MAX:
            raise Overloaded(f"{len(self._waiters)} barriers are waiting already")
        self._waiters.append(_Waiter(tickets, on_finished))

    # --- unread messages -----------------------------------------------------------------------

    def record_reply(self, node: bytes, answer: object, beside: object = None) -> None:
        """Record the reply or the error after sending a record or a put to ``node``.

        If the error means that the node did not answer, the message may still be unread there.
        If it was sent on a bulk link, ``beside`` is the main link.
        """
        if isinstance(answer, _SILENCE) and answer.outcome == "unknown":
            self._last_unsure += 1
            self._unsure_since[node] = self._last_unsure
            self._read_all.pop(node, None)
            if beside is not None:
                self._unfit_links.add(beside)

    def can_flush(self, link: object) -> bool:
        """Return whether a `Flush` on ``link`` would cover all unanswered messages to its node.

        It covers only that link and older ones, but a bulk link is newer than its main link.
        """
        return link not in self._unfit_links

    def has_left_unanswered(self, node: bytes) -> bool:
        """Return whether ``node`` may have unread messages from this process."""
        return node in self._unsure_since

    def may_have_unread(self, nodes: Iterable[bytes]) -> dict[bytes, int]:
        """Return the nodes that may have unread messages, each with a number for `flushed`."""
        return {
            node: self._unsure_since.get(node, 0) for node in nodes if node not in self._read_all
        }

    def flushed(self, node: bytes, number: int) -> None:
        """Record that ``node`` has answered a `Flush`.

        ``number`` is the value that `may_have_unread` returned before the flush was sent.
        """
        # If the number has changed, a later message went unanswered, which this flush may not
        # cover.
        if self._unsure_since.get(node, 0) == number:
            self._read_all[node] = None
            self._unsure_since.pop(node, None)

    def _check(self) -> None:
        assert all(waiter.tickets for waiter in self._waiters)
        assert all(ticket in self._open for waiter in self._waiters for ticket in waiter.tickets)
        assert not any(node in self._read_all for node in self._unsure_since)

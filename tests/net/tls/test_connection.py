"""The order in which a node does the handshakes that come to it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest
import trio
import trio.testing

from dynamo_py.errors import ProtocolError
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls.connection import (
    FAILED_MAX,
    FAILED_S,
    LONG_STEP_S,
    QUEUE_S,
    SEEN_MAX,
    DialTurns,
    HandshakeTurns,
)


class Session:
    """A handshake of two steps."""

    def __init__(self, steps: list[object]) -> None:
        self.has_advanced = False
        self._steps = steps

    def advance(self, data: bytes) -> bool:
        self._steps.append(self)
        before, self.has_advanced = self.has_advanced, True
        return before


def stopped_clock() -> float:
    """On the real clock, a step would count as long whenever the machine is busy."""
    return 0.0


async def not_needed[T](work: Callable[[], T]) -> T:
    raise AssertionError("short steps take no thread")


async def test_a_handshake_that_has_begun_is_finished_before_many_others_begin():
    turns, steps = HandshakeTurns(stopped_clock, not_needed), []

    async def shake_hands() -> None:
        session = Session(steps)
        while not await turns.advance(session, b""):
            pass

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(shake_hands)
    assert len(steps) == 40
    lengths = [len(steps) - steps[::-1].index(each) - steps.index(each) for each in steps]
    assert max(lengths) <= 5


async def test_a_handshake_that_gives_up_holds_up_none():
    turns, steps = HandshakeTurns(stopped_clock, not_needed), []
    sessions = [Session(steps) for _ in range(5)]
    scopes = [trio.CancelScope() for _ in sessions]

    async def begin(number: int) -> None:
        with scopes[number]:
            await turns.advance(sessions[number], b"")

    async with trio.open_nursery() as nursery, turns._steps:  # A step of another handshake.
        for number in range(len(sessions)):
            nursery.start_soon(begin, number)
            await trio.testing.wait_all_tasks_blocked()
        scopes[0].cancel()
        scopes[3].cancel()
        await trio.testing.wait_all_tasks_blocked()
    assert steps == [sessions[number] for number in (1, 2, 4)]


def refuse(data: bytes) -> bool:
    raise ProtocolError("no handshake")


class Clock:
    """A time that tests set, and handshakes that take some of it."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    async def shake_hands(
        self, turns: HandshakeTurns, step_s: float, *, is_refused: bool = False
    ) -> None:
        session = Session([])
        if is_refused:
            session.advance = refuse

        async def begin() -> None:
            with suppress(ProtocolError):
                await turns.advance(session, b"")

        async with trio.open_nursery() as nursery, turns._steps:
            nursery.start_soon(begin)
            await trio.testing.wait_all_tasks_blocked()
            self.now_s += step_s


async def refused(turns: HandshakeTurns, count: int, clock: Clock, pause_s: float) -> list[int]:
    """Which of so many handshakes are refused that come one after the other during a step."""
    found = []

    async def begin(number: int) -> None:
        try:
            await turns.advance(Session([]), b"")
        except HandshakeRefused:
            found.append(number)

    async with trio.open_nursery() as nursery, turns._steps:
        for number in range(count):
            nursery.start_soon(begin, number)
            await trio.testing.wait_all_tasks_blocked()
            clock.now_s += pause_s
    return found


@pytest.mark.parametrize("is_refused", [False, True])
async def test_new_handshakes_are_refused_where_all_would_take_too_long(is_refused):
    clock = Clock()
    turns = HandshakeTurns(clock.monotonic, not_needed)
    for _ in range(100):
        await clock.shake_hands(turns, QUEUE_S / 4.5, is_refused=is_refused)
    assert await refused(turns, 10, clock, 0.0) == [5, 6, 7, 8, 9]
    assert await refused(turns, 5, clock, 0.0) == []


async def test_they_are_refused_while_a_first_one_takes_too_long():
    clock = Clock()
    turns = HandshakeTurns(clock.monotonic, not_needed)
    assert await refused(turns, 5, clock, QUEUE_S * 0.3) == [2, 3, 4], "2 waits for 0.6 x 2"


async def test_long_steps_are_done_in_a_thread():
    now_s, in_thread = 0.0, []

    async def offload[T](work: Callable[[], T]) -> T:
        in_thread.append(work)
        return work()

    class Slow(Session):
        def advance(self, data: bytes) -> bool:
            nonlocal now_s
            now_s += self.step_s
            return super().advance(data)

    turns = HandshakeTurns(lambda: now_s, offload)
    for step_s in (LONG_STEP_S, 0.0, 0.0):
        session = Slow([])
        session.step_s = step_s
        await turns.advance(session, b"")
    assert len(in_thread) == 1, "after a long step the next one, and none after a short one"


async def test_a_host_with_several_failures_waits_and_no_other_does():
    clock = Clock()
    turns = HandshakeTurns(clock.monotonic, not_needed)

    def may_begin(host: str) -> bool:
        with suppress(HandshakeRefused):
            turns.refuse_if_many(host)
            return True
        return False

    for _ in range(FAILED_MAX):
        assert may_begin("a")
        turns.record_failure("a")
    assert not may_begin("a")
    assert may_begin("b")
    for _ in range(1000):  # Silent ones that end together.
        turns.record_failure("a")
    clock.now_s += FAILED_S * 1.01
    assert may_begin("a")
    turns.record_failure("a")
    assert not may_begin("a")


async def test_handshakes_that_wait_are_refused_once_others_of_their_host_have_failed():
    turns, steps, outcomes = HandshakeTurns(stopped_clock, not_needed), [], []

    async def shake_hands() -> None:
        session = Session(steps)
        session.advance = refuse
        try:
            await turns.advance(session, b"", host="a")
        except ProtocolError:
            turns.record_failure("a")
            outcomes.append("failed")
        except HandshakeRefused:
            outcomes.append("refused")

    async with trio.open_nursery() as nursery:
        for _ in range(FAILED_MAX + 10):
            nursery.start_soon(shake_hands)
    assert outcomes.count("failed") == FAILED_MAX


def test_a_repeated_handshake_is_refused_and_no_other_one():
    turns = HandshakeTurns(stopped_clock, not_needed)
    hellos = [bytes(11) + number.to_bytes(32) + bytes(400) for number in range(SEEN_MAX + 1)]
    for hello in hellos:
        turns.refuse_repeated(hello)
    with pytest.raises(HandshakeRefused, match="recorded"):
        turns.refuse_repeated(hellos[-1])
    turns.refuse_repeated(hellos[0])  # It was forgotten.
    for _ in range(2):  # The beginning of a record that comes in pieces.
        turns.refuse_repeated(hellos[-1][:20])


async def test_other_tasks_run_between_the_starts_of_any_two_dials():
    turns, iterations, starts = DialTurns(), 0, []

    async def dial() -> None:
        await turns.wait()
        starts.append(iterations)

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(dial)
        while len(starts) < 50:
            iterations += 1
            await trio.lowlevel.checkpoint()
    assert len(set(starts)) == 50

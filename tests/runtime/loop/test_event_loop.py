"""The event loop: one task reads from all sockets, and each reader ends for itself."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from traceback import format_exception

import pytest
import trio
import trio.testing

from dynamo_py.runtime.loop import phases as module
from dynamo_py.runtime.loop.event_loop import current_phases, event_loop

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """However slow this machine is, a pass is not interrupted: it would read some files twice."""
    monkeypatch.setattr(module, "PHASE_S", math.inf)


@pytest.fixture
def pairs() -> Iterator[list[Pair]]:
    pairs = [socket.socketpair() for _ in range(5)]
    yield pairs
    for pair in pairs:
        for end in pair:
            end.close()


def watch(file: socket.socket, read: Callable[[], object]) -> None:
    event_loop().watch(file.fileno(), read, finish=lambda: None)


async def test_every_readable_socket_is_read_until_its_own_end(pairs: list[Pair]):
    read: list[list[bytes]] = [[] for _ in pairs]

    async def read_all(number: int) -> None:
        def read_once() -> bool:
            read[number].append(pairs[number][1].recv(100))
            return read[number][-1] != b""

        await event_loop().read_each(pairs[number][1].fileno(), read_once)
        read[number].append(b"ended")

    async with trio.open_nursery() as nursery:
        for number in range(len(pairs)):
            nursery.start_soon(read_all, number)
        for turn in (b"1", b"2", b"3"):
            for ours, _ in pairs:
                ours.send(turn)
            await trio.testing.wait_all_tasks_blocked()
        for ours, _ in pairs:
            ours.close()
    assert read == [[b"1", b"2", b"3", b"", b"ended"]] * len(pairs)


async def test_what_has_arrived_is_answered_before_each_task_that_yields_to_it(pairs: list[Pair]):
    ours, theirs = pairs[0]
    done: list[str] = []

    def read_once() -> None:
        theirs.recv(100)
        assert current_phases().commit_later(partial(done.append, "answered"))

    async def work() -> None:
        await event_loop().yield_to_requests()
        done.append("worked")
        ours.send(b"x")

    watch(theirs, read_once)
    with trio.testing.assert_no_checkpoints():
        await event_loop().yield_to_requests()  # Nothing has arrived.
    ours.send(b"x")
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(work)
    assert done[:40] == ["answered", "worked"] * 20


async def test_a_task_that_yields_goes_on_when_what_had_arrived_is_closed(pairs: list[Pair]):
    ours, theirs = pairs[0]
    watch(theirs, lambda: None)
    watch(pairs[1][1], lambda: None)
    ours.send(b"x")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(event_loop().yield_to_requests)
        await trio.lowlevel.checkpoint()
        event_loop().notify_closing(theirs.fileno())


async def test_the_wait_for_a_begin_is_estimated_by_those_before(pairs: list[Pair]):
    loop, now_s, waits_s = current_phases(), [0.0], []
    loop._now_s = lambda: now_s[0]

    def begin() -> None:
        waits_s.append(loop.begin_wait_s)
        now_s[0] += 1.0

    def read_once() -> bool:
        for _ in range(100):
            loop.begin_later(begin)
        assert loop.begin_wait_s == 0, "nothing is known yet of how long one takes"
        return False

    pairs[0][0].send(b"x")
    await event_loop().read_each(pairs[0][1].fileno(), read_once)
    assert waits_s[-11:] == pytest.approx(range(10, -1, -1), rel=0.01)


async def test_a_reader_cancelled_by_another_reads_nothing_more(pairs: list[Pair]):
    scopes = [trio.CancelScope() for _ in pairs]
    readers: list[int] = []

    async def read_all(number: int) -> None:
        def read_once() -> bool:
            readers.append(number)
            for scope in scopes:  # Its own one as well.
                scope.cancel()
            return False

        with scopes[number]:
            await event_loop().read_each(pairs[number][1].fileno(), read_once)

    for ours, _ in pairs:
        ours.send(b"x")
    async with trio.open_nursery() as nursery:
        for number in range(len(pairs)):
            nursery.start_soon(read_all, number)
    assert len(readers) == 1
    unread = [pair for number, pair in enumerate(pairs) if number not in readers]
    assert [theirs.recv(10) for _, theirs in unread] == [b"x"] * 4


async def test_a_read_that_cancels_its_own_task_and_raises_is_raised(pairs: list[Pair]):
    with trio.CancelScope() as scope:

        def read_once() -> bool:
            scope.cancel()
            raise ZeroDivisionError

        pairs[0][0].send(b"x")
        with pytest.raises(ZeroDivisionError):
            await event_loop().read_each(pairs[0][1].fileno(), read_once)


async def test_closing_ends_the_reader_and_frees_the_descriptor(pairs: list[Pair]):
    ours, theirs = pairs[0]

    async def expect_end() -> None:
        with pytest.raises(trio.ClosedResourceError):
            await event_loop().read_each(
                theirs.fileno(), lambda: pytest.fail("nothing has arrived")
            )

    for _ in range(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_end)
            await trio.testing.wait_all_tasks_blocked()
            event_loop().notify_closing(theirs.fileno())
    ours.send(b"x")
    await event_loop().read_each(theirs.fileno(), lambda: theirs.recv(10) != b"x")


async def test_each_phase_begins_once_the_one_before_has_ended(pairs: list[Pair]):
    done: list[str] = []

    def read_once(theirs: socket.socket) -> bool:
        done.append(f"read {theirs.recv(10).decode()}")
        assert current_phases().commit_later(lambda: done.append("commit"))
        assert current_phases().begin_later(begin)
        current_phases().send_later(lambda: done.append("send"))
        return False

    def begin() -> None:
        done.append("begin")
        assert current_phases().commit_later(lambda: done.append("commit"))

    assert not current_phases().commit_later(lambda: pytest.fail("nothing is being read"))
    async with trio.open_nursery() as nursery:
        for _, theirs in pairs:
            nursery.start_soon(event_loop().read_each, theirs.fileno(), partial(read_once, theirs))
        await trio.testing.wait_all_tasks_blocked()
        for ours, _ in pairs:
            ours.send(b"x")
    phases = ["read x"] * 5 + ["begin"] * 5 + ["commit"] * 10 + ["send"] * 5
    assert done == phases
    assert not current_phases().begin_later(lambda: pytest.fail("nothing is being read any more"))


async def test_received_requests_are_served_before_more_are_read(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    done: list[str] = []

    def read_once() -> bool:
        done.append("read")
        return not current_phases().commit_later(lambda: done.append("served"))

    for ours, _ in pairs:
        ours.send(b"x")
    async with trio.open_nursery() as nursery:
        for _, theirs in pairs:
            nursery.start_soon(event_loop().read_each, theirs.fileno(), read_once)
    assert done == ["read", "served"] * len(pairs)


async def test_sockets_are_read_between_calls_that_wait_for_their_turn(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    (asking, asked), (other, operator), (disk, synced), *_ = pairs
    done: list[str] = []

    def begin(number: int) -> None:
        done.append(f"begin {number}")
        if number == 0:
            other.send(b"x")
            disk.send(b"x")

    def read_asked() -> bool:
        asked.recv(10)
        for number in range(3):
            assert current_phases().begin_later(partial(begin, number))
        assert current_phases().commit_later(lambda: done.append("commit"))
        return False

    def read_operator() -> bool:
        done.append(f"operator {operator.recv(10)!r}")
        return False

    assert not current_phases().begin_later(lambda: pytest.fail("nothing is being read"))
    asking.send(b"x")
    event_loop().watch(
        synced.fileno(), lambda: done.append(f"disk {synced.recv(10)!r}"), finish=lambda: None
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(event_loop().read_each, operator.fileno(), read_operator)
        nursery.start_soon(event_loop().read_each, asked.fileno(), read_asked)
    await trio.testing.wait_all_tasks_blocked()
    assert done[:2] == ["begin 0", "commit"]
    assert sorted(done[2:4]) == ["disk b'x'", "operator b'x'"]
    assert done[4:] == ["begin 1", "begin 2"]


async def test_requests_are_begun_although_there_is_always_more_to_read(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    reads, begun = [], trio.Event()

    def read_without_end() -> None:
        reads.append(current_phases().begin_later(begun.set))

    for ours, theirs in pairs:
        ours.send(b"never taken")
        watch(theirs, read_without_end)
    await begun.wait()
    assert len(pairs) <= len(reads) < 2 * len(pairs)
    for _, theirs in pairs:
        event_loop().notify_closing(theirs.fileno())


async def test_other_tasks_have_turns_while_much_is_read(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    turns = 0
    seen: list[int] = []

    def see() -> None:
        seen.append(turns)

    def read_once() -> bool:
        see()
        return not current_phases().commit_later(see)

    for ours, _ in pairs:
        ours.send(b"x")
    async with trio.open_nursery() as nursery:
        for _, theirs in pairs:
            nursery.start_soon(event_loop().read_each, theirs.fileno(), read_once)
        while len(seen) < 2 * len(pairs):
            await trio.lowlevel.checkpoint()
            turns += 1
    # Two steps and not one apart: trio runs the tasks of a pass in random order.
    assert all(after > before for before, after in zip(seen, seen[4:], strict=False))


async def test_a_reused_descriptor_is_not_read_for_the_closed_socket(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    last = pairs[-1][1]
    number = last.fileno()

    def read_once(theirs: socket.socket) -> None:
        theirs.setblocking(False)
        with suppress(BlockingIOError):
            theirs.recv(10)
        if last.fileno() == number:
            event_loop().notify_closing(number)
            last.close()
            pairs.append(socket.socketpair())
            assert number in [end.fileno() for end in pairs[-1]]
            event_loop().watch(
                number, lambda: pytest.fail("nothing has arrived"), finish=lambda: None
            )

    for ours, _ in pairs:
        ours.send(b"x")
    for _, theirs in pairs[:-1]:
        watch(theirs, partial(read_once, theirs))
    watch(last, lambda: pytest.fail("it was closed"))
    await trio.testing.wait_all_tasks_blocked()
    assert last.fileno() == -1


async def test_a_file_is_watched_without_a_task_until_it_is_closed(pairs: list[Pair]):
    ours, theirs = pairs[0]
    read: list[bytes] = []
    for _ in range(2):  # The second call changes nothing.
        event_loop().watch(
            theirs.fileno(), lambda: read.append(theirs.recv(10)), finish=lambda: None
        )
    for turn in (b"1", b"2"):
        ours.send(turn)
        await trio.testing.wait_all_tasks_blocked()
    event_loop().notify_closing(theirs.fileno())
    ours.send(b"3")
    await trio.testing.wait_all_tasks_blocked()
    assert read == [b"1", b"2"]


async def test_an_error_in_a_deferred_call_ends_the_reader_that_left_it(
    pairs: list[Pair],
):
    async def read_all(number: int) -> None:
        def read_once() -> bool:
            pairs[number][1].recv(10)
            current_phases().commit_later(fail if number == 2 else lambda: None)
            return True

        await event_loop().read_each(pairs[number][1].fileno(), read_once)

    def fail() -> None:
        raise ZeroDivisionError

    for ours, _ in pairs:
        ours.send(b"x")
    with pytest.RaisesGroup(ZeroDivisionError):
        async with trio.open_nursery() as nursery:
            for number in range(len(pairs)):
                nursery.start_soon(read_all, number)


def test_an_error_in_a_watched_read_ends_the_event_loop_and_calls_finish(pairs: list[Pair]):
    finished: list[bool] = []

    async def main() -> None:
        ours, theirs = pairs[0]
        event_loop().watch(theirs.fileno(), fail, finish=lambda: finished.append(True))
        ours.send(b"x")
        await event_loop().read_each(pairs[1][1].fileno(), lambda: True)

    def fail() -> None:
        raise ZeroDivisionError

    with pytest.raises(trio.TrioInternalError) as raised:
        trio.run(main)
    assert finished == [True]
    assert "ZeroDivisionError" in "".join(format_exception(raised.value))


def test_deferred_calls_are_made_even_if_the_event_loop_is_ending(
    pairs: list[Pair], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "PHASE_S", 0.0)
    done: list[int] = []

    async def main() -> None:
        ours, theirs = pairs[0]
        ours.send(b"x")
        await event_loop().read_each(theirs.fileno(), read_once)

    def read_once() -> bool:
        for number in range(5):
            current_phases().commit_later(partial(done.append, number))
        trio.lowlevel.spawn_system_task(fail)
        return False

    async def fail() -> None:
        raise ZeroDivisionError

    with pytest.raises(trio.TrioInternalError):
        trio.run(main)
    assert done == list(range(5))

"""An event loop of nodes alone waits for sockets in place of trio, while that has nothing to do."""

from __future__ import annotations

import math
import socket
import threading
from collections.abc import Callable, Iterator

import pytest
import trio
import trio.testing

from dynamo_py.net.tcp.real_environment import TcpConnection, in_thread
from dynamo_py.runtime.loop.event_loop import event_loop

Pair = tuple[socket.socket, socket.socket]


class Turns(trio.abc.Instrument):
    """Counts the passes of trio's event loop."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


@pytest.fixture
def pair() -> Iterator[Pair]:
    pair = socket.socketpair()
    yield pair
    for end in pair:
        end.close()


async def read_in(nursery: trio.Nursery, pair: Pair, on_byte: Callable[[], object]) -> None:
    """Call ``on_byte`` for each byte that ``pair[0]`` sends, in an event loop of our own."""

    def read() -> bool:
        pair[1].recv(1)
        on_byte()
        return True

    event_loop().delay_idle_trio(math.inf)
    nursery.start_soon(event_loop().read_each, pair[1].fileno(), read)
    await trio.testing.wait_all_tasks_blocked()


async def test_sockets_are_read_without_a_pass_of_trio_until_a_task_is_woken(pair: Pair):
    turns, is_done, left = Turns(), trio.Event(), 1000

    def go_on() -> None:
        nonlocal left
        left -= 1
        if left:
            pair[0].send(b"x")
        else:
            is_done.set()

    async with trio.open_nursery() as nursery:
        await read_in(nursery, pair, go_on)
        trio.lowlevel.add_instrument(turns)
        pair[0].send(b"x")
        await is_done.wait()
        nursery.cancel_scope.cancel()
    assert turns.count < 100


async def test_the_end_of_a_thread_and_a_deadline_end_the_wait_for_sockets(pair: Pair):
    read = threading.Semaphore(0)

    def work() -> str:
        for _ in range(3):  # By the last of them the poller waits.
            pair[0].send(b"x")
            read.acquire()
        return "done"

    async with trio.open_nursery() as nursery:
        await read_in(nursery, pair, read.release)
        assert await in_thread(work) == "done"
        with trio.move_on_after(0.01) as limit:
            pair[0].send(b"x")
            await trio.sleep_forever()
        assert limit.cancelled_caught
        nursery.cancel_scope.cancel()


async def test_a_task_that_waits_for_a_file_is_woken_while_trio_waits(pair: Pair):
    arriving = socket.socketpair()
    async with trio.open_nursery() as nursery:
        await read_in(nursery, pair, lambda: arriving[0].send(b"x"))
        pair[0].send(b"x")
        with trio.fail_after(5):
            await event_loop().wait_readable(arriving[1].fileno())
        assert arriving[1].recv(1) == b"x"
        nursery.cancel_scope.cancel()
    for end in arriving:
        end.close()


async def test_what_a_full_socket_leaves_to_a_task_is_sent_at_once(pair: Pair):
    sending, receiving = socket.socketpair()
    connection = TcpConnection(sending, "there")
    sent = trio.Event()
    token = trio.lowlevel.current_trio_token()

    def send() -> None:
        assert connection.send_now(bytes(10_000_000)) < 10_000_000
        token.run_sync_soon(sent.set)

    async with trio.open_nursery() as nursery:
        await read_in(nursery, pair, send)
        pair[0].send(b"x")
        with trio.fail_after(5):
            await sent.wait()
        nursery.cancel_scope.cancel()
    await connection.aclose()
    receiving.close()

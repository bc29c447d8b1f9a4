"""What every transport must do. Runs on TCP over loopback and on the simulated network."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.runtime.environment import Connection, Listening, Transport
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.trace_hash import TraceHash

ARRIVED_S = 0.02
"""How long data may take to arrive on the simulated network. Over loopback it arrives at once."""

Check = Callable[[Transport, str], Awaitable[None]]
"""A test body, called with a transport and with its own address, port 0."""


class Closing:
    """A transport or a listener that remembers in ``opened`` what it opened."""

    def __init__(self, wrapped, opened: list) -> None:
        self._wrapped = wrapped
        self._opened = opened

    async def connect(self, address: str) -> Connection:
        return self._remember(await self._wrapped.connect(address))

    async def accept(self) -> Connection:
        return self._remember(await self._wrapped.accept())

    async def listen(self, address: str) -> Listening:
        return Closing(self._remember(await self._wrapped.listen(address)), self._opened)

    @property
    def address(self) -> str:
        return self._wrapped.address

    async def aclose(self) -> None:
        await self._wrapped.aclose()

    def _remember(self, made):
        self._opened.append(made)
        return made


async def run_and_close(check: Check, transport: Transport, own: str) -> None:
    opened: list[Connection | Listening] = []
    await check(Closing(transport, opened), own)
    for each in opened:
        await each.aclose()


def over_tcp(check: Check) -> None:
    trio.run(run_and_close, check, TcpTransport(), "127.0.0.1:0")


def over_the_simulated_network(check: Check) -> None:
    async def main() -> None:
        network = Network(random.Random(1), TraceHash(trio.current_time))
        await run_and_close(check, network.transport("n1"), "n1:0")
        network._check()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.fixture(params=[over_tcp, over_the_simulated_network], ids=["tcp", "simulated"])
def run(request):
    return request.param


async def connected(transport: Transport, own: str):
    listening = await transport.listen(own)
    ours = await transport.connect(listening.address)
    theirs = await listening.accept()
    return listening, ours, theirs


async def read_until(connection: Connection, size: int) -> bytes:
    data = b""
    while len(data) < size:
        piece = await connection.receive_some(65536)
        assert piece, "ended early"
        data += piece
    return data


def test_bytes_go_both_ways(run):
    async def check(transport, own):
        listening, ours, theirs = await connected(transport, own)
        assert ours.remote == listening.address
        assert theirs.remote.rpartition(":")[0] == own.rpartition(":")[0]
        await ours.send_all(b"there")
        assert await theirs.receive_some(100) == b"there"
        await theirs.send_all(memoryview(bytearray(b"back")))
        assert await ours.receive_some(2) == b"ba"
        assert await ours.receive_some(100) == b"ck"
        for each in (ours, theirs, listening):
            await each.aclose()
            await each.aclose()

    run(check)


def test_data_sent_before_a_close_arrives_and_then_the_stream_ends(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        await ours.send_all(b"last words")
        await ours.aclose()
        assert await read_until(theirs, 10) == b"last words"
        assert [await theirs.receive_some(10) for _ in range(2)] == [b"", b""]
        await theirs.send_all(b"")

    run(check)


def test_a_close_is_visible_before_the_data_is_read(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        await ours.send_all(b"last words")
        assert await theirs.receive_some(4) == b"last"
        assert not theirs.has_ended()
        await ours.aclose()
        await trio.sleep(ARRIVED_S)
        assert theirs.has_ended()
        assert await read_until(theirs, 6) == b" words"

    run(check)


def test_sending_to_a_closed_side_loses_the_connection(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        await ours.aclose()
        with pytest.raises(NodeUnavailable, match=r"the connection to .* was lost"):
            await theirs.send_all(bytes(50_000_000))
        assert await theirs.receive_some(10) == b""  # The end arrived before the reset.

    run(check)


def test_closing_with_unread_bytes_resets_the_connection(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        await theirs.send_all(b"never read")
        await ours.send_all(b"sent before")
        assert await read_until(theirs, 11) == b"sent before"
        await trio.sleep(ARRIVED_S)
        await ours.aclose()
        with pytest.raises(NodeUnavailable, match=r"the connection to .* was lost"):
            await theirs.receive_some(10)
        with pytest.raises(NodeUnavailable):
            await theirs.send_all(b"x")

    run(check)


def test_a_closed_side_neither_sends_nor_receives(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        await theirs.send_all(b"unread")
        await ours.aclose()
        with pytest.raises(NodeUnavailable):
            await ours.send_all(b"x")
        with pytest.raises(NodeUnavailable):
            await ours.receive_some(10)
        with pytest.raises(NodeUnavailable):
            await ours.receive_each(bytearray().extend, 10)

    run(check)


def test_closing_ends_its_own_waiting_receive_and_send(run):
    async def check(transport, own):
        _, ours, _theirs = await connected(transport, own)
        lost = []

        async def expect_loss(wait, argument):
            with pytest.raises(NodeUnavailable):
                await wait(argument)
            lost.append(argument)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_loss, ours.receive_some, 1)
            nursery.start_soon(expect_loss, ours.send_all, bytes(50_000_000))
            with trio.move_on_after(0.05):
                await trio.sleep_forever()
            assert not lost
            await ours.aclose()
        assert len(lost) == 2

    run(check)


def test_receive_each_passes_on_each_piece_until_the_end(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        taken = bytearray()

        async def take_all() -> None:
            await theirs.receive_each(taken.extend, 10)
            taken.extend(b"; the end")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_all)
            await ours.send_all(b"first, and more than ten bytes")
            while taken != b"first, and more than ten bytes":  # noqa: ASYNC110
                await trio.sleep(ARRIVED_S)
            await ours.send_all(b"; last")
            await ours.aclose()
        assert taken == b"first, and more than ten bytes; last; the end"

    run(check)


def test_an_error_of_the_callback_is_raised_and_receiving_can_continue(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)

        def refuse(data: bytes | memoryview) -> None:
            raise ValueError(bytes(data).decode())

        await ours.send_all(b"refused")
        with pytest.raises(ValueError, match="refused"):
            await theirs.receive_each(refuse, 100)
        await ours.send_all(b"taken")
        assert await theirs.receive_some(10) == b"taken"

    run(check)


def test_closing_ends_its_own_receive_each(run):
    async def check(transport, own):
        _, ours, _theirs = await connected(transport, own)

        async def expect_loss() -> None:
            with pytest.raises(NodeUnavailable):
                await ours.receive_each(bytearray().extend, 10)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_loss)
            await trio.sleep(ARRIVED_S)
            await ours.aclose()

    run(check)


@pytest.mark.slow
def test_sending_waits_for_the_reader_and_loses_nothing(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        data = random.Random(1).randbytes(12_000_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ours.send_all, data)
            await trio.sleep(0.05)
            assert len(nursery.child_tasks) == 1, "all was sent though nothing was read"
            assert await read_until(theirs, len(data)) == data

    run(check)


def test_a_cancelled_receive_loses_no_data(run):
    async def check(transport, own):
        _, ours, theirs = await connected(transport, own)
        with trio.move_on_after(0.02) as scope:
            await theirs.receive_some(10)
        assert scope.cancelled_caught
        await ours.send_all(b"later")
        await trio.sleep(ARRIVED_S)
        with trio.CancelScope() as scope:
            scope.cancel()
            await theirs.receive_some(10)
        assert scope.cancelled_caught
        assert await theirs.receive_some(10) == b"later"

    run(check)


def test_connecting_needs_no_accepting_task(run):
    async def check(transport, own):
        listening = await transport.listen(own)
        ours = [await transport.connect(listening.address) for _ in range(20)]
        await ours[0].send_all(b"hello")
        await ours[0].aclose()
        assert await (await listening.accept()).receive_some(10) == b"hello"

    run(check)


def test_connections_not_yet_accepted_are_lost_with_their_listener(run):
    async def check(transport, own):
        listening = await transport.listen(own)
        ours = await transport.connect(listening.address)
        await trio.sleep(ARRIVED_S)
        await listening.aclose()
        with pytest.raises(NodeUnavailable):
            await ours.receive_some(10)
        with pytest.raises(NodeUnavailable, match=r"^connection refused$"):
            await transport.connect(listening.address)
        await (await transport.listen(listening.address)).aclose()

    run(check)


def test_closing_a_listener_ends_a_waiting_accept(run):
    async def check(transport, own):
        listening = await transport.listen(own)

        async def accept() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await listening.accept()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            await wait_all_tasks_blocked()
            await listening.aclose()
        with pytest.raises(trio.ClosedResourceError):
            await listening.accept()

    run(check)


def test_an_address_in_use_is_a_wrong_state(run):
    async def check(transport, own):
        listening = await transport.listen(own)
        with pytest.raises(WrongState, match=r"cannot listen on .*: .*address already in use"):
            await transport.listen(listening.address)
        await listening.aclose()

    run(check)


def test_an_address_of_another_host_cannot_be_listened_on(run):
    async def check(transport, own):
        with pytest.raises(WrongState, match="cannot assign requested address"):
            await transport.listen("192.0.2.1:7700")

    run(check)


def test_a_malformed_address_is_refused(run):
    async def check(transport, own):
        with pytest.raises(InvalidRequest, match="write HOST:PORT"):
            await transport.connect("n1")
        with pytest.raises(InvalidRequest, match="write HOST:PORT"):
            await transport.listen("n1:port")

    run(check)

"""The environment of a real process. How its connections behave: `tests/conformance`."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from itertools import pairwise

import pytest
import trio
import trio.lowlevel
import trio.testing

from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.net.tcp.real_environment import (
    ACCEPTS_PER_TURN,
    CONNECT_S_MIN,
    TcpConnection,
    TcpTransport,
    in_thread,
    real_environment,
)
from dynamo_py.net.tcp.sockets import CONNECT_S, KEEPALIVE_S, UNACKED_S, places, split_address
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.runtime.loop.real_clock import RealClock


@pytest.mark.parametrize("host", ["x" * 300, "a..b"])
async def test_a_wrong_host_name_is_named_in_the_error(host):
    with pytest.raises(NodeUnavailable, match="not a host name"):
        await TcpTransport().connect(f"{host}:7700")
    with pytest.raises(WrongState, match="not a host name"):
        await TcpTransport().listen(f"{host}:7700")


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("127.0.0.1:7700", ("127.0.0.1", 7700)),
        ("localhost:0", ("localhost", 0)),
        ("[::1]:65535", ("::1", 65535)),
    ],
)
def test_an_address_is_split_into_host_and_port(address, parts):
    assert split_address(address) == parts


@pytest.mark.parametrize(
    "address", ["", "localhost", ":7700", "host:", "host:port", "host:65536", "host:-1", "host:٣"]
)
def test_a_malformed_address_is_refused(address):
    with pytest.raises(InvalidRequest, match="write HOST:PORT"):
        split_address(address)


def found(*hosts: str) -> list[tuple]:
    """What ``getaddrinfo`` returns for a name with these addresses."""
    return [
        (socket.AF_INET6, 1, 6, "", (host, 1, 0, int(host.startswith("fe80"))))
        if ":" in host
        else (socket.AF_INET, 1, 6, "", (host, 1))
        for host in hosts
    ]


@pytest.mark.parametrize(
    ("hosts", "order"),
    [
        (["10.0.0.1"], ["10.0.0.1"]),
        (["10.0.0.2", "10.0.0.1", "10.0.0.2"], ["10.0.0.2", "10.0.0.1"]),
        (["::2", "::3", "10.0.0.1", "10.0.0.2"], ["::2", "10.0.0.1", "::3", "10.0.0.2"]),
        (["fe80::1"], ["fe80::1%1"]),
    ],
)
def test_addresses_of_both_families_take_turns_each_once(hosts, order):
    tried = places("store:1", found(*hosts))
    assert [place.numeric_host for place in tried] == order
    assert set(tried) == {"store:1"}


def test_a_name_without_an_address_is_refused():
    with pytest.raises(NodeUnavailable, match="no address"):
        places("store:1", [])


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has it")
async def test_the_kernel_ends_both_ends_of_a_connection_that_has_died():
    listening = await TcpTransport().listen("127.0.0.1:0")
    ends = [await TcpTransport().connect(listening.address), await listening.accept()]
    for end in ends:
        assert isinstance(end, TcpConnection)
        option = end._socket.getsockopt
        assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == KEEPALIVE_S
        assert option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == UNACKED_S * 1000
        await end.aclose()
    await listening.aclose()


async def test_blocking_work_runs_in_a_thread_and_its_error_is_raised():
    assert await in_thread(threading.get_ident) != threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        await in_thread(lambda: 1 // 0)


async def test_work_is_done_in_the_event_loop_if_no_thread_can_be_had(monkeypatch, caplog):
    def start(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", start)
    assert await in_thread(threading.get_ident) == threading.get_ident()
    assert "out of threads: ulimit -u is" in caplog.text


async def test_connections_leave_file_descriptors_for_the_node(monkeypatch, caplog):
    environment = real_environment()
    listening = await environment.transport.listen("127.0.0.1:0")
    limits = iter([8, 8_000_000])  # Of the first connection, and of the second one.
    monkeypatch.setattr("dynamo_py.runtime.process_limits.files_max", lambda: next(limits))
    clients = [await TcpTransport().connect(listening.address) for _ in range(2)]
    accepted = await listening.accept()
    assert await clients[0].receive_some(1) == b""
    await accepted.send_all(b"x")
    assert await clients[1].receive_some(1) == b"x"
    ((reason, count),) = environment.take_refusals().items()
    assert (count, environment.take_refusals()) == (1, {})
    assert reason.startswith("out of file descriptors: ulimit -n is")
    assert reason in caplog.text
    for each in (*clients, accepted, listening):
        await each.aclose()


async def test_other_tasks_have_turns_while_connections_are_accepted():
    listening = await TcpTransport().listen("127.0.0.1:0")
    turns = 0

    async def work():
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    with contextlib.ExitStack() as clients:
        for _ in range(20):
            clients.enter_context(socket.create_connection(split_address(listening.address)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            for _ in range(20):
                await (await listening.accept()).aclose()
            nursery.cancel_scope.cancel()
    await listening.aclose()
    assert turns >= 20 // ACCEPTS_PER_TURN - 1  # The last one may still be to come.


async def test_a_cancellation_waits_for_work_in_a_thread():
    may_end, done = threading.Event(), []

    def work() -> None:
        may_end.wait()
        done.append(True)

    with trio.CancelScope() as scope:
        scope.cancel()
        trio.lowlevel.current_trio_token().run_sync_soon(may_end.set)
        await in_thread(work)
    assert done


def test_the_clocks_do_not_stand_still():
    clock = RealClock()
    began = clock.monotonic()
    while clock.monotonic() == began:
        pass
    assert clock.monotonic() > began
    assert clock.wall_ms() > 1_600_000_000_000


def test_two_environments_draw_differently():
    one, other = real_environment(), real_environment()
    assert one.random.getrandbits(128) != other.random.getrandbits(128)


async def test_calls_before_a_wait_are_made_once_and_in_order():
    made = []
    current_phases().send_later(lambda: made.append(1))
    current_phases().send_later(lambda: made.append(2))
    assert made == []
    await trio.lowlevel.checkpoint()
    await trio.lowlevel.checkpoint()
    assert made == [1, 2]


def test_an_error_in_a_call_before_a_wait_ends_the_loop_after_the_other_calls():
    made = []

    def fail():
        raise ValueError("a defect")

    async def main():
        current_phases().send_later(fail)
        current_phases().send_later(lambda: made.append(1))
        await trio.sleep_forever()

    with pytest.raises(trio.TrioInternalError) as caught:
        trio.run(main)
    cause = caught.value.__cause__
    assert isinstance(cause, ExceptionGroup)
    assert cause.subgroup(ValueError) is not None
    assert made == [1]


@pytest.mark.parametrize("host", ["localhost", "[::]"])
async def test_localhost_and_all_addresses_are_those_of_both_families(host):
    transport = TcpTransport()
    hosts = ["127.0.0.1", "localhost"]
    with socket.socket(socket.AF_INET6) as probe, contextlib.suppress(OSError):
        probe.bind(("::1", 0))  # Only where this machine has IPv6.
        hosts.append("[::1]")
    if host == "[::]" and len(hosts) == 2:
        pytest.skip("this machine has no IPv6")
    listening = await transport.listen(f"{host}:0")
    assert listening.address.startswith("[::]:" if host == "[::]" else "127.0.0.1:")
    port = split_address(listening.address)[1]
    for each in hosts:
        caller = await transport.connect(f"{each}:{port}")
        with trio.fail_after(20):
            accepted = await listening.accept()
        await accepted.aclose()
        await caller.aclose()
    await listening.aclose()


async def test_attempts_to_connect_in_vain_have_different_lengths(autojump_clock, monkeypatch):
    async def get_no_answer(host: str, port: int) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(trio, "open_tcp_stream", get_no_answer)
    ends_s = [trio.current_time()]
    for _ in range(10):
        with pytest.raises(NodeUnavailable, match="no answer"):
            await TcpTransport().connect("127.0.0.1:7700")
        ends_s.append(trio.current_time())
    lengths_s = {end_s - begin_s for begin_s, end_s in pairwise(ends_s)}
    assert len(lengths_s) == 10
    assert CONNECT_S_MIN <= min(lengths_s) <= max(lengths_s) <= CONNECT_S


@pytest.mark.skipif(sys.platform != "linux", reason="others do not wait for so many bytes")
async def test_bytes_are_received_once_as_many_have_gathered_as_were_asked_for():
    listening = await TcpTransport().listen("127.0.0.1:0")
    client = await trio.open_tcp_stream(*split_address(listening.address))
    connection = await listening.accept()
    pieces: list[bytes] = []
    connection.gather(3)
    assert not connection.may_contain(b"b")
    async with trio.open_nursery() as receiving:
        receiving.start_soon(connection.receive_each, lambda data: pieces.append(bytes(data)), 100)
        await trio.testing.wait_all_tasks_blocked()
        for byte in (b"a", b"b", b"c"):
            assert pieces == []
            await client.send_all(byte)
            await trio.testing.wait_all_tasks_blocked(0.002)
            assert connection.may_contain(b"b") == (byte == b"b")
        await client.aclose()
    assert pieces == [b"abc"]
    await connection.aclose()
    await listening.aclose()


async def test_a_connection_that_is_accepted_without_an_address_is_skipped(monkeypatch):
    """macOS accepts such a connection if its client has already disconnected."""
    accept, addresses = socket.socket.accept, [("127.0.0.1", 2), None]
    monkeypatch.setattr(socket.socket, "accept", lambda own: (accept(own)[0], addresses.pop()))
    listening = await TcpTransport().listen("127.0.0.1:0")
    address = split_address(listening.address)
    with socket.create_connection(address), socket.create_connection(address):
        connection = await listening.accept()
    await connection.aclose()
    await listening.aclose()
    assert connection.remote == "127.0.0.1:2"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the backlog")
async def test_a_shortened_backlog_keeps_and_counts_its_connections():
    listening = await TcpTransport().listen("127.0.0.1:0")
    async with contextlib.aclosing(listening):
        for _ in range(5):
            await (await TcpTransport().connect(listening.address)).aclose()
        listening.set_pace(1, is_eager=True)
        for left in reversed(range(5)):
            await (await listening.accept()).aclose()
            assert listening.waiting() == left

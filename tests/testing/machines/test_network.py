"""The simulated network: latency, flow control, faults of the network, and crashes."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.sockets import UNACKED_S
from dynamo_py.testing.machines import network as network_module
from dynamo_py.testing.machines.network import BACKLOG, WINDOW_BYTES, LinkDelay, Network

EVEN = LinkDelay(base_s=0.001, jitter_s=0.0, spike_share=0.0)
LOST = "the connection to .* was lost"


class Notes:
    """A trace that keeps its events."""

    def __init__(self) -> None:
        self.noted: list[tuple] = []

    def note(self, kind: str, *facts: str | int | float | bytes) -> None:
        self.noted.append((round(trio.current_time(), 6), kind, *facts))

    def of(self, kind: str) -> list[tuple]:
        return [note for note in self.noted if note[1] == kind]

    def delivered_bytes(self) -> int:
        return sum(size for *_, size in self.of("segment"))


class World:
    """A network with the hosts n1, which connects, and n2, which listens."""

    def __init__(self, seed: int, latency: LinkDelay | None) -> None:
        self.notes = Notes()
        self.network = Network(random.Random(seed), self.notes, latency=latency)
        self.n1 = self.network.transport("n1")
        self.n2 = self.network.transport("n2")

    async def listen(self):
        self.listening = await self.n2.listen("n2:7701")

    async def connected(self):
        """The two ends of a new connection: that of n1 and that of n2."""
        ours = await self.n1.connect("n2:7701")
        return ours, await self.listening.accept()

    @staticmethod
    async def waits_for_ever(call, *arguments) -> bool:
        with trio.move_on_after(1000) as scope:
            await call(*arguments)
        return scope.cancelled_caught

    @staticmethod
    async def receive_exactly(connection, size: int) -> bytes:
        data = b""
        while len(data) < size:
            piece = await connection.receive_some(size - len(data))
            assert piece, "ended early"
            data += piece
        return data

    async def wait_for_ever(self, call, *arguments) -> None:
        assert await self.waits_for_ever(call, *arguments)


@asynccontextmanager
async def running(*, seed: int = 1, latency: LinkDelay | None = None):
    world = World(seed, latency)
    async with trio.open_nursery() as nursery:
        await world.listen()
        yield world
        world.network._check()
        nursery.cancel_scope.cancel()


async def lasts(awaitable_call, *arguments) -> float:
    """How long the call takes, in seconds."""
    began = trio.current_time()
    await awaitable_call(*arguments)
    return trio.current_time() - began


# --- without faults --------------------------------------------------------------------------


async def test_most_segments_take_half_a_millisecond_and_a_few_take_longer(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        took = []
        for _ in range(2000):
            await ours.send_all(b"x")
            took.append(await lasts(theirs.receive_some, 10))
        assert min(took) >= 0.000_2 - 1e-9
        assert 0.000_4 < sum(took) / len(took) < 0.000_8
        assert 0.003 < max(took) < 0.02
        moments = [note[0] for note in world.notes.of("segment")]
        assert all(abs(moment * 10_000 - round(moment * 10_000)) < 1e-6 for moment in moments)


async def test_segments_arrive_in_order_though_their_latencies_differ(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        for number in range(250):
            await ours.send_all(bytes([number]))
        world.network._check()
        assert await world.receive_exactly(theirs, 250) == bytes(range(250))
        assert len({note[0] for note in world.notes.of("segment")}) > 1


async def test_segments_that_are_due_together_arrive_in_the_order_of_sending(autojump_clock):
    async with running(latency=EVEN) as world:
        pairs = [await world.connected() for _ in range(5)]
        order = [3, 1, 4, 0, 2]
        for number in order:
            await pairs[number][0].send_all(bytes(number + 1))
        await trio.sleep(0.01)
        arrived = world.notes.of("segment")
        assert [size - 1 for *_, size in arrived] == order
        assert len({note[0] for note in arrived}) == 1


async def test_a_sender_waits_once_the_window_is_full(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ours.send_all, bytes(3 * WINDOW_BYTES))
            await trio.sleep(100)
            assert world.notes.delivered_bytes() == WINDOW_BYTES
            world.network._check()
            await world.receive_exactly(theirs, 1000)
            await trio.sleep(1)
            assert world.notes.delivered_bytes() == WINDOW_BYTES + 1000
            await world.receive_exactly(theirs, 3 * WINDOW_BYTES - 1000)


async def test_a_connect_waits_while_the_backlog_is_full(autojump_clock):
    async with running() as world:
        for _ in range(BACKLOG):
            assert await lasts(world.n1.connect, "n2:7701") < 0.1
        await trio.sleep(0.1)
        with pytest.raises(NodeUnavailable, match="no answer within 2 s"):
            await world.n1.connect("n2:7701")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.n1.connect, "n2:7701")
            await trio.sleep(0.5)  # The next SYN comes after 1 s.
            await world.listening.accept()
        assert len(world.notes.of("connected")) == BACKLOG + 1


async def test_connections_that_find_the_backlog_full_on_arrival_are_reset(autojump_clock):
    async with running(latency=EVEN) as world:
        connections = []

        async def connect():
            connections.append(await world.n1.connect("n2:7701"))

        async with trio.open_nursery() as nursery:
            for _ in range(BACKLOG + 3):
                nursery.start_soon(connect)
        await trio.sleep(0.1)
        assert len(world.notes.of("connection lost")) == 2 * 3
        world.network._check()


async def test_a_sender_learns_after_a_round_trip_that_its_peer_has_closed(autojump_clock):
    async with running(latency=EVEN) as world:
        ours, theirs = await world.connected()
        await theirs.aclose()
        await ours.send_all(b"into the void")
        await trio.sleep(0.001_9)
        await ours.send_all(b"still unaware")
        await trio.sleep(0.000_2)
        with pytest.raises(NodeUnavailable, match="the connection to n2:7701 was lost"):
            await ours.send_all(b"x")


async def test_a_connect_is_refused_without_a_listener_and_times_out_without_a_machine(
    autojump_clock,
):
    async with running(latency=EVEN) as world:
        began = trio.current_time()
        with pytest.raises(NodeUnavailable, match=r"^connection refused$"):
            await world.n1.connect("n2:1")
        assert trio.current_time() - began == pytest.approx(0.002)
        with pytest.raises(NodeUnavailable, match=r"^no answer within 2 s$"):
            await world.n1.connect("n9:7701")
        assert trio.current_time() - began == pytest.approx(2.002)


# --- blocks, delays, losses --------------------------------------------------------------------


@pytest.mark.parametrize("is_sent_before", [True, False])
async def test_a_block_holds_up_one_direction_until_it_ends(is_sent_before, autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        await trio.sleep(1)
        if is_sent_before:
            await ours.send_all(b"1")
        world.network.block([("n1", "n2")])
        if not is_sent_before:
            await ours.send_all(b"1")
        await ours.send_all(b"2")
        await theirs.send_all(b"free")
        assert await ours.receive_some(10) == b"free"
        await trio.sleep(0.7)
        world.network._check()
        assert len(world.notes.of("segment")) == 1
        world.network.end_all()
        await ours.send_all(b"3")
        # Sent again 0.2, 0.6 and 1.4 s after the loss.
        assert await lasts(world.receive_exactly, theirs, 2) == pytest.approx(0.7, abs=0.01)
        assert await world.receive_exactly(theirs, 1) == b"3"


async def test_a_sender_loses_its_connection_after_a_long_block_and_its_peer_does_not(
    autojump_clock,
):
    async with running() as world:
        ours, theirs = await world.connected()
        await trio.sleep(1)
        world.network.block([("n1", "n2")])
        began = trio.current_time()
        await ours.send_all(b"x")
        with pytest.raises(NodeUnavailable, match=LOST):
            await ours.receive_some(10)
        assert trio.current_time() - began == pytest.approx(UNACKED_S)
        world.network._check()
        world.network.end_all()
        assert await world.waits_for_ever(theirs.receive_some, 10)
        await theirs.send_all(b"are you there?")
        with pytest.raises(NodeUnavailable, match=LOST):
            await theirs.receive_some(10)


async def test_two_short_blocks_do_not_add_up(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        for number in range(5):
            world.network.block([("n1", "n2")])
            await ours.send_all(bytes([number]))
            await trio.sleep(1.2)
            world.network.end_all()
            assert await theirs.receive_some(10) == bytes([number])


async def test_without_a_limit_the_pauses_between_retransmissions_double_up_to_two_minutes(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(network_module, "UNACKED_S", 900.0)
    async with running() as world:
        ours, theirs = await world.connected()
        for cut_s, arrives_s in ((17, 25.4), (90, 102.2), (300, 324.6)):
            world.network.block([("n1", "n2")])
            await ours.send_all(b"x")
            await trio.sleep(cut_s)
            world.network.end_all()
            late_s = await lasts(theirs.receive_some, 10)
            assert cut_s + late_s == pytest.approx(arrives_s, abs=0.1)


async def test_a_firewall_that_forgets_connections_lets_only_new_ones_pass(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        world.network.forget_connections("n2", "n1")
        began = trio.current_time()
        await ours.send_all(b"x")
        fresh, accepted = await world.connected()
        await fresh.send_all(b"y")
        assert await accepted.receive_some(10) == b"y"
        with pytest.raises(NodeUnavailable, match=LOST):
            await ours.receive_some(10)
        assert trio.current_time() - began == pytest.approx(UNACKED_S)
        assert await world.waits_for_ever(theirs.receive_some, 10)


@pytest.mark.parametrize("direction", [("n1", "n2"), ("n2", "n1")])
async def test_a_connect_succeeds_if_a_block_ends_before_its_second_syn(direction, autojump_clock):
    async with running() as world:
        world.network.block([direction])
        began = trio.current_time()
        with pytest.raises(NodeUnavailable, match="no answer within 2 s"):
            await world.n1.connect("n2:7701")
        assert trio.current_time() - began == pytest.approx(2.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.connected)
            await trio.sleep(0.9)
            world.network.end_all()
        assert trio.current_time() - began == pytest.approx(3.0, abs=0.01)


async def test_a_delay_affects_one_direction_until_it_ends(autojump_clock):
    async with running(latency=EVEN) as world:
        ours, theirs = await world.connected()
        world.network.slow({("n1", "n2"): 0.5})
        await ours.send_all(b"x")
        assert await lasts(theirs.receive_some, 10) == pytest.approx(0.501)
        await theirs.send_all(b"x")
        assert await lasts(ours.receive_some, 10) == pytest.approx(0.001)
        world.network.end_all()
        await ours.send_all(b"x")
        assert await lasts(theirs.receive_some, 10) == pytest.approx(0.001)


async def test_a_lost_segment_arrives_late_and_holds_up_those_behind_it(autojump_clock):
    async with running(latency=EVEN) as world:
        ours, theirs = await world.connected()
        world.network.lose([("n1", "n2")], 0.5)
        for number in range(40):
            await ours.send_all(bytes([number]))
        world.network.end_all()
        await ours.send_all(b"\xff")
        sent_at = trio.current_time()
        assert await world.receive_exactly(theirs, 41) == bytes([*range(40), 0xFF])
        late = [round(note[0] - sent_at, 3) for note in world.notes.of("segment")]
        assert late == sorted(late)
        assert set(late) <= {0.001, 0.201, 0.601, 1.401}
        assert len(set(late)) > 1
        assert late[-1] == late[-2]


async def test_the_trace_has_each_change_of_a_direction_once(autojump_clock):
    async with running() as world:
        network, direction = world.network, ("n1", "n2")
        for _ in range(2):
            network.block([direction])
            network.lose([direction], 0.1)
            network.cut_off("n2", silently=True)
        network.slow({direction: 1.0})
        network.end_all()
        network.end_all()
        kinds = [note[1] for note in world.notes.noted]
        assert kinds == [
            *("boot", "boot"),
            *("block", "lose", "cut off", "slow"),
            *("unblock", "lose", "slow"),
        ]


async def test_a_cancelled_connect_leaves_no_connection(autojump_clock):
    async with running() as world:
        world.network.block([("n1", "n2")])
        with trio.move_on_after(1):
            await world.n1.connect("n2:7701")
        world.network.end_all()
        with trio.move_on_after(0.000_1):
            await world.n1.connect("n2:7701")
        await trio.sleep(5)
        assert not world.notes.of("connected")
        assert not world.network.events._entries
        with trio.move_on_after(1) as scope:
            await world.listening.accept()
        assert scope.cancelled_caught
        await wait_all_tasks_blocked()


# --- crashes -----------------------------------------------------------------------------------


async def test_a_crashed_process_resets_its_peers_and_refuses_connects(autojump_clock):
    async with running(latency=EVEN) as world:
        ours, _ = await world.connected()
        world.network.cut_off("n2", silently=False)
        with pytest.raises(NodeUnavailable, match=LOST):
            await ours.receive_some(10)
        assert trio.current_time() < 0.01
        with pytest.raises(NodeUnavailable, match="connection refused"):
            await world.n1.connect("n2:7701")


async def test_a_machine_without_power_answers_nothing_until_it_boots_again(autojump_clock):
    async with running() as world:
        ours, _ = await world.connected()
        await trio.sleep(1)
        world.network.cut_off("n2", silently=True)
        assert await world.waits_for_ever(ours.receive_some, 10), "no reset was sent"
        await ours.send_all(b"vanishes")
        with pytest.raises(NodeUnavailable, match="no answer within 2 s"):
            await world.n1.connect("n2:7701")
        world.network.transport("n2")
        await ours.send_all(b"to the next boot")
        with pytest.raises(NodeUnavailable, match=LOST):
            with trio.fail_after(1.5):
                await ours.receive_some(10)
        with pytest.raises(NodeUnavailable, match="connection refused"):
            await world.n1.connect("n2:7701")


@pytest.mark.parametrize("is_sent_before", [True, False])
async def test_a_connection_with_a_full_window_is_lost_soon_after_its_peer_loses_power(
    is_sent_before, autojump_clock
):
    async with running() as world:
        ours, _ = await world.connected()
        async with trio.open_nursery() as nursery:
            if is_sent_before:
                await ours.send_all(bytes(WINDOW_BYTES))
                nursery.start_soon(waits_lost, ours)
                await trio.sleep(100)
            began = trio.current_time()
            world.network.cut_off("n2", silently=True)
            if not is_sent_before:
                nursery.start_soon(waits_lost, ours)
        assert trio.current_time() - began == pytest.approx(UNACKED_S, abs=0.01)


async def waits_lost(connection):
    with pytest.raises(NodeUnavailable, match=LOST):
        await connection.send_all(bytes(2 * WINDOW_BYTES))


async def test_the_first_of_the_segments_that_a_crashed_process_had_in_flight_arrive(
    autojump_clock,
):
    arrived = set()
    for seed in range(100):
        async with running(seed=seed) as world:
            ours, theirs = await world.connected()
            for number in range(3):
                await theirs.send_all(bytes([number]))
            world.network.cut_off("n2", silently=bool(seed % 2))
            data = b""
            with trio.move_on_after(5):
                try:
                    while piece := await ours.receive_some(10):
                        data += piece
                except NodeUnavailable:
                    assert not seed % 2
            assert data == bytes(range(len(data)))
            arrived.add((seed % 2, len(data)))
    assert arrived == {(kind, size) for kind in (0, 1) for size in range(4)}


@pytest.mark.parametrize("is_silent", [True, False])
async def test_a_kernel_still_sends_after_a_crash_but_not_after_a_power_failure(
    is_silent, autojump_clock
):
    async with running() as world:
        ours, theirs = await world.connected()
        world.network.block([("n2", "n1")])
        await theirs.send_all(b"closed in time")
        await theirs.aclose()
        await trio.sleep(1)
        world.network.cut_off("n2", silently=is_silent)
        world.network.end_all()
        with trio.move_on_after(100) as scope:
            assert await world.receive_exactly(ours, 14) == b"closed in time"
            assert await ours.receive_some(10) == b""
        assert scope.cancelled_caught == is_silent


async def test_the_sockets_of_a_crashed_process_do_nothing_and_raise_nothing(autojump_clock):
    async with running() as world:
        ours, theirs = await world.connected()
        await ours.send_all(b"unread")
        await trio.sleep(1)
        waiting = [
            (world.n2.connect, "n1:1"),
            (world.n2.listen, "n2:7702"),
            (world.listening.accept,),
            (theirs.receive_some, 10),
        ]
        before = len(world.notes.of("connected"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.wait_for_ever, world.n2.connect, "n1:1")
            nursery.start_soon(world.wait_for_ever, world.listening.accept)
            await trio.sleep(0.000_1)
            world.network.cut_off("n2", silently=False)
            again = world.network.transport("n2")
            listening = await again.listen("n2:7701")
            await theirs.send_all(bytes(10 * WINDOW_BYTES))
            await theirs.aclose()
            await world.listening.aclose()
            assert listening.address == "n2:7701"
            assert await world.n1.connect("n2:7701"), "the old boot has closed the new listener"
            for call in waiting:
                nursery.start_soon(world.wait_for_ever, *call)
        assert len(world.notes.of("connected")) == before + 1
        assert not [n for n in world.notes.of("segment") if n[2] == "n2:7701"]


async def test_a_new_boot_cuts_off_the_one_before_it(autojump_clock):
    async with running() as world:
        ours, _ = await world.connected()
        world.network.transport("n2")
        with pytest.raises(NodeUnavailable, match=LOST):
            await ours.receive_some(10)
        assert not world.network.machine("n2").boot.connections


async def test_bytes_trickle_through_a_throttled_route_that_connections_share(autojump_clock):
    async with running(latency=EVEN) as world:
        (bulk, bulk_end), (small, small_end) = await world.connected(), await world.connected()
        world.network.throttle([("n1", "n2")], 200_000)
        await bulk.send_all(bytes(400_000))
        await small.send_all(b"x")
        assert await lasts(small_end.receive_some, 1) < 0.02
        assert 1.95 < await lasts(world.receive_exactly, bulk_end, 400_000) < 2.05
        assert max(size for *_, size in world.notes.of("segment")) == 2000

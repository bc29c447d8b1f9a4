"""Under random faults a reader gets everything that was sent, or a prefix and an error."""

from __future__ import annotations

import random

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.environment import Connection
from dynamo_py.testing.machines import network as network_module
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.machines.virtual_time import Scheduler, run_in_virtual_time

HOSTS = ("n1", "n2")


@pytest.fixture(autouse=True, scope="module")
def no_connection_is_lost_by_a_block():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(network_module, "UNACKED_S", 60.0)
        yield


class Stream:
    """One direction of a connection, with what was sent and what was received."""

    def __init__(self, sender: Connection, reader: Connection, draw: random.Random) -> None:
        self._sender = sender
        self._reader = reader
        self._draw = random.Random(draw.getrandbits(64))
        self.sent = bytearray()
        self.received = bytearray()
        self.end = "none"

    async def send(self) -> None:
        try:
            for _ in range(self._draw.randrange(15)):
                largest = self._draw.choice([1, 100, 5_000, 600_000])
                data = self._draw.randbytes(self._draw.randint(1, largest))
                self.sent += data
                await self._sender.send_all(data)
                await trio.sleep(self._draw.choice([0, 0, 0.0001, 0.3]))
        except NodeUnavailable:
            return

    async def receive(self) -> None:
        try:
            while data := await self._reader.receive_some(self._draw.choice([1000, 50_000, 10**6])):
                self.received += data
                if self._draw.random() < 0.1:
                    await trio.sleep(self._draw.random() * 0.1)
            self.end = "end"
        except NodeUnavailable:
            self.end = "lost"


class Run:
    """Three connections between two hosts, under faults that all end."""

    def __init__(self, seed: int) -> None:
        self.draw = random.Random(f"{seed}/test")
        self.trace = TraceHash(trio.current_time)
        self.network = Network(random.Random(f"{seed}/network"), self.trace)
        self.is_harmful = False

    async def main(self) -> None:
        async with trio.open_nursery() as nursery:
            n1, n2 = (self.network.transport(host) for host in HOSTS)
            listening = await n2.listen("n2:1")
            streams = []
            for _ in range(3):
                ours = await n1.connect("n2:1")
                theirs = await listening.accept()
                there = Stream(ours, theirs, self.draw)
                back = Stream(theirs, ours, self.draw)
                streams += [there, back]
                nursery.start_soon(self.talk, ours, there, back)
                nursery.start_soon(self.talk, theirs, back, there)
            await self.cause_faults()
            await trio.sleep(200)
            for stream in streams:
                self.check(stream)
            self.network._check()
            nursery.cancel_scope.cancel()

    async def talk(self, connection: Connection, sends: Stream, receives: Stream) -> None:
        """Sends everything, then closes the connection once everything must have arrived."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receives.receive)
            await sends.send()
            await trio.sleep(100)
            await connection.aclose()

    async def cause_faults(self) -> None:
        draw, network = self.draw, self.network
        for _ in range(draw.randrange(12)):
            source, target = draw.sample(HOSTS, 2)
            fault = draw.choice(["block", "slow", "lose", "throttle", "heal", "crash"])
            if fault == "block":
                network.block([(source, target)])
            elif fault == "slow":
                network.slow({(source, target): draw.random() * 0.1})
            elif fault == "lose":
                network.lose([(source, target)], draw.random() * 0.5)
            elif fault == "throttle":
                network.throttle([(source, target)], draw.choice([1e5, 1e7]))
            elif fault == "heal":
                network.end_all()
            elif draw.random() < 0.4:
                self.is_harmful = True
                network.cut_off(source, silently=draw.random() < 0.5)
            network._check()
            await trio.sleep(draw.random() * draw.choice([0.001, 0.1, 1.2]))
            network._check()
        network.end_all()

    def check(self, stream: Stream) -> None:
        assert stream.sent.startswith(stream.received)
        if stream.end == "end":
            assert stream.received == stream.sent
        if not self.is_harmful:
            assert stream.received == stream.sent
            assert stream.end in ("end", "lost")


def run_seed(seed: int) -> str:
    """Runs a seed, and returns the digest of its trace."""

    async def main(scheduler: Scheduler) -> str:
        run = Run(seed)
        await run.main()
        return run.trace.digest

    return run_in_virtual_time(main, seed=seed)


@pytest.mark.slow
@settings(max_examples=50)
@given(seed=st.integers(0, 2**32))
def test_a_reader_gets_all_bytes_or_a_prefix_and_an_error(seed):
    run_seed(seed)


def test_the_seed_decides_the_trace():
    digests = [run_seed(seed) for seed in (1, 2, 1)]
    assert digests[0] == digests[2] != digests[1]

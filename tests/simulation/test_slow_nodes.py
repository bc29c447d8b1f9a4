"""Gets stay fast while one node of three is slow or has stopped, once that is noticed.

In virtual time computing takes no time: all latency comes from the network, the faults and waits.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from dynamo_py.testing.simulation import USER, Simulation

READERS = 4
KEYS = 100
PAUSE_S = 0.008
"""The pause between two gets of a reader: all readers together get 400 keys a second."""
SLOWED_S = 0.1
HEALTHY_S, NOTICED_S, FAULTY_S, RECOVERED_S = 0.5, 1.0, 1.5, 2.0
SLOWEST_S = 0.025
"""Once the fault is noticed a get takes less: the wait before a hedged read, and the answer."""

Fault = Callable[[Simulation], None]


def slow_for_all(sim: Simulation) -> None:
    """Slows node 1 for its peers and for the client."""
    one, *others = [*(host.name for host in sim.hosts), USER]
    pairs = [pair for name in others for pair in ((one, name), (name, one))]
    sim.network.slow(dict.fromkeys(pairs, SLOWED_S / 2))


def stop(sim: Simulation) -> None:
    sim.pause(1)


def end(sim: Simulation) -> None:
    sim.heal()
    sim.resume(1)


class Readers:
    """Tasks that get keys again and again, and measure how long that takes."""

    def __init__(self, sim: Simulation) -> None:
        self._bucket = sim.store.bucket("b")
        self._took_s: list[float] = []
        self.is_done = False

    async def write(self) -> None:
        for k in range(KEYS):
            await self._bucket.put(f"k{k}", b"v", timeout=30)

    async def read(self, number: int) -> None:
        turn = number
        while not self.is_done:
            began_s, took_s = trio.current_time(), self._took_s
            found = await self._bucket.get(f"k{turn % KEYS}", timeout=5)
            assert found.values == (b"v",)
            took_s.append(trio.current_time() - began_s)
            await trio.sleep(PAUSE_S)
            turn += READERS

    async def during(self, seconds: float) -> list[float]:
        """The sorted latencies of the gets that begin in the next ``seconds``."""
        took_s = self._took_s = []
        await trio.sleep(seconds)
        return sorted(took_s)


def p99(took_s: list[float]) -> float:
    return took_s[len(took_s) * 99 // 100]


def passed_over(sim: Simulation) -> float:
    return sum(n.metrics()["reads_around_slow_total"] for n in sim.nodes.values())


@pytest.mark.slow
@pytest.mark.parametrize("fault", [slow_for_all, pytest.param(stop, marks=pytest.mark.long)])
def test_gets_are_fast_again_once_a_slow_node_is_noticed(fault: Fault):
    async def main(sim: Simulation) -> None:
        readers = Readers(sim)
        await readers.write()
        async with trio.open_nursery() as nursery:
            for number in range(READERS):
                nursery.start_soon(readers.read, number)
            await readers.during(HEALTHY_S)
            assert passed_over(sim) == 0, "all nodes are fast"
            healthy = await readers.during(HEALTHY_S)
            fault(sim)
            await readers.during(NOTICED_S)
            faulty = await readers.during(FAULTY_S)
            assert passed_over(sim) > 0
            end(sim)
            await readers.during(RECOVERED_S)
            before = passed_over(sim)
            await readers.during(HEALTHY_S)
            assert passed_over(sim) == before, "the node is fast again"
            readers.is_done = True
        assert p99(faulty) < 3 * p99(healthy)
        assert faulty[-1] < SLOWEST_S

    Simulation(nodes=3, seed=1).run(main)

"""Background work finishes on links with little bandwidth, and disturbs nothing else."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from itertools import permutations, product

import pytest
import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.home.takeover import HomeTakeover
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing import Simulation
from dynamo_py.wire.peer.regions import RegionPuts
from dynamo_py.wire.peer.replicas import HandOff, ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.tombstones import Flush

pytestmark = pytest.mark.slow

MB = 1_000_000
JOBS = ("hints", "anti-entropy", "read repair", "join", "rebuild", "stream", "catch-up")


@dataclass
class Trial:
    """One job that moves ``count`` values, while a client makes small calls."""

    job: str
    size_bytes: int
    count: int
    mbit_per_s: float
    round_trip_s: float
    moved_bytes: int = 0
    failed_calls: int = 0
    false_deaths: int = 0
    took_s: float = 0.0

    def run(self) -> Trial:
        assert self.job in JOBS
        self.is_far = self.job in ("stream", "catch-up")
        regions = {"eu": 2, "us": 2} if self.is_far else None
        nodes, replicas = 4 if self.job == "hints" else 3, 2 if regions else 3
        self.sim = Simulation(1, nodes, replicas=replicas, partitions=8, regions=regions, far_s=0)
        self.sim.run(self.main)
        return self

    async def main(self, sim: Simulation) -> None:
        self.bucket = sim.store.bucket("large")
        if self.job in ("hints", "anti-entropy", "read repair"):
            sim.crash(3)
        elif self.job == "catch-up":
            sim.cut("us")
        await trio.sleep(8)
        if self.job != "stream":
            await self.write()
            await trio.sleep(6)
        sim.heal()
        self.narrow()
        began_s = sim.now
        async with background() as nursery:
            nursery.start_soon(self.call)
            await self.start()
            nursery.start_soon(self.watch)
            with trio.fail_after(400):
                while not self.is_finished():  # noqa: ASYNC110
                    await trio.sleep(0.5)
            self.took_s = sim.now - began_s
            before = -MB
            while self.moved_bytes - before > MB / 10:  # Needless copies are still on their way.
                before = self.moved_bytes
                await trio.sleep(3)

    async def write(self) -> None:
        value = random.Random(1).randbytes(self.size_bytes)
        for number in range(self.count):
            await self.bucket.put(f"large{number}", value)
        keys = [b"large\0large%d" % number for number in range(self.count)]
        replicas = [node.replica for node in self.sim.nodes.values()]
        places = product(range(8), keys)
        self.written = [place for place in places if any(each.get(*place) for each in replicas)]
        assert len(self.written) == self.count

    def narrow(self) -> None:
        """Give each pair of nodes its own line, or both regions a single one."""
        network = self.sim.network
        sides = [["n1", "n2"], ["n3", "n4"]] if self.is_far else [["n1"], ["n2"], ["n3"], ["n4"]]
        narrowed = set()
        for sources, targets in permutations(sides, 2):
            pairs = list(product(sources, targets))
            narrowed.update(pairs)
            network.slow(dict.fromkeys(pairs, self.round_trip_s / 2))
            if self.mbit_per_s:
                network.throttle(pairs, self.mbit_per_s * MB / 8)

        def count(source: str, target: str, data: bytes) -> None:
            if (source[:2], target[:2]) in narrowed:
                self.moved_bytes += len(data)

        network.on_send = count

    async def start(self) -> None:
        if self.job == "stream":
            await self.write()
        elif self.job == "join":
            self.sim.add()
        elif self.job == "rebuild":
            self.sim.wipe("n3")
        self.sim.restart(3)
        await trio.sleep(3)
        if self.job == "read repair":
            await self.bucket.get("large0", r=3, timeout=120)

    def is_finished(self) -> bool:
        nodes = self.sim.nodes.values()
        if not self.sim.has_tokens_in_place() or len(nodes) < len(self.sim.hosts):
            return False
        for node in nodes:
            own = node.view.placement.partitions_of(node.view.me)
            if not own or node.replica.hints.targets():
                return False
            if any(at in own and node.replica.get(at, key) is None for at, key in self.written):
                return False
        return True

    async def call(self) -> None:
        small = self.sim.store.bucket("small")
        await trio.sleep(3)
        while True:
            try:
                await small.put(key := str(self.sim.now), b"x")
                await small.get(key)
            except DynamoError:
                self.failed_calls += 1
            await trio.sleep(1)

    async def watch(self) -> None:
        before: set[tuple[int, bytes]] = set()
        while True:
            up = {(k, other) for k, node in self.sim.nodes.items() for other in node.view.up}
            self.false_deaths += len(before - up)
            before = up
            await trio.sleep(0.2)


@pytest.mark.parametrize(
    ("job", "size_bytes", "count"),
    [("hints", MB, 12), ("anti-entropy", MB, 12), ("stream", 8 * MB, 1)],
)
def test_a_slow_link_causes_no_failures_and_no_repetitions(job, size_bytes, count):
    unlimited, narrow = (Trial(job, size_bytes, count, mbit, 0.3).run() for mbit in (0, 5))
    assert (narrow.failed_calls, narrow.false_deaths) == (0, 0)
    assert size_bytes < narrow.moved_bytes <= 1.2 * unlimited.moved_bytes


def test_a_flush_covers_a_record_that_is_unanswered_on_a_bulk_link():
    async def main(sim: Simulation) -> None:
        sender, receiver = sim.nodes.values()
        peers, view, node = sender.background.context.peers, sender.view, receiver.view.me
        await sim.store.bucket("b").put("k", bytes(MB // 2))
        record = sender.replica.get(view.partition_of(b"b\0k"), b"b\0k")
        assert record
        partition, key = view.partition_of(b"b\0late"), b"b\0late"
        sim.network.throttle([("n1", "n2")], 50_000)
        hint = HandOff(partition, key, view.placement.digest(partition), record)
        peers.ask(view, node, hint, wait_s=10, on_reply=ignore)
        await trio.sleep(0.1)
        (bulk,) = sender.links._bulk.values()
        bulk.link.sweep(math.inf)  # The request times out, but its bytes keep moving.
        with pytest.raises(DynamoError):
            await ask(peers, view, node, Flush())
        await trio.sleep(2)
        await ask(peers, view, node, Flush())
        await trio.sleep(12)
        assert receiver.replica.get(partition, key) is None

    Simulation(1, 2, replicas=2, partitions=8).run(main)


@pytest.mark.parametrize("regions", [None, {"eu": 1, "us": 2}])
def test_steady_writes_on_a_slow_link_do_not_defer_repairs_between_other_nodes(regions):
    async def main(sim: Simulation) -> None:
        writer, source, target = sim.nodes.values()
        peers, view = writer.background.context.peers, writer.view
        records = {}
        for name, size_bytes in (("large", 20_000), ("small", 1)):
            await sim.store.bucket("b").put(name, bytes(size_bytes), w="all")
            key = b"b\0" + name.encode()
            records[name] = writer.replica.get(view.partition_of(key), key) or b""
        sim.network.throttle([("n1", "n2"), ("n1", "n3")], 50_000)
        at = view.partition_of(b"b\0large")
        put = ReplicaPut(at, b"b\0large", view.placement.digest(at), records["large"])
        write = RegionPuts(view.me, [(at, put.key, put.record)]) if regions else ReplicaPuts([put])
        lost = view.partition_of(b"b\0lost"), b"b\0lost"
        for second in range(15):
            for node in (source, target):
                peers.ask(view, node.view.me, write, wait_s=30 if regions else 5, on_reply=ignore)
            if second == 2:
                source.replica.merge([ReplicaPut(*lost, 0, records["small"])], ignore)
            await trio.sleep(1)
        assert target.replica.get(*lost)
        assert not target.background.context.intake.has_other_source(source.view.me)

    Simulation(1, 3, partitions=8, regions=regions).run(main)


def test_the_home_moves_although_its_last_writes_take_longer_than_a_timeout(monkeypatch):
    values = {f"k{number}": random.Random(number).randbytes(100_000) for number in range(24)}
    sim = Simulation(1, 2, replicas=1, partitions=32, regions={"eu": 1, "us": 1})
    claim = HomeTakeover._claim

    async def claim_late(takeover, view):
        claiming.set()
        await written.wait()
        return await claim(takeover, view)

    async def main(sim: Simulation) -> None:
        sim.network.throttle([("n1", "n2")], 62_500)
        await sim.store.admin.set_home("us")
        await claiming.wait()
        await sim.store.bucket("strong/b").overwrite_many(values)
        written.set()
        with trio.fail_after(200):
            while (view := sim.nodes[2].view).regions.deciding != view.region:
                assert len(view.up) == 2
                await trio.sleep(0.5)
        async with sim.client("reader", region="us") as store:
            for key, value in values.items():
                assert (await store.bucket("strong/b").get(key)).one() == value

    claiming, written = trio.Event(), trio.Event()
    monkeypatch.setattr(HomeTakeover, "_claim", claim_late)
    sim.run(main)

"""A cluster of each release is upgraded node by node, and back, while its clients go on."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from decimal import Decimal
from itertools import pairwise
from pathlib import Path

import pytest
import trio

import dynamo_py
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.levels import RELEASES
from ports import free_ports

ROOT = Path(__file__).resolve().parents[2]
RELEASED = ("ec85b52", "4aae3d3", "cfbaeca")
WITH_STRONG_BUCKETS = ("cfbaeca",)
NODES = 3

CLIENT = """
import json, os, sys, threading
import trio, dynamo_py

async def main():
    done, failed, number = {}, [], 0
    stopped = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopped.set()), daemon=True).start()
    async with dynamo_py.connect(*sys.argv[1:]) as store:
        bucket = store.bucket("load")
        print("ready", flush=True)
        while not stopped.is_set():
            number += 1
            key, value = f"{os.getpid()}-{number % 50}", str(number)
            try:
                await bucket.overwrite(key, value.encode())
                done[key] = value
                found = await bucket.get(key)
                if found.one() != value.encode():
                    failed.append(f"{key} is {found.one()}, not {value}")
            except dynamo_py.DynamoError as error:
                failed.append(repr(error))
            await trio.sleep(0.01)  # Leaves the processors to the nodes that start.
    print(json.dumps([number, done, failed]))

trio.run(main)
"""

STRONG_CLIENT = """
import json, sys, threading, time
import trio, dynamo_py

async def main():
    numbers, updates, leases, failed = [], 0, [], []
    stopped = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopped.set()), daemon=True).start()
    async with dynamo_py.connect(*sys.argv[1:]) as store:
        bucket = store.bucket("strong/load", codec="json")
        print("ready", flush=True)
        while not stopped.is_set():
            try:
                numbers.append(await bucket.counter("added").add(1, timeout=30))
                await bucket.update("updated", lambda count: (count or 0) + 1, timeout=30)
                updates += 1
                async with store.lock("shared", ttl=60, wait=60) as lease:
                    taken = time.monotonic()
                    await lease.renew(timeout=30)
                    leases.append([taken, time.monotonic(), lease.token])
            except dynamo_py.DynamoError as error:
                failed.append(repr(error))
            await trio.sleep(0.05)
    print(json.dumps(dict(numbers=numbers, updates=updates, leases=leases, failed=failed)))

trio.run(main)
"""

FINDING_CLIENT = """
import json, sys
from dynamo_py.sync import connect

with connect(*sys.argv[1:]) as store:
    people = store.bucket("people")
    queries = (("n", 0, 99), ("price", "0", "9"), ("at",))
    print(json.dumps([[each.key for each in people.find(*q, timeout=60)] for q in queries]))
"""


@pytest.fixture(scope="module", params=RELEASED)
def commit(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def released(commit, tmp_path_factory) -> Path:
    """The source of a release, out of this repository's history."""
    archive = subprocess.run(
        ["git", "archive", commit, "dynamo_py", "ring", "gossip", "tools/dyn_cli"],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        pytest.skip("needs the repository's history")
    place = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-x", "-C", place], input=archive.stdout, check=True)
    return place


class Cluster:
    """Three node processes, each run from one of two source trees."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.directory = directory
        self.base_port = base_port
        self.running: dict[int, subprocess.Popen] = {}

    def address(self, number: int, role: int = 0) -> str:
        return f"127.0.0.1:{self.base_port + 10 * number + role}"

    @property
    def addresses(self) -> list[str]:
        return [self.address(number) for number in range(NODES)]

    def start(self, number: int, source: Path) -> None:
        command = [sys.executable, "-m", "dyn_cli", "node", "run", "--name", f"n{number}"]
        command += ["--data", str(self.directory / f"n{number}"), "--partitions", "16"]
        command += ["--listen", self.address(number), "--peer-listen", self.address(number, 1)]
        if number:
            command += ["--seed", self.address(0, 1)]
        with open(self.directory / f"n{number}.log", "a") as log:
            self.running[number] = subprocess.Popen(
                command, env=environment(source), stdout=log, stderr=log, cwd=self.directory
            )

    def stop(self, number: int) -> None:
        process = self.running.pop(number)
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0

    def kill_all(self) -> None:
        for process in self.running.values():
            process.kill()
            process.wait()

    async def wait_ready(self, release: str = "") -> Status:
        """Wait until every node has all its data, agrees with the others, and has ``release``."""
        with trio.fail_after(120):
            while True:
                assert all(node.poll() is None for node in self.running.values()), "see the logs"
                try:
                    async with dynamo_py.connect(*self.addresses) as store:
                        found = await store.admin.status()
                        up = [node for node in found.nodes if node.state == "up"]
                        is_settled = found.converged and not found.waiting_for
                        if len(up) == NODES and is_settled and release in ("", found.release):
                            return found
                except dynamo_py.DynamoError:
                    pass
                await trio.sleep(0.1)


def environment(source: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": f"{source}:{source / 'tools'}"}


def client_of(source: Path, program: str, addresses: list[str]) -> subprocess.Popen:
    """Writes and reads until its standard input is closed, then reports."""
    return subprocess.Popen(
        [sys.executable, "-c", program, *addresses],
        cwd=source,  # `python -c` imports from its working directory first.
        env=environment(source),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


async def wait_for_strong_progress(cluster: Cluster) -> None:
    """Wait until the strong clients have made several more rounds."""
    async with dynamo_py.connect(*cluster.addresses) as store:
        counter = store.bucket("strong/load").counter("added")
        wanted = await counter.value(timeout=30) + 10
        with trio.fail_after(60):
            while await counter.value(timeout=30) < wanted:  # noqa: ASYNC110 - another process
                await trio.sleep(0.1)


async def check_strong_reports(cluster: Cluster, reports: list[dict]) -> None:
    """Each change was applied exactly once, and the lock had one holder at a time."""
    assert [report["failed"] for report in reports] == [[], []]
    assert all(report["leases"] for report in reports)
    numbers = sorted(number for report in reports for number in report["numbers"])
    assert numbers == list(range(1, len(numbers) + 1))
    async with dynamo_py.connect(*cluster.addresses) as store:
        updated = await store.bucket("strong/load", codec="json").get("updated")
    assert updated.one() == sum(report["updates"] for report in reports)
    leases = sorted(lease for report in reports for lease in report["leases"])
    for (_, ended, token), (taken, _, next_token) in pairwise(leases):
        assert ended < taken
        assert token < next_token


@pytest.mark.long
async def test_a_cluster_is_upgraded_node_by_node_and_back(commit, released, tmp_path):
    has_strong = commit in WITH_STRONG_BUCKETS
    cluster = Cluster(tmp_path, free_ports(nodes=NODES))
    with ExitStack() as stack:
        stack.callback(cluster.kill_all)
        for number in range(NODES):
            cluster.start(number, released)
        await cluster.wait_ready()
        clients = [
            stack.enter_context(client_of(source, program, cluster.addresses))
            for program in ((CLIENT, STRONG_CLIENT) if has_strong else (CLIENT,))
            for source in (released, ROOT)
        ]
        assert [client.stdout.readline() for client in clients] == ["ready\n"] * len(clients)
        for source, release in ((ROOT, RELEASES[-1]), (released, "")):
            for number in range(NODES):
                await trio.to_thread.run_sync(cluster.stop, number)
                cluster.start(number, source)
                await cluster.wait_ready()
                if has_strong:
                    await wait_for_strong_progress(cluster)
            await cluster.wait_ready(release)
        reports = [json.loads(client.communicate(timeout=60)[0]) for client in clients]
        for operations, done, failed in reports[:2]:
            assert operations > 50
            assert done
            assert failed == []
        if has_strong:
            await check_strong_reports(cluster, reports[2:])


async def write_indexed(store: dynamo_py.Store, keys: str) -> None:
    """Give the keys values that ascend in this order, but whose texts do not."""
    for number, key in enumerate(keys):
        value = {
            "n": number,
            "price": f"{8 + number}.50",
            "at": f"2027-01-05T{12 - number:02}:00:00-{2 * number:02}:00",
            "url": "u" * 300 + str(number),
        }
        await store.bucket("people", codec="json").overwrite(key, value, timeout=30)
        await store.bucket("prices", codec="cbor").overwrite(
            key, {"n": Decimal(number)}, timeout=30
        )


async def check_indexes(cluster: Cluster, released: Path, keys: str, *, is_upgraded: bool) -> None:
    """Query with both releases' clients. ``is_upgraded`` is true if any node is upgraded."""
    with client_of(released, FINDING_CLIENT, cluster.addresses) as client:
        found = json.loads(client.communicate(timeout=120)[0])
    assert ["".join(each) for each in found] == [keys, keys[2:] + keys[0], keys[::-1]]
    async with dynamo_py.connect(*cluster.addresses) as store:

        async def find(bucket: str, *asked: object) -> str:
            results = store.bucket(bucket).find(*asked, timeout=60)
            return "".join([each.key async for each in results])

        await store.admin.status()
        assert await find("people", "n", 1, None) == keys[1:]
        assert await find("people", "url", "u" * 300 + "2") == keys[2]
        since = ("at", datetime(2027, 1, 5, 13, tzinfo=UTC), None)
        if is_upgraded:
            assert await find("people", *since) == keys[1:]
            assert await find("people", "price", Decimal(0), None) == keys
            assert await find("people", "url") == await find("prices", "n", 0, 99) == keys
        else:
            with pytest.raises(dynamo_py.ProtocolError, match="upgrade"):
                await find("people", *since)


@pytest.mark.long
@pytest.mark.parametrize("commit", ["cfbaeca"], indirect=True)
async def test_indexes_stay_complete_in_an_upgrade_a_downgrade_and_an_upgrade(released, tmp_path):
    cluster = Cluster(tmp_path, free_ports(nodes=NODES))
    with ExitStack() as stack:
        stack.callback(cluster.kill_all)
        for number in range(NODES):
            cluster.start(number, released)
        await cluster.wait_ready()
        async with dynamo_py.connect(*cluster.addresses) as store:
            await store.admin.set_bucket("people", codec="json", index="n,price,at,url")
            await store.admin.set_bucket("prices", codec="cbor", index="n")
        steps = [((0,), ROOT), ((1, 2), ROOT), ((0, 1, 2), released), ((0, 1, 2), ROOT)]
        for (numbers, source), keys in zip(steps, ("dcba", "bdac", "cabd", "dacb"), strict=True):
            async with dynamo_py.connect(*cluster.addresses) as store:
                await write_indexed(store, keys)
            for number in numbers:
                cluster.stop(number)
            for number in numbers:
                cluster.start(number, source)
            await cluster.wait_ready()
            await check_indexes(cluster, released, keys, is_upgraded=source == ROOT)

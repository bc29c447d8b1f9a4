"""A cluster of each release is upgraded node by node, and back, while its clients go on."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from decimal import Decimal
from itertools import pairwise
from pathlib import Path

import pytest
import trio

import dynamo_py
from dynamo_py.node.salvage import salvage
from dynamo_py.requests.strong.transactions.single_node import SingleNodeCommits
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.requests.strong.transactions.unfinished import UnfinishedKeys
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.levels import RELEASES
from feeds import cursor_now, read_all
from ports import free_ports
from stalled_commits import meet_obstacle

ROOT = Path(__file__).resolve().parents[2]
RELEASED = ("ec85b52", "4aae3d3", "cfbaeca", "d4a6757a", "bc3fa1cd", "cacc56d0")
"""The commit of each release, indexed by its protocol level."""
WITH_STRONG_BUCKETS = ("cfbaeca", "d4a6757a", "bc3fa1cd", "cacc56d0")
WITH_LANES = WITH_FEEDS = ("d4a6757a", "bc3fa1cd", "cacc56d0")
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
import itertools, json, sys, threading, time
import trio, dynamo_py

name, weight, *addresses = sys.argv[1:]
report = dict(sums=[], updates=[], leases=[], failed=[])

async def add_to_own_key(store, number):
    # Every release remembers eight writes of a key, and therefore recognizes each retry.
    key, before = divmod(number, 8)
    counter = store.bucket("strong/load").counter(f"{name}-{key}")
    assert await counter.add(1, timeout=30) == before + 1

async def add(store, number):
    total = await store.bucket("strong/load").counter("added").add(int(weight), timeout=30)
    report["sums"].append([number, total])

async def update(store, number):
    bucket = store.bucket("strong/load", codec="json")
    await bucket.update("updated", lambda old: [*(old or []), f"{name}-{number}"], timeout=30)
    report["updates"].append(f"{name}-{number}")

async def lock(store, number):
    async with store.lock("shared", ttl=60, wait=60) as lease:
        taken = time.monotonic()
        await lease.renew(timeout=30)
        report["leases"].append([taken, time.monotonic(), lease.token, number])

async def main():
    stopped = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopped.set()), daemon=True).start()
    async with dynamo_py.connect(*addresses) as store:
        print("ready", flush=True)
        for number in itertools.takewhile(lambda _: not stopped.is_set(), itertools.count()):
            for call in (add_to_own_key, add, update, lock):
                try:
                    await call(store, number)
                except dynamo_py.DynamoError as error:
                    report["failed"].append([call.__name__, number, error.outcome, repr(error)])
            await trio.sleep(0.05)
    print(json.dumps(report))

trio.run(main)
"""
WEIGHTS = {"old": 1, "new": 1_000_000}
"""The amount that each strong client adds, so that a sum shows how often each client has added."""
INTERRUPTIONS_MAX = 4 * NODES
"""Maximum number of failed calls of a strong client. Each node restarts twice, and a key's
coordinator can change both when the node stops and when it returns."""

LATE_RETRY = """
import random
from dynamo_py.causality import HybridClock, Minter
from dynamo_py.errors import DeadlineExceeded
from dynamo_py.replica.writes import RecordMaker, Write

maker = RecordMaker(Minter(random.Random(0)), HybridClock(lambda: 2000), wall_ms=lambda: 2000)
record, retry = None, Write(None, b"v", b"r" * 16, True, 0, begun_ms=1000)
for writes in range(1, 20):
    other = Write(None, b"v", bytes([writes]), False, 0)
    record = maker.after(0, b"k", record, other, None).encoded
    try:
        maker.after(0, b"k", record, retry, None)
    except DeadlineExceeded as error:
        print(writes, error.outcome)
        break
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
    place = tmp_path_factory.mktemp("released") / commit
    place.mkdir()
    subprocess.run(["tar", "-x", "-C", place], input=archive.stdout, check=True)
    return place


class Cluster:
    """Three node processes, each run from one of two source trees."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.directory = directory
        self.base_port = base_port
        self.running: dict[int, subprocess.Popen] = {}
        self.sources: dict[int, Path] = {}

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
        self.sources[number] = source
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

    async def wait_ready(self) -> None:
        """Wait until every node has all its data, agrees with the others, and knows their releases.

        Each node is asked, because a status shows the releases that gossip has brought to one node,
        and the next request may go to another.
        """
        with trio.fail_after(120):
            while True:
                assert all(node.poll() is None for node in self.running.values()), "see the logs"
                with suppress(dynamo_py.DynamoError):
                    if all([await self._is_ready(number) for number in range(NODES)]):
                        return
                await trio.sleep(0.1)

    async def _is_ready(self, number: int) -> bool:
        address = self.address(number)
        async with dynamo_py.connect(address) as store:
            # `admin.status` would choose the node itself.
            found = await store._requests.session.links.ask(address, GetStatus(), wait_s=5)
        up = [node for node in found.nodes if node.state == "up"]
        if len(up) < NODES or not found.converged or found.waiting_for:
            return False
        # Older releases do not know the name of this one, and 0.1 reports no releases at all.
        return self.sources[number] != ROOT or all(
            node.release == release_in(self.sources[each]) for each, node in enumerate(found.nodes)
        )


def release_in(source: Path) -> str:
    """Return the release that a status shows for a node that runs from ``source``."""
    return RELEASES[-1 if source == ROOT else RELEASED.index(source.name)]


def environment(source: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": f"{source}:{source / 'tools'}"}


def client_of(source: Path, program: str, arguments: list[str]) -> subprocess.Popen:
    """Writes and reads until its standard input is closed, then reports."""
    return subprocess.Popen(
        [sys.executable, "-c", program, *arguments],
        cwd=source,  # `python -c` imports from its working directory first.
        env=environment(source),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def additions_in(total: int) -> dict[str, int]:
    """Return how many additions of each strong client a value of their counter contains."""
    new, old = divmod(total, WEIGHTS["new"])
    return {"old": old, "new": new}


async def wait_for_strong_progress(cluster: Cluster) -> None:
    """Wait until the strong clients have made several more rounds."""
    async with dynamo_py.connect(*cluster.addresses) as store:

        async def rounds() -> int:
            total = await store.bucket("strong/load").counter("added").value(timeout=30)
            return sum(additions_in(total).values())

        wanted = await rounds() + 10
        with trio.fail_after(120):
            while await rounds() < wanted:  # noqa: ASYNC110 - another process
                await trio.sleep(0.1)


def check_failures(name: str, report: dict) -> None:
    """Check that only the limits of release 0.3 have made calls fail.

    A restart can interrupt a write. If another client then changes the key, and the client or a
    node runs 0.3, the retry may be unable to tell whether the first attempt was applied.
    """
    assert len(report["failed"]) <= INTERRUPTIONS_MAX, report["failed"]
    held = {number for *_, number in report["leases"]}
    for call, number, outcome, error in report["failed"]:
        if call == "lock":  # Only the client of 0.3 raises an error for such a retried release.
            assert (name, number in held) == ("old", True), error
            assert outcome == "unknown" or error.startswith("LockLost"), error
        else:
            assert (call, outcome) in (("add", "unknown"), ("update", "unknown")), error


def check_additions(name: str, report: dict, total: int) -> None:
    """Check that a client's additions count once, or at most once if their outcome is unknown."""
    unknown = [number for call, number, *_ in report["failed"] if call == "add"]
    surplus = 0
    for acknowledged, (number, seen) in enumerate(report["sums"], 1):
        before, surplus = surplus, additions_in(seen)[name] - acknowledged
        assert before <= surplus <= sum(each < number for each in unknown)
    assert surplus <= additions_in(total)[name] - len(report["sums"]) <= len(unknown)


async def check_strong_reports(cluster: Cluster, reports: dict[str, dict]) -> None:
    """Check that no change was lost or applied twice, and that no two leases overlap."""
    async with dynamo_py.connect(*cluster.addresses) as store:
        total = await store.bucket("strong/load").counter("added").value(timeout=30)
        updated = (await store.bucket("strong/load", codec="json").get("updated", timeout=30)).one()
    assert len(set(updated)) == len(updated)
    for name, report in reports.items():
        assert all(report[each] for each in ("sums", "updates", "leases"))
        check_failures(name, report)
        check_additions(name, report, total)
        unknown = {f"{name}-{number}" for call, number, *_ in report["failed"] if call == "update"}
        known = [each for each in updated if each.startswith(name) and each not in unknown]
        assert known == report["updates"]
    sums = [seen for report in reports.values() for _, seen in report["sums"]]
    assert len(set(sums)) == len(sums)
    leases = sorted(lease for report in reports.values() for lease in report["leases"])
    for (_, ended, token, _), (taken, _, next_token, _) in pairwise(leases):
        assert ended < taken
        assert token < next_token


@pytest.mark.long
@pytest.mark.parametrize("commit", ["cfbaeca"], indirect=True)
def test_release_03_cannot_decide_a_retry_after_nine_other_writes(released):
    with client_of(released, LATE_RETRY, []) as process:
        assert process.communicate(timeout=60)[0] == "9 unknown\n"


async def check_feed_names_older_nodes(cluster: Cluster, older: set[int]) -> None:
    names = ", ".join(f"n{number}" for number in sorted(older))
    async with dynamo_py.connect(*cluster.addresses) as store:
        with pytest.raises(dynamo_py.WrongState, match=f"upgrade {names}$"):
            await read_all(store.bucket("followed"))


async def check_feed_continues(cluster: Cluster, cursor: str, key: str) -> str:
    """Check that ``cursor`` yields a new write of ``key``, and return the next cursor."""
    async with dynamo_py.connect(*cluster.addresses) as store:
        bucket = store.bucket("restarts")
        await bucket.put(key, b"1", timeout=30)
        seen, cursor = await read_all(bucket, cursor)
    assert (key, b"1") in seen
    return cursor


async def check_feed_after_an_upgrade(cluster: Cluster) -> None:
    """Check that a feed starts with the key that the older release has stored, and resumes."""
    async with dynamo_py.connect(*cluster.addresses) as store:
        bucket = store.bucket("followed")
        seen, cursor = await read_all(bucket)
        assert seen == [("old", b"1")]
        await bucket.delete("old")
        assert (await read_all(bucket, cursor))[0] == [("old", None)]


@pytest.mark.long
async def test_a_cluster_is_upgraded_node_by_node_and_back(commit, released, tmp_path):
    has_strong = commit in WITH_STRONG_BUCKETS
    cluster = Cluster(tmp_path, free_ports(nodes=NODES))
    with ExitStack() as stack:
        stack.callback(cluster.kill_all)
        for number in range(NODES):
            cluster.start(number, released)
        await cluster.wait_ready()
        async with dynamo_py.connect(*cluster.addresses) as store:
            await store.bucket("followed").put("old", b"1", timeout=30)
            cursor = await cursor_now(store.bucket("restarts")) if commit in WITH_FEEDS else None
        older = set(range(NODES))
        programs = [(source, CLIENT, []) for source in (released, ROOT)]
        if has_strong:
            programs += [
                (source, STRONG_CLIENT, [name, str(WEIGHTS[name])])
                for name, source in (("old", released), ("new", ROOT))
            ]
        clients = [
            stack.enter_context(client_of(source, program, [*arguments, *cluster.addresses]))
            for source, program, arguments in programs
        ]
        assert [client.stdout.readline() for client in clients] == ["ready\n"] * len(clients)
        for source, step in ((ROOT, "upgrade"), (released, "downgrade")):
            for number in range(NODES):
                await trio.to_thread.run_sync(cluster.stop, number)
                cluster.start(number, source)
                await cluster.wait_ready()
                if has_strong:
                    await wait_for_strong_progress(cluster)
                older ^= {number}
                if commit in WITH_FEEDS:
                    cursor = await check_feed_continues(cluster, cursor, f"{step}-{number}")
                elif older:
                    await check_feed_names_older_nodes(cluster, older)
            if not older:
                await check_feed_after_an_upgrade(cluster)
        reports = [json.loads(client.communicate(timeout=60)[0]) for client in clients]
        for operations, done, failed in reports[:2]:
            assert operations > 50
            assert done
            assert failed == []
        if has_strong:
            await check_strong_reports(cluster, dict(zip(WEIGHTS, reports[2:], strict=True)))
        if commit in WITH_LANES:  # Every retry is recognized.
            assert [report["failed"] for report in reports[2:]] == [[], []]


async def install(cluster: Cluster, source: Path, numbers: range) -> None:
    for number in numbers:
        await trio.to_thread.run_sync(cluster.stop, number)
        cluster.start(number, source)
        await cluster.wait_ready()


@pytest.mark.long
@pytest.mark.parametrize("commit", ["cfbaeca"], indirect=True)
async def test_a_cursor_from_before_a_downgrade_gives_every_change_or_expires(released, tmp_path):
    cluster = Cluster(tmp_path, free_ports(nodes=NODES))

    async def write_while_downgraded(numbers: range) -> dict[str, bytes]:
        values = {f"{len(numbers)}-{number}": b"v" for number in range(40)}
        await install(cluster, released, numbers)
        for key, value in values.items():
            await bucket.put(key, value, timeout=30)
        await install(cluster, ROOT, numbers)
        return values

    with ExitStack() as stack:
        stack.callback(cluster.kill_all)
        for number in range(NODES):
            cluster.start(number, ROOT)
        await cluster.wait_ready()
        async with dynamo_py.connect(*cluster.addresses) as store:
            bucket = store.bucket("followed")
            cursor = await cursor_now(bucket)
            values = await write_while_downgraded(range(1))
            seen, cursor = await read_all(bucket, cursor)
            assert dict(seen) == values
            values |= await write_while_downgraded(range(NODES))
            with pytest.raises(dynamo_py.CursorExpired):
                await read_all(bucket, cursor)
            assert dict((await read_all(bucket))[0]) == values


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
        await cluster.wait_ready()  # Release 0.3 confirms properties before they have spread.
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


HELD_KEY_CLIENT = """
import sys, trio, dynamo_py

async def main():
    async with dynamo_py.connect(sys.argv[1]) as store:
        bucket = store.bucket("strong/b")
        assert sorted([key async for key in bucket.scan()]) == list("abcd")
        assert (await bucket.get("a")).one() == b"new"
        assert (await bucket.get("b", timeout=30)).one() == b"new"
        await bucket.update("c", lambda value: value + b"er", timeout=30)
        await bucket.overwrite("d", b"other", timeout=30)
        await bucket.delete("a", context=(await bucket.get("a")).context)

trio.run(main)
"""

EMBEDDED_NODE = """
import sys, trio, dynamo_py

async def main():
    async with dynamo_py.open_node(data_dir=sys.argv[1], name="n0"):
        pass

trio.run(main)
"""


async def errors_of(source: Path, *arguments: object) -> str:
    """Run Python with a release's source. Return its error output, or "" if it succeeds."""
    with trio.fail_after(60):
        done = await trio.run_process(
            [sys.executable, *map(str, arguments)],
            cwd=source,
            env=environment(source),
            capture_stderr=True,
            check=False,
        )
    return f"{done.returncode}: {done.stderr.decode()}" if done.returncode else ""


async def write_together(store: dynamo_py.Store, value: bytes) -> None:
    async def write(tx):
        for key in "abcd":
            tx.write(store.bucket("strong/b"), key, value)

    await store.transaction(write, timeout=60)


async def test_a_released_client_waits_for_held_keys(released, tmp_path, monkeypatch):
    run, wait_released = StepRunner.run, UnfinishedKeys.wait_released
    decided, awaited = trio.Event(), {key: trio.Event() for key in b"bcd"}

    async def apply_when_awaited(self, step, deadline):
        if step.kind == "apply":
            decided.set()
            await awaited[step.key[-1]].wait()
        await run(self, step, deadline)

    async def note_waiting(self, key, wait_s):
        awaited[key[-1]].set()
        await wait_released(self, key, wait_s)

    address = f"127.0.0.1:{free_ports(nodes=1)}"
    async with dynamo_py.open_node(data_dir=tmp_path, name="n0", listen=address) as node:
        store = node.store
        await write_together(store, b"old")
        monkeypatch.setattr(StepRunner, "run", apply_when_awaited)
        monkeypatch.setattr(SingleNodeCommits, "commit", meet_obstacle)
        monkeypatch.setattr(UnfinishedKeys, "wait_released", note_waiting)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_together, store, b"new")
            await decided.wait()
            assert not await errors_of(released, "-c", HELD_KEY_CLIENT, address)
        values = [(await store.bucket("strong/b").get(key)).one() for key in "abcd"]
        assert values == [None, b"new", b"newer", b"other"]


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["d4a6757a"], indirect=True)
async def test_the_first_transaction_locks_release_04_out(released, tmp_path):
    used, cluster = tmp_path / "used", Cluster(tmp_path, free_ports(nodes=2))
    async with dynamo_py.open_node(data_dir=used, name="n0") as node:
        await node.store.bucket("strong/b").put("a", b"v")
    assert not await errors_of(released, "-c", EMBEDDED_NODE, used)
    seed = cluster.address(0, 1)
    async with dynamo_py.open_node(data_dir=used, name="n0", peer_listen=seed) as node:
        await write_together(node.store, b"new")
        assert "upgrade node n1" in await errors_of(
            *(released, "-m", "dyn_cli", "node", "run", "--name", "n1", "--data", tmp_path / "n1"),
            *("--listen", cluster.address(1), "--peer-listen", cluster.address(1, 1)),
            *("--seed", seed),
        )
    assert "has format 5" in await errors_of(released, "-c", EMBEDDED_NODE, used)
    (used / "node.json").unlink()
    salvage(used, tmp_path / "salvaged", random.Random(0), lambda share: None)
    assert "has format 5" in await errors_of(released, "-c", EMBEDDED_NODE, tmp_path / "salvaged")
